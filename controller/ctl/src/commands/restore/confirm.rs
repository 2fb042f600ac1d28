//! Shows the snapshot, the target host and the restore plan before anything is written, and asks for confirmation at a
//! terminal.

use crate::{
    output::{self, Format},
    prompt,
};
use holdfast_client::restore::{FileOptions, Resolved};
use holdfast_core::{ErrorKind, Fault, Result, limits::LISTED_PROBLEMS_MAX, message};
use holdfast_restore::plan::{OnPlan, Plan};
use std::io::IsTerminal as _;
use tokio::sync::{mpsc, oneshot};

/// Number of paths that are shown per section of a restore plan. `-o wide` shows all that the plan lists.
const SHOWN_PATHS_MAX: usize = 10;

/// Prints where a restore writes and which state it restores. Asks before it changes a database.
pub(super) async fn announce(resolved: &Resolved, args: &FileOptions, format: Format) -> Result<()> {
    let Resolved {
        source,
        snapshot,
        snapshot_finished_at,
        host,
        destination,
        recovery_point,
        ..
    } = resolved;
    let text = format!(
        "{source}@{snapshot} from {snapshot_finished_at}, to host {host}\n  destination: {destination}\n  recovery point: {recovery_point}"
    );
    match format {
        Format::Table | Format::Wide => output::report(&format!("{text}\n")),
        Format::Name | Format::Json | Format::Yaml => message!("{text}"),
    }
    let question = "This changes the data of an existing database. Continue?";
    if resolved.overwrites_rows && !args.dry_run {
        return prompt::require_consent(
            args.yes,
            "This overwrites current data, which is not saved. Continue?",
        )
        .await;
    }
    if resolved.changes_database && !ask(question, args).await {
        return Err(Fault::new(
            ErrorKind::Interrupted,
            "nothing was restored or changed",
        ));
    }
    Ok(())
}

/// Prints a human-readable line, keeping it out of machine-readable output.
pub(super) fn print_line(line: &str, format: Format) {
    match format {
        Format::Table | Format::Wide => output::report(&format!("{line}\n")),
        Format::Name => message!("{line}"),
        Format::Json | Format::Yaml => {}
    }
}

/// Creates a callback that sends the restore plan to the returned receiver. The callback blocks the restore's thread
/// until it receives the decision.
pub(super) fn channel() -> (OnPlan, mpsc::Receiver<(Plan, oneshot::Sender<bool>)>) {
    let (sender, receiver) = mpsc::channel(1);
    let on_plan = OnPlan::new(move |plan| {
        let (answer, answered) = oneshot::channel();
        sender.blocking_send((plan.clone(), answer)).is_ok() && answered.blocking_recv() == Ok(true)
    });
    (on_plan, receiver)
}

fn is_in_container() -> bool {
    std::env::var_os(holdfast_restore::CONTAINER_VARIABLE).is_some()
}

/// Warns if this runs in a container, and `target` would be lost with it.
pub(crate) fn warn_if_transient(target: &std::path::Path) {
    /// The types of tmpfs and overlayfs.
    const TRANSIENT: [u32; 2] = [0x0102_1994, 0x794c_7630];
    let target = std::path::absolute(target).unwrap_or_default();
    let found = target.ancestors().find_map(|dir| rustix::fs::statfs(dir).ok());
    if is_in_container()
        && found.is_some_and(|found| u32::try_from(found.f_type).is_ok_and(|kind| TRANSIENT.contains(&kind)))
    {
        message!(
            "warning: {} is not on a volume, so the restored files are lost with this container",
            target.display()
        );
    }
}

/// Prints the restore plan and returns whether to proceed. Prompts only in an interactive session.
pub(super) async fn approve(plan: &Plan, resolved: &Resolved, args: &FileOptions, format: Format) -> bool {
    let shown_paths = if format == Format::Wide {
        LISTED_PROBLEMS_MAX
    } else {
        SHOWN_PATHS_MAX
    };
    for (heading, paths) in plan.sections(shown_paths, shown_paths) {
        print_line(&format!("  {heading}"), format);
        paths
            .iter()
            .for_each(|path| print_line(&format!("      {path}"), format));
    }
    let Resolved {
        snapshot_host, host, ..
    } = resolved;
    let agent = &resolved.source.agent;
    // Every container has a host name of its own.
    let is_other_host = snapshot_host != host && !plan.is_target_empty && !is_in_container();
    if is_other_host {
        message!(
            "warning: these files are from {snapshot_host} but will be restored to this machine, {host}; use \
             --agent {agent} to restore them to their original host"
        );
    }
    !(is_other_host || plan.is_risky()) || ask("Continue?", args).await
}

/// Returns whether to proceed. Without a terminal to read from, it does, because the replaced data is saved or replayed.
async fn ask(question: &str, args: &FileOptions) -> bool {
    if args.dry_run || args.yes || !std::io::stdin().is_terminal() {
        return true;
    }
    let Ok(stop) = crate::signals::stop_requested() else {
        return false;
    };
    tokio::select! {
        answer = prompt::confirm(question) => answer,
        () = stop => false,
    }
}
