//! Decides which snapshots of a source are deleted, and records why each of the others is retained.
//!
//! The policy's *rules*, such as "keep 7 daily", select among the scheduled snapshots. Holds, group runs, anomalies,
//! damage and the recovery window add further reasons. A snapshot is deleted only if it has no reason to be retained.

mod extras;
pub mod groups;
mod intact_copies;
pub mod preview;
pub mod retired;
pub mod streams;
pub mod wal;

use crate::{
    anomalies,
    catalog::{
        Queries,
        model::{GroupRun, Incident, Now, Retirement, Shortfall, Snapshot, SnapshotState, Source},
        paged,
        query::{PackDamage, groups::GroupQueries as _},
    },
    error::Result,
    policies::CompiledPolicy,
    selection,
};
use holdfast_core::{SnapshotId, SourceRef};
use holdfast_policy::{RetentionCandidate, Rules, format_duration, retention_reasons};
use retired::format_day;
use std::collections::{HashMap, HashSet};

/// The retention decision for one snapshot.
#[derive(Debug, Clone)]
pub struct RetentionDecision {
    pub snapshot: Snapshot,
    /// Reasons to retain the snapshot; empty if it is to be deleted.
    pub stays: Vec<String>,
}

/// The retention decisions for all snapshots of a source.
#[derive(Debug, Clone)]
pub struct RetentionPlan {
    /// One decision per visible snapshot, newest first.
    pub fates: Vec<RetentionDecision>,
    /// Hash of the catalog state that the decisions are based on; see `Queries::history_hash`.
    pub history: [u8; 32],
}

impl RetentionPlan {
    /// The snapshots to delete.
    pub fn going(&self) -> impl Iterator<Item = &Snapshot> {
        let going = self.fates.iter().filter(|decision| decision.stays.is_empty());
        going.map(|decision| &decision.snapshot)
    }
}

/// How long a damaged pack or journal page suspends deletion.
const DAMAGE_SUSPENSION_MS: u64 = 30 * 24 * 3600 * 1000;
/// After a clock jump larger than this, the date and all timestamps derived from it may be wrong.
const CLOCK_JUMP_MAX_MS: u64 = 7 * 24 * 3600 * 1000;
/// On-change snapshots that are retained in addition to those that the rules select.
const ON_CHANGE_KEEP_LAST: u32 = 100;

/// Returns the reason why all deletion by retention is currently suspended for a source, if it is.
pub(super) fn deletion_suspension(view: &impl Queries, visible: &[Snapshot]) -> Result<Option<String>> {
    if let Some(jump) = view
        .clock_leap()?
        .filter(|jump| jump.to.saturating_sub(jump.from) > CLOCK_JUMP_MAX_MS)
    {
        return Ok(Some(format!(
            "the date jumped by {}: nothing is deleted for 30 days, in case the new date is wrong",
            format_duration(jump.to.saturating_sub(jump.from))
        )));
    }
    let Some(latest) = visible.first() else {
        return Ok(None);
    };
    // The source's policy assignment also holds its change baseline (`usual`), which records a surge of changed data.
    let assignment = view.source_plan(&latest.source)?;
    if assignment.is_some_and(|assignment| assignment.usual.surged_at > 0) {
        let reason =
            "an unusually large share of the data changed between two backups: nothing is deleted for a week";
        return Ok(Some(reason.into()));
    }
    let now = view.catalog_time()?;
    for damage in view.damaged_roots(&latest.source)?.iter().rev() {
        let id = damage.id;
        if damage.is_accepted {
            continue;
        }
        if !damage.is_page {
            return Ok(Some(format!(
                "snapshot {id} is damaged: nothing is deleted until it is repaired or deleted, or the loss is accepted"
            )));
        }
        // An unattended journal must not fill the store, so this suspension has a time limit.
        if now < damage.noted_at + DAMAGE_SUSPENSION_MS {
            return Ok(Some(format!(
                "WAL page {id} is damaged: nothing is deleted for 30 days, or until it is repaired or the loss is accepted"
            )));
        }
    }
    let packs = view.damaged_packs(Some(latest.vault))?;
    let is_pending = |damage: &PackDamage| !damage.is_traced && now < damage.noted_at + DAMAGE_SUSPENSION_MS;
    let reason = "its vault has a damaged pack: nothing is deleted until the affected snapshots are known";
    Ok(packs.iter().any(is_pending).then(|| reason.into()))
}

/// The visible snapshots and the journal pages of a source that have lost data, whether or not that was accepted.
fn damaged_ids(view: &impl Queries, source: &SourceRef) -> Result<HashSet<SnapshotId>> {
    Ok(view
        .damaged_roots(source)?
        .iter()
        .map(|damage| damage.id)
        .collect())
}

/// The snapshots that determine which part of a source's journal is needed, newest first. They include deleted ones,
/// which may be undeleted. A damaged one is marked as partial, because it cannot be a base either.
fn journal_snapshots(view: &impl Queries, source: &SourceRef) -> Result<Vec<Snapshot>> {
    let damaged = damaged_ids(view, source)?;
    let mut snapshots = paged(|after, limit| view.snapshots_of(source, after, limit)).into_vec()?;
    for snapshot in &mut snapshots {
        snapshot.partial |= damaged.contains(&snapshot.id);
    }
    Ok(snapshots)
}

/// Decides which snapshots of a source to retain.
pub fn retention(
    view: &impl Queries,
    source: &SourceRef,
    policy: &CompiledPolicy,
    now: Now,
) -> Result<RetentionPlan> {
    retention_releasing(view, source, policy, now, &HashSet::new())
}

/// Like `retention`, but assumes that the groups' rules no longer retain the snapshots in `released`. All other
/// snapshots of group runs are retained.
pub(super) fn retention_releasing(
    view: &impl Queries,
    source: &SourceRef,
    policy: &CompiledPolicy,
    now: Now,
    released: &HashSet<SnapshotId>,
) -> Result<RetentionPlan> {
    // Read the hash before the snapshots, so that any concurrent change invalidates the decisions.
    let history = view.history_hash(source)?;
    let visible = paged(|after, limit| view.snapshots_of(source, after, limit))
        .select(|snapshot| (snapshot.state == SnapshotState::Visible).then_some(snapshot))?;
    // A policy without rules keeps everything. Extra snapshots, and those that a group has released, must still be
    // examined, so default rules are used then.
    let may_delete = !released.is_empty() || visible.iter().any(|snapshot| snapshot.is_extra);
    let Some(rules) = policy.rules()?.or(may_delete.then(Rules::default)) else {
        let decisions = visible.into_iter().map(|snapshot| RetentionDecision {
            snapshot,
            stays: vec!["the policy keeps everything".into()],
        });
        return Ok(RetentionPlan {
            fates: decisions.collect(),
            history,
        });
    };
    let context = SourceContext::read(view, source, policy, &visible, now)?;
    let elapsed_days = retired::days_since_end(view, source, policy, visible.first(), now)?;

    // On-change snapshots form a separate series, so that they never displace scheduled ones. Each series yields the
    // reasons for its snapshots in the order of `visible`.
    let apply_rules = |is_on_change: bool, rules: Rules| {
        let stored = visible
            .iter()
            .filter(|snapshot| context.is_subject_to_rules(snapshot) && snapshot.is_on_change == is_on_change)
            .filter(|snapshot| !snapshot.is_extra)
            .map(|snapshot| context.candidate(snapshot));
        let candidates = Vec::from_iter(elapsed_days.iter().copied().chain(stored));
        let reasons = retention_reasons(&candidates, &rules, policy.timetable.zone());
        reasons.into_iter().skip(elapsed_days.len())
    };
    let last = rules.last.max(ON_CHANGE_KEEP_LAST);
    let mut scheduled = apply_rules(false, rules);
    let mut on_change = apply_rules(true, Rules { last, ..rules });
    let extra_reasons = extras::reasons(&visible, |snapshot| context.candidate(snapshot));

    let mut decisions = Vec::new();
    for snapshot in visible {
        let is_subject_to_rules = context.is_subject_to_rules(&snapshot);
        let mut reasons: Vec<String> = if is_subject_to_rules && context.is_retired {
            context.retirement_reasons(now)
        } else if is_subject_to_rules && snapshot.is_extra {
            Vec::from_iter(extra_reasons.get(&snapshot.id).map(|reason| (*reason).to_owned()))
        } else if is_subject_to_rules {
            let series = if snapshot.is_on_change {
                &mut on_change
            } else {
                &mut scheduled
            };
            let reasons = series.next().unwrap_or_default();
            reasons
                .into_iter()
                .map(|reason| reason.as_str().to_owned())
                .collect()
        } else if snapshot.is_brought_back {
            vec!["undeleted, or recovered from the store".into()]
        } else {
            vec!["manual backup".into()]
        };
        // For a snapshot of a group run, the group's decision replaces the reasons above.
        if let Some(run) = context.runs.get(&snapshot.id)
            && !snapshot.is_brought_back
        {
            reasons.clear();
            if !released.contains(&snapshot.id) {
                reasons.push(format!("run {} of group {}", run.number, run.group));
            }
        }
        context.add_protections(&snapshot, now, &mut reasons);
        decisions.push(RetentionDecision {
            snapshot,
            stays: reasons,
        });
    }

    if !context.is_retired {
        keep_selected(view, source, &mut decisions, released)?;
    }
    if let Some(record) = view.source(source)?
        && record.journal.is_some()
        && !context.is_retired
    {
        let is_intact = |decision: &&mut RetentionDecision| !context.damaged.contains(&decision.snapshot.id);
        let intact = Vec::from_iter(decisions.iter_mut().filter(is_intact));
        let mut bases = Vec::from_iter(intact.iter().map(|decision| (**decision).clone()));
        keep_journal_bases(view, &record, policy, &mut bases)?;
        for (decision, base) in intact.into_iter().zip(bases) {
            decision.stays = base.stays;
        }
    }
    // This comes last, because an old intact copy must not take the place of the recovery window's base.
    if !context.is_retired {
        intact_copies::keep(view, source, &mut decisions)?;
    }
    Ok(RetentionPlan {
        fates: decisions,
        history,
    })
}

/// The facts about a source that affect retention, apart from its policy's rules.
struct SourceContext {
    /// Whether all agents of the source have been deleted.
    is_retired: bool,
    /// How long the snapshots of a retired source are retained; `None` means until they are deleted manually.
    retirement: Option<Retirement>,
    /// The retention period of a deleted host that had the same name, unless that period is over.
    former_host: Option<Retirement>,
    /// Why all deletion is suspended, if it is.
    suspension: Option<String>,
    /// Whether the rules also apply to manual backups.
    covers_manual: bool,
    /// The unexpired group run of each snapshot that has one.
    runs: HashMap<SnapshotId, GroupRun>,
    /// Whether the source is scheduled by its group's policy.
    shares_policy: bool,
    /// Snapshots with an anomaly that no operator has accepted.
    suspects: HashSet<SnapshotId>,
    /// See [`damaged_ids`].
    damaged: HashSet<SnapshotId>,
    /// The anomalies that await an operator's decision.
    incidents: Vec<Incident>,
    /// The losses of items and directories. A snapshot that lacks their data cannot replace a complete one.
    shortfall: Shortfall,
}

impl SourceContext {
    fn read(
        view: &impl Queries,
        source: &SourceRef,
        policy: &CompiledPolicy,
        visible: &[Snapshot],
        now: Now,
    ) -> Result<Self> {
        let is_retired = view
            .source(source)?
            .iter()
            .flat_map(Source::agents)
            .all(|agent| matches!(view.agent(agent), Ok(None)));
        let retirement = view.retirement(source)?;
        let former_host = view
            .last_retirement(&source.agent)?
            .filter(|retired| !retired.is_over(now));
        let suspension = deletion_suspension(view, visible)?;
        let mut runs = HashMap::new();
        for snapshot in visible {
            let run = view.run_of_snapshot(snapshot.id)?.filter(|run| !run.is_expired);
            runs.extend(run.map(|run| (snapshot.id, run)));
        }
        Ok(Self {
            is_retired,
            retirement,
            former_host,
            suspension,
            covers_manual: policy.policy.keep.as_ref().is_some_and(|keep| keep.manual),
            runs,
            shares_policy: view.scheduling_group(source)?.is_some(),
            suspects: anomalies::unaccepted_among(view, source, visible)?
                .into_keys()
                .collect(),
            damaged: damaged_ids(view, source)?,
            incidents: anomalies::incidents(view, source)?,
            shortfall: view.shortfall(source)?,
        })
    }

    /// Whether the policy's rules apply to this snapshot.
    fn is_subject_to_rules(&self, snapshot: &Snapshot) -> bool {
        if snapshot.is_brought_back {
            return false;
        }
        match self.runs.get(&snapshot.id) {
            // Snapshots of group runs take part in the source's series only if the source is scheduled by the group's
            // policy. Otherwise a run's snapshot could displace one of the source's own, and then expire sooner than
            // the displaced snapshot would have.
            Some(run) => self.shares_policy && (self.covers_manual || run.requested_by.is_none()),
            None => self.covers_manual || snapshot.policy.is_some() || snapshot.is_on_change,
        }
    }

    /// Converts a snapshot to the input of the rules. They date it by the start of its backup, both by the calendar and
    /// in counted time, which is the time for which controllers have run.
    fn candidate(&self, snapshot: &Snapshot) -> RetentionCandidate {
        let duration = match snapshot.started_at {
            0 => 0,
            started_at => snapshot.finished_at.saturating_sub(started_at),
        };
        let lacks_files = self.suspects.contains(&snapshot.id)
            || self.damaged.contains(&snapshot.id)
            || self.shortfall.lacking_at(snapshot.finished_at).next().is_some();
        RetentionCandidate {
            at: snapshot.finished_at - duration,
            counted: (snapshot.finished_counted > 0)
                .then(|| snapshot.finished_counted.saturating_sub(duration)),
            is_whole: !snapshot.partial && !lacks_files,
        }
    }

    /// The reasons to retain a snapshot of a retired source. They replace those of the rules.
    fn retirement_reasons(&self, now: Now) -> Vec<String> {
        match self.retirement {
            Some(retired) if retired.is_over(now) => Vec::new(),
            Some(retired) => vec![format!(
                "its host was deleted: kept until {}",
                format_day(retired.until)
            )],
            None => vec!["its host was deleted: kept until deleted manually".into()],
        }
    }

    /// Adds the reasons that retain a snapshot regardless of the rules.
    fn add_protections(&self, snapshot: &Snapshot, now: Now, reasons: &mut Vec<String>) {
        if let Some(retired) = self.former_host
            && reasons.is_empty()
            && snapshot.finished_at <= retired.at.date
        {
            let until = if retired.until == 0 {
                "deleted manually".into()
            } else {
                format_day(retired.until)
            };
            reasons.push(format!("from an earlier host with this name: kept until {until}"));
        }
        if !self.is_retired {
            let id = Some(snapshot.id);
            if let Some(loss) = self.shortfall.losses.iter().find(|loss| loss.last_copy == id) {
                reasons.push(format!("last copy of {:?}", loss.path));
            }
            if self.incidents.iter().any(|incident| incident.last_good == id) {
                reasons.push("last good snapshot before an anomaly".into());
            }
        }
        if reasons.is_empty() {
            reasons.extend(self.suspension.clone());
        }
        if snapshot.is_in_use(now) {
            reasons.push("used by a mount, an instant restore or a paused test within the last day".into());
        }
        if snapshot.is_held(now) {
            reasons.push(format!("held: {}", snapshot.hold));
        }
    }
}

/// Retains the snapshots from which the source's journal is replayed in a point-in-time recovery.
fn keep_journal_bases(
    view: &impl Queries,
    source: &Source,
    policy: &CompiledPolicy,
    newest_first: &mut [RetentionDecision],
) -> Result<()> {
    let window = policy.recovery_window_ms()?;
    if source.has_stream_journal() {
        if let Some(window) = window {
            streams::keep_bases(view, source, newest_first, window)?;
        }
        return Ok(());
    }
    if let Some(window) = window {
        wal::keep_bases(newest_first, window);
    }
    wal::keep_live_timelines(view, source, newest_first, window.unwrap_or(u64::MAX))?;
    extras::keep_after_gaps(view, newest_first, window.unwrap_or(u64::MAX))
}

/// Retains the snapshots that a restore would select, if no rule retains them. Snapshots in `released` are exempt,
/// because the runs of a group expire as a whole.
fn keep_selected(
    view: &impl Queries,
    source: &SourceRef,
    newest_first: &mut [RetentionDecision],
    released: &HashSet<SnapshotId>,
) -> Result<()> {
    let expires =
        |decision: &RetentionDecision| decision.stays.is_empty() && !released.contains(&decision.snapshot.id);
    let Some(source) = view.source(source)? else {
        return Ok(());
    };
    if !newest_first.iter().any(expires) {
        return Ok(());
    }
    let snapshots: Vec<Snapshot> = newest_first
        .iter()
        .map(|decision| decision.snapshot.clone())
        .collect();
    let selected = selection::selected_by_restores(view, &source, &snapshots)?;
    for decision in newest_first {
        if expires(decision) && selected.contains(&decision.snapshot.id) {
            decision.stays.push("restores select it".into());
        }
    }
    Ok(())
}

/// Whether a snapshot can be the base for replaying a journal.
fn is_usable(snapshot: &Snapshot) -> bool {
    snapshot.state == SnapshotState::Visible && !snapshot.partial && !snapshot.has_missed_changes()
}

/// Whether a snapshot can be the oldest base of the recovery window. An extra one may expire before the window has
/// passed it, and the WAL before it would then be missing.
fn is_base(snapshot: &Snapshot) -> bool {
    is_usable(snapshot) && !snapshot.is_extra
}

/// The time between two snapshots, by the date or by counted time, whichever is less. Counted time is unaffected by
/// clock jumps, so a jump cannot make a snapshot look older.
fn age(older: &Snapshot, newer: &Snapshot) -> u64 {
    let by_date = newer.finished_at.saturating_sub(older.finished_at);
    by_date.min(newer.finished_counted.saturating_sub(older.finished_counted))
}
