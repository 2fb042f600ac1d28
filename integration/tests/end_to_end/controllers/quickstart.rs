//! The quick start's cluster demo runs to completion.

use holdfast_integration::harness::{Binaries, Output};
use std::process::Command;

#[test]
fn the_cluster_demo_restores_all_three_sources() {
    let dir = tempfile::tempdir().unwrap();
    let run = |argument| {
        let mut command = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/quickstart.sh"));
        command
            .arg(argument)
            .env("HOLDFAST_QUICKSTART_DIR", dir.path().join("demo"))
            .env("HOLDFAST_BIN_DIR", Binaries::find().dir());
        Output::of(command)
    };
    let (demo, down) = (run("--cluster"), run("--down"));
    let text = demo.ok().text();
    for expected in [
        "killed ctl",
        "equal byte by byte",
        "PostgreSQL: 101000 rows",
        "Redis: 10000 keys",
    ] {
        assert!(text.contains(expected), "{text}");
    }
    let _ = down.ok();
    assert!(!dir.path().join("demo").exists());
}
