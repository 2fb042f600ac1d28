//! Which timeline was alive at the target of a recovery.
//!
//! Servers take the highest number for "latest". That is wrong when a standby was promoted for a test while production went on,
//! and when the target is a time before that timeline began. Here a timeline succeeds the older ones only if they committed nothing
//! after it began. Otherwise they ran side by side, and the operator must choose, unless one has clearly ended.

use crate::{Commit, RecoveryTarget, TimelineHistory, TimelineId};
use holdfast_core::UnixMillis;

/// A timeline has ended when another one still commits so long after its last archived file. Longer than a quiet weekend.
const ENDED_AFTER_MS: UnixMillis = 3 * 24 * 60 * 60 * 1000;

/// A timeline of which something is known.
#[derive(Debug, Clone)]
pub struct KnownTimeline {
    /// How it came to be.
    pub history: TimelineHistory,
    /// When its last file was archived.
    pub last_archived_at: UnixMillis,
    /// When a backup of it began, if the recovery would start from one.
    pub backup_at: Option<UnixMillis>,
}

/// What only the WAL itself tells. It is asked only where the answer matters.
pub trait TimelineActivity {
    /// When the timeline began, at the latest.
    fn began_at(&mut self, timeline: TimelineId) -> UnixMillis;
    /// The last transaction that was committed on it.
    fn last_commit(&mut self, timeline: TimelineId) -> Option<Commit>;
}

/// The timeline to follow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LiveTimeline {
    /// Its history.
    pub history: TimelineHistory,
    /// Timelines that ran beside it, and have ended.
    pub passed_over: Vec<TimelineId>,
}

/// Two timelines that were both alive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RivalTimelines {
    /// The one that went on.
    pub older: TimelineId,
    /// The one that began meanwhile.
    pub younger: TimelineId,
}

/// Chooses among timelines, given in the order of their numbers; none if there are none.
///
/// # Errors
/// Two timelines between which only the operator can choose.
pub fn live_timeline(
    timelines: &[KnownTimeline],
    target: &RecoveryTarget,
    activity: &mut impl TimelineActivity,
) -> Result<Option<LiveTimeline>, RivalTimelines> {
    let time = match target {
        RecoveryTarget::Time(time) => UnixMillis::try_from(time.as_millisecond()).unwrap_or(0),
        _ => UnixMillis::MAX,
    };
    let (mut passed_over, mut later) = (Vec::new(), Vec::new());
    let mut rest = timelines;
    while let Some((young, older)) = rest.split_last() {
        rest = older;
        let id = young.history.timeline();
        let began_at = if older.is_empty() {
            0
        } else {
            activity.began_at(id)
        };
        if began_at > time {
            later.push(young);
            continue;
        }
        let rivals = rivals(young, began_at, older, target, activity);
        let own = rivals.first().and_then(|_| activity.last_commit(id));
        let outlives = |commit: Commit, other: &KnownTimeline| {
            commit.at.min(time) >= other.last_archived_at.saturating_add(ENDED_AFTER_MS)
        };
        let came_to_nothing = own.is_none() && young.backup_at.is_none();
        if rivals
            .iter()
            .any(|(_, last)| came_to_nothing || outlives(*last, young))
        {
            passed_over.push(id);
            continue;
        }
        for (rival, last) in rivals {
            // A backup speaks only for the younger one: an old primary that comes back is backed up by its schedule, unasked.
            let has_ended =
                young.backup_at.is_some_and(|at| at > last.at) || own.is_some_and(|own| outlives(own, rival));
            let older = rival.history.timeline();
            if !has_ended {
                return Err(RivalTimelines { older, younger: id });
            }
            passed_over.push(older);
        }
        // A drill on a lagging standby looks like a rollback that nobody has used yet: what it gave up is named.
        if let Some(parent) = young.history.branches().last().map(|branch| branch.timeline)
            && young.backup_at.is_none()
            && !passed_over.contains(&parent)
            && activity.last_commit(id).is_none()
            && activity
                .last_commit(parent)
                .is_some_and(|last| !young.history.holds(parent, last.lsn))
        {
            passed_over.push(parent);
        }
        let history = successor(young, &later, activity).history.clone();
        return Ok(Some(LiveTimeline { history, passed_over }));
    }
    Ok(None)
}

/// Older timelines with commits that the young one lacks, and with a commit or a backup after it began. Each has its last commit.
fn rivals<'t>(
    young: &KnownTimeline,
    began_at: UnixMillis,
    older: &'t [KnownTimeline],
    target: &RecoveryTarget,
    activity: &mut impl TimelineActivity,
) -> Vec<(&'t KnownTimeline, Commit)> {
    let shares_target = |old: &KnownTimeline| matches!(target, RecoveryTarget::Lsn(lsn) if old.history.timeline_at(*lsn) == young.history.timeline_at(*lsn));
    let suspects = older
        .iter()
        .filter(|old| old.last_archived_at > began_at && !shares_target(old));
    suspects
        .filter_map(|old| {
            let id = old.history.timeline();
            let last = activity.last_commit(id)?;
            let was_in_use = last.at > began_at || old.backup_at.is_some_and(|at| at > began_at);
            (was_in_use && !young.history.holds(id, last.lsn)).then_some((old, last))
        })
        .collect()
}

/// The timeline that took over after the target and gave nothing up, or else the live one itself. Both lead to the same state, but
/// the end of the live one may be archived only in its successor's first segment.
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

    /// Parent and fork position; the hour it began; position and hour of its last commit; the hour of its last archived file.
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
        match live_timeline(&known, target, &mut rows).map(Option::unwrap) {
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
    fn recovery_follows_what_was_alive() {
        let end = || RecoveryTarget::Latest;
        let at = |hour: i64| RecoveryTarget::Time(jiff::Timestamp::from_second(hour * 3600).unwrap());
        let lsn = |lsn| RecoveryTarget::Lsn(Lsn(lsn));
        let one = |lsn, hour| ((0, 0), 0, Some((lsn, hour)), hour);
        // It leaves the first at position 100, in hour 10.
        let two = |hour| ((1, 100), 10, Some((150, hour)), hour);
        let empty = ((1, 100), 10, None, 10);
        let three = |parent, fork| ((parent, fork), 30, Some((900, 40)), 40);
        #[rustfmt::skip]
        let cases: Vec<(_, Vec<Row>, _, _, _)> = vec![
            ("no promotion", vec![one(90, 9)], end(), (1, 1), "1"),
            ("a switchover", vec![one(90, 9), two(20)], end(), (1, 1), "2"),
            ("the old clock is ahead", vec![one(90, 11), two(20)], end(), (1, 1), "2"),
            ("before a switchover", vec![one(90, 9), two(20)], at(8), (1, 1), "2"),
            ("a failover without commits yet", vec![one(90, 9), empty], end(), (1, 1), "2"),
            ("an unused timeline gave commits up", vec![one(200, 9), empty], end(), (1, 1), "2, not 1"),
            ("a recovery gave up an accident", vec![one(200, 9), two(20)], end(), (1, 8), "2"),
            ("what it gave up is archived late", vec![((0, 0), 0, Some((200, 9)), 25), two(20)], end(), (1, 1), "2"),
            ("a drill on a lagging standby", vec![((0, 0), 0, Some((200, 9)), 12), two(11)], end(), (1, 12), "1 or 2"),
            ("an idle old primary is backed up", vec![((0, 0), 0, Some((90, 9)), 12), two(11)], end(), (1, 12), "2"),
            ("a second recovery, to a later time", vec![one(200, 9), two(20)], at(8), (1, 1), "1"),
            ("between two recoveries", vec![one(200, 9), two(20), three(1, 120)], at(15), (1, 1), "2"),
            ("two failovers", vec![one(90, 9), two(20), three(2, 160)], end(), (1, 1), "3"),
            ("a promotion came to nothing", vec![one(200, 12), empty], end(), (1, 1), "1, not 2"),
            ("but it was backed up", vec![one(200, 12), empty], end(), (2, 11), "1 or 2"),
            ("a test yesterday", vec![one(200, 35), two(11)], end(), (1, 30), "1 or 2"),
            ("a test weeks ago", vec![one(200, 500), two(11)], end(), (1, 1), "1, not 2"),
            ("during that test", vec![one(200, 500), two(12)], at(11), (1, 1), "1 or 2"),
            ("before that test", vec![one(200, 500), two(12)], at(9), (1, 1), "1"),
            ("a test, then a failover", vec![one(200, 29), two(11), three(1, 210)], end(), (1, 1), "3"),
            ("a failover, then a test", vec![one(90, 9), two(500), three(2, 120)], end(), (2, 20), "2, not 3"),
            ("an old primary lived on", vec![one(200, 12), two(20)], end(), (2, 11), "1 or 2"),
            ("and a backup followed its end", vec![one(200, 12), two(20)], end(), (2, 13), "2, not 1"),
            ("or weeks did", vec![one(200, 12), two(500)], end(), (1, 1), "2, not 1"),
            ("a position that both share", vec![one(200, 12), two(20)], lsn(50), (1, 1), "2"),
            ("a position that each has", vec![one(200, 12), two(20)], lsn(120), (1, 1), "1 or 2"),
        ];
        for (what, rows, target, backup, expected) in cases {
            assert_eq!(choice(&rows, &target, backup), expected, "{what}");
        }
    }
}
