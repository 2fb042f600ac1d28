//! Runs the system's programs.

use holdfast_core::{Result, fault};
use std::{
    io::Write as _,
    path::Path,
    process::{Command, Stdio},
};

/// Runs a program, and returns its output.
pub(super) fn run(program: &str, arguments: &[&str]) -> Result<String> {
    run_with_input(program, arguments, "")
}

/// As [`run`], but returns `None` if the program is not installed.
pub(super) fn run_if_installed(program: &str, arguments: &[&str]) -> Result<Option<String>> {
    let dirs = std::env::var_os("PATH").unwrap_or_default();
    let is_installed = std::env::split_paths(&dirs).any(|dir| dir.join(program).is_file());
    is_installed.then(|| run(program, arguments)).transpose()
}

pub(super) fn run_with_input(program: &str, arguments: &[&str], input: &str) -> Result<String> {
    let mut command = Command::new(program);
    command.args(arguments).env("LC_ALL", "C");
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = command.spawn().map_err(fault::io_at("run", Path::new(program)))?;
    let stdin = child.stdin.take();
    let output = std::thread::scope(|scope| {
        // If the program does not read its input, its status tells why.
        scope.spawn(|| stdin.map(|mut stdin| stdin.write_all(input.as_bytes())));
        child.wait_with_output()
    });
    let output = output.map_err(fault::io_at("run", Path::new(program)))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    Err(fault::conflict(format!(
        "`{program} {}` failed: {}",
        arguments.join(" "),
        String::from_utf8_lossy(&output.stderr).trim().replace('\n', " ")
    )))
}

/// Runs `systemctl`, and returns its output without the last line ending.
pub(crate) fn systemctl(arguments: &[&str]) -> Result<String> {
    Ok(run("systemctl", arguments)?.trim().into())
}

pub(crate) fn has_systemd() -> bool {
    sd_notify::booted().unwrap_or(false)
}

/// The system service of a process.
pub(super) fn unit_of(process: impl std::fmt::Display) -> Option<String> {
    let groups = std::fs::read_to_string(format!("/proc/{process}/cgroup")).ok()?;
    let (_, group) = groups
        .lines()
        .find_map(|line| line.split_once(":/system.slice/"))?;
    group
        .split('/')
        .find(|name| name.ends_with(".service"))
        .map(String::from)
}

/// The IDs of all processes.
pub(super) fn processes() -> Result<impl Iterator<Item = u32>> {
    let entries = std::fs::read_dir("/proc").map_err(fault::io_at("list", Path::new("/proc")))?;
    Ok(entries
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok()))
}
