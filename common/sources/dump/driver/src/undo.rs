//! Undoes an incident in a running PostgreSQL server, the *target*.
//!
//! A scratch server shows the *states* before and after each step of the incident. Their differences are spooled to
//! files, and can then be applied to the target any number of times.

mod advice;
mod agent;
mod driver;
mod logical;
mod operation;
mod search;
mod setting;
mod states;
mod stream_search;
mod target;
mod workspace;

pub use target::Target;

use holdfast_driver_postgres::restore::{Backup, RecoverTo, RecoveryTarget, Stop};
use holdfast_dump::{
    DumpError,
    undo::{Capture, Changes, Choices, Options, Places, Run},
};
use holdfast_job::undo::Outcome;
use holdfast_restore::{
    BlobOpener, RestoreError, RestoreOptions, Result, Snapshot, read::verify::CancelOnDrop,
    restorer::RestoreJob, undo::Phase,
};
use states::States;
use std::{path::PathBuf, sync::Arc};
use workspace::Workspace;

/// The inputs of [`Undo::capture`].
pub struct Request {
    /// The verified target, with the incident.
    pub target: Target,
    /// A snapshot that precedes the incident.
    pub snapshot: Snapshot,
    /// The backup in that snapshot.
    pub backup: Backup,
    /// The WAL and the timeline. Its recovery target is ignored.
    pub recover_to: RecoverTo,
    /// What to undo.
    pub options: Options,
    /// The rows of the incident's last batch, if another one may have followed.
    pub last_batch: Places,
    /// The directory below which the scratch server and the spooled changes are stored.
    pub temporary_dir: PathBuf,
}

/// The changes of an incident. No server runs and no lock is held. The spooled changes are removed on drop.
pub struct Undo {
    changes: Changes,
    /// The rows whose keys follow those of [`Request::last_batch`].
    next_batch: Places,
    target: Live,
    notes: Vec<String>,
    _dir: Workspace,
}

/// The live database of an incident.
enum Live {
    Physical(Box<Target>),
    Logical(Box<logical::Target>),
}

impl Undo {
    /// Reads the changes of the incident from the backup. The work is cancelled if the future is dropped.
    ///
    /// # Errors
    /// `Unsupported` or `Conflict` if the incident cannot be undone exactly, and the errors of a restore.
    pub async fn capture(request: Request) -> Result<Self> {
        let guard = CancelOnDrop(Some(Arc::clone(&request.target.cancel)));
        let reader = request.snapshot.reader().clone();
        let outcome = reader.blocking(move |opener| capture(opener, request)).await;
        guard.disarm();
        // The advice to resume an interrupted restore does not apply.
        outcome.map_err(|error| match error {
            RestoreError::Interrupted => DumpError::cancelled().into(),
            error => error,
        })
    }

    /// Runs the transaction on the target. Blocking.
    fn apply(&self, run: &Run<'_>, choices: &Choices) -> holdfast_dump::Result<Outcome> {
        let phase = Phase::start("undo-apply");
        // The address may lead to another server by now.
        let client = match &self.target {
            Live::Physical(target) => target.verify().map(|()| &target.client),
            Live::Logical(target) => target.verify().map(|()| &target.client),
        };
        let mut outcome = self.changes.apply(client?, run, choices)?;
        outcome.notes.extend(self.notes.iter().cloned());
        phase.finish();
        Ok(outcome)
    }
}

fn capture(opener: &mut BlobOpener, request: Request) -> Result<Undo> {
    let Request {
        mut target,
        snapshot,
        backup,
        mut recover_to,
        options,
        last_batch,
        temporary_dir,
    } = request;
    let dir = Workspace::create(&temporary_dir)?;
    let mut capture = Capture::new(&dir.spool(), options)?;

    // Only the WAL up to the end of the incident is restored.
    recover_to.recovery.target = RecoveryTarget::Lsn(target.last_commit);
    recover_to.recovery.inclusive = true;
    let job = RestoreJob {
        snapshot,
        opener,
        dir: dir.path().to_owned(),
        options: RestoreOptions {
            cancel: Arc::clone(&target.cancel),
            ..RestoreOptions::default()
        },
    };
    let mut foreign = std::mem::take(&mut target.foreign).into_iter();
    let mut states = States::new(job, &backup, recover_to, &target);
    let stop = |lsn, is_inclusive| Stop { lsn, is_inclusive };
    let mut next_batch = Places::new();
    for (index, step) in target.incident.steps.iter().enumerate() {
        let others = foreign.next().unwrap_or_default();
        capture.ignore(others.removed);
        states.read(stop(step.first, false), |client| {
            if index == 0 {
                next_batch = capture.rows_after(client, &last_batch)?;
            }
            capture.before(client, &step.files, &step.whole)
        })?;
        capture.ignore(others.added);
        states.read(stop(step.last, true), |client| capture.after(client, &step.files))?;
    }
    let phase = Phase::start("undo-stop");
    states.remove_server();
    phase.finish();
    let phase = Phase::start("undo-compare");
    let mut changes = capture.finish()?;
    phase.finish();
    if let Some(renames) = changes.later_renames(&target.client)?
        && let Some(step) = target.incident.steps.first()
    {
        let before = states.change(stop(step.first, false), |client| renames.apply(client))?;
        let after = states.change(stop(target.last_commit, true), |client| renames.apply(client))?;
        changes.follow(renames, before, after)?;
    }
    let mut notes = states.finish();
    notes.extend(target.incident.notes.iter().cloned());
    Ok(Undo {
        changes,
        next_batch,
        target: Live::Physical(Box::new(target)),
        notes,
        _dir: dir,
    })
}
