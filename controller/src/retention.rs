//! The retention plan of a source: what goes, and why each other snapshot stays.

pub(crate) mod groups;
pub mod retired;
pub(crate) mod streams;
pub(crate) mod wal;

use crate::{
    anomalies,
    catalog::{
        Queries,
        model::{Now, Snapshot, SnapshotState, Source},
        query::{PackDamage, groups::GroupQueries as _},
    },
    error::{Error, Result},
    policies::Compiled,
    selection,
};
use holdfast_core::{SnapshotId, SourceRef, UnixMillis, count_of, limits};
use holdfast_policy::{
    Rules, Taken, plan,
    selection::{Measure, shrunk},
    words,
};
use retired::day;
use std::collections::{HashMap, HashSet};

/// A snapshot of the plan.
#[derive(Debug, Clone)]
pub struct Fate {
    /// The snapshot.
    pub snapshot: Snapshot,
    /// Why it stays; empty when it goes.
    pub stays: Vec<String>,
}

/// What retention does with a source's snapshots.
#[derive(Debug, Clone)]
pub struct RetentionPlan {
    /// Visible ones, newest first.
    pub fates: Vec<Fate>,
    /// The state that it was made from; see `Queries::history_hash`.
    pub history: [u8; 32],
}

impl RetentionPlan {
    /// Those that go.
    pub fn going(&self) -> impl Iterator<Item = &Snapshot> {
        let going = self.fates.iter().filter(|fate| fate.stays.is_empty());
        going.map(|fate| &fate.snapshot)
    }
}

/// For so long nothing goes where packs are damaged.
const DAMAGE_MS: u64 = 30 * 24 * 3600 * 1000;
/// A date that leapt by more than this may be wrong, and all that is dated by it.
const LEAP_MS: u64 = 7 * 24 * 3600 * 1000;
/// On-change snapshots that are retained in addition to those that the rules select.
const ON_CHANGE_LAST: u32 = 100;

/// Why nothing of a source is deleted by any rule now.
pub(super) fn why_nothing_goes(view: &impl Queries, visible: &[Snapshot]) -> Result<Option<String>> {
    if let Some(leap) = view
        .clock_leap()?
        .filter(|leap| leap.to.saturating_sub(leap.from) > LEAP_MS)
    {
        return Ok(Some(format!(
            "the date jumped by {}: nothing is deleted for 30 days, in case the new date is wrong",
            words(leap.to.saturating_sub(leap.from))
        )));
    }
    let Some(latest) = visible.first() else {
        return Ok(None);
    };
    let plan = view.source_plan(&latest.source)?;
    if plan.is_some_and(|plan| plan.usual.surged_at > 0) {
        let why =
            "an unusually large share of the data changed between two backups: nothing is deleted for a week";
        return Ok(Some(why.into()));
    }
    let roots = view.damaged_roots(&latest.source)?;
    // Without a time limit: the rules would keep this snapshot in place of an intact one.
    if let Some(damage) = roots.iter().rfind(|damage| !damage.is_page) {
        return Ok(Some(format!(
            "snapshot {} is damaged: nothing is deleted until it is repaired or deleted",
            damage.id
        )));
    }
    // A page cannot be deleted by hand, so it must be able to expire.
    let now = view.catalog_time()?;
    if let Some(damage) = roots.iter().rfind(|damage| now < damage.noted_at + DAMAGE_MS) {
        return Ok(Some(format!(
            "WAL page {} is damaged: nothing is deleted for 30 days, or until it is repaired",
            damage.id
        )));
    }
    let damaged = view.damaged_packs(Some(latest.vault))?;
    // What no backup has replaced by then never will be.
    let is_recent = |damage: &&PackDamage| now < damage.noted_at + DAMAGE_MS;
    let damaged = damaged.iter().filter(is_recent).count();
    Ok((damaged > 0).then(|| {
        format!(
            "its vault has {damaged}: nothing is deleted until the data is replaced",
            damaged = count_of(damaged, "damaged pack")
        )
    }))
}

/// Snapshots that lost most of the files which the ones before had, save those of a time in which that was meant: they take no place of
/// older ones.
pub fn lost(newest_first: &[Snapshot], meant: Option<(UnixMillis, UnixMillis)>) -> HashSet<SnapshotId> {
    let candidates: Vec<_> = (newest_first.iter())
        .map(|snapshot| selection::recorded(snapshot, meant))
        .collect();
    let all = newest_first.iter().zip(shrunk(&candidates, Measure::Files));
    all.filter_map(|(snapshot, is_lost)| is_lost.then_some(snapshot.id))
        .collect()
}

/// Makes the plan of one source.
///
/// # Errors
/// When the catalog cannot be read.
pub fn retention(
    view: &impl Queries,
    source: &SourceRef,
    policy: &Compiled,
    now: Now,
) -> Result<RetentionPlan> {
    retention_releasing(view, source, policy, now, &HashSet::new())
}

/// The same if the groups' rules no longer retained the snapshots in `released`. All other snapshots of runs stay.
pub(super) fn retention_releasing(
    view: &impl Queries,
    source: &SourceRef,
    policy: &Compiled,
    now: Now,
    released: &HashSet<SnapshotId>,
) -> Result<RetentionPlan> {
    // Before the snapshots: what changes meanwhile makes the plan void.
    let history = view.history_hash(source)?;
    let mut visible: Vec<Snapshot> = Vec::new();
    let mut after = None;
    loop {
        let page = view.snapshots_of(source, after.as_deref(), limits::LIST_PAGE)?;
        let page_of_visible = page
            .items
            .into_iter()
            .filter(|s| s.state == SnapshotState::Visible);
        visible.extend(page_of_visible);
        after = page.next;
        if after.is_none() {
            break;
        }
    }
    let rules = policy
        .policy
        .rules()
        .map_err(|error| Error::corrupt(format!("policy {}", policy.record.name), error.to_string()))?;
    let Some(rules) = rules.or((!released.is_empty()).then(Rules::default)) else {
        let fates = visible.into_iter().map(|snapshot| Fate {
            snapshot,
            stays: vec!["the policy keeps everything".into()],
        });
        return Ok(RetentionPlan {
            fates: fates.collect(),
            history,
        });
    };
    let is_retired = view
        .source(source)?
        .iter()
        .flat_map(Source::agents)
        .all(|agent| matches!(view.agent(agent), Ok(None)));
    let retirement = view.retirement(source)?;
    let former = view
        .last_retirement(&source.agent)?
        .filter(|kept| !kept.is_over(now));
    let waits = why_nothing_goes(view, &visible)?;
    let takes_all = policy.policy.keep.as_ref().is_some_and(|keep| keep.manual);
    let mut runs = HashMap::new();
    for snapshot in &visible {
        let run = view.run_of_snapshot(snapshot.id)?.filter(|run| !run.is_expired);
        runs.extend(run.map(|run| (snapshot.id, run)));
    }
    // Under another policy, a run could displace a snapshot and then expire sooner than that one would have.
    let shares_policy = view.scheduling_group(source)?.is_some();
    let is_ruled = |snapshot: &Snapshot| {
        !snapshot.is_brought_back
            && match runs.get(&snapshot.id) {
                Some(run) => shares_policy && (takes_all || run.requested_by.is_none()),
                None => takes_all || snapshot.policy.is_some() || snapshot.is_on_change,
            }
    };
    let suspects = anomalies::unaccepted_among(view, source, &visible)?;
    let incidents = anomalies::incidents(view, source)?;
    let losses = view.shortfall(source)?.losses;
    let taken = |snapshot: &Snapshot| {
        let took = match snapshot.started_at {
            0 => 0,
            started_at => snapshot.finished_at.saturating_sub(started_at),
        };
        let lacks_files = suspects.contains_key(&snapshot.id)
            || losses.iter().any(|loss| loss.since <= snapshot.finished_at);
        Taken {
            at: snapshot.finished_at - took,
            counted: (snapshot.finished_counted > 0).then(|| snapshot.finished_counted.saturating_sub(took)),
            is_whole: !snapshot.partial && !lacks_files,
        }
    };
    // On-change snapshots form a separate series, so that they never displace scheduled ones.
    let series = |is_on_change: bool, rules: Rules| {
        let members = visible
            .iter()
            .filter(|snapshot| is_ruled(snapshot) && snapshot.is_on_change == is_on_change);
        plan(
            &members.map(&taken).collect::<Vec<_>>(),
            &rules,
            policy.timetable.zone(),
        )
        .into_iter()
    };
    let last = rules.last.max(ON_CHANGE_LAST);
    let (mut scheduled, mut on_change) = (series(false, rules), series(true, Rules { last, ..rules }));
    let fates = visible.into_iter().map(|snapshot| {
        let mut stays: Vec<String> = if is_retired && is_ruled(&snapshot) {
            match retirement {
                Some(kept) if kept.is_over(now) => Vec::new(),
                Some(kept) => vec![format!("its host was deleted: kept until {}", day(kept.until))],
                None => vec!["its host was deleted: kept until deleted manually".into()],
            }
        } else if is_ruled(&snapshot) {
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
        if let Some(run) = runs.get(&snapshot.id).filter(|_| !snapshot.is_brought_back) {
            stays.clear();
            if !released.contains(&snapshot.id) {
                stays.push(format!("run {} of group {}", run.number, run.group));
            }
        }
        if let Some(kept) = former.filter(|kept| stays.is_empty() && snapshot.finished_at <= kept.at.date) {
            let until = if kept.until == 0 {
                "deleted manually".into()
            } else {
                day(kept.until)
            };
            stays.push(format!("from an earlier host with this name: kept until {until}"));
        }
        if let Some(loss) = losses
            .iter()
            .find(|loss| !is_retired && loss.last_copy == Some(snapshot.id))
        {
            stays.push(format!("last copy of {:?}", loss.path));
        }
        if !is_retired && incidents.iter().any(|found| found.last_good == Some(snapshot.id)) {
            stays.push("last good snapshot before an anomaly".into());
        }
        if stays.is_empty() {
            stays.extend(waits.clone());
        }
        if snapshot.is_held(now) {
            stays.push(format!("held: {}", snapshot.hold));
        }
        Fate { snapshot, stays }
    });
    let mut fates: Vec<Fate> = fates.collect();
    if !is_retired {
        keep_selected(view, source, &mut fates, released)?;
    }
    if let Some(source) = view
        .source(source)?
        .filter(|source| source.journal.is_some() && !is_retired)
    {
        let window = policy.policy.recovery().ok().flatten();
        let window = window.map(|window| u64::try_from(window.as_millis()).unwrap_or(u64::MAX));
        if source.has_stream_journal() {
            if let Some(window) = window {
                streams::keep_bases(view, &source, &mut fates, window)?;
            }
            return Ok(RetentionPlan { fates, history });
        }
        if let Some(window) = window {
            wal::keep_bases(&mut fates, window);
        }
        wal::keep_live_timelines(view, &source, &mut fates, window.unwrap_or(u64::MAX))?;
    }
    Ok(RetentionPlan { fates, history })
}

/// Retains the snapshots that a restore would select, where no rule does. The runs of a group expire as a whole.
fn keep_selected(
    view: &impl Queries,
    source: &SourceRef,
    newest_first: &mut [Fate],
    released: &HashSet<SnapshotId>,
) -> Result<()> {
    let expires = |fate: &Fate| fate.stays.is_empty() && !released.contains(&fate.snapshot.id);
    let Some(source) = view.source(source)?.filter(|_| newest_first.iter().any(expires)) else {
        return Ok(());
    };
    let snapshots: Vec<Snapshot> = newest_first.iter().map(|fate| fate.snapshot.clone()).collect();
    let selected = selection::in_use(view, &source, &snapshots)?;
    for fate in newest_first {
        if expires(fate) && selected.contains(&fate.snapshot.id) {
            fate.stays.push("restores select it".into());
        }
    }
    Ok(())
}
