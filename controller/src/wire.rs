//! Converts catalog records to wire messages and back. Records with the same fields in both forms are converted in
//! `holdfast_net::job_records`; this module validates and truncates them.
//!
//! Functions named `wire_*` produce wire messages. Functions named after a record parse that record from a message.

mod action;
mod cluster_restore;
mod document;
mod drill;
pub(crate) mod fields;
mod journal;
mod opaque;
mod peer;
mod registration;
mod restore;
mod stream;
mod test_restore;

pub use action::wire_action;
pub use cluster_restore::{cluster_report, cluster_restore_spec, wire_cluster_report, wire_cluster_restore};
pub use drill::wire_drill_restore;
pub(crate) use fields::{Convert, convert};
pub use opaque::{opaque_spec, source_restore_spec, wire_opaque_spec, wire_source_restore};
pub use peer::{peer, wire_peer};
pub(crate) use registration::new_source;
pub use restore::{restore_spec, wire_restore};
pub(crate) use stream::reported_gap;
pub use stream::{stream_position, wire_expired, wire_position};
pub use test_restore::{
    test_report, test_restore_spec, wire_test_report, wire_test_restore, wire_test_summary,
};

use crate::{
    catalog::model::{
        Agent, Audit, FilesSpec, Finding, Job, JobOutcome, JobState, JobWork, LimitsInForce, PostgresMethod,
        PostgresSpec, Problem, RunStats, Snapshot, SnapshotState, Source, Streaming,
    },
    error::{Error, Result},
    wire::journal::journal_to_wire,
};
use holdfast_core::{Code, HostLimits, IdError, NameError, SourceRef, count_of, limits};
use holdfast_job::undo::Undo;
use holdfast_net::host_limits;
use holdfast_proto::v1;

/// Maximum length of a duration in text form.
const DURATION_TEXT_MAX: usize = 64;
/// Maximum number of roots or exclude patterns of a source. An agent matches every pattern against every name.
const FILES_LIST_MAX: usize = 4096;

/// Maximum length of a finding's text, in characters; enough for a command with long paths.
const FINDING_TEXT_MAX: usize = 600;
/// Maximum length of a text that an agent reports about limits, in characters.
const LIMIT_TEXT_MAX: usize = 200;

/// The error for a malformed part of a request.
pub fn invalid(reason: impl std::fmt::Display) -> Error {
    Error::invalid(reason.to_string())
}

/// Parses a source reference from a request.
pub fn source_ref(wire: Option<&v1::SourceRef>) -> Result<SourceRef> {
    let wire = wire.ok_or_else(|| invalid("the request does not specify a source"))?;
    let name = |text: &str| text.parse().map_err(|error: NameError| invalid(error));
    Ok(SourceRef {
        agent: name(&wire.agent)?,
        source: name(&wire.source)?,
    })
}

/// Converts a source reference to its wire message.
pub fn wire_ref(source: &SourceRef) -> v1::SourceRef {
    v1::SourceRef {
        agent: source.agent.to_string(),
        source: source.source.to_string(),
    }
}

/// Parses an ID from a request.
pub fn id<'a, T: TryFrom<&'a [u8], Error = IdError>>(bytes: &'a [u8]) -> Result<T> {
    T::try_from(bytes).map_err(invalid)
}

/// Parses a source's settings, and rejects those that agents would refuse anyway. Exactly one of the two results is
/// `Some`.
pub fn source_spec(
    files: Option<v1::FilesSpec>,
    postgres: Option<v1::PostgresSpec>,
) -> Result<(Option<FilesSpec>, Option<PostgresSpec>)> {
    match (files, postgres) {
        (Some(files), None) => Ok((Some(files_spec(files)?), None)),
        (None, Some(postgres)) => Ok((None, Some(postgres_spec(postgres)?))),
        (None, None) => Err(invalid(
            "the source has nothing to back up: specify spec.files.roots or spec.postgres",
        )),
        (Some(_), Some(_)) => Err(invalid(
            "a source cannot contain both files and PostgreSQL: split it into two sources",
        )),
    }
}

fn postgres_spec(wire: v1::PostgresSpec) -> Result<PostgresSpec> {
    let v1::PostgresSpec {
        cluster,
        fast_checkpoint,
        members,
        streaming,
        method,
        options,
    } = wire;
    let parse_member = |member: &String| {
        member
            .parse()
            .map_err(|error: NameError| invalid(format!("spec.postgres.members: {error}")))
    };
    Ok(PostgresSpec {
        cluster: cluster
            .parse()
            .map_err(|error: NameError| invalid(format!("spec.postgres.cluster: {error}")))?,
        fast_checkpoint,
        members: members.iter().map(parse_member).collect::<Result<_>>()?,
        streaming: stream::streaming(&streaming)?,
        method: match method.as_str() {
            "" | "local" => PostgresMethod::Local,
            "replication" => PostgresMethod::Replication,
            _ => return Err(invalid("spec.postgres.method must be local or replication")),
        },
        options: if options.is_empty() {
            options
        } else {
            opaque::json_object(options)?
        },
    })
}

fn files_spec(wire: v1::FilesSpec) -> Result<FilesSpec> {
    let v1::FilesSpec {
        roots,
        exclude,
        cross_mounts,
        on_change,
    } = wire;
    if roots.is_empty() {
        return Err(invalid(
            "spec.files.roots is empty: specify at least one directory",
        ));
    }
    if roots.len().max(exclude.len()) > FILES_LIST_MAX {
        return Err(invalid(format!(
            "spec.files has more than {FILES_LIST_MAX} roots or patterns"
        )));
    }
    if let Some(relative) = roots.iter().find(|root| !root.starts_with('/')) {
        return Err(invalid(format!("root {relative:?} is not an absolute path")));
    }
    if !on_change.is_empty()
        && (on_change.len() > DURATION_TEXT_MAX || holdfast_policy::millis(&on_change).is_none())
    {
        return Err(invalid("spec.files.on_change is not a duration"));
    }
    Ok(FilesSpec {
        roots,
        exclude,
        cross_mounts,
        on_change,
    })
}

/// Converts the settings of a file source to their wire message.
pub fn wire_files(spec: &FilesSpec) -> v1::FilesSpec {
    convert!(spec, FilesSpec => v1::FilesSpec { roots, exclude, cross_mounts, on_change })
}

/// Converts the settings of a PostgreSQL source to their wire message.
pub fn wire_postgres(spec: &PostgresSpec) -> v1::PostgresSpec {
    convert!(spec, PostgresSpec { streaming, method } => v1::PostgresSpec {
        cluster, fast_checkpoint, members, options;
        streaming: streaming.map_or("", Streaming::as_str).into(),
        method: if method.is_local() { "" } else { "replication" }.into(),
    })
}

/// Converts a run's statistics to their wire message.
pub fn wire_stats(stats: &RunStats) -> v1::RunStats {
    (*stats).into()
}

/// Reads a run's statistics from a request.
pub fn run_stats(wire: Option<v1::RunStats>) -> RunStats {
    wire.unwrap_or_default().into()
}

/// Converts a snapshot to its wire message.
pub fn wire_snapshot(snapshot: &Snapshot) -> v1::Snapshot {
    let problem = |problem: &Problem| convert!(problem, Problem => v1::Problem { path, reason });
    convert!(snapshot, Snapshot { .. } => v1::Snapshot {
        id, vault, sequence, root_hash, root_len, started_at, finished_at, partial, deleted_at, undo_until,
        hold, hold_until, policy, label, job, unused_excludes, is_assessed;
        source: Some(wire_ref(&snapshot.source)),
        // A backup counts at least its root directories, so all-zero statistics mean that the snapshot was imported
        // from the store. Only its agent knew the real statistics.
        stats: (snapshot.stats != RunStats::default()).then(|| wire_stats(&snapshot.stats)),
        state: match snapshot.state {
            SnapshotState::Visible => "visible".into(),
            SnapshotState::Deleted => "deleted".into(),
        },
        problems: snapshot.problems.iter().map(problem).collect(),
        left_out: snapshot.left_out.iter().map(problem).collect(),
        last_test: snapshot.last_test.as_ref().map(wire_test_summary),
        position: snapshot.position.map(wire_position),
        state_at: snapshot.state_at.unwrap_or_default(),
        anomaly: snapshot.anomaly.map(|anomaly| anomaly.to_string()).unwrap_or_default(),
        findings: None,
        lost_items: Vec::new(),
    })
}

/// Parses a source's limits from a request.
pub fn source_limits(wire: Option<v1::Limits>) -> Result<HostLimits> {
    host_limits::from_wire(wire).map_err(|reason| invalid(format!("limits: {reason}")))
}

/// Parses the limits that an agent reports for a job; `None` if they are absent or invalid.
pub fn limits_in_force(wire: Option<v1::LimitsInForce>) -> Option<LimitsInForce> {
    let truncate = |text: String| text.chars().take(LIMIT_TEXT_MAX).collect();
    let in_force = convert!(wire?, v1::LimitsInForce { asked, io_class, warnings } => LimitsInForce {
        bandwidth, read_rate, threads, nice, cpu_weight, io_priority;
        asked: source_limits(asked).ok()?,
        io_class: truncate(io_class),
        warnings: warnings.into_iter().take(limits::LIMIT_WARNINGS_MAX).map(truncate).collect(),
    });
    Some(in_force)
}

/// Converts a job's effective limits to their wire message.
pub fn wire_limits_in_force(limits: &LimitsInForce) -> v1::LimitsInForce {
    convert!(limits, LimitsInForce { asked } => v1::LimitsInForce {
        bandwidth, read_rate, threads, nice, cpu_weight, io_class, io_priority, warnings;
        asked: Some(host_limits::to_wire(asked)),
    })
}

/// Converts a job to its wire message, using its progress if that is known.
pub fn wire_job(job: &Job, progress: Option<&v1::JobProgress>) -> v1::Job {
    let restored_snapshot = match &job.work {
        JobWork::Action(spec) => spec.action.snapshot(),
        JobWork::Restore(spec) => Some(spec.snapshot),
        JobWork::TestRestore(spec) => Some(spec.snapshot),
        JobWork::RestoreCluster(spec) => Some(spec.snapshot),
        JobWork::RestoreSource(spec) => Some(spec.snapshot),
        JobWork::DrillRestore(spec) => Some(spec.snapshot),
        JobWork::Undo(Undo::Files { deletion, .. }) => Some(deletion.snapshots[0]),
        JobWork::Backup | JobWork::Check | JobWork::DrillCleanup(_) | JobWork::Undo(_) => None,
    };
    let outcome = job.outcome.as_ref();
    let snapshot = outcome.and_then(|outcome| outcome.snapshot).or(restored_snapshot);
    convert!(job, Job { .. } => v1::Job {
            id, agent, attempt, created_at, started_at, finished_at, requested_by;
            kind: job.work.kind().into(),
    work: job.work.name().into(),
            source: Some(wire_ref(&job.source)),
            state: job.state.as_str().into(),
            error_kind: outcome
                .and_then(|o| o.error_kind)
                .map_or_else(String::new, |kind| kind.as_str().into()),
            error: outcome.map_or_else(String::new, |outcome| job_error(job, outcome)),
            snapshot: snapshot.convert(),
            stats: outcome.map(|JobOutcome { stats, .. }| wire_stats(stats)),
            limits: match outcome {
                Some(outcome) => outcome.limits.as_ref().map(wire_limits_in_force),
                None => progress.and_then(|progress| progress.limits.clone()),
            },
            findings: outcome.map_or_else(Vec::new, |outcome| {
                outcome.findings.iter().cloned().map(Into::into).collect()
            }),
            test: outcome.and_then(|outcome| outcome.test.as_deref().map(wire_test_report)),
            cluster: outcome.and_then(|outcome| outcome.cluster.as_deref().map(wire_cluster_report)),
        })
}

/// The error text to show for a job. The text that `apply` stores in the catalog must not change within a cluster
/// level, so the text for a partial backup is built here instead.
fn job_error(job: &Job, outcome: &JobOutcome) -> String {
    if job.work == JobWork::Backup && outcome.state == JobState::Partial {
        format!("{} could not be read", count_of(outcome.stats.unreadable, "path"))
    } else {
        outcome.error.clone()
    }
}

/// Converts a finding that an agent reports, truncating its texts.
pub fn check_finding(wire: v1::CheckFinding) -> Finding {
    let Finding { what, why, fix, code } = wire.into();
    let is_report = code == Some(Code::UndoReport) && why.len() <= holdfast_job::undo::REPORT_MAX;
    let truncate = |text| truncate_chars(text, FINDING_TEXT_MAX);
    Finding {
        what: truncate(what),
        why: if is_report { why } else { truncate(why) },
        fix: truncate(fix),
        code,
    }
}

/// Truncates a text to at most `max` characters.
fn truncate_chars(text: String, max: usize) -> String {
    match text.char_indices().nth(max) {
        Some((end, _)) => text[..end].to_owned(),
        None => text,
    }
}

/// Converts a source to its wire message.
pub fn wire_source(source: &Source, policy: Option<holdfast_core::Name>) -> v1::Source {
    v1::Source {
        r#ref: Some(wire_ref(&source.source)),
        document: document::effective_document(source, policy.as_ref()),
        files: source.files.as_ref().map(wire_files),
        postgres: source.postgres.as_ref().map(wire_postgres),
        spec: source.spec.as_ref().map(wire_opaque_spec),
        created_at: source.created_at,
        changed_at: source.changed_at,
        latest_snapshot: source.latest.convert(),
        latest_at: source.latest_at,
        snapshots: source.snapshots,
        running_job: source.active_job.convert(),
        limits: (!source.limits.is_none()).then(|| host_limits::to_wire(&source.limits)),
        journal: source.journal.as_ref().map(journal_to_wire),
        last_test: source.last_test.as_ref().map(wire_test_summary),
        policy: policy.convert(),
        // Depends on retention, so callers that need it fill it in.
        kept_until: 0,
    }
}

/// Converts an agent to its wire message. The caller supplies the connection state, which the catalog does not hold.
pub fn wire_agent(agent: &Agent, vault_name: String, connected: bool, last_seen_at: u64) -> v1::Agent {
    convert!(agent, Agent { rotation, shared_keys, .. } => v1::Agent {
        name, vault, incarnation, joined_at, version, allow, signing_key, sealing_key, keys_mac;
        vault_name,
        connected,
        last_seen_at,
        key_epoch: rotation.epoch,
        granted_epoch: rotation.granted_epoch,
        has_key_conflict: rotation.has_conflict,
        may_protect: false,
        shared_keys: shared_keys.iter().map(wire_shared_keys).collect(),
    })
}

/// Converts the record of shared keys, without the keys themselves.
pub(crate) fn wire_shared_keys(keys: &crate::catalog::model::SharedKeys) -> v1::SharedKeys {
    v1::SharedKeys {
        source: keys.source.to_string(),
        vault: keys.vault.convert(),
        epoch: keys.epoch,
        approval: keys.approval.clone().into(),
        ..v1::SharedKeys::default()
    }
}

/// Converts an audit record to its wire message.
pub fn wire_audit(record: &Audit) -> v1::AuditRecord {
    convert!(record, Audit => v1::AuditRecord { sequence, at, actor, action, object, outcome, hash })
}
