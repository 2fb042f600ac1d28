//! A second process, which kills the server if the background process dies.
//!
//! After an aborted FUSE connection, the kernel still answers `lseek` and `read` from its caches, but `open` fails.
//! PostgreSQL takes a segment that it cannot open for the end of its table. The guard shares the FUSE device, so the
//! connection lasts, and requests wait, until it has killed the server and exited.

use holdfast_restore::{Result, error::io_error, scratch_processes};
use std::{
    io,
    os::{
        fd::{IntoRawFd as _, OwnedFd},
        unix::process::CommandExt as _,
    },
    path::Path,
    process::Command,
};

/// The subcommand that calls [`guard`], in each program that calls [`super::serve`].
const SUBCOMMAND: [&str; 2] = ["instant", "guard"];

/// Starts the guard of the mount at the resolved path `dir`. It exits after this process.
pub(super) fn spawn(dir: &Path, device: OwnedFd) -> io::Result<()> {
    let (reader, writer) = io::pipe()?;
    let mut command = Command::new("/proc/self/exe");
    command.arg0(std::env::args_os().next().unwrap_or_default());
    command.args(SUBCOMMAND).arg(dir);
    // A signal to the process group of the background process must not reach the guard.
    command.process_group(0).stdin(reader).stdout(device).spawn()?;
    // The pipe stays open until this process exits.
    let _ = writer.into_raw_fd();
    Ok(())
}

/// Waits for the end of the background process, and kills the server if `dir` is still mounted. Blocking.
pub fn guard(dir: &Path) -> Result<()> {
    io::copy(&mut io::stdin(), &mut io::sink()).map_err(io_error("wait for the mount of", dir))?;
    // An access to the directory would wait for this process.
    let table = std::fs::read("/proc/self/mountinfo").map_err(io_error("find the mount of", dir))?;
    if holdfast_fs::parse_mounts(&table).any(|mount| mount.point == dir && mount.fs_type == "fuse") {
        scratch_processes::kill(dir).map_err(io_error("stop the server in", dir))?;
    }
    Ok(())
}
