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
    model::{Anomalies, Comparison, Finding, Incident, JobOutcome, Loss, RunStats, Snapshot, Source},
    query::Queries,
};
use holdfast_core::{SourceRef, UnixMillis, limits};
use holdfast_policy::{Anomaly, Assessment, Backup, History, Measures, Unit};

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
    current.new_bytes = shortfalls::new_bytes(cx, snapshot.job, &snapshot.stats)?;
    current.allows_clean_up = comparison.tracks_items;
    if comparison.forgets_peaks {
        state.history.forget_peak(&current);
    }
    let assessment = if snapshot.is_extra {
        state.history.assess_extra(&current)
    } else {
        state.history.assess(&current)
    };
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
    Backup {
        kind: shortfalls::data_kind(source),
        entries: stats.files,
        bytes: stats.bytes,
        new_bytes: stats.bytes_new,
        measures,
        allows_clean_up: false,
    }
}

/// Adds the anomaly or the lost items of a backup's snapshot to the findings of its job.
pub(crate) fn add_finding<R: Read>(cx: &Context<'_, '_, R>, outcome: &mut JobOutcome) -> Outcome<()> {
    let Some(snapshot) = outcome
        .snapshot
        .map(|id| cx.txn.snapshot(id))
        .transpose()?
        .flatten()
    else {
        return Ok(());
    };
    let shortfall = cx.txn.shortfall(&snapshot.source)?;
    // Losses without `damage` also exist below cluster level 7, where they cause no finding.
    let lacking = (shortfall.lacking_at(snapshot.finished_at)).filter(|loss| loss.damage.is_some());
    let lacking = Loss::list(lacking.map(Loss::describe)).map(|items| format!("it lacks {items}"));
    let Some(why) = snapshot.anomaly.map(|anomaly| anomaly.to_string()).or(lacking) else {
        return Ok(());
    };
    // A "warning" changes the exit status of `backup run`. A collapse in the output of a command source has always been
    // reported as a warning.
    let is_warning = matches!(
        snapshot.anomaly,
        Some(Anomaly::Collapse {
            unit: Unit::Output,
            ..
        })
    );
    outcome.findings.push(Finding {
        what: if is_warning { "warning" } else { "anomaly" }.into(),
        why,
        fix: format!(
            "the last good snapshot is retained; if the change is intended, run `holdfastctl retention accept {}`",
            snapshot.source
        ), code: None });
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
            // An operator cannot vouch for an increment that may lack a page.
            if matches!(snapshot.anomaly.take(), None | Some(Anomaly::MissedChanges)) {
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
