//! Chooses the timeline that was live at a recovery target.
//!
//! The [`Lineage`] decides among streamed timelines. Pushed WAL has no such record, because any server can archive.
//! PostgreSQL then treats the highest timeline number as "latest". That is wrong if a standby was promoted for a test while
//! production kept running, or if the target time precedes that timeline. Here a timeline supersedes the older ones
//! only if they committed nothing after it began. Otherwise they ran concurrently and the operator must choose, unless
//! one has clearly ended. An older timeline that ran concurrently with a candidate is called its *rival*.

use crate::{Commit, Lineage, RecoveryTarget, TimelineHistory, TimelineId};
use holdfast_core::UnixMillis;

/// A timeline counts as ended if another one still commits this long after its last archived file. The period exceeds
/// an idle weekend.
const ENDED_AFTER_MS: UnixMillis = 3 * 24 * 60 * 60 * 1000;

/// A candidate timeline.
#[derive(Debug, Clone)]
pub struct KnownTimeline {
    /// The timeline's ancestry.
    pub history: TimelineHistory,
    /// When its last file was archived.
    pub last_archived_at: UnixMillis,
    /// When a backup on this timeline began, if the restore would start from that backup.
    pub backup_at: Option<UnixMillis>,
}

/// Facts that require reading WAL. They are queried only when they affect the choice.
pub trait TimelineActivity {
    /// Returns an upper bound for the time at which the timeline began.
    fn began_at(&mut self, timeline: TimelineId) -> UnixMillis;
    /// Returns the last transaction committed on the timeline.
    fn last_commit(&mut self, timeline: TimelineId) -> Option<Commit>;
}

/// The timeline to follow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LiveTimeline {
    /// The history of the chosen timeline.
    pub history: TimelineHistory,
    /// Timelines that were not chosen although they competed with the chosen one: they ran concurrently and have ended,
    /// or they are its parent and lost commits at the fork.
    pub passed_over: Vec<TimelineId>,
}

/// Two timelines that were live at the same time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RivalTimelines {
    /// The older timeline, which stayed in use.
    pub older: TimelineId,
    /// The timeline that began in the meantime.
    pub younger: TimelineId,
}

/// Chooses among `timelines`, which must be in ascending order. Returns `None` if the slice is empty.
///
/// # Errors
/// The two competing timelines, if only the operator can choose between them.
pub fn live_timeline(
    timelines: &[KnownTimeline],
    lineage: &Lineage,
    target: &RecoveryTarget,
    activity: &mut impl TimelineActivity,
) -> Result<Option<LiveTimeline>, RivalTimelines> {
    let target_time = match target {
        RecoveryTarget::Time(target_time) => UnixMillis::try_from(target_time.as_millisecond()).unwrap_or(0),
        _ => UnixMillis::MAX,
    };
    if let Some(live) = recorded(timelines, lineage, target_time, activity) {
        return Ok(Some(live));
    }
    let (mut passed_over, mut after_target) = (Vec::new(), Vec::new());
    let mut rest = timelines;
    // Try each timeline as the candidate, newest first.
    while let Some((candidate, older)) = rest.split_last() {
        rest = older;
        let id = candidate.history.timeline();
        // The oldest timeline is the fallback, so it counts as having begun before any target.
        let began_at = if older.is_empty() {
            0
        } else {
            activity.began_at(id)
        };
        if began_at > target_time {
            after_target.push(candidate);
            continue;
        }
        let rivals = find_rivals(candidate, began_at, older, target, activity);
        // Finding a commit means reading WAL, so do it only if there is a rival.
        let candidate_commit = if rivals.is_empty() {
            None
        } else {
            activity.last_commit(id)
        };
        // Whether `commit` came so long after the last archived file of `other` that `other` counts as ended.
        let outlives = |commit: Commit, other: &KnownTimeline| {
            commit.at.min(target_time) >= other.last_archived_at.saturating_add(ENDED_AFTER_MS)
        };
        let is_unused = candidate_commit.is_none() && candidate.backup_at.is_none();
        // The candidate loses if a rival was in use while it was not, or if a rival has outlived it.
        if rivals
            .iter()
            .any(|(_, rival_commit)| is_unused || outlives(*rival_commit, candidate))
        {
            passed_over.push(id);
            continue;
        }
        for (rival, rival_commit) in rivals {
            // The candidate wins only if every rival has ended. A backup counts as evidence only for the younger
            // timeline: an old primary that comes back is backed up automatically by its schedule.
            let has_ended = candidate.backup_at.is_some_and(|at| at > rival_commit.at)
                || candidate_commit.is_some_and(|commit| outlives(commit, rival));
            let rival_id = rival.history.timeline();
            if !has_ended {
                return Err(RivalTimelines {
                    older: rival_id,
                    younger: id,
                });
            }
            passed_over.push(rival_id);
        }
        // A test promotion of a lagging standby looks like a deliberate rollback that has no commits yet. The two
        // cannot be told apart, so report the parent whose commits were discarded.
        if let Some(parent) = candidate.history.branches().last().map(|branch| branch.timeline)
            && candidate.backup_at.is_none()
            && !passed_over.contains(&parent)
            && activity.last_commit(id).is_none()
            && activity
                .last_commit(parent)
                .is_some_and(|last| !candidate.history.holds(parent, last.lsn))
        {
            passed_over.push(parent);
        }
        let history = successor(candidate, &after_target, activity).history.clone();
        return Ok(Some(LiveTimeline { history, passed_over }));
    }
    Ok(None)
}

/// Returns the surviving timeline, if the lineage determines it.
fn recorded(
    timelines: &[KnownTimeline],
    lineage: &Lineage,
    target_time: UnixMillis,
    activity: &mut impl TimelineActivity,
) -> Option<LiveTimeline> {
    let ids = timelines.iter().map(|known| known.history.timeline());
    let id = lineage.surviving(ids, |id| activity.began_at(id) > target_time)?;
    let history = &timelines
        .iter()
        .find(|known| known.history.timeline() == id)?
        .history;
    let backup = timelines.iter().find(|known| known.backup_at.is_some())?;
    let replayed = (lineage.branches().map(|(record, _)| record))
        .filter(|record| record.timeline > backup.history.timeline() && record.timeline <= id);
    let passed_over = replayed
        .filter_map(|record| record.discarded)
        .filter(|discarded| {
            (activity.last_commit(*discarded))
                .is_some_and(|last| last.at <= target_time && !history.holds(*discarded, last.lsn))
        });
    Some(LiveTimeline {
        history: history.clone(),
        passed_over: passed_over.collect(),
    })
}

/// Returns the older timelines that competed with `candidate`, each with its last commit. Such a timeline has commits
/// that are not in the candidate's history, and a commit or backup after the candidate began.
fn find_rivals<'t>(
    candidate: &KnownTimeline,
    began_at: UnixMillis,
    older: &'t [KnownTimeline],
    target: &RecoveryTarget,
    activity: &mut impl TimelineActivity,
) -> Vec<(&'t KnownTimeline, Commit)> {
    // A target position in the WAL that both timelines share leads to the same state on either.
    let shares_target = |old: &KnownTimeline| match target {
        RecoveryTarget::Lsn(lsn) => old.history.timeline_at(*lsn) == candidate.history.timeline_at(*lsn),
        _ => false,
    };
    let overlapping = older
        .iter()
        .filter(|old| old.last_archived_at > began_at && !shares_target(old));
    overlapping
        .filter_map(|old| {
            let id = old.history.timeline();
            let last = activity.last_commit(id)?;
            let was_in_use = last.at > began_at || old.backup_at.is_some_and(|at| at > began_at);
            (was_in_use && !candidate.history.holds(id, last.lsn)).then_some((old, last))
        })
        .collect()
}

/// Returns the timeline in `later` that took over from `live` after the target without discarding commits, or else
/// `live`. Both lead to the same state, but the end of `live` may be archived only in its successor's first segment.
fn successor<'t>(
    live: &'t KnownTimeline,
    later: &[&'t KnownTimeline],
    activity: &mut impl TimelineActivity,
) -> &'t KnownTimeline {
    let id = live.history.timeline();
    let found = later.iter().rev().find(|next| {
        next.history
            .switches()
            .next()
            .is_some_and(|switch| switch.left == id)
            && activity
                .last_commit(id)
                .is_none_or(|last| next.history.holds(id, last.lsn))
    });
    found.copied().unwrap_or(live)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Lsn;

    const HOUR: u64 = 3_600_000;

    /// A timeline: (parent, fork position), start hour, (position, hour) of the last commit, and hour of the last
    /// archived file.
    type Row = ((u32, u64), u64, Option<(u64, u64)>, u64);

    impl TimelineActivity for &[Row] {
        fn began_at(&mut self, timeline: TimelineId) -> UnixMillis {
            self[timeline.get() as usize - 1].1 * HOUR
        }

        fn last_commit(&mut self, timeline: TimelineId) -> Option<Commit> {
            let (lsn, hour) = self[timeline.get() as usize - 1].2?;
            Some(Commit {
                lsn: Lsn(lsn),
                at: hour * HOUR,
            })
        }
    }

    /// Describes the choice as "2", "2, not 1" (1 was skipped) or "1 or 2" (rivals). `backup` is the timeline and
    /// hour of the backup.
    fn choice(mut rows: &[Row], target: &RecoveryTarget, backup: (u32, u64)) -> String {
        let mut known: Vec<KnownTimeline> = Vec::new();
        for (number, ((parent, fork), _, _, archived)) in (1..).zip(rows) {
            let id = TimelineId::new(number).unwrap();
            let history = match *parent as usize {
                0 => TimelineHistory::root(id),
                parent => known[parent - 1].history.branch_off(id, Lsn(*fork), "").unwrap(),
            };
            let backup_at = (backup.0 == number).then_some(backup.1 * HOUR);
            known.push(KnownTimeline {
                history,
                last_archived_at: archived * HOUR,
                backup_at,
            });
        }
        match live_timeline(&known, &Lineage::default(), target, &mut rows).map(Option::unwrap) {
            Ok(live) => live
                .passed_over
                .iter()
                .fold(live.history.timeline().to_string(), |text, other| {
                    format!("{text}, not {other}")
                }),
            Err(RivalTimelines { older, younger }) => format!("{older} or {younger}"),
        }
    }

    #[test]
    fn recovery_follows_the_live_timeline() {
        let end = || RecoveryTarget::Latest;
        let at = |hour: i64| RecoveryTarget::Time(jiff::Timestamp::from_second(hour * 3600).unwrap());
        let lsn = |lsn| RecoveryTarget::Lsn(Lsn(lsn));
        // Timeline 1, whose last commit is at this position and hour.
        let one = |lsn, hour| ((0, 0), 0, Some((lsn, hour)), hour);
        // Timeline 2, which forks from timeline 1 at position 100 in hour 10, and last commits in `hour`.
        let two = |hour| ((1, 100), 10, Some((150, hour)), hour);
        // The same timeline without commits.
        let unused_two = ((1, 100), 10, None, 10);
        let three = |parent, fork| ((parent, fork), 30, Some((900, 40)), 40);
        #[rustfmt::skip]
        // The case, the timelines, the target, the backup's (timeline, hour) and the expected choice.
        let cases: Vec<(_, Vec<Row>, _, _, _)> = vec![
            ("no promotion", vec![one(90, 9)], end(), (1, 1), "1"),
            ("a switchover", vec![one(90, 9), two(20)], end(), (1, 1), "2"),
            ("the old clock is ahead", vec![one(90, 11), two(20)], end(), (1, 1), "2"),
            ("before a switchover", vec![one(90, 9), two(20)], at(8), (1, 1), "2"),
            ("a failover without commits yet", vec![one(90, 9), unused_two], end(), (1, 1), "2"),
            ("an unused timeline discarded commits", vec![one(200, 9), unused_two], end(), (1, 1), "2, not 1"),
            ("a recovery undid an accident", vec![one(200, 9), two(20)], end(), (1, 8), "2"),
            ("the discarded WAL is archived late", vec![((0, 0), 0, Some((200, 9)), 25), two(20)], end(), (1, 1), "2"),
            ("a drill on a lagging standby", vec![((0, 0), 0, Some((200, 9)), 12), two(11)], end(), (1, 12), "1 or 2"),
            ("an idle old primary is backed up", vec![((0, 0), 0, Some((90, 9)), 12), two(11)], end(), (1, 12), "2"),
            ("a second recovery, to a later time", vec![one(200, 9), two(20)], at(8), (1, 1), "1"),
            ("between two recoveries", vec![one(200, 9), two(20), three(1, 120)], at(15), (1, 1), "2"),
            ("two failovers", vec![one(90, 9), two(20), three(2, 160)], end(), (1, 1), "3"),
            ("a promoted standby was never used", vec![one(200, 12), unused_two], end(), (1, 1), "1, not 2"),
            ("but it was backed up", vec![one(200, 12), unused_two], end(), (2, 11), "1 or 2"),
            ("a test yesterday", vec![one(200, 35), two(11)], end(), (1, 30), "1 or 2"),
            ("a test weeks ago", vec![one(200, 500), two(11)], end(), (1, 1), "1, not 2"),
            ("during that test", vec![one(200, 500), two(12)], at(11), (1, 1), "1 or 2"),
            ("before that test", vec![one(200, 500), two(12)], at(9), (1, 1), "1"),
            ("a test, then a failover", vec![one(200, 29), two(11), three(1, 210)], end(), (1, 1), "3"),
            ("a failover, then a test", vec![one(90, 9), two(500), three(2, 120)], end(), (2, 20), "2, not 3"),
            ("an old primary kept running", vec![one(200, 12), two(20)], end(), (2, 11), "1 or 2"),
            ("and a backup followed its end", vec![one(200, 12), two(20)], end(), (2, 13), "2, not 1"),
            ("or weeks have passed since", vec![one(200, 12), two(500)], end(), (1, 1), "2, not 1"),
            ("a position that both share", vec![one(200, 12), two(20)], lsn(50), (1, 1), "2"),
            ("a position that each has", vec![one(200, 12), two(20)], lsn(120), (1, 1), "1 or 2"),
        ];
        for (case, rows, target, backup, expected) in cases {
            assert_eq!(choice(&rows, &target, backup), expected, "{case}");
        }
    }
}
