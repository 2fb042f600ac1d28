//! Timeline histories, which record the timeline that wrote each part of the WAL leading to a given timeline.
//!
//! A promotion ends its timeline at some position and starts a new one. A timeline's `NNNNNNNN.history` file lists all
//! of its ancestors, oldest first. Sources: "Timelines" in the PostgreSQL documentation, and files from real servers.

use crate::{
    error::{PgError, check_limit, invalid_text, malformed},
    parse::decimal_u32,
};
use holdfast_core::limits::PG_HISTORY_MAX;
use holdfast_job::wal::{Lsn, TimelineId};
use std::fmt::Write as _;

const FORMAT_NAME: &str = "a timeline history";

/// One line of a history file: an ancestor timeline and its switch point.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Branch {
    /// The ancestor timeline.
    pub timeline: TimelineId,
    /// The switch point: the first byte that this timeline does not share with its successor.
    pub left_at: Lsn,
    /// The server's reason for the switch, for display only.
    pub reason: String,
}

/// A switch from one timeline to another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Switch {
    /// The timeline that wrote the WAL before the switch.
    pub left: TimelineId,
    /// The timeline that continues after the switch.
    pub begun: TimelineId,
    /// The first byte that the two timelines do not share.
    pub at: Lsn,
}

/// A contiguous range of WAL that one timeline wrote.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Leg {
    /// The timeline that wrote the range.
    pub timeline: TimelineId,
    /// Its first byte.
    pub from: Lsn,
    /// The exclusive end, or `None` if the range extends to the end of the WAL.
    pub to: Option<Lsn>,
}

/// A timeline and its ancestors.
///
/// Switch points need not increase. A server that recovers towards timeline 2 but stops while still replaying timeline
/// 1 records 2 as the parent of its new timeline, with a switch point before the start of 2. Like the server, this type
/// assigns each position to the newest timeline that had started by then, so timeline 2 contributes no WAL in that
/// case.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TimelineHistory {
    timeline: TimelineId,
    branches: Vec<Branch>,
}

impl TimelineHistory {
    /// The history of a timeline without ancestors, such as timeline 1, which has no history file.
    pub const fn root(timeline: TimelineId) -> Self {
        Self {
            timeline,
            branches: Vec::new(),
        }
    }

    /// Parses the history file of `timeline`.
    pub fn parse(timeline: TimelineId, bytes: &[u8]) -> Result<Self, PgError> {
        check_limit(FORMAT_NAME, bytes.len(), PG_HISTORY_MAX)?;
        let mut history = Self::root(timeline);
        for line in bytes.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii) {
            if !line.is_empty() && !line.starts_with(b"#") {
                history.push(parse_branch(line)?)?;
            }
        }
        Ok(history)
    }

    fn push(&mut self, branch: Branch) -> Result<(), PgError> {
        let increases = self
            .branches
            .last()
            .is_none_or(|last| last.timeline < branch.timeline);
        if !increases || branch.timeline >= self.timeline {
            return Err(malformed(
                FORMAT_NAME,
                "its timelines do not increase up to its own",
            ));
        }
        self.branches.push(branch);
        Ok(())
    }

    /// Returns the history of a new timeline that branches off this one at `left_at`.
    pub fn branch_off(&self, timeline: TimelineId, left_at: Lsn, reason: &str) -> Result<Self, PgError> {
        if timeline <= self.timeline {
            let number = timeline.to_string();
            return Err(invalid_text(
                "a new timeline",
                &number,
                "it must be higher than its parent timeline",
            ));
        }
        if left_at.is_zero() {
            return Err(invalid_text(
                "the end of a timeline",
                "0/0",
                "nothing was written before it",
            ));
        }
        let mut branches = self.branches.clone();
        branches.push(Branch {
            timeline: self.timeline,
            left_at,
            // The reason must fit on one line.
            reason: reason.split_ascii_whitespace().collect::<Vec<_>>().join(" "),
        });
        let history = Self { timeline, branches };
        check_limit(FORMAT_NAME, history.render().len(), PG_HISTORY_MAX)?;
        Ok(history)
    }

    /// Formats the history as the text of a history file.
    pub fn render(&self) -> String {
        let mut text = String::new();
        for branch in &self.branches {
            let Branch {
                timeline,
                left_at,
                reason,
            } = branch;
            // Writing to a string cannot fail.
            let _ = writeln!(text, "{timeline}\t{left_at}\t{reason}");
        }
        text
    }

    /// The timeline that this history belongs to.
    pub const fn timeline(&self) -> TimelineId {
        self.timeline
    }

    /// Its ancestors, oldest first.
    pub fn branches(&self) -> &[Branch] {
        &self.branches
    }

    /// Whether `other` contains a timeline with this one's ID but a different origin. That happens when two independent
    /// PostgreSQL recoveries choose the same ID.
    pub fn conflicts_with(&self, other: &Self) -> bool {
        // The start positions that `other` records for this timeline and its ancestors.
        let other_starts = || {
            other
                .start_positions()
                .skip_while(|(timeline, _)| *timeline != self.timeline)
        };
        // A history without branches does not record where its timeline started.
        !self.branches.is_empty() && other_starts().count() > 1 && !other_starts().eq(self.start_positions())
    }

    /// All timelines with their start positions, newest first.
    fn start_positions(&self) -> impl Iterator<Item = (TimelineId, Lsn)> {
        let older = self.branches.iter().rev();
        let timelines = std::iter::once(self.timeline).chain(older.clone().map(|branch| branch.timeline));
        let starts = older.map(|branch| branch.left_at).chain([Lsn::ZERO]);
        timelines.zip(starts)
    }

    /// The switches that lead to this timeline, newest first.
    pub fn switches(&self) -> impl Iterator<Item = Switch> {
        self.start_positions().filter_map(|(begun, at)| {
            let left = self.timeline_at(at.checked_sub(1)?);
            (self.timeline_at(at) == begun).then_some(Switch { left, begun, at })
        })
    }

    /// The timeline that wrote the byte at `lsn` in this history.
    pub fn timeline_at(&self, lsn: Lsn) -> TimelineId {
        self.start_positions()
            .find(|(_, start)| *start <= lsn)
            .map_or(self.timeline, |(timeline, _)| timeline)
    }

    /// Whether the byte at `lsn`, written by `timeline`, is part of this history. If so, a backup that starts there can
    /// be recovered along it.
    pub fn holds(&self, timeline: TimelineId, lsn: Lsn) -> bool {
        self.timeline_at(lsn) == timeline
    }

    /// Whether everything that `timeline` wrote before `end` is part of this history. If so, a backup that ends there
    /// can be recovered along it. A switch point belongs to both timelines.
    pub fn holds_until(&self, timeline: TimelineId, end: Lsn) -> bool {
        end.checked_sub(1).is_some_and(|last| self.holds(timeline, last))
    }

    /// Splits the WAL from `from` to `to`, or to its end, into one leg per timeline, in replay order.
    pub fn legs(&self, timeline: TimelineId, from: Lsn, to: Option<Lsn>) -> Result<Vec<Leg>, PgError> {
        if !self.holds(timeline, from) {
            return Err(PgError::NotInHistory {
                at: from,
                timeline,
                target: self.timeline,
                left: self.switch_point(timeline),
            });
        }
        if to.is_some_and(|to| to < from) {
            return Err(PgError::Refused {
                what: "the recovery target position",
                why: "it is before the start of the snapshot: choose an earlier snapshot",
            });
        }
        let mut legs = Vec::new();
        let mut end = to;
        // Go from the newest timeline to the oldest. Each leg ends where the earliest newer timeline starts.
        for (leg_timeline, start) in self.start_positions() {
            let leg = Leg {
                timeline: leg_timeline,
                from: start.max(from),
                to: end,
            };
            if end.is_none_or(|end| leg.from < end) {
                legs.push(leg);
            }
            end = Some(end.map_or(start, |end| end.min(start)));
        }
        legs.reverse();
        Ok(legs)
    }

    /// Returns where this history branches off `timeline`, or zero if it never included that timeline.
    fn switch_point(&self, timeline: TimelineId) -> Lsn {
        let newer = self
            .branches
            .iter()
            .skip_while(|branch| branch.timeline != timeline);
        newer.map(|branch| branch.left_at).min().unwrap_or(Lsn::ZERO)
    }
}

/// Parses one line: timeline, position and reason.
fn parse_branch(line: &[u8]) -> Result<Branch, PgError> {
    let is_space = |byte: &u8| byte.is_ascii_whitespace();
    let mut fields = line.splitn(2, is_space);
    let timeline = fields.next().and_then(decimal_u32).and_then(TimelineId::new);
    let rest = fields.next().unwrap_or_default().trim_ascii_start();
    let mut fields = rest.splitn(2, is_space);
    let left_at = fields.next().and_then(|text| std::str::from_utf8(text).ok());
    let left_at = left_at
        .and_then(|text| text.parse::<Lsn>().ok())
        .filter(|lsn| !lsn.is_zero());
    let reason = fields.next().unwrap_or_default().trim_ascii_start();
    match (timeline, left_at) {
        (Some(timeline), Some(left_at)) => Ok(Branch {
            timeline,
            left_at,
            reason: String::from_utf8_lossy(reason).into_owned(),
        }),
        _ => Err(malformed(
            FORMAT_NAME,
            "a line is not a timeline, a position and a reason",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn timeline(number: u32) -> TimelineId {
        TimelineId::new(number).unwrap()
    }

    /// A leg on timeline `number`. A `to` of 0 means that it has no end.
    fn leg(number: u32, from: u64, to: u64) -> Leg {
        Leg {
            timeline: timeline(number),
            from: Lsn(from),
            to: Some(Lsn(to)).filter(|to| to.0 > 0),
        }
    }

    /// The history of timeline `own`, from the (timeline, switch point) of each ancestor.
    fn history(own: u32, branches: &[(u32, u64)]) -> TimelineHistory {
        let text: String = branches
            .iter()
            .map(|(timeline, lsn)| format!("{timeline}\t{}\twhy\n", Lsn(*lsn)))
            .collect();
        TimelineHistory::parse(timeline(own), text.as_bytes()).unwrap()
    }

    #[test]
    fn the_same_id_with_a_different_origin_is_a_conflict() {
        let parse_history = |number, text: &str| {
            TimelineHistory::parse(TimelineId::new(number).unwrap(), text.as_bytes()).unwrap()
        };
        for (number, text, conflicts) in [
            (2, "1 0/10 another reason", false),
            (2, "1 0/18", true),
            (2, "", false),
            (3, "1 0/10\n2 0/30", false),
            (3, "1 0/18\n2 0/30", true),
            (3, "1 0/18", false),
        ] {
            assert_eq!(
                parse_history(2, "1 0/10").conflicts_with(&parse_history(number, text)),
                conflicts,
                "{number} {text}"
            );
        }
    }

    prop_compose! {
        /// An arbitrary history, whose switch points need not increase.
        fn histories()(
            steps in proptest::collection::vec((1..5_u32, 1..1000_u64), 0..8), last in 1..5_u32,
        ) -> TimelineHistory {
            let mut number = 0;
            let mut branches = Vec::new();
            for (step, left_at) in steps {
                number += step;
                branches.push((number, left_at));
            }
            history(number + last, &branches)
        }
    }

    proptest! {
        #[test]
        fn histories_round_trip(history in histories()) {
            let read = TimelineHistory::parse(history.timeline(), history.render().as_bytes()).unwrap();
            prop_assert_eq!(&read, &history);
            let next = timeline(history.timeline().get() + 3);
            let child = history.branch_off(next, Lsn(77), "no  recovery\ntarget").unwrap();
            prop_assert_eq!(TimelineHistory::parse(next, child.render().as_bytes()).unwrap(), child);
        }

        #[test]
        fn legs_are_contiguous_and_match_each_bytes_timeline(
            history in histories(), from in 0..1000_u64, len in 0..1000_u64, open: bool,
        ) {
            let (from, to) = (Lsn(from), (!open).then_some(Lsn(from + len)));
            let legs = history.legs(history.timeline_at(from), from, to).unwrap();
            prop_assert_eq!(legs.is_empty(), to == Some(from));
            prop_assert_eq!(legs.first().map_or(from, |leg| leg.from), from);
            prop_assert_eq!(legs.last().map_or(to, |leg| leg.to), to);
            prop_assert!(legs.windows(2).all(|pair| pair[0].to == Some(pair[1].from) && pair[0].timeline < pair[1].timeline));
            for lsn in (from.0..from.0 + len).map(Lsn) {
                let on: Vec<_> = legs.iter().filter(|leg| leg.from <= lsn && leg.to.is_none_or(|to| lsn < to)).collect();
                prop_assert_eq!(on.len(), 1);
                prop_assert_eq!(on[0].timeline, history.timeline_at(lsn));
            }
        }

        #[test]
        fn any_bytes_are_read_without_panic(bytes: Vec<u8>, own in 1..=u32::MAX, text in "[0-9#\t\n /A-F]{0,60}") {
            let _ = TimelineHistory::parse(timeline(own), &bytes);
            let _ = TimelineHistory::parse(timeline(own), text.as_bytes());
        }
    }

    #[test]
    fn a_history_file_from_a_server_is_parsed() {
        // The server writes an empty line between the copied lines and the one that it adds.
        let text = b"1\t0/3000150\tno recovery target specified\n\n# by hand\n   \n2\t0/5000000\tbefore 2026-11-27 10:00:00+00\n";
        let history = TimelineHistory::parse(timeline(3), text).unwrap();
        let [first, second] = history.branches() else {
            panic!()
        };
        assert_eq!((first.timeline, first.left_at), (timeline(1), Lsn(0x300_0150)));
        assert_eq!(second.reason, "before 2026-11-27 10:00:00+00");
        assert_eq!(
            TimelineHistory::parse(timeline(1), b"").unwrap(),
            TimelineHistory::root(TimelineId::FIRST)
        );
    }

    #[test]
    fn invalid_lines_are_rejected() {
        for text in [
            "1",
            "1\t",
            "1\t0/0\twhy",
            "0\t0/1\twhy",
            "x\t0/1\twhy",
            "1\t000000010000000000000003\twhy",
            "1\t0/1\twhy\n1\t0/2\twhy",
            "2\t0/1\twhy\n1\t0/2\twhy",
            "5\t0/1\twhy",
            "6\t0/1\twhy",
        ] {
            assert!(
                TimelineHistory::parse(timeline(5), text.as_bytes()).is_err(),
                "{text:?}"
            );
        }
        let long = vec![b'#'; PG_HISTORY_MAX + 1];
        assert!(matches!(
            TimelineHistory::parse(timeline(5), &long),
            Err(PgError::TooLarge { .. })
        ));
    }

    #[test]
    fn a_switch_point_ends_the_old_timeline_and_starts_the_new_one() {
        let history = history(3, &[(1, 100), (2, 200)]);
        assert!(history.holds(timeline(1), Lsn(99)) && !history.holds(timeline(1), Lsn(100)));
        assert!(history.holds(timeline(2), Lsn(100)) && history.holds(timeline(3), Lsn(200)));
        assert!(history.holds_until(timeline(1), Lsn(100)) && !history.holds_until(timeline(1), Lsn(101)));
        assert!(!history.holds_until(timeline(2), Lsn(100)) && !history.holds_until(timeline(1), Lsn::ZERO));
        assert!(!history.holds(timeline(4), Lsn(500)));
    }

    #[test]
    fn a_start_after_its_timelines_switch_point_is_rejected() {
        let error = history(3, &[(1, 100), (2, 200)])
            .legs(timeline(1), Lsn(150), None)
            .unwrap_err();
        assert!(
            matches!(error, PgError::NotInHistory { left: Lsn(100), .. }),
            "{error}"
        );
        let never = history(3, &[(1, 100)])
            .legs(timeline(2), Lsn(50), None)
            .unwrap_err();
        assert!(
            matches!(never, PgError::NotInHistory { left: Lsn::ZERO, .. }),
            "{never}"
        );
        assert!(
            history(3, &[(1, 100)])
                .legs(timeline(1), Lsn(50), Some(Lsn(49)))
                .is_err()
        );
    }

    #[test]
    fn legs_end_at_the_target_and_omit_later_timelines() {
        let history = history(3, &[(1, 100), (2, 200)]);
        let all = history.legs(timeline(1), Lsn(40), None).unwrap();
        assert_eq!(all, [leg(1, 40, 100), leg(2, 100, 200), leg(3, 200, 0)]);
        assert_eq!(
            history.legs(timeline(1), Lsn(40), Some(Lsn(200))).unwrap(),
            [leg(1, 40, 100), leg(2, 100, 200)]
        );
        assert_eq!(history.legs(timeline(2), Lsn(150), Some(Lsn(150))).unwrap(), []);
    }

    #[test]
    fn a_timeline_that_ended_before_it_began_contributes_no_wal() {
        // Recovery targeted timeline 2 but stopped at 50, while it was still replaying timeline 1.
        let history = history(3, &[(1, 100), (2, 50)]);
        assert_eq!(
            history.legs(timeline(1), Lsn(10), None).unwrap(),
            [leg(1, 10, 50), leg(3, 50, 0)]
        );
        assert_eq!(history.timeline_at(Lsn(120)), timeline(3));
        let switch = Switch {
            left: timeline(1),
            begun: timeline(3),
            at: Lsn(50),
        };
        assert_eq!(history.switches().collect::<Vec<_>>(), [switch]);
        assert!(!history.holds(timeline(2), Lsn(120)) && !history.holds(timeline(1), Lsn(60)));
    }

    #[test]
    fn a_new_timeline_has_a_higher_number() {
        let root = TimelineHistory::root(timeline(4));
        assert!(root.branch_off(timeline(4), Lsn(1), "").is_err());
        assert!(root.branch_off(timeline(5), Lsn::ZERO, "").is_err());
    }
}
