//! Applies the shared selection rules to the snapshots that a restore step may use, and formats the warnings.
//!
//! A *flaw* is a reason to avoid a snapshot, such as damage or a sudden drop in size. `Selection::reasons` lists the
//! flaws of skipped snapshots, and `Selection::doubts` those of the chosen one.

use super::{Bounds, not_found, work::rules_of};
use crate::{
    catalog::{
        Queries,
        model::{Loss, RecoveryPoint, RestoreStep, Snapshot, Source},
    },
    error::Result,
    selection::{self, SnapshotFacts, gaps},
};
use holdfast_core::{SourceRef, UnixMillis, format_size};
use holdfast_job::{
    gap::Cause,
    stored::{INCOMPLETE, PathProblem, SUSPICION},
};
use holdfast_policy::{
    IfSuspect,
    consistency::rounded_up,
    items::Scope,
    selection::{
        Flaw, Measure, Rule, Selection,
        gaps::is_within,
        planner::{self, Facts, Plan, Request},
    },
};

/// The snapshots of a source within the bounds, newest first.
pub(super) struct SnapshotChoice {
    pub snapshots: Vec<Snapshot>,
    /// The planner's input for each snapshot.
    pub inputs: Vec<Facts>,
    pub rule: Rule,
    source: SourceRef,
    facts: SnapshotFacts,
    bounds: Bounds,
    /// Whether the step states what to do about a suspect snapshot.
    is_decided: bool,
    /// Whether a journal supplies the changes after the snapshot.
    is_replay: bool,
}

impl SnapshotChoice {
    pub fn read(view: &impl Queries, source: &Source, bounds: Bounds, accepts_loss: bool) -> Result<Self> {
        Self::within(view, source, bounds, accepts_loss, Scope::All)
    }

    /// Like [`Self::read`], but ignores the losses of items outside `scope`.
    fn within(
        view: &impl Queries,
        source: &Source,
        bounds: Bounds,
        accepts_loss: bool,
        scope: Scope,
    ) -> Result<Self> {
        let name = &source.source;
        let snapshots = selection::eligible_snapshots(view, name, |snapshot| {
            snapshot.finished_at <= bounds.known_until && snapshot.replays_from() <= bounds.finished_by()
        })?;
        let facts = SnapshotFacts::read(view, name)?.limited_to(scope);
        Ok(Self {
            inputs: facts
                .candidates(&snapshots)
                .into_iter()
                .map(Facts::from)
                .collect(),
            snapshots,
            rule: Rule::complete(selection::measure_of(source)).accepting_loss(accepts_loss),
            source: name.clone(),
            facts,
            bounds,
            is_decided: false,
            is_replay: source.journal.is_some(),
        })
    }

    /// Like [`Self::read`], with the step's choice about suspect snapshots.
    pub fn for_step(
        view: &impl Queries,
        source: &Source,
        bounds: Bounds,
        step: &RestoreStep,
    ) -> Result<Self> {
        let mut choice = Self::within(
            view,
            source,
            bounds,
            accepts_suspect(source, step)?,
            Scope::of_step(step),
        )?;
        choice.is_decided = step.if_suspect.is_some();
        if step.if_suspect == Some(IfSuspect::Newest) {
            for (Facts { candidate, .. }, snapshot) in choice.inputs.iter_mut().zip(&choice.snapshots) {
                if lacks_only_lost_files(snapshot) {
                    (candidate.partial, candidate.anomaly) = (false, true);
                }
            }
        }
        if step.if_suspect == Some(IfSuspect::LastGood) {
            let scope = Scope::of_step(step);
            for (Facts { candidate, .. }, snapshot) in choice.inputs.iter_mut().zip(&choice.snapshots) {
                let recorded = gaps::recorded(snapshot);
                if (recorded.iter()).any(|gap| gap.cause == Cause::Corrupt && is_within(gap, &scope)) {
                    candidate.restored_in_test = Some(false);
                }
            }
        }
        Ok(choice)
    }

    /// The snapshots that can be selected, with their indexes.
    pub fn usable(&self) -> impl Iterator<Item = (usize, &Snapshot)> {
        let all = self.snapshots.iter().enumerate();
        all.filter(|(index, _)| self.inputs[*index].candidate.is_usable(self.rule))
    }

    /// Excludes all snapshots but those at `indexes` from the selection.
    pub fn restrict(&mut self, indexes: &[usize]) {
        for (index, facts) in self.inputs.iter_mut().enumerate() {
            facts.is_excluded = !indexes.contains(&index);
        }
    }

    fn plan(&self) -> Plan {
        planner::plan(&self.inputs, Request::new(self.rule, self.bounds.target))
    }

    /// Returns the index of the selected snapshot and the planner's result, and appends warnings.
    pub fn select(&self, warnings: &mut Vec<String>) -> Result<(usize, Plan)> {
        let plan = self.plan();
        let selection = &plan.selection;
        let Some(chosen) = selection.chosen else {
            let reason = selection.reasons().next();
            let reason = reason.map(|(index, flaw)| format!(" ({})", self.describe(selection, index, flaw)));
            return Err(not_found(format!(
                "{0} has no complete snapshot{1}{2}; see `holdfastctl get snapshots {0}`",
                self.source,
                self.bounds.describe(),
                reason.unwrap_or_default()
            )));
        };
        for (index, flaw) in selection.reasons() {
            let skipped = &self.snapshots[index];
            let (prefix, has_choice) = match flaw {
                Flaw::Gap | Flaw::DamagedRoot => ("", false),
                Flaw::FailedTest | Flaw::LostChunks | Flaw::MissedChanges => (SUSPICION, false),
                Flaw::Partial => (SUSPICION, lacks_only_lost_files(skipped)),
                _ => (SUSPICION, true),
            };
            if flaw == Flaw::Partial && !has_choice && !self.is_replay {
                warnings.push(format!(
                    "{INCOMPLETE}the partial snapshot {} of {} has newer versions of some data",
                    skipped.id, self.source
                ));
            }
            let advice = if has_choice && !self.is_decided {
                "; to choose in advance, set `if_suspect: newest` or `if_suspect: last-good` in the step \
                 (for `host recover`, --accept-suspect selects the newest)"
            } else {
                ""
            };
            warnings.push(format!(
                "{prefix}{}, so an older snapshot is restored, from {} earlier{advice}",
                self.describe(selection, index, flaw),
                rounded_up(
                    skipped
                        .finished_at
                        .saturating_sub(self.snapshots[chosen].finished_at)
                )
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
                self.describe(selection, chosen, *flaw)
            ));
        }
        Ok((chosen, plan))
    }

    pub fn take_selected(mut self, warnings: &mut Vec<String>) -> Result<Snapshot> {
        let (index, _) = self.select(warnings)?;
        Ok(self.snapshots.swap_remove(index))
    }

    /// Describes a flaw of the snapshot at `index`.
    fn describe(&self, selection: &Selection, index: usize, flaw: Flaw) -> String {
        let (snapshot, source) = (&self.snapshots[index], &self.source);
        let predicate = match (flaw, selection.baseline, self.facts.suspect_reason(snapshot)) {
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
            (Flaw::Anomaly | Flaw::Partial, _, Some(reason)) => format!("{} ({reason})", flaw.describe()),
            (Flaw::AfterAnomaly, ..) => {
                let refilled = self
                    .facts
                    .refilled_items(snapshot)
                    .map(|loss| format!("{:?}", loss.path));
                match Loss::list(refilled) {
                    Some(items) => format!("may lack the data that was lost from {items}"),
                    None => flaw.describe().into(),
                }
            }
            _ => flaw.describe().into(),
        };
        format!("snapshot {} of {source} {predicate}", snapshot.id)
    }
}

/// Whether a step restores a snapshot that has an anomaly or has lost data. Without `if_suspect`, `accept_loss` decides
/// if the source's kind permits that.
pub(super) fn accepts_suspect(source: &Source, step: &RestoreStep) -> Result<bool> {
    Ok(match step.if_suspect {
        Some(choice) => choice == IfSuspect::Newest,
        None => step.accept_loss && rules_of(source)?.accept_loss_permits_suspect,
    })
}

/// Returns the finding for a step whose snapshot has gaps. Known damage is refused, unless the step has decided what to do
/// about a suspect snapshot.
pub(super) fn check_gaps(
    view: &impl Queries,
    snapshot: &Snapshot,
    step: &RestoreStep,
) -> Result<Option<String>> {
    let mut gaps = gaps::within(view, snapshot, &Scope::of_step(step))?;
    // The step has accepted that loss, so its snapshot has everything that existed.
    if lacks_only_lost_files(snapshot) {
        gaps.open.retain(|open| open.gap.cause != Cause::Unreadable);
    }
    let Some(text) = gaps.sentence() else {
        return Ok(None);
    };
    if gaps.known_damage().is_some() && step.if_suspect.is_none() {
        return Err(not_found(format!(
            "{SUSPICION}{text}; set `if_suspect: newest` or `if_suspect: last-good` in the step, or give \
             `host recover` the option --accept-suspect"
        )));
    }
    Ok(Some(format!("{INCOMPLETE}{text}")))
}

/// Whether a snapshot is partial only because roots have lost their files, so that it has everything that existed.
pub(super) fn lacks_only_lost_files(snapshot: &Snapshot) -> bool {
    let problems = snapshot.problems.iter();
    let losses = problems.filter(|problem| PathProblem::of(&problem.reason) == PathProblem::LostFiles);
    snapshot.partial && snapshot.stats.unreadable > 0 && losses.count() as u64 == snapshot.stats.unreadable
}

/// Finds the oldest good snapshot, up to that of `newest`, that is complete until `time`.
pub(crate) fn first_covering(
    view: &impl Queries,
    complete_until: impl Fn(&Snapshot) -> Result<UnixMillis>,
    step: &RestoreStep,
    newest: &RecoveryPoint,
    time: UnixMillis,
) -> Result<Option<RecoveryPoint>> {
    let Some((source, snapshot)) = view.source(&newest.source)?.zip(view.snapshot(newest.snapshot)?) else {
        return Ok(None);
    };
    let bounds = Bounds {
        target: None,
        known_until: snapshot.finished_at,
    };
    let mut choice = SnapshotChoice::for_step(view, &source, bounds, step)?;
    for (facts, snapshot) in choice.inputs.iter_mut().zip(&choice.snapshots) {
        facts.complete_until = complete_until(snapshot)?;
    }
    Ok(
        planner::first_covering(&choice.inputs, choice.rule, time).map(|index| RecoveryPoint {
            snapshot: choice.snapshots[index].id,
            at: choice.inputs[index].complete_until.min(newest.at),
            ..newest.clone()
        }),
    )
}

/// Refuses the snapshot of a group's member if it has an anomaly. Only the plan may substitute an older snapshot, which
/// would not match the other members, and a plan must not report success after restoring emptied or encrypted data.
pub(super) fn refuse_anomaly(view: &impl Queries, snapshot: &Snapshot, step: &RestoreStep) -> Result<()> {
    let facts = SnapshotFacts::read(view, &snapshot.source)?.limited_to(Scope::of_step(step));
    facts.suspect_reason(snapshot).map_or(Ok(()), |anomaly| {
        let (id, source) = (snapshot.id, &snapshot.source);
        Err(not_found(format!(
            "{}snapshot {id} of {source} has an anomaly ({anomaly}); set `if_suspect: newest` or `if_suspect: \
             last-good` on that member, use --at to restore an earlier run of the group, or accept the change with \
             `holdfastctl retention accept {source}`",
            SUSPICION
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
    let selection = choice.plan().selection;
    let mut flaws = Vec::new();
    for (skipped, flaw) in &selection.skipped {
        if *skipped == index {
            flaws.push(*flaw);
        }
    }
    if selection.chosen == Some(index) {
        flaws.extend_from_slice(&selection.doubts);
    }
    for flaw in flaws {
        warnings.push(format!(
            "{}; to restore an earlier run of the group, use --at",
            choice.describe(&selection, index, flaw)
        ));
    }
    Ok(())
}
