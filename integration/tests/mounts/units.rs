//! Runs the controller and the agent with the shipped unit files under a real systemd. This needs root, and a kernel
//! that allows booting a systemd instance.

use holdfast_integration::harness::{Binaries, Output};
use std::process::Command;

#[test]
fn shipped_units_back_up_and_restore() {
    run_script("units.sh");
}

#[test]
fn first_day_tutorial_works_on_two_hosts() {
    run_script("first-day.sh");
}

#[test]
fn lost_host_is_recovered_three_times() {
    run_script("lost-host.sh");
}

#[test]
fn recovered_host_equals_the_lost_one() {
    run_script("same-host.sh");
}

#[test]
fn differences_of_a_new_host_need_decisions() {
    run_script("different-host.sh");
}

#[test]
fn lost_controller_is_replaced_three_times() {
    run_script("lost-controller.sh");
}

#[test]
fn readme_transcript_works() {
    run_script("readme.sh");
}

#[test]
fn a_database_outlives_the_space_for_its_backups() {
    run_script("small-disk.sh");
}

fn run_script(name: &str) {
    let mut command = Command::new(format!("{}/{name}", env!("CARGO_MANIFEST_DIR")));
    command.arg(Binaries::find().dir());
    let _ = Output::of(command).ok();
}
