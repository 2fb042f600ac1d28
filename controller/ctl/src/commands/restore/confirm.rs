//! Before the first write: which snapshot goes to which host, the plan, and at a terminal the question whether that is meant.

use crate::{
    cli::FilesArgs,
    output::{self, Format},
};
use holdfast_core::{limits::LISTED_PROBLEMS_MAX, message};
use holdfast_restore::{
    Snapshot,
    plan::{OnPlan, Plan},
    shown,
};
use serde::Serialize;
use std::io::{IsTerminal as _, stderr, stdin, stdout};
use tokio::sync::{mpsc, oneshot};

/// Paths of each kind that a plan names, unless `-o wide` asks for all that it lists.
const NAMED: usize = 10;

/// What is restored, and on which host.
#[derive(Debug, Default, Serialize)]
pub(super) struct Origin {
    source: String,
    snapshot: String,
    snapshot_finished_at: String,
    /// Where the snapshot was made.
    snapshot_host: String,
    /// Where it goes.
    host: String,
    #[serde(skip)]
    agent: String,
}

impl Origin {
    pub(super) fn of(snapshot: &Snapshot, host: String) -> Self {
        let root = snapshot.root();
        Self {
            source: root.clear.source.to_string(),
            snapshot: root.clear.snapshot.to_string(),
            snapshot_finished_at: output::time(root.clear.finished_at).unwrap_or_default(),
            snapshot_host: shown(&root.sealed.hostname),
            host,
            agent: root.clear.source.agent.to_string(),
        }
    }

    pub(super) fn print(&self, format: Format) {
        let Self {
            source,
            snapshot,
            snapshot_finished_at,
            host,
            ..
        } = self;
        print_line(
            &format!("{source}@{snapshot} from {snapshot_finished_at}, to host {host}"),
            format,
        );
    }
}

pub(crate) fn this_host() -> String {
    shown(rustix::system::uname().nodename().to_bytes())
}

/// A line for people; it stays out of what programs read.
pub(super) fn print_line(line: &str, format: Format) {
    match format {
        Format::Table | Format::Wide => output::report(&format!("{line}\n")),
        Format::Name => message!("{line}"),
        Format::Json | Format::Yaml => {}
    }
}

/// Brings the plan from the restore's thread, which waits for the answer.
pub(super) fn channel() -> (OnPlan, mpsc::Receiver<(Plan, oneshot::Sender<bool>)>) {
    let (sender, receiver) = mpsc::channel(1);
    let on_plan = OnPlan::new(move |plan| {
        let (answer, answered) = oneshot::channel();
        sender.blocking_send((plan.clone(), answer)).is_ok() && answered.blocking_recv() == Ok(true)
    });
    (on_plan, receiver)
}

/// Prints the plan, and says whether to go on. Only a person is asked.
pub(super) async fn approve(plan: &Plan, origin: &Origin, asked: &FilesArgs, format: Format) -> bool {
    let named = if format == Format::Wide {
        LISTED_PROBLEMS_MAX
    } else {
        NAMED
    };
    for (head, paths) in plan.sections(named, named) {
        print_line(&format!("  {head}"), format);
        paths
            .iter()
            .for_each(|path| print_line(&format!("      {path}"), format));
    }
    let Origin {
        snapshot_host,
        host,
        agent,
        ..
    } = origin;
    let is_foreign = snapshot_host != host && !plan.is_target_empty;
    if is_foreign {
        message!(
            "warning: these files are from {snapshot_host} but will be restored to this machine, {host}; use \
             --agent {agent} to restore them to their original host"
        );
    }
    let is_person = matches!(format, Format::Table | Format::Wide)
        && stdin().is_terminal()
        && stdout().is_terminal()
        && stderr().is_terminal();
    if asked.dry_run || asked.yes || !is_person || !(is_foreign || plan.is_risky()) {
        return true;
    }
    output::report("Continue? [y/N] ");
    let (answer, answered) = oneshot::channel();
    // Not one of the runtime's, which would be waited for after Ctrl-C.
    std::thread::spawn(move || {
        let mut line = String::new();
        let _ = answer.send(
            stdin().read_line(&mut line).is_ok()
                && matches!(line.trim().to_lowercase().as_str(), "y" | "yes"),
        );
    });
    tokio::select! {
        answer = answered => answer == Ok(true),
        _ = tokio::signal::ctrl_c() => false,
    }
}
