//! Adds the agent's systemd unit to the group of a Redis socket, for a server that has no TCP port.

use crate::{
    config::drop_in::create_dir,
    error::{AgentError, Result},
    install_unit::{SERVICE, UNIT_DIR},
    protect::{host::remove_file, plan::Plan, record::Record, refusal},
    running::RunningAgent,
};
use holdfast_core::ErrorKind;
use holdfast_net::durable;
use std::{
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    process::Command,
};

pub(super) fn join(plan: &mut Plan<'_>, agent: &RunningAgent, socket: &Path, record: &Record) -> Result<()> {
    let metadata = socket.metadata().map_err(AgentError::io("inspect", socket))?;
    let text = format!(
        "the agent has no permission to use {}, and the server has no TCP port",
        socket.display()
    );
    if metadata.mode() & 0o020 == 0 {
        let next = "set `unixsocketperm 770` in the server's configuration, run `chmod 770` on the socket, and repeat this command";
        return Err(refusal(ErrorKind::Denied, text, next));
    }
    if !agent.is_in_unit(SERVICE) {
        return Err(refusal(
            ErrorKind::Denied,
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
        .map_err(AgentError::io("run", Path::new("systemctl")))?;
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
