//! Reports what the catalog backup records against a snapshot, and selects the snapshot of a source. The catalog backup
//! is unsigned, so it never prevents the restore of a named snapshot.

use super::{
    OfflineRepository,
    inventory::{ProblemRecord, SnapshotFindings, SnapshotRecord},
};
use crate::Snapshot;
use holdfast_core::{SnapshotId, SourceRef, UnixMillis};
use holdfast_job::gap::{self, Gap, Test};
use holdfast_policy::{
    items::{Loss, Scope},
    selection::{
        Candidate, Counts, Flaw, Measure, Rule, Selection,
        gaps::{self, Evidence, Gaps},
        select,
    },
    succession::{End, final_successor},
};

/// A controller records a snapshot within seconds. A store that was still written to this much later has lost records.
const RECORD_DELAY_MAX_MS: u64 = 3600 * 1000;

/// Why the findings about a snapshot may be unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecordsDefect {
    Missing,
    Damaged,
    Outdated,
}

impl RecordsDefect {
    /// Describes the defect in a sentence.
    pub fn describe(self) -> &'static str {
        match self {
            Self::Missing => "this store has no catalog backup that the kit opens",
            Self::Damaged => "the newest catalog backup in this store is damaged or unreadable",
            Self::Outdated => "the catalog backups in this store end before that snapshot",
        }
    }
}

impl OfflineRepository {
    /// Why the selection of the snapshot `id` could not consult current records.
    pub fn records_defect(&self, id: SnapshotId) -> Option<RecordsDefect> {
        let Some(inventory) = &self.inventory else {
            return Some(RecordsDefect::Missing);
        };
        if inventory.lacks_changes {
            return Some(RecordsDefect::Damaged);
        }
        let finished_at = self.roots.get(&id)?.clear.finished_at;
        let due_at = finished_at.saturating_add(RECORD_DELAY_MAX_MS);
        let is_overdue =
            (self.roots.values().chain(self.pages.values())).any(|root| root.clear.finished_at > due_at);
        let is_unrecorded = self.record(id).is_none() && finished_at > inventory.written_at;
        // After a takeover, the later records are sealed to another kit.
        (is_unrecorded && is_overdue && !inventory.is_superseded).then_some(RecordsDefect::Outdated)
    }

    /// Selects among the snapshots of `source` that had finished by `time`. The indexes of the selection refer to the
    /// returned IDs.
    pub fn select(&self, source: &SourceRef, time: UnixMillis, rule: Rule) -> (Vec<SnapshotId>, Selection) {
        let mut found = self.snapshots();
        found.retain(|snapshot| {
            let is_deleted = self
                .record(snapshot.id)
                .is_some_and(|record| record.deleted_at > 0);
            snapshot.source == *source && snapshot.finished_at <= time && !is_deleted
        });
        found.sort_by_key(|snapshot| std::cmp::Reverse(snapshot.sequence));
        let candidates = Vec::from_iter(found.iter().map(|snapshot| Candidate {
            finished_at: snapshot.finished_at,
            counts: Some(Counts {
                files: snapshot.files,
                bytes: snapshot.bytes,
            }),
            partial: snapshot.partial,
            ..self.candidate(snapshot.id).unwrap_or_default()
        }));
        let ids = found.iter().map(|snapshot| snapshot.id).collect();
        (ids, select(&candidates, rule))
    }

    /// Why a snapshot is avoided although it may have good data. A partial or empty snapshot has none to offer.
    pub fn avoided_flaw(&self, id: SnapshotId) -> Option<Flaw> {
        let found = super::describe(self.roots.get(&id)?);
        let candidate = self.candidate(id).filter(|_| !found.partial && found.files > 0)?;
        let doubts = select(&[candidate], Rule::interactive(Measure::Files)).doubts;
        doubts.first().copied()
    }

    /// Why a source has ended, unless it has been backed up again since the catalog backup.
    pub fn end_of(&self, source: &SourceRef) -> Option<End> {
        let inventory = self.inventory.as_ref()?;
        let mut own = self.roots.values().filter(|root| root.clear.source == *source);
        if own.any(|root| root.clear.started_at > inventory.written_at) {
            return None;
        }
        if let Some((_, successor)) =
            (inventory.exported_findings.ended.iter()).find(|(name, _)| name == source)
        {
            return Some(successor.clone().map_or(End::Withdrawn, End::ReplacedBy));
        }
        let successor_of = |source: &SourceRef| {
            let record = inventory.sources.iter().find(|record| record.source == *source)?;
            final_successor(&record.successions)
        };
        // The successor may have been replaced too. The limit guards against a forged cycle.
        let successors = std::iter::successors(successor_of(source), |source| successor_of(source));
        if let Some(last) = successors.take(inventory.sources.len()).last() {
            return Some(End::ReplacedBy(last.clone()));
        }
        let (_, registration) = inventory.registrations.iter().find(|(name, _)| name == source)?;
        registration.is_withdrawn.then_some(End::Withdrawn)
    }

    /// Describes how a primary whose commits the journal did not receive limits the recovery of a source, if it had one.
    pub fn unfollowed_primary(&self, source: &SourceRef) -> Option<&str> {
        let inventory = self.inventory.as_ref()?;
        let exported = &inventory.exported_findings.unfollowed_primaries;
        let mut all = inventory.unfollowed_primaries.iter().chain(exported);
        let (_, limit) = all.find(|(name, _)| name == source)?;
        Some(limit)
    }

    /// The warning for a restore of a snapshot that is known to be damaged or suspect.
    pub fn damage_warning(&self, id: SnapshotId) -> Option<String> {
        let own = self.record(id)?;
        let source = &own.source;
        let history = self.history(source, id);
        let doubts = select(&[self.candidate(id)?], Rule::interactive(Measure::Files)).doubts;
        let copy = gaps::describe_copy(source, gaps::last_intact_before(&history, id));
        let flaw = doubts.first().map(|flaw| format!("{} ({copy})", flaw.describe()));
        let clauses = flaw
            .into_iter()
            .chain(Gaps::damage(source, id, &history).predicate());
        let predicate = clauses.reduce(|all, next| format!("{all}, and {next}"))?;
        Some(format!("snapshot {id} of {source} {predicate}"))
    }

    /// The gaps that affect a restore of `scope`. An older export or catalog backup does not list them, and the root
    /// object then shows only that there are some.
    pub fn gaps_within(&self, snapshot: &Snapshot, scope: &Scope) -> Gaps {
        let (root, trees) = (&snapshot.root().clear, &snapshot.root().sealed.trees);
        let mut history = self.history(&root.source, root.snapshot);
        let attributes = trees
            .first()
            .and_then(|tree| tree.entry.attributes.as_ref()?.of_tree.as_ref());
        let has_gaps = attributes.is_some_and(|tree| tree.has_gaps);
        let is_listed = self.record(root.snapshot).is_some_and(|record| {
            record.partial == root.partial && (!has_gaps || !record.left_out.is_empty())
        });
        if !is_listed && self.exported().all(|found| found.id != root.snapshot) {
            let mut own = gap::list([], root.partial.into(), [], None);
            let text = "its backup recorded missing or doubtful data, which this store does not list";
            own.extend(has_gaps.then(|| Gap::new(gap::Cause::Uncovered, "", text)));
            history.insert(0, Evidence::new(root.snapshot, &Candidate::default(), own, false));
        }
        let is_wanted = |gap: &Gap| gaps::is_within(gap, scope);
        Gaps::of(&root.source, root.snapshot, &history, is_wanted)
    }

    /// The unaccepted losses of items that a snapshot lacks, within `scope`.
    pub fn losses_within(&self, snapshot: &Snapshot, scope: &Scope) -> Vec<&Loss> {
        let root = &snapshot.root().clear;
        let finished_at = self
            .record(root.snapshot)
            .map_or(root.finished_at, |record| record.finished_at);
        let findings = self.inventory.iter().flat_map(|inventory| &inventory.findings);
        let own = findings.filter(|(source, _)| *source == root.source);
        let losses = own.flat_map(|(_, findings)| &findings.shortfall.losses);
        let is_lacking =
            |loss: &&Loss| loss.since <= finished_at && loss.until.is_none_or(|until| finished_at < until);
        let exported = self.exported().filter(|found| found.id == root.snapshot);
        losses
            .filter(is_lacking)
            .chain(exported.flat_map(|found| &found.losses))
            .filter(|loss| scope.covers(&loss.path))
            .collect()
    }

    fn candidate(&self, id: SnapshotId) -> Option<Candidate> {
        let Some(found) = self.exported().find(|found| found.id == id) else {
            return self.record(id).map(candidate);
        };
        Some(Candidate {
            anomaly: found.has_anomaly,
            restored_in_test: found.restored_in_test,
            // An export also has findings about snapshots that it does not contain, and so cannot offer.
            damaged_root: self.record(id).is_none(),
            ..Candidate::default()
        })
    }

    fn exported(&self) -> impl Iterator<Item = &SnapshotFindings> {
        (self.inventory.iter()).flat_map(|inventory| &inventory.exported_findings.snapshots)
    }

    fn record(&self, id: SnapshotId) -> Option<&SnapshotRecord> {
        (self.inventory.as_ref()?.snapshots.iter()).find(|record| record.id == id)
    }

    /// The evidence for the visible snapshots of a source and for `id`, newest first.
    fn history(&self, source: &SourceRef, id: SnapshotId) -> Vec<Evidence> {
        let mut exported = Vec::from_iter(self.exported().filter(|found| found.source == *source));
        if !exported.is_empty() {
            exported.sort_by_key(|found| std::cmp::Reverse(found.sequence));
            let convert = |found: &SnapshotFindings| {
                let candidate = self.candidate(found.id).unwrap_or_default();
                let is_examined = found.restored_in_test == Some(true);
                Evidence::new(found.id, &candidate, found.gaps.clone(), is_examined)
            };
            return exported.into_iter().map(convert).collect();
        }
        let all = self.inventory.iter().flat_map(|inventory| &inventory.snapshots);
        let mut records: Vec<&SnapshotRecord> = all
            .filter(|record| record.source == *source && (record.deleted_at == 0 || record.id == id))
            .collect();
        records.sort_by_key(|record| std::cmp::Reverse(record.sequence));
        records.into_iter().map(evidence).collect()
    }
}

fn candidate(record: &SnapshotRecord) -> Candidate {
    Candidate {
        anomaly: record.anomaly.is_some(),
        restored_in_test: record.last_test.as_ref().map(|test| test.verdict != "failed"),
        ..Candidate::default()
    }
}

fn evidence(record: &SnapshotRecord) -> Evidence {
    fn pairs(problems: &[ProblemRecord]) -> impl Iterator<Item = (&[u8], &str)> {
        (problems.iter()).map(|problem| (&problem.path[..], problem.reason.as_str()))
    }
    let test = record.last_test.as_ref().map(|test| Test {
        verdict: &test.verdict,
        damage: &test.damage,
        is_data_intact: test.is_data_intact,
    });
    let unreadable = record.stats.unreadable.max(record.partial.into());
    let gaps = gap::list(pairs(&record.problems), unreadable, pairs(&record.left_out), test);
    let is_examined = test.is_some_and(|test| test.has_examined_data());
    Evidence::new(record.id, &candidate(record), gaps, is_examined)
}
