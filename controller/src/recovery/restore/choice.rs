//! Applies the shared selection rules to the snapshots that a restore step may use, and formats the warnings.
//!
//! A *flaw* is a reason to avoid a snapshot, such as damage or a sudden drop in size. `Selection::reasons` lists the
//! flaws of skipped snapshots, and `Selection::doubts` those of the chosen one.

use super::{Bounds, not_found};
use crate::{
    catalog::{
        Queries,
        model::{Snapshot, Source},
    },
    error::Result,
    selection::{self, SnapshotFacts},
};
use holdfast_core::{SourceRef, format_size};
use holdfast_policy::selection::{Candidate, Flaw, Measure, Rule, Selection, select};

/// The snapshots of a source within the bounds, newest first.
pub(super) struct SnapshotChoice {
    pub snapshots: Vec<Snapshot>,
    /// One candidate for each snapshot.
    pub candidates: Vec<Candidate>,
    pub rule: Rule,
    source: SourceRef,
    bounds: Bounds,
}

impl SnapshotChoice {
    pub fn read(view: &impl Queries, source: &Source, bounds: Bounds, accepts_loss: bool) -> Result<Self> {
        let name = &source.source;
        let snapshots = selection::history(view, name, |snapshot| {
            snapshot.finished_at <= bounds.finished_by()
        })?;
        let facts = SnapshotFacts::read(view, name)?;
        Ok(Self {
            candidates: facts.candidates(&snapshots),
            snapshots,
            rule: Rule::complete(selection::measure(source)).accepting_loss(accepts_loss),
            source: name.clone(),
            bounds,
        })
    }

    /// The snapshots that can be selected, with their indexes.
    pub fn usable(&self) -> impl Iterator<Item = (usize, &Snapshot)> {
        let all = self.snapshots.iter().enumerate();
        all.filter(|(index, _)| self.candidates[*index].is_usable(self.rule))
    }

    /// Keeps only the snapshots at `indexes`. Unusable snapshots are also kept, so that the selection can still report
    /// why they were skipped.
    pub fn restrict(&mut self, indexes: &[usize]) {
        let all = self
            .snapshots
            .drain(..)
            .zip(self.candidates.drain(..))
            .enumerate();
        let rule = self.rule;
        let kept =
            all.filter(|(index, (_, candidate))| indexes.contains(index) || !candidate.is_usable(rule));
        (self.snapshots, self.candidates) = kept.map(|(_, pair)| pair).unzip();
    }

    /// Returns the index of the selected snapshot and the full selection result, and appends warnings.
    pub fn select(&self, warnings: &mut Vec<String>) -> Result<(usize, Selection)> {
        let selection = select(&self.candidates, self.rule);
        let Some(chosen) = selection.chosen else {
            let reason = selection.reasons().next();
            let reason = reason.map(|(index, flaw)| format!(" ({})", self.describe(&selection, index, flaw)));
            return Err(not_found(format!(
                "{0} has no complete snapshot{1}{2}; see `holdfastctl get snapshots {0}`",
                self.source,
                self.bounds.describe(),
                reason.unwrap_or_default()
            )));
        };
        for (index, flaw) in selection.reasons() {
            let consequence = match flaw {
                Flaw::Shrunk if self.rule.measure != Measure::Files => {
                    "so the older snapshot is restored; if the data was deleted on purpose, set `accept_loss: true` \
                     in the step"
                }
                _ => "so an older snapshot is restored",
            };
            warnings.push(format!(
                "{}, {consequence}",
                self.describe(&selection, index, flaw)
            ));
        }
        for flaw in &selection.doubts {
            let consequence = match flaw {
                // Skip a gap in the WAL, because `prediction::findings` already reports it with a remedy.
                Flaw::Gap => continue,
                Flaw::Shrunk => "the smaller snapshot is restored",
                _ => "it is restored nevertheless",
            };
            warnings.push(format!(
                "{}; {consequence}",
                self.describe(&selection, chosen, *flaw)
            ));
        }
        Ok((chosen, selection))
    }

    pub fn take_selected(mut self, warnings: &mut Vec<String>) -> Result<Snapshot> {
        let (index, _) = self.select(warnings)?;
        Ok(self.snapshots.swap_remove(index))
    }

    /// Describes a flaw of the snapshot at `index`.
    fn describe(&self, selection: &Selection, index: usize, flaw: Flaw) -> String {
        let (snapshot, source) = (&self.snapshots[index], &self.source);
        let predicate = match (flaw, selection.baseline, snapshot.anomaly) {
            (Flaw::Gap, ..) => {
                return format!(
                    "the archived WAL of {source} cannot be followed from snapshot {}",
                    snapshot.id
                );
            }
            (Flaw::Shrunk, ..) if self.rule.measure == Measure::Files => {
                "has lost most of its files, which suggests an unmounted disk".into()
            }
            // The list is newest first, so a higher index is an older snapshot.
            (Flaw::Shrunk, Some(baseline), _) if baseline > index => format!(
                "has only {}, whereas the older snapshot {} has {}, which suggests that the source lost its data",
                format_size(snapshot.stats.bytes),
                self.snapshots[baseline].id,
                format_size(self.snapshots[baseline].stats.bytes)
            ),
            (Flaw::Anomaly, _, Some(reason)) => format!("{} ({reason})", flaw.describe()),
            _ => flaw.describe().into(),
        };
        format!("snapshot {} of {source} {predicate}", snapshot.id)
    }
}

/// Refuses the snapshot of a group's member if it has an anomaly. An older snapshot cannot be substituted, because it
/// would not match the other members, and a plan must not report success after restoring emptied or encrypted data.
pub(super) fn refuse_anomaly(snapshot: &Snapshot) -> Result<()> {
    snapshot.anomaly.map_or(Ok(()), |anomaly| {
        let (id, source) = (snapshot.id, &snapshot.source);
        Err(not_found(format!(
            "snapshot {id} of {source} has an anomaly ({anomaly}); use --at to restore an earlier run of the group, or \
             accept the change with `holdfastctl retention accept {source}`"
        )))
    })
}

/// Warns about flaws in the snapshot of a group's member. The snapshot is restored anyway, because no other snapshot
/// matches those of the other members.
pub(super) fn warn_about_member(
    view: &impl Queries,
    source: &Source,
    snapshot: &Snapshot,
    warnings: &mut Vec<String>,
) -> Result<()> {
    let bounds = Bounds {
        target: None,
        known_until: snapshot.finished_at,
    };
    let choice = SnapshotChoice::read(view, source, bounds, false)?;
    let Some(index) = choice.snapshots.iter().position(|found| found.id == snapshot.id) else {
        return Ok(());
    };
    let selection = select(&choice.candidates, choice.rule);
    let mut flaws = Vec::new();
    for (skipped, flaw) in &selection.skipped {
        if *skipped == index {
            flaws.push(*flaw);
        }
    }
    if selection.chosen == Some(index) {
        flaws.extend_from_slice(&selection.doubts);
    }
    // Omit damaged packs, which are already reported in the condition of the group's run.
    for flaw in flaws.into_iter().filter(|flaw| *flaw != Flaw::DamagedPacks) {
        warnings.push(format!(
            "{}; to restore an earlier run of the group, use --at",
            choice.describe(&selection, index, flaw)
        ));
    }
    Ok(())
}
