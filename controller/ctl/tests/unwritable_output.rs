//! Tests that a command's effect and exit code do not depend on whether its messages can be written.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "tests fail by panicking"
)]

use std::{
    fs::File,
    path::Path,
    process::{Command, Stdio},
};

/// An output on a full disk.
fn full_disk() -> Stdio {
    File::options().write(true).open("/dev/full").unwrap().into()
}

/// A pipe whose reader has closed it.
fn broken_pipe() -> Stdio {
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    writer.into()
}

fn run(dir: &Path, args: &[&str], out: Stdio, err: Stdio) -> i32 {
    let mut command = Command::new(env!("CARGO_BIN_EXE_holdfastctl"));
    command
        .args(args)
        .current_dir(dir)
        .env("HOLDFAST_CONFIG_DIR", dir.join("admin"));
    let status = command
        .stdin(Stdio::null())
        .stdout(out)
        .stderr(err)
        .status()
        .unwrap();
    status.code().expect("killed by a signal")
}

#[test]
fn commands_do_the_same_when_standard_error_is_full_or_closed() {
    for unwritable in [full_disk, broken_pipe] {
        let dir = tempfile::tempdir().unwrap();
        // Without a context, `status` exits with 10 (not found).
        let status_without_context = |err| run(dir.path(), &["status"], Stdio::null(), err);
        assert_eq!(
            (
                status_without_context(unwritable()),
                status_without_context(Stdio::null())
            ),
            (10, 10)
        );
        let init = [
            "init",
            "--name",
            "prod",
            "--address",
            "127.0.0.1:1",
            "--recovery-kit",
            "kit",
            "--controller-dir",
            "ctl",
        ];
        assert_eq!(run(dir.path(), &init, unwritable(), unwritable()), 0);
        for file in ["kit", "admin/context.toml", "ctl/controller.toml"] {
            assert!(dir.path().join(file).exists(), "{file}");
        }
        // Findings set exit code 4 even if they cannot be printed.
        assert_eq!(run(dir.path(), &["doctor"], unwritable(), unwritable()), 4);
    }
}

#[test]
fn failing_to_write_requested_data_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let print_completion = |out| run(dir.path(), &["completion", "bash"], out, Stdio::null());
    assert_eq!(print_completion(full_disk()), 1);
    // A closed pipe, as with `| head`, is not an error.
    assert_eq!(print_completion(broken_pipe()), 0);
}
