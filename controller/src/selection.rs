//! Gathers the catalog's information about snapshots for `holdfast_policy::selection`, which decides which one is
//! restored.

pub(crate) mod gaps;

use crate::{
    catalog::{
        Queries,
        model::{Loss, Lost, RunStats, Shortfall, Snapshot, Source, Verdict},
    },
    error::Result,
    fleet::Fleet,
};
use holdfast_core::{SnapshotId, SourceRef, UnixMillis};
use holdfast_policy::{
    Anomaly,
    items::Scope,
    selection::{Candidate, Counts, Measure, Rule, select},
};
use std::collections::BTreeMap;

/// Maximum number of snapshots that a selection considers.
const CANDIDATES_MAX: usize = 1000;

/// A loss of data that an operator has accepted as intended.
#[derive(Clone, Copy, Default)]
pub(crate) struct AcceptedLoss {
    /// The start and end of the period in which the snapshots lack the data; `None` if no loss was accepted.
    pub period: Option<(UnixMillis, UnixMillis)>,
}

impl AcceptedLoss {
    pub fn read(view: &impl Queries, source: &SourceRef) -> Result<Self> {
        let period = view.source_plan(source)?.and_then(|plan| plan.meant);
        Ok(Self { period })
    }

    pub fn covers(self, snapshot: &Snapshot) -> bool {
        self.period
            .is_some_and(|(since, until)| (since..=until).contains(&snapshot.finished_at))
    }
}

/// Facts about the snapshots of one source that are not part of their records: damage, accepted losses and anomalies.
pub(crate) struct SnapshotFacts {
    /// What each damaged snapshot has lost.
    damage: BTreeMap<SnapshotId, Lost>,
    accepted_loss: AcceptedLoss,
    /// The unaccepted anomalies of the whole source, and the losses of single items, such as volumes.
    shortfall: Shortfall,
    /// The items that the restore covers. Losses of other items are ignored.
    scope: Scope,
}

impl SnapshotFacts {
    pub fn read(view: &impl Queries, source: &SourceRef) -> Result<Self> {
        let shortfall = view.shortfall(source)?;
        let damaged_roots = view.damaged_roots(source)?;
        Ok(Self {
            damage: damaged_roots
                .iter()
                .map(|damage| (damage.id, damage.lost))
                .collect(),
            accepted_loss: AcceptedLoss::read(view, source)?,
            shortfall,
            scope: Scope::All,
        })
    }

    /// Ignores the losses of the items that a restore does not cover.
    pub fn limited_to(self, scope: Scope) -> Self {
        Self { scope, ..self }
    }

    /// The unaccepted losses whose data the snapshot lacks.
    pub fn missing_items(&self, snapshot: &Snapshot) -> impl Iterator<Item = &Loss> {
        (self.shortfall.lacking_at(snapshot.finished_at)).filter(|loss| self.scope.covers(&loss.path))
    }

    /// The unaccepted losses whose items may contain other data in the snapshot.
    pub fn refilled_items(&self, snapshot: &Snapshot) -> impl Iterator<Item = &Loss> {
        (self.shortfall.refilled_at(snapshot.finished_at)).filter(|loss| self.scope.covers(&loss.path))
    }

    /// Why the snapshot is suspect: its anomaly, or else the items that it lacks.
    pub fn suspect_reason(&self, snapshot: &Snapshot) -> Option<String> {
        if let Some(anomaly) = snapshot.anomaly {
            return Some(anomaly.to_string());
        }
        let items = Loss::list(self.missing_items(snapshot).map(Loss::describe))?;
        Some(format!("it lacks {items}"))
    }

    /// Whether the snapshot was taken after an unaccepted anomaly of the whole source.
    pub fn follows_incident(&self, snapshot: &Snapshot) -> bool {
        let mut incidents = self.shortfall.anomalies.iter().flat_map(|found| &found.incidents);
        // The backups that follow missed changes are full reads, and lack nothing.
        let oldest = incidents.find(|incident| incident.anomaly != Anomaly::MissedChanges);
        oldest.is_some_and(|incident| incident.since < snapshot.finished_at)
    }

    pub fn candidate(&self, snapshot: &Snapshot) -> Candidate {
        let lost = self.damage.get(&snapshot.id);
        Candidate {
            damaged_root: lost.is_some_and(Lost::is_root),
            lost_chunks: lost.is_some_and(|lost| !lost.is_root()),
            anomaly: snapshot.anomaly.is_some() || self.missing_items(snapshot).next().is_some(),
            follows_anomaly: self.follows_incident(snapshot)
                || self.refilled_items(snapshot).next().is_some(),
            ..candidate_from_record(snapshot, self.accepted_loss)
        }
    }

    pub fn candidates(&self, snapshots: &[Snapshot]) -> Vec<Candidate> {
        snapshots
            .iter()
            .map(|snapshot| self.candidate(snapshot))
            .collect()
    }
}

/// Builds a candidate from the snapshot's own record, without the damage and the lost items of its source.
pub(crate) fn candidate_from_record(snapshot: &Snapshot, accepted_loss: AcceptedLoss) -> Candidate {
    let stats = &snapshot.stats;
    // Anomaly detection uses better measures than size. If it found nothing, a drop in size is not a loss.
    let passed_assessment = snapshot.is_assessed && snapshot.anomaly.is_none();
    Candidate {
        finished_at: snapshot.finished_at,
        // A snapshot that was imported from a store has no counts.
        counts: (*stats != RunStats::default()).then_some(Counts {
            files: stats.files,
            bytes: stats.bytes,
        }),
        loss_accepted: passed_assessment || accepted_loss.covers(snapshot),
        anomaly: snapshot.anomaly.is_some(),
        missed_changes: snapshot.has_missed_changes(),
        restored_in_test: (snapshot.last_test.as_ref()).map(|test| test.verdict != Verdict::Failed),
        partial: snapshot.partial,
        ..Candidate::default()
    }
}

/// When the backup of a snapshot started. A pre-hook may export the data before the snapshot's session opens, so the
/// start of the job counts.
pub(crate) fn backup_started_at(view: &impl Queries, snapshot: &Snapshot) -> Result<UnixMillis> {
    let job = view.job(snapshot.job)?.filter(|job| job.started_at > 0);
    Ok(job.map_or(snapshot.started_at, |job| job.started_at.min(snapshot.started_at)))
}

/// The time up to which a snapshot of files contains every change.
pub(crate) fn complete_until(
    view: &impl Queries,
    fleet: &dyn Fleet,
    snapshot: &Snapshot,
) -> Result<UnixMillis> {
    let unchanged_until = fleet.unchanged_until(&snapshot.source, snapshot.job);
    Ok(backup_started_at(view, snapshot)?.max(unchanged_until.unwrap_or_default()))
}

/// The quantity by which the selection detects that a snapshot of this source has shrunk.
pub(crate) fn measure_of(source: &Source) -> Measure {
    holdfast_specs::snapshots(source.kind()).measure
}

/// The visible snapshots for which `is_eligible` holds, newest first.
pub(crate) fn eligible_snapshots(
    view: &impl Queries,
    source: &SourceRef,
    is_eligible: impl Fn(&Snapshot) -> bool,
) -> Result<Vec<Snapshot>> {
    let mut found = Vec::new();
    view.find_snapshot(source, |snapshot| {
        found.extend(is_eligible(snapshot).then(|| snapshot.clone()));
        found.len() >= CANDIDATES_MAX
    })?;
    Ok(found)
}

/// Selects among the snapshots for which `is_eligible` holds. It relies on the recorded anomalies instead of comparing
/// sizes, so it usually reads only one snapshot. A damaged snapshot is no evidence of protection, and is never selected.
pub(crate) fn select_without_sizes(
    view: &impl Queries,
    source: &SourceRef,
    rule: Rule,
    is_eligible: impl Fn(&Snapshot) -> bool,
) -> Result<Option<Snapshot>> {
    let rule = Rule {
        measure: Measure::None,
        ..rule
    };
    let (damaged_roots, shortfall) = (view.damaged_roots(source)?, view.shortfall(source)?);
    let (mut found, mut candidates) = (Vec::new(), Vec::new());
    view.find_snapshot(source, |snapshot| {
        let candidate = Candidate {
            damaged_root: damaged_roots.iter().any(|damage| damage.id == snapshot.id),
            anomaly: snapshot.anomaly.is_some()
                || shortfall.lacking_at(snapshot.finished_at).next().is_some(),
            ..candidate_from_record(snapshot, AcceptedLoss::default())
        };
        if !is_eligible(snapshot) || !candidate.is_usable(rule) {
            return false;
        }
        found.push(snapshot.clone());
        candidates.push(candidate);
        candidate.is_sound(rule) || found.len() >= CANDIDATES_MAX
    })?;
    let chosen = select(&candidates, rule).chosen;
    Ok(chosen.map(|index| found.swap_remove(index)))
}

/// The newest base from which a journal can be replayed. Anomalies are ignored, because replay from an older base would
/// repeat the loss of data anyway. An increment that missed a change is never a base.
pub(crate) fn newest_base(
    view: &impl Queries,
    source: &SourceRef,
    is_eligible: impl Fn(&Snapshot) -> bool,
) -> Result<Option<Snapshot>> {
    let rule = Rule::complete(Measure::None).accepting_loss(true);
    select_without_sizes(view, source, rule, |snapshot| {
        !snapshot.has_missed_changes() && is_eligible(snapshot)
    })
}

/// Selects the snapshot for a test restore. Failed tests and anomalies are ignored, but a snapshot of a file source is
/// skipped if it has lost most of its files.
pub(crate) fn snapshot_to_test(view: &impl Queries, source: &Source) -> Result<Option<Snapshot>> {
    let mut snapshots = eligible_snapshots(view, &source.source, |_| true)?;
    let mut candidates = SnapshotFacts::read(view, &source.source)?.candidates(&snapshots);
    for candidate in &mut candidates {
        candidate.restored_in_test = None;
        candidate.anomaly = false;
    }
    let rule = Rule::interactive(measure_of(source)).accepting_loss(source.files.is_none());
    let chosen = select(&candidates, rule).chosen;
    Ok(chosen.map(|index| snapshots.swap_remove(index)))
}

/// The snapshots that `holdfastctl restore` and a recovery plan would select.
pub(crate) fn selected_by_restores(
    view: &impl Queries,
    source: &Source,
    newest_first: &[Snapshot],
) -> Result<Vec<SnapshotId>> {
    let candidates = SnapshotFacts::read(view, &source.source)?.candidates(newest_first);
    let measure = measure_of(source);
    let chosen = [Rule::interactive(measure), Rule::complete(measure)]
        .into_iter()
        .filter_map(|rule| select(&candidates, rule).chosen);
    Ok(chosen.map(|index| newest_first[index].id).collect())
}
