//! What a command does, and its exit code, do not depend on who reads what it says.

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

/// On a disk that is full.
fn full() -> Stdio {
    File::options().write(true).open("/dev/full").unwrap().into()
}

/// Closed by its reader.
fn broken() -> Stdio {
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
    let ended = command
        .stdin(Stdio::null())
        .stdout(out)
        .stderr(err)
        .status()
        .unwrap();
    ended.code().expect("ended by a signal")
}

#[test]
fn commands_do_the_same_when_standard_error_is_full_or_closed() {
    for unread in [full, broken] {
        let dir = tempfile::tempdir().unwrap();
        let none = |err| run(dir.path(), &["status"], Stdio::null(), err);
        assert_eq!((none(unread()), none(Stdio::null())), (10, 10));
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
        assert_eq!(run(dir.path(), &init, unread(), unread()), 0);
        for made in ["kit", "admin/context.toml", "ctl/controller.toml"] {
            assert!(dir.path().join(made).exists(), "{made}");
        }
        // A finding is one, whether it can be read or not.
        assert_eq!(run(dir.path(), &["doctor"], unread(), unread()), 4);
    }
}

#[test]
fn data_that_does_not_arrive_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let complete = |out| run(dir.path(), &["completion", "bash"], out, Stdio::null());
    assert_eq!(complete(full()), 1);
    // `head` has seen enough.
    assert_eq!(complete(broken()), 0);
}
