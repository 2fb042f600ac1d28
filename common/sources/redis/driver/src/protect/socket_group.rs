//! Gives the agent access to the socket of a Redis server that has no TCP port.

use holdfast_core::{ErrorKind, Result, fault};
use holdfast_engine::{
    config::drop_in::create_dir,
    running::{RunningAgent, SERVICE, UNIT_DIR},
    setup::protect::{denied, host::remove_file, plan::Plan, record::Record, refusal},
};
use holdfast_net::durable;
use rustix::fs::{Mode, OFlags};
use std::{
    fs::{File, Permissions},
    io,
    os::{
        fd::AsRawFd as _,
        unix::fs::{FileTypeExt as _, MetadataExt as _, PermissionsExt as _, chown},
    },
    path::{Path, PathBuf},
    process::Command,
};

/// Adds the step that gives the agent's own group access to the socket of a server that a restore has started. Such a
/// server has no configuration file, and its socket lasts only as long as the process.
pub(super) fn share(plan: &mut Plan<'_>, socket: &Path, owner: u32) {
    let socket = socket.to_owned();
    let text = format!("Give the agent's group access to {}", socket.display());
    plan.step(text, async move {
        set_group(&socket, owner).map_err(fault::io_at("change", &socket))
    });
}

/// The server's account controls the path, so the socket is checked and changed through one handle.
fn set_group(socket: &Path, owner: u32) -> io::Result<()> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let handle = File::from(rustix::fs::open(socket, flags, Mode::empty())?);
    let metadata = handle.metadata()?;
    if !metadata.file_type().is_socket() || metadata.uid() != owner {
        return Err(io::Error::other("it is not the server's socket"));
    }
    let path = format!("/proc/self/fd/{}", handle.as_raw_fd());
    chown(&path, None, Some(rustix::process::getegid().as_raw()))?;
    std::fs::set_permissions(&path, Permissions::from_mode(0o770))
}

/// Adds the step that adds the agent's systemd unit to the socket's group.
pub(super) fn join(plan: &mut Plan<'_>, agent: &RunningAgent, socket: &Path, record: &Record) -> Result<()> {
    let metadata = socket.metadata().map_err(fault::io_at("inspect", socket))?;
    let text = format!(
        "the agent has no permission to use {}, and the server has no TCP port",
        socket.display()
    );
    if metadata.mode() & 0o020 == 0 {
        let next = "set `unixsocketperm 770` in the server's configuration, run `chmod 770` on the socket, and repeat this command";
        return Err(denied(text, next));
    }
    if !agent.is_in_unit(SERVICE) {
        return Err(denied(
            text,
            "add the agent to the socket's group, and restart it",
        ));
    }
    let (file, settings) = (
        file(record),
        format!("[Service]\nSupplementaryGroups={}\n", metadata.gid()),
    );
    let content = format!("# {}\n{settings}", record.marker);
    plan.note("Restarting the agent interrupts its running jobs.");
    plan.step(
        format!(
            "Add the socket's group in {}, and restart the agent:\n{settings}",
            file.display()
        ),
        async move {
            create_dir(holdfast_fs::parent_dir(&file), 0o755)?;
            durable::write(&file, content.as_bytes(), 0o644)?;
            systemctl(&["daemon-reload"])?;
            systemctl(&["restart", SERVICE])
        },
    );
    Ok(())
}

/// Adds the step that removes the group. It is kept if `is_shared`, because another source may depend on it.
pub(super) fn undo(plan: &mut Plan<'_>, record: &Record, is_shared: bool) {
    let file = file(record);
    if !std::fs::read_to_string(&file).is_ok_and(|content| content.contains(&record.marker)) {
        return;
    }
    if is_shared {
        return plan.note(format!(
            "{} is kept, because another Redis source also uses a socket.",
            file.display()
        ));
    }
    plan.step(
        format!(
            "Remove {}; the agent leaves the group at its next start",
            file.display()
        ),
        async move {
            remove_file(&file)?;
            systemctl(&["daemon-reload"])
        },
    );
}

fn file(record: &Record) -> PathBuf {
    format!("{UNIT_DIR}/{SERVICE}.d/protect-{}.conf", record.name).into()
}

fn systemctl(arguments: &[&str]) -> Result<()> {
    let output = Command::new("systemctl")
        .args(arguments)
        .output()
        .map_err(fault::io_at("run", Path::new("systemctl")))?;
    if output.status.success() {
        return Ok(());
    }
    let text = format!(
        "`systemctl {}` failed: {}",
        arguments.join(" "),
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Err(refusal(
        ErrorKind::Unavailable,
        text,
        format!("see: journalctl -u {SERVICE}"),
    ))
}
