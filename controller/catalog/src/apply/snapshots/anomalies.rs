//! Assesses each new snapshot, and records anomalies until they are accepted.
//!
//! An *anomaly* is a suspicious difference from the source's earlier backups, such as the loss of most files. A
//! snapshot with an anomaly is *suspect*. An *incident* is opened when an anomaly begins, and retains the last good
//! snapshot until the source recovers or an operator accepts the change.

use super::shortfalls;
use crate::{
    apply::{Context, Outcome},
    keys,
    kv::Read,
    model::{Anomalies, CheckFinding, Comparison, Incident, JobOutcome, RunStats, Snapshot, Source},
    query::Queries,
};
use holdfast_core::{SourceRef, UnixMillis, limits};
use holdfast_policy::{Anomaly, Assessment, Backup, DataKind, History, Measures, Unit};

/// Maximum number of incidents per source. Each retains one snapshot.
const INCIDENTS_MAX: usize = 8;

/// Compares a new snapshot with the source's history, and marks it if it is suspect. Does nothing without a
/// `comparison`.
///
/// The snapshot must either not be stored yet, or be stored without statistics. The anomaly state is kept in the
/// source's `Shortfall`, the record of its unresolved problems.
pub(super) fn assess<R: Read>(
    cx: &mut Context<'_, '_, R>,
    snapshot: &mut Snapshot,
    comparison: Option<&Comparison>,
) -> Outcome<()> {
    let (Some(comparison), Some(source)) = (comparison, cx.txn.source(&snapshot.source)?) else {
        return Ok(());
    };
    let name = &source.source;
    let schedule = cx.txn.source_plan(name)?;
    // Older Holdfast versions recorded a loss of files in the source's schedule record (`SourcePlan`). In that case, no
    // snapshot after `saved_at` counts as good.
    let schedule_with_loss = schedule.filter(|schedule| schedule.lost_since.is_some());
    let good_until = schedule_with_loss.as_ref().map(|schedule| schedule.saved_at);
    let last_good = cx.txn.find_snapshot(name, |earlier| {
        earlier.sequence < snapshot.sequence
            && earlier.anomaly.is_none()
            && (!earlier.partial || source.files.is_some())
            && good_until.is_none_or(|until| earlier.finished_at <= until)
    })?;
    // The first assessment of a source starts its history from the last good snapshot.
    let mut state = cx.txn.shortfall(name)?.anomalies.unwrap_or_else(|| {
        let mut history = History::default();
        if let Some(good) = last_good
            .as_ref()
            .filter(|good| good.stats != RunStats::default())
        {
            history.assess(&detector_input(&source, &good.stats, Measures::default()));
        }
        Anomalies {
            history,
            incidents: Vec::new(),
        }
    });
    if comparison.is_exempt {
        state.history = History::default();
    }
    let mut current = detector_input(&source, &snapshot.stats, comparison.measures);
    // An earlier attempt may have uploaded the new data, so count all data that was read as new.
    if cx.txn.job(snapshot.job)?.is_some_and(|job| job.attempt > 1) {
        current.new_bytes = current.new_bytes.max(snapshot.stats.bytes_read);
    }
    let assessment = state.history.assess(&current);
    snapshot.anomaly = assessment.anomaly();
    snapshot.is_assessed = true;
    match assessment {
        Assessment::Began(anomaly) => {
            state.incidents.truncate(INCIDENTS_MAX - 1);
            state.incidents.push(Incident {
                anomaly,
                since: snapshot.finished_at,
                last_good: last_good.map(|good| good.id),
            });
        }
        Assessment::Recovered => {
            state.incidents.pop();
        }
        Assessment::Normal | Assessment::Persists(_) => {}
    }
    // The anomaly state supersedes the older record of the loss.
    if let Some(mut schedule) = schedule_with_loss {
        schedule.lost_since = None;
        cx.txn.put(keys::source_plan(name), &schedule)?;
    }
    shortfalls::update(cx, name, |shortfall| shortfall.anomalies = Some(state))
}

/// Converts a snapshot's statistics to the input of anomaly detection.
fn detector_input(source: &Source, stats: &RunStats, measures: Measures) -> Backup {
    let kind = match source.spec.as_ref().map(|spec| spec.kind.as_str()) {
        None if source.postgres.is_some() => DataKind::Postgres,
        None => DataKind::Files,
        Some("postgres_dump") => DataKind::Dump,
        Some("redis") => DataKind::Redis,
        Some("git") => DataKind::Git,
        Some("kubernetes") => DataKind::Kubernetes,
        Some("command") => DataKind::Command,
        Some(_) => DataKind::Other,
    };
    Backup {
        kind,
        entries: stats.files,
        bytes: stats.bytes,
        new_bytes: stats.bytes_new,
        measures,
    }
}

/// Adds the anomaly of a backup's snapshot to the findings of its job.
pub(crate) fn add_finding<R: Read>(cx: &Context<'_, '_, R>, outcome: &mut JobOutcome) -> Outcome<()> {
    let snapshot = outcome.snapshot.map(|id| cx.txn.snapshot(id)).transpose()?;
    if let Some(snapshot) = snapshot.flatten()
        && let Some(anomaly) = snapshot.anomaly
    {
        // A "warning" changes the exit status of `backup run`. A collapse in the output of a command source has always
        // been reported as a warning.
        let is_warning = matches!(
            anomaly,
            Anomaly::Collapse {
                unit: Unit::Output,
                ..
            }
        );
        outcome.findings.push(CheckFinding {
            what: if is_warning { "warning" } else { "anomaly" }.into(),
            why: anomaly.to_string(),
            fix: format!(
                "the last good snapshot is retained; if the change is intended, run `holdfastctl retention accept {}`",
                snapshot.source
            ),
        });
    }
    Ok(())
}

/// Closes the incidents of a source, and accepts its current state. Suspect snapshots that were followed by normal ones
/// remain suspect. Returns the number of incidents, and the time of the oldest accepted snapshot.
pub(crate) fn accept<R: Read>(
    cx: &mut Context<'_, '_, R>,
    source: &SourceRef,
) -> Outcome<(u64, Option<UnixMillis>)> {
    let Some(mut state) = cx.txn.shortfall(source)?.anomalies else {
        return Ok((0, None));
    };
    let incident_count = std::mem::take(&mut state.incidents).len() as u64;
    state.history.accept();
    shortfalls::update(cx, source, |shortfall| shortfall.anomalies = Some(state))?;
    // Clear the anomalies of the newest snapshots, and stop at the first snapshot that has none.
    let mut after = None;
    let mut oldest_accepted_at = None;
    loop {
        let page = cx.txn.snapshots_of(source, after.as_deref(), limits::LIST_PAGE)?;
        for mut snapshot in page.items {
            if snapshot.anomaly.take().is_none() {
                return Ok((incident_count, oldest_accepted_at));
            }
            oldest_accepted_at = Some(snapshot.finished_at);
            cx.txn.put(keys::snapshot(snapshot.id), &snapshot)?;
        }
        after = page.next;
        if after.is_none() {
            return Ok((incident_count, oldest_accepted_at));
        }
    }
}
