//! Runs the controller and the agent with the shipped unit files under a real systemd. This needs root, and a kernel
//! that allows booting a systemd instance.

use holdfast_integration::harness::{Binaries, Output};
use std::process::Command;

/// The script's exit status if systemd cannot be booted.
const SKIPPED_EXIT_CODE: i32 = 77;

#[test]
fn shipped_units_back_up_and_restore() {
    run_script("units.sh");
}

#[test]
fn first_day_tutorial_works_on_two_hosts() {
    run_script("first-day.sh");
}

fn run_script(name: &str) {
    let mut command = Command::new(format!("{}/{name}", env!("CARGO_MANIFEST_DIR")));
    command.arg(Binaries::find().dir());
    let output = Output::of(command);
    if output.code == SKIPPED_EXIT_CODE {
        print!("{}", String::from_utf8_lossy(&output.stdout));
        return;
    }
    let _ = output.ok();
}
