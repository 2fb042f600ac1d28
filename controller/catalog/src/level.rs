//! Cluster levels. A level selects the rules by which all members apply log entries, so that they agree during a rolling
//! upgrade.
//!
//! The levels below [`OLDEST_SERVED`] matter only for the replay of stored entries.

use crate::{
    audit::AuditChange,
    command::Command,
    error::{Refusal, Result},
    model::{CLUSTER_LEVEL, JobWork, MemberAction},
    query::Queries,
    registration::RegistrationChange,
};
use holdfast_core::{Code, ErrorKind};

/// Adds followed sources, range entries and snapshot positions.
pub(crate) const STREAMS: u8 = 2;
/// Lets a registration add `on_change` to an existing source.
pub(crate) const APPLICATIONS: u8 = 7;
/// Adds members that join a source themselves, and members from other vaults.
pub(crate) const SOURCE_MEMBERS: u8 = 10;
/// Records the damage that tests find, and releases the names of deleted agents without backups.
pub(crate) const KNOWN_DAMAGE: u8 = 12;
/// Accepts a state's time from a clock that is ahead.
pub(crate) const STREAM_GAPS: u8 = 14;
/// Records the trace of a recovery run.
pub(crate) const RUN_TRACES: u8 = 16;
/// A leader raises a lower level before it serves.
pub const OLDEST_SERVED: u8 = 16;
/// Adds the record of lost chunks, and the merge of another catalog.
pub const LOSSES: u8 = 17;
/// Adds the jobs of undos and the codes of findings, and audits the outcomes of jobs and the changed values of settings.
/// A withdrawn source stays withdrawn when it is paused. A registration can add streaming to an existing source. Sources of
/// other kinds than PostgreSQL gain members, and a member can be declared a test. A manual backup can have a label.
/// Rejected requests are remembered.
pub const OUTCOMES: u8 = 18;

/// Returns the level at which entries are applied. A single controller always uses the highest level that its version
/// supports.
pub fn in_force(view: &impl Queries) -> Result<u8> {
    Ok(view.roster()?.map_or(CLUSTER_LEVEL, |roster| roster.level))
}

/// Removes what members of an earlier version would not store, while the cluster may have such members.
pub(crate) fn adapt(view: &impl Queries, mut command: Command) -> Result<Command> {
    if let Command::FinishJob { outcome, .. } = &mut command
        && in_force(view)? < OUTCOMES
    {
        // Without their codes, these would repeat the job's error.
        outcome
            .findings
            .retain(|finding| !matches!(finding.code, Some(Code::NotRestoreTarget | Code::NoSuchPath)));
        outcome
            .findings
            .iter_mut()
            .for_each(|finding| finding.code = None);
    }
    Ok(command)
}

/// Refuses a command that members of an earlier version would apply differently, while the cluster may have such members.
pub(crate) fn check(view: &impl Queries, command: &Command) -> Result<Option<Refusal>> {
    let needed = match command {
        Command::Loss(_) | Command::Merge(_) | Command::Audit(AuditChange::ImportAgent(..)) => LOSSES,
        Command::CreateJob {
            work: JobWork::Undo(_),
            ..
        }
        | Command::CreateJob { label: Some(_), .. }
        | Command::Audit(AuditChange::LocalOutcome { .. } | AuditChange::Copied { .. }) => OUTCOMES,
        Command::Registration(RegistrationChange::Member(change))
            if matches!(change.action, MemberAction::SetTest(_) | MemberAction::Observe(_))
                || (view.source(&change.source)?).is_some_and(|source| source.spec.is_some()) =>
        {
            OUTCOMES
        }
        _ => return Ok(None),
    };
    let level = in_force(view)?;
    Ok((level < needed).then(|| {
        let text = format!(
            "this change needs cluster level {needed}, but this cluster is at level {level}; upgrade all controllers, \
             then run: holdfastctl cluster upgrade"
        );
        Refusal::new(ErrorKind::Conflict, text)
    }))
}
