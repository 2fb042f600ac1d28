//! Resolves the `restore` step of a recovery plan to restore jobs, and measures their recovery points.
//!
//! The controller has no keys, so it selects from the catalog alone. The agent verifies the snapshot, its timeline and
//! the target, as it does for `holdfastctl restore --agent`.
//!
//! A *recovery point* is the time up to which the restored data is complete. A *stream tail* is the newest part of a
//! stream, which the controllers hold until it is stored in a journal page.

mod choice;
mod group_run;
mod postgres;
mod replay_limit;
pub(crate) mod stream;
#[cfg(test)]
mod tests;
mod work;

pub(crate) use choice::first_covering;
pub(crate) use replay_limit::{ReplayLimit, replay_limit};
pub(crate) use work::{accepts_suspect, drill_options, masks_after_replay};

use crate::{
    catalog::{
        Queries,
        model::{Job, JobWork, RecoveryPoint, Replay, RestoreStep, Snapshot, SnapshotState, Source},
    },
    cluster::mirror::tail_spans::TailSpans,
    error::{Error, Result},
    fleet::Fleet,
    selection::backup_started_at,
};
use choice::SnapshotChoice;
use holdfast_core::{ErrorKind, Name, SourceRef, UnixMillis, exact_time};
use holdfast_kind::restore::{Method, Target};
use holdfast_policy::{IfSuspect, consistency::Role};
use holdfast_recovery::{ConsistentPoint, Phase, Run};
use serde_json::Value;

/// The jobs of a restore step. They are independent, so they may run concurrently.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ResolvedRestore {
    /// One job for each source.
    pub jobs: Vec<RestoreOrder>,
    /// What the operator should know before relying on the result.
    pub warnings: Vec<String>,
}

/// The restore of one source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoreOrder {
    /// The source whose snapshot is restored.
    pub source: SourceRef,
    /// The agent that runs the job.
    pub agent: Name,
    /// The job's specification.
    pub work: JobWork,
    /// The size of the snapshot's content; 0 if it is unknown.
    pub bytes: u64,
    /// The recovery point of the snapshot alone. `measure` adds the replayed WAL.
    pub point: RecoveryPoint,
}

/// The state that a step restores.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Goal<'a> {
    /// The time to recover to; `None` for the latest state.
    pub at: Option<UnixMillis>,
    /// Whether rows and files must agree. The members of a group are then selected like single sources.
    pub is_consistent: bool,
    /// The consistent point; `None` while it is being determined, or if the run restores no files.
    pub point: Option<&'a ConsistentPoint>,
    /// Whether only the choice is wanted, so that the step's agent need not exist.
    pub is_preview: bool,
    /// Whether the source's host is lost, and any WAL spool with it.
    pub is_host_lost: bool,
}

impl<'a> Goal<'a> {
    /// The goal of the task `name`. Undo steps have no consistent point, and run without the target time.
    pub fn of(run: &'a Run, name: &str) -> Self {
        let is_main = (run.steps.iter()).any(|step| step.phase == Phase::Main && step.task.name == name);
        Self {
            at: run.at.filter(|_| run.phase == Phase::Main),
            is_consistent: run.plan.consistent && is_main,
            point: run.consistent_point.as_ref().filter(|_| is_main),
            is_preview: false,
            is_host_lost: run.plan.recovers_host(),
        }
    }
}

/// Selects the newest usable snapshots for the goal, and builds their jobs. It counts the streamed WAL in `tails`, and
/// ignores everything that was stored after `known_until`.
pub(crate) fn resolve(
    view: &impl Queries,
    tails: &TailSpans,
    fleet: &dyn Fleet,
    step: &RestoreStep,
    goal: Goal<'_>,
    now: UnixMillis,
    known_until: UnixMillis,
) -> Result<ResolvedRestore> {
    step.validate().map_err(Error::invalid)?;
    let target = goal.at;
    let bounds = Bounds { target, known_until };
    let settings_per_source = step.targets();
    let mut resolved = ResolvedRestore::default();
    let warnings = &mut resolved.warnings;
    let group_members = step
        .group
        .as_ref()
        .filter(|_| !goal.is_consistent)
        .map(|group| group_run::snapshots(view, group, &settings_per_source, bounds, warnings))
        .transpose()?;
    for settings in &settings_per_source {
        let (Some(name), Some(agent)) = (&settings.source, &settings.agent) else {
            return Err(Error::Internal(
                "a validated restore has no source or agent".into(),
            ));
        };
        let source = view.source(name)?.ok_or_else(|| {
            not_found(format!(
                "there is no source {name}; see `holdfastctl get sources`"
            ))
        })?;
        if let (None, Some(reason)) = (target, super::succession::withdrawal(view, name)?) {
            return Err(not_found(format!(
                "{name} has ended, because {reason}; name the source that has the current data, or a time with --at"
            )));
        }
        let rules = work::rules_of(&source)?;
        let (destination, warning) = work::check(rules, settings)
            .map_err(|reason| Error::invalid(format!("restore of {name}: {reason}")))?;
        // By default, a group's members stop at their snapshots, so that they match each other.
        let replay = settings.replay.unwrap_or(match group_members {
            Some(_) => Replay::Snapshot,
            None => Replay::Latest,
        });
        let stop_at = (goal.point.map(|point| point.at)).filter(|_| role_of(&source) == Role::Database);
        let fixed = (goal.point.iter().flat_map(|point| &point.files)).find(|point| point.source == *name);
        let restore = SourceRestore {
            source: &source,
            settings,
            target: destination,
            replays_stream: rules.replays_stream,
            replay,
            bounds: Bounds {
                target: stop_at.or(target),
                known_until,
            },
            accepts_spool_loss: settings.accept_loss || goal.is_host_lost,
            may_end_early: settings.accept_loss || stop_at.is_some(),
            accepts_suspect: choice::accepts_suspect(&source, settings)?,
        };
        let (mut snapshot, stream_replay) = match (&group_members, stop_at) {
            (Some(snapshots), _) => restore.find_in_group(view, snapshots, warnings)?,
            (None, None) => restore.select_snapshot(view, tails, warnings)?,
            (None, Some(at)) => (restore.select_snapshot(view, tails, warnings))
                .map_err(|error| explain_missing_base(error, at))?,
        };
        // The selection above still reports the newer snapshots that are suspect.
        if let Some(point) = fixed {
            snapshot = fixed_snapshot(view, point)?;
        }
        if !goal.is_preview {
            require_keys(view, agent, &snapshot)?;
        }
        warnings.extend(warning);
        warnings.extend(choice::check_gaps(view, &snapshot, settings)?);
        let work = if restore.is_cluster() {
            let recovery = postgres::recovery_target(view, tails, fleet, &restore, &snapshot, warnings)?;
            if replay == Replay::Latest && group_members.as_ref().is_some_and(|members| members.len() > 1) {
                warnings.push(format!(
                    "{name} replays WAL beyond the group's backup, so it may refer to data that the other \
                     members do not contain"
                ));
            }
            if settings.masked {
                work::masked_copy(settings, snapshot.id, recovery, None)
            } else {
                work::cluster_restore(settings, snapshot.id, recovery)
            }
        } else if settings.masked {
            work::masked_copy(settings, snapshot.id, None, stream_replay.as_ref())
        } else {
            work::source_restore(rules, &restore, step, snapshot.id, stream_replay)
        };
        resolved.jobs.push(RestoreOrder {
            source: name.clone(),
            agent: agent.clone(),
            work,
            bytes: snapshot.stats.bytes,
            point: RecoveryPoint {
                source: name.clone(),
                snapshot: snapshot.id,
                at: fixed.map_or_else(|| backup_started_at(view, &snapshot), |point| Ok(point.at))?,
                measured_from: target.map_or(now, |target| target.min(now)),
            },
        });
    }
    Ok(resolved)
}

/// The request to restore one source, for which a snapshot must be selected.
struct SourceRestore<'a> {
    source: &'a Source,
    settings: &'a RestoreStep,
    target: &'a Target,
    /// Whether the source's kind can replay a stream.
    replays_stream: bool,
    /// Whether the restore stops at the snapshot, or replays the changes after it.
    replay: Replay,
    bounds: Bounds,
    /// Whether the replay of a stream may end before its target. Any earlier state is consistent with the files too.
    may_end_early: bool,
    /// Whether the step restores a source that has an anomaly or has lost data.
    accepts_suspect: bool,
    /// Whether WAL that is still in a spool may be left out.
    accepts_spool_loss: bool,
}

impl SourceRestore<'_> {
    fn is_cluster(&self) -> bool {
        matches!(self.target.method, Method::Cluster)
    }

    /// Selects the snapshot of a source that is restored on its own. Also returns the job's options for replaying a
    /// stream, if any.
    fn select_snapshot(
        &self,
        view: &impl Queries,
        tails: &TailSpans,
        warnings: &mut Vec<String>,
    ) -> Result<(Snapshot, Option<Value>)> {
        let (source, bounds) = (self.source, self.bounds);
        let stream_replay = self.stream_replay();
        let snapshot = if self.settings.timeline.is_some() {
            let timeline = self.settings.timeline.map_or(0, u32::from);
            postgres::select_on_timeline(view, source, timeline, bounds, warnings)?
        } else if self.is_cluster() && self.replay == Replay::Latest {
            postgres::select(view, tails, source, bounds, warnings)?
        } else if stream_replay.is_some() {
            return stream::select(view, tails, self, warnings);
        } else {
            SnapshotChoice::for_step(view, source, bounds, self.settings)?.take_selected(warnings)?
        };
        Ok((snapshot, stream_replay))
    }

    /// Finds the source's snapshot among those of a group's run, and checks that it may be restored. Also returns the
    /// options for replaying a stream, if any.
    fn find_in_group(
        &self,
        view: &impl Queries,
        snapshots: &[Snapshot],
        warnings: &mut Vec<String>,
    ) -> Result<(Snapshot, Option<Value>)> {
        let name = &self.source.source;
        let Some(snapshot) = snapshots.iter().find(|snapshot| snapshot.source == *name) else {
            return Err(not_found(format!(
                "the selected run of the group does not include {name}; add it to the group and back the \
                 group up, or restore it in a separate step"
            )));
        };
        if self.settings.if_suspect == Some(IfSuspect::LastGood) {
            let bounds = Bounds {
                target: None,
                known_until: snapshot.finished_at,
            };
            let good = SnapshotChoice::for_step(view, self.source, bounds, self.settings)?
                .take_selected(warnings)?;
            // A replay from an older snapshot would repeat the loss.
            let replay = self.stream_replay().filter(|_| good.id == snapshot.id);
            return Ok((good, replay));
        }
        if !self.accepts_suspect {
            choice::refuse_anomaly(view, snapshot, self.settings)?;
        }
        choice::warn_about_member(view, self.source, snapshot, warnings)?;
        Ok((snapshot.clone(), self.stream_replay()))
    }

    /// The job's default options for replaying a stream; `None` if the restore replays none.
    fn stream_replay(&self) -> Option<Value> {
        let selects_files = !self.settings.paths.is_empty() || self.settings.strip_prefix.is_some();
        let replays_stream = self.replays_stream
            && self.replay == Replay::Latest
            && self.source.is_followed()
            && !selects_files;
        replays_stream.then(|| stream::replay(self, self.may_end_early))
    }
}

/// The recovery point of a restore job that has succeeded, including the streamed WAL in the stream tails.
pub(crate) fn measure(
    view: &impl Queries,
    tails: &TailSpans,
    point: &RecoveryPoint,
    job: &Job,
) -> Result<RecoveryPoint> {
    if let Some(until) = stream::replayed_until(job) {
        // A physical backup may come from a standby that lags, so the time of its start proves nothing.
        let is_physical = view
            .snapshot(point.snapshot)?
            .is_some_and(|snapshot| snapshot.wal.is_some());
        let at = if is_physical { until } else { until.max(point.at) };
        return Ok(RecoveryPoint {
            at: at.min(point.measured_from),
            ..point.clone()
        });
    }
    let report = job.outcome.as_ref().and_then(|outcome| outcome.cluster.as_ref());
    let (Some(replayed), Some(snapshot)) = (
        report.and_then(|report| report.replayed),
        view.snapshot(point.snapshot)?,
    ) else {
        return Ok(point.clone());
    };
    let replayed_until = postgres::replayed_until(view, tails, &snapshot, replayed)?;
    // A backup of a primary contains every commit that preceded its start (`point.at`). A standby may lag, so for its
    // backup only the replayed WAL counts.
    let at = if replayed.from_standby {
        replayed_until
    } else {
        replayed_until.max(point.at)
    };
    Ok(RecoveryPoint {
        at: at.min(point.measured_from),
        ..point.clone()
    })
}

/// Whether the recovery point of a finished PostgreSQL restore is unknown, because an older agent did not report how
/// far the WAL is replayed. The backup's start time is no substitute: a backup of a standby may lack earlier commits.
pub fn is_unmeasured(job: &Job) -> bool {
    let report = job.outcome.as_ref().and_then(|outcome| outcome.cluster.as_ref());
    matches!(job.work, JobWork::RestoreCluster(_)) && report.is_none_or(|report| report.replayed.is_none())
}

/// Prepares a failed job for a retry. A Kubernetes restore that failed partially had passed its check for existing
/// objects, so it created all the objects that exist now, and the retry may keep them.
pub fn continue_partial(job: &mut Job) {
    let is_partial = job
        .outcome
        .as_ref()
        .is_some_and(|outcome| outcome.error_kind == Some(ErrorKind::Partial));
    if let (JobWork::RestoreSource(spec), true) = (&mut job.work, is_partial) {
        work::keep_existing_objects(spec);
    }
}

/// Lets a restore continue in the directory or the Kubernetes cluster that an interrupted attempt wrote to.
pub fn resume(work: &mut JobWork) {
    match work {
        JobWork::Restore(spec) => spec.in_place = true,
        JobWork::RestoreCluster(spec) => spec.in_place = true,
        // The target is either an absolute path or the name of a server.
        JobWork::RestoreSource(spec) if spec.target.starts_with('/') => spec.in_place = true,
        JobWork::RestoreSource(spec) => work::keep_existing_objects(spec),
        _ => {}
    }
}

/// The times that limit the selection.
#[derive(Clone, Copy)]
struct Bounds {
    /// The time to recover to; `None` for the latest state.
    target: Option<UnixMillis>,
    /// Data that was stored after this time is ignored; `UnixMillis::MAX` for no limit.
    known_until: UnixMillis,
}

impl Bounds {
    fn finished_by(self) -> UnixMillis {
        self.target
            .map_or(self.known_until, |target| target.min(self.known_until))
    }

    /// The end of a message that reports a missing snapshot.
    fn describe(self) -> &'static str {
        match (self.target, self.known_until) {
            (None, UnixMillis::MAX) => "",
            (None, _) => " in the selected store",
            (Some(_), UnixMillis::MAX) => " that finished by the target time",
            (Some(_), _) => " in the selected store that finished by the target time",
        }
    }
}

/// The snapshot that a run has fixed for a file source.
fn fixed_snapshot(view: &impl Queries, point: &RecoveryPoint) -> Result<Snapshot> {
    let found = view.snapshot(point.snapshot)?;
    found.filter(|found| found.state == SnapshotState::Visible).ok_or_else(|| {
        not_found(format!(
            "snapshot {} of {} belongs to the consistent point of this run, but was deleted; undelete it, or start a \
             new run",
            point.snapshot, point.source
        ))
    })
}

/// Adds the reason to the refusal of a database that has no backup before the consistent point.
fn explain_missing_base(error: Error, at: UnixMillis) -> Error {
    match error {
        Error::Refused(refusal) if refusal.kind == ErrorKind::NotFound => not_found(format!(
            "{}; the target is the last consistent point, {}, so back up the files again or use --consistent=false",
            refusal.text,
            exact_time(at)
        )),
        other => other,
    }
}

/// What a source contributes to its application.
pub(crate) fn role_of(source: &Source) -> Role {
    let settings = source.spec.as_ref().map_or("", |spec| &spec.settings);
    holdfast_specs::snapshots(source.kind()).role_with(settings)
}

fn require_keys(view: &impl Queries, agent: &Name, snapshot: &Snapshot) -> Result<()> {
    let host = view
        .agent(agent)?
        .ok_or_else(|| not_found(format!("there is no agent {agent}; see `holdfastctl get agents`")))?;
    if host.vault_for(&snapshot.source) == snapshot.vault {
        return Ok(());
    }
    let vault = view.vault(snapshot.vault)?;
    let vault = vault.map_or_else(|| snapshot.vault.to_string(), |vault| vault.name.to_string());
    Err(Error::denied(format!(
        "agent {agent} does not have the keys for {}; choose an agent in vault {vault}, or add one: \
             holdfastctl token create NAME --vault {vault}",
        snapshot.source
    )))
}

fn not_found(text: String) -> Error {
    Error::not_found(text)
}
