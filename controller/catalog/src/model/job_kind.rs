//! What a job does, and why it runs.

use super::{Group, Job, JobWork};
use crate::actor::Actor;
use holdfast_core::Name;
use holdfast_job::{stored, undo::Undo};

/// What follows the policy's name for an extra backup.
pub(crate) const EXTRA_SUFFIX: &str = "/max_replay";

/// Why a job runs. The catalog stores it as the job's `requested_by`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Purpose {
    /// An administrator or a user requested it.
    Requested,
    /// A step of the named recovery plan.
    Plan(Name),
    /// The named policy scheduled it.
    Scheduled(Name),
    /// A backup between the scheduled ones of the named policy.
    Extra(Name),
    /// A member of a group's run.
    Group(Name),
    /// The source's agent noticed a change.
    OnChange,
    /// The controller started it.
    Automatic,
}

impl Job {
    pub fn purpose(&self) -> Purpose {
        if let Some(group) = Group::name_in(&self.requested_by) {
            return Purpose::Group(group);
        }
        let named =
            |name: &str, purpose: fn(Name) -> Purpose| name.parse().map_or(Purpose::Automatic, purpose);
        match self.requested_by.split_once('/') {
            Some(("plan", plan)) => named(plan, Purpose::Plan),
            Some(("policy", policy)) => match policy.strip_suffix(EXTRA_SUFFIX) {
                Some(policy) => named(policy, Purpose::Extra),
                None => named(policy, Purpose::Scheduled),
            },
            Some(("agent", _)) => Purpose::OnChange,
            _ if self.requested_by == Actor::System.to_string() => Purpose::Automatic,
            _ => Purpose::Requested,
        }
    }
}

impl JobWork {
    /// The `kind` of a job in the API.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Action(_) => "action",
            Self::Backup => "backup",
            Self::Restore(_) | Self::RestoreCluster(_) | Self::RestoreSource(_) | Self::Undo(_) => "restore",
            Self::Check => "check",
            Self::TestRestore(_) => "test-restore",
            Self::DrillRestore(_) => "drill-restore",
            Self::DrillCleanup(_) => "drill-cleanup",
        }
    }

    /// Like [`Self::kind`], but distinguishes dry runs, undos and searches from restores.
    pub fn name(&self) -> &'static str {
        let is_undo = match self {
            Self::Undo(Undo::Search(_)) => return "event-search",
            Self::Undo(_) => true,
            Self::RestoreSource(spec) => stored::is_undo(&spec.target, &spec.options),
            _ => false,
        };
        match (is_undo, self.is_dry_run()) {
            (true, true) => "undo-preview",
            (true, false) => "undo",
            (false, true) => "restore-dry-run",
            (false, false) => self.kind(),
        }
    }

    /// Whether this is a restore or an undo that changes nothing.
    pub fn is_dry_run(&self) -> bool {
        match self {
            Self::Restore(spec) => spec.options.as_ref().is_some_and(|options| options.dry_run),
            Self::RestoreSource(spec) => spec.dry_run,
            Self::Undo(undo) => !undo.commits(),
            _ => false,
        }
    }
}
