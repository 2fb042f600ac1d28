//! Decides from evidence whether a source is protected. `status`, `doctor`, metrics and notifications all report this
//! verdict.

use crate::{
    catalog::{
        Queries,
        model::{JobState, Loss, Source},
    },
    error::Result,
    problems::cause::has_lost_its_data,
    scheduling::{ScheduleForecast, awaits_backup_of_rebuilt_host, newest_restorable},
};
use holdfast_core::UnixMillis;
use holdfast_policy::{Unit, format_duration};

/// A backup that runs longer than this no longer excuses a missed deadline.
const RUN_TIME_MAX_MS: u64 = 7 * 24 * 3600 * 1000;
/// The advice for missing files.
const CHECK_DISK: &str = "check that the disk is mounted";

/// The protection state of a source, ordered from most to least urgent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Protection {
    /// The source needs attention.
    AtRisk,
    /// A backup or a copy is outstanding, but not overdue.
    Pending,
    /// The source has a recent restorable snapshot, a schedule that can run, and the copies that its policy requires.
    Protected,
    /// The source has a restorable snapshot, but no schedule.
    Manual,
    /// All the source's hosts were deleted, it has a successor, or its host withdrew it and it has no policy.
    Retired,
}

impl Protection {
    /// All states, in order.
    pub const ALL: [Self; 5] = [
        Self::AtRisk,
        Self::Pending,
        Self::Protected,
        Self::Manual,
        Self::Retired,
    ];

    /// The name in the API and in metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::AtRisk => "at-risk",
            Self::Pending => "pending",
            Self::Protected => "protected",
            Self::Manual => "manual",
            Self::Retired => "retired",
        }
    }
}

/// The state of the stores that should hold a source's backups.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Copies {
    /// Every required site has a copy within the tolerated lag.
    Complete,
    /// A site is waiting for its first copy.
    Awaited(String),
    /// A store is unusable, or a site lags too far.
    Failing(String),
}

/// The facts from which a source's protection state is derived.
#[derive(Debug, Clone)]
pub(crate) struct Evidence {
    pub is_retired: bool,
    /// When the newest restorable snapshot finished.
    pub saved_at: Option<UnixMillis>,
    /// Whether any snapshot exists, restorable or not.
    pub has_snapshots: bool,
    /// Whether the source was extended, for example by a root directory, after the newest restorable snapshot.
    pub has_new_roots: bool,
    /// Until when the newest restorable snapshot is as recent as the schedule promises.
    pub fresh_until: Option<UnixMillis>,
    /// When the lack of a newer snapshot becomes a problem.
    pub overdue_at: Option<UnixMillis>,
    /// Whether its host was rebuilt, and has not backed it up since.
    pub awaits_new_host: bool,
    /// Why the schedule cannot run.
    pub obstacle: Option<String>,
    /// When the running backup started.
    pub running_since: Option<UnixMillis>,
    /// The error of the last backup, if it failed.
    pub error: Option<String>,
    /// When files first went missing from the backups, and a description of them.
    pub loss: Option<(UnixMillis, String)>,
    /// Any other finding against the source, such as a gap in its journal or a failed test restore.
    pub defect: Option<String>,
    pub copies: Copies,
}

impl Evidence {
    /// Combines the facts in the catalog with those that the caller observed.
    pub fn read(
        view: &impl Queries,
        source: &Source,
        forecast: Option<&ScheduleForecast<'_>>,
        copies: Copies,
        defect: Option<String>,
    ) -> Result<Self> {
        let (shortfall, assignment) = (view.shortfall(&source.source)?, view.source_plan(&source.source)?);
        let newest = newest_restorable(view, source)?;
        let job = source.active_job.map(|job| view.job(job)).transpose()?.flatten();
        // The loss of an item is more specific than a loss in the source as a whole, and takes precedence.
        let item_loss =
            (shortfall.losses.first()).map(|loss| (loss.since, describe_losses(&shortfall.losses)));
        let source_loss = assignment.as_ref().and_then(|assignment| {
            Some((
                assignment.lost_since?,
                format!(
                    "the last backup is missing most of its {} files; {CHECK_DISK}",
                    assignment.files?
                ),
            ))
        });
        // Without a forecast, only a recorded deadline applies, and an assigned policy is reported as invalid.
        let (overdue_at, obstacle) = match forecast {
            Some(forecast) => (forecast.overdue_at, forecast.obstacle.clone()),
            None => (
                shortfall.deadline_after(newest.as_ref().map_or(0, |snapshot| snapshot.sequence)),
                assignment
                    .as_ref()
                    .map(|assignment| format!("policy {} is invalid", assignment.policy)),
            ),
        };
        let has_new_roots = shortfall
            .new_roots
            .zip(newest.as_ref())
            .is_some_and(|(roots, newest)| !roots.are_in(newest.sequence, newest.job));
        let scheduled_run_error = assignment
            .map(|assignment| assignment.error)
            .filter(|error| !error.is_empty());
        Ok(Self {
            has_new_roots,
            awaits_new_host: awaits_backup_of_rebuilt_host(view, source)?,
            is_retired: view.is_retired(source)?,
            saved_at: newest.map(|snapshot| snapshot.finished_at),
            has_snapshots: source.snapshots > 0,
            fresh_until: forecast.and_then(|forecast| forecast.fresh_until),
            overdue_at,
            obstacle,
            running_since: job
                .filter(|job| job.state == JobState::Running)
                .map(|job| job.started_at),
            error: shortfall.error.or(scheduled_run_error),
            loss: item_loss.or(source_loss),
            defect,
            copies,
        })
    }

    /// The state of the source, and the reason unless it is protected.
    pub fn verdict(&self, now: UnixMillis) -> (Protection, String) {
        if self.is_retired {
            return (Protection::Retired, "all its hosts were deleted".into());
        }
        let loss = self.loss.as_ref().map(|(_, text)| text);
        if let Some(reason) = self
            .backup_problem(now)
            .as_ref()
            .or(self.obstacle.as_ref())
            .or(loss)
            .or(self.defect.as_ref())
        {
            return (Protection::AtRisk, reason.clone());
        }
        let (state, reason) = match (self.saved_at, self.fresh_until, &self.copies) {
            (_, _, Copies::Failing(reason)) => (Protection::AtRisk, reason.as_str()),
            _ if self.has_new_roots => (
                Protection::Pending,
                "waiting for the first backup of its new roots or settings",
            ),
            _ if self.awaits_new_host => (
                Protection::Pending,
                "waiting for the first backup of its new host",
            ),
            (Some(_), Some(until), Copies::Complete) if now <= until => (Protection::Protected, ""),
            (None, ..) => (Protection::Pending, "waiting for the first backup"),
            (_, _, Copies::Awaited(reason)) => (Protection::Pending, reason.as_str()),
            (_, None, _) => (Protection::Manual, "no backup is scheduled"),
            _ if self.running_since.is_some() => (Protection::Pending, "the backup is still running"),
            _ => (
                Protection::Pending,
                "waiting for the first backup of the new schedule",
            ),
        };
        (state, reason.into())
    }

    /// Describes a backup that is overdue, or attempts that have left nothing to restore.
    pub fn backup_problem(&self, now: UnixMillis) -> Option<String> {
        // A missed deadline is excused while a backup that started before it is running, unless the previous one
        // failed.
        let is_excused = |deadline| {
            self.error.is_none()
                && self
                    .running_since
                    .is_some_and(|since| since <= deadline && now.saturating_sub(since) < RUN_TIME_MAX_MS)
        };
        let is_overdue = self.overdue_at.is_some_and(|at| at < now && !is_excused(at));
        let state = match self.saved_at {
            Some(at) if is_overdue => format!(
                "its last restorable backup is {} old",
                format_duration(now.saturating_sub(at))
            ),
            // Unlike a passing failure, this one repeats until the next backup is overdue.
            Some(_) if self.error.as_deref().is_some_and(has_lost_its_data) => {
                "its data cannot be backed up".into()
            }
            None if self.has_snapshots => "none of its snapshots is complete enough to restore".into(),
            None if is_overdue || self.error.is_some() => "it has no backup".into(),
            _ => return None,
        };
        Some(match &self.error {
            Some(error) => format!("{state}; the last run failed: {error}"),
            None => state,
        })
    }
}

/// Describes the open losses of a source, each with the snapshot from which its data can be restored.
fn describe_losses(losses: &[Loss]) -> String {
    let list = |is_refilled: bool| {
        let selected = losses.iter().filter(|loss| loss.until.is_some() == is_refilled);
        Loss::list(selected.map(|loss| {
            let data = if is_refilled {
                format!("{:?}", loss.path)
            } else {
                loss.describe()
            };
            let copy = loss.last_copy.map(|id| format!(" (last copy: snapshot {id})"));
            data + copy.as_deref().unwrap_or_default()
        }))
    };
    let lacks_files = |loss: &Loss| {
        loss.until.is_none() && loss.files > 0 && loss.damage.is_none_or(|damage| damage.unit == Unit::Files)
    };
    let clauses = [
        list(false).map(|items| format!("the last backup is missing {items}")),
        losses.iter().any(lacks_files).then(|| CHECK_DISK.to_owned()),
        list(true).map(|items| format!("the data that was lost from {items} may not have returned")),
    ];
    clauses.into_iter().flatten().collect::<Vec<_>>().join("; ")
}
