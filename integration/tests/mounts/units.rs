//! Runs the controller and the agent with the shipped unit files under a real systemd. This needs root, and a kernel
//! that allows booting a systemd instance.

use holdfast_integration::harness::{Binaries, Output};
use std::process::Command;

/// The script's exit status if systemd cannot be booted.
const SKIPPED_EXIT_CODE: i32 = 77;

#[test]
fn shipped_units_back_up_and_restore() {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/units.sh");
    let mut command = Command::new(script);
    command.arg(Binaries::find().dir());
    let output = Output::of(command);
    if output.code == SKIPPED_EXIT_CODE {
        print!("{}", String::from_utf8_lossy(&output.stdout));
        return;
    }
    let _ = output.ok();
}
