//! The record of a streamed cluster's history. The verdict and every restore take the surviving timeline from it.
//!
//! The agent that streams a timeline first stores a *branch record* for it and for each of its ancestors. A record is a
//! journal file whose name holds the facts, so that it is in both the catalog and the store, and is readable without keys.
//!
//! A timeline's number identifies it only within one generation of the journal. A primary whose history contradicts the
//! records starts the next generation, which *inherits* the WAL that both histories share.

use crate::{Lsn, SegmentSize, TimelineHistory, TimelineId, WalFile};
use holdfast_core::{StreamRange, UnixMillis};
use std::collections::BTreeMap;

/// The start of each record's name. It sorts after the WAL files, and before the range entries.
pub const RECORD_PREFIX: &str = "branch.";
const INHERITS: &str = "inherits";
const PROMOTION: &str = "p";
const ROLLBACK: &str = "r";
/// The reason in a history file after a recovery that had no target, such as that of a standby.
const PROMOTION_REASON: &str = "no recovery target specified";

/// The beginning of a timeline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BranchRecord {
    pub timeline: TimelineId,
    pub parent: TimelineId,
    /// The first position that it does not share with its parent.
    pub fork: Lsn,
    /// Whether it began at a recovery target, so that an administrator chose to go back.
    pub is_rollback: bool,
    /// The timeline on which the journal has WAL that this one does not include.
    pub discarded: Option<TimelineId>,
}

impl BranchRecord {
    /// The records of a server's timeline and of its ancestors, oldest first. `discarded` is the journal's last timeline,
    /// if the server lacks some of its WAL.
    pub fn of(history: &TimelineHistory, discarded: Option<TimelineId>) -> impl Iterator<Item = Self> {
        let parents = history.branches();
        let children = parents.iter().skip(1).map(|branch| branch.timeline);
        (parents.iter().zip(children.chain([history.timeline()]))).map(move |(parent, timeline)| Self {
            timeline,
            parent: parent.timeline,
            fork: parent.left_at,
            is_rollback: parent.reason != PROMOTION_REASON,
            discarded: discarded.filter(|discarded| (parent.timeline..timeline).contains(discarded)),
        })
    }

    /// The name of its journal file.
    pub fn name(&self) -> String {
        format!(
            "{RECORD_PREFIX}{:08X}.{:08X}.{:016X}.{:08X}.{}",
            self.timeline.get(),
            self.parent.get(),
            self.fork.0,
            self.discarded.map_or(0, TimelineId::get),
            if self.is_rollback { ROLLBACK } else { PROMOTION }
        )
    }
}

/// The place at which a generation of the journal continues the previous one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Inheritance {
    /// The first position at which their histories may differ.
    pub fork: Lsn,
    /// The last timeline of the previous generation.
    pub discarded: TimelineId,
}

impl Inheritance {
    /// The name of its journal file.
    pub fn name(&self) -> String {
        format!(
            "{RECORD_PREFIX}{INHERITS}.{:016X}.{:08X}",
            self.fork.0,
            self.discarded.get()
        )
    }

    /// Whether a file of the previous generation is inherited. The later one begins with the segment of the fork.
    pub fn includes(&self, name: &str, size: SegmentSize) -> bool {
        let first = size.segment_at(self.discarded, self.fork);
        match WalFile::parse(name, size) {
            Ok(WalFile::Segment(segment) | WalFile::Partial(segment)) => segment.number() < first.number(),
            _ => StreamRange::from_entry_name(name).is_some_and(|range| range.end <= first.start().0),
        }
    }
}

/// The records of one generation of a journal, each with the time at which it was stored.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Lineage {
    branches: BTreeMap<TimelineId, (BranchRecord, UnixMillis)>,
    inheritance: Option<(Inheritance, UnixMillis)>,
}

impl Lineage {
    /// Reads the records among a journal's files, which are given with their times of arrival.
    pub fn new<'a>(files: impl IntoIterator<Item = (&'a str, UnixMillis)>) -> Self {
        let mut lineage = Self::default();
        for (name, at) in files {
            lineage.add(name, at);
        }
        lineage
    }

    /// Returns `None` if the file is not a record.
    fn add(&mut self, name: &str, at: UnixMillis) -> Option<()> {
        let number = |digits| u32::from_str_radix(digits, 16).ok().and_then(TimelineId::new);
        let position = |digits| u64::from_str_radix(digits, 16).ok().map(Lsn);
        match Vec::from_iter(name.strip_prefix(RECORD_PREFIX)?.split('.'))[..] {
            [INHERITS, fork, discarded] => {
                let inheritance = Inheritance {
                    fork: position(fork)?,
                    discarded: number(discarded)?,
                };
                self.inheritance = Some((inheritance, at));
            }
            [timeline, parent, fork, discarded, kind @ (PROMOTION | ROLLBACK)] => {
                let record = BranchRecord {
                    timeline: number(timeline)?,
                    parent: number(parent)?,
                    fork: position(fork)?,
                    is_rollback: kind == ROLLBACK,
                    discarded: number(discarded),
                };
                if record.parent < record.timeline {
                    self.branches.entry(record.timeline).or_insert((record, at));
                }
            }
            _ => return None,
        }
        Some(())
    }

    /// The branches, oldest first.
    pub fn branches(&self) -> impl DoubleEndedIterator<Item = (BranchRecord, UnixMillis)> {
        self.branches.values().copied()
    }

    pub fn branch(&self, timeline: TimelineId) -> Option<BranchRecord> {
        self.branches.get(&timeline).map(|(record, _)| *record)
    }

    /// The branch that was streamed last.
    pub fn newest(&self) -> Option<(BranchRecord, UnixMillis)> {
        self.branches().next_back()
    }

    pub fn inheritance(&self) -> Option<(Inheritance, UnixMillis)> {
        self.inheritance
    }

    /// When these branches left the history that another one shares up to `fork`.
    pub fn left_at(&self, fork: Lsn) -> UnixMillis {
        let abandoned = self.branches().rfind(|(record, _)| record.fork <= fork);
        abandoned.or(self.branches().next()).map_or(0, |(_, at)| at)
    }

    /// Removes the first rollback that was stored after `time`, and the branches that followed it.
    #[must_use]
    pub fn before_rollbacks_after(mut self, time: UnixMillis) -> Self {
        let first = (self.branches()).find(|(record, at)| record.is_rollback && *at > time);
        if let Some((first, _)) = first {
            self.branches.retain(|timeline, _| *timeline < first.timeline);
        }
        self
    }

    /// The history of a recorded timeline.
    pub fn history(&self, timeline: TimelineId) -> Option<TimelineHistory> {
        let ancestry = std::iter::successors(self.branch(timeline), |record| self.branch(record.parent));
        let records = Vec::from_iter(ancestry);
        let root = TimelineHistory::root(records.last()?.parent);
        (records.iter().rev()).try_fold(root, |history, record| {
            history.branch_off(record.timeline, record.fork, "").ok()
        })
    }

    /// Chooses the timeline whose history has survived. A failover discards commits for all times. A rollback discards them
    /// only for the times after it, because a second attempt at a recovery needs them.
    ///
    /// `timelines` are all that have WAL, a record or a backup, in ascending order. Returns `None` if the choice includes
    /// one that was not streamed.
    pub fn surviving(
        &self,
        timelines: impl DoubleEndedIterator<Item = TimelineId>,
        mut began_after_target: impl FnMut(TimelineId) -> bool,
    ) -> Option<TimelineId> {
        let mut survivor = None;
        for timeline in timelines.rev() {
            match self.branch(timeline) {
                Some(record) if record.is_rollback && began_after_target(timeline) => survivor = None,
                Some(_) => survivor = survivor.or(Some(timeline)),
                None if survivor.is_none() => return None,
                None => {}
            }
        }
        survivor
    }

    /// The first position at which a server's history leaves the surviving one; `None` if it includes all of its forks.
    pub fn divergence(&self, server: &TimelineHistory) -> Option<Lsn> {
        let oldest_first = |history: &TimelineHistory| Vec::from_iter(history.switches()).into_iter().rev();
        let mut others = oldest_first(server);
        oldest_first(&self.history(self.newest()?.0.timeline)?).find_map(|own| match others.next() {
            Some(other) if other == own => None,
            other => Some(other.map_or(own.at, |other| other.at.min(own.at))),
        })
    }

    /// Returns what the next generation would inherit, if a primary with this history cannot continue this one. `suspect` is
    /// a timeline of its history that is known not to be the recorded one, even if it began at the same position.
    pub fn replacement(&self, server: &TimelineHistory, suspect: Option<TimelineId>) -> Option<Inheritance> {
        let discarded = self.newest()?.0.timeline;
        let reuses_number = |own: BranchRecord| {
            (self.branch(own.timeline))
                .is_some_and(|known| (known.parent, known.fork) != (own.parent, own.fork))
        };
        let suspect_fork = suspect.and_then(|timeline| Some(self.branch(timeline)?.fork));
        let is_contradicted = server.timeline() < discarded
            || suspect_fork.is_some()
            || BranchRecord::of(server, None).any(reuses_number);
        let fork = self.divergence(server).into_iter().chain(suspect_fork).min()?;
        is_contradicted.then_some(Inheritance { fork, discarded })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(number: u32) -> TimelineId {
        TimelineId::new(number).unwrap()
    }

    /// Each step is a timeline and its fork. An odd fork is that of a rollback.
    fn history(steps: &[(u32, u64)]) -> TimelineHistory {
        let extend = |history: TimelineHistory, (timeline, fork): &(u32, u64)| {
            let reason = if fork % 2 == 0 { PROMOTION_REASON } else { "before" };
            history.branch_off(id(*timeline), Lsn(*fork), reason).unwrap()
        };
        steps.iter().fold(TimelineHistory::root(id(1)), extend)
    }

    fn lineage(streamed: &[&[(u32, u64)]]) -> Lineage {
        let records = |steps| Vec::from_iter(BranchRecord::of(&history(steps), None));
        let names = Vec::from_iter(
            streamed
                .iter()
                .flat_map(|steps| records(steps))
                .map(|record| record.name()),
        );
        Lineage::new(names.iter().map(|name| (name.as_str(), 0)))
    }

    #[test]
    fn a_record_is_read_from_its_name() {
        let server = history(&[(3, 100), (u32::MAX, u64::MAX)]);
        let records = Vec::from_iter(BranchRecord::of(&server, Some(id(2))));
        assert_eq!((records[0].discarded, records[1].discarded), (Some(id(2)), None));
        let inheritance = Inheritance {
            fork: Lsn(7),
            discarded: id(2),
        };
        let names = [records[0].name(), records[1].name(), inheritance.name()];
        assert!(
            names
                .iter()
                .all(|name| name.len() <= holdfast_core::limits::JOURNAL_NAME_MAX)
        );
        let invalid = [
            "branch.",
            "branch.1.1.1.0.p",
            "branch.2.0.1.0.p",
            "00000002.history",
        ];
        let read = Lineage::new(
            names
                .iter()
                .map(String::as_str)
                .chain(invalid)
                .map(|name| (name, 5)),
        );
        assert_eq!(
            Vec::from_iter(read.branches()),
            [(records[0], 5), (records[1], 5)]
        );
        assert_eq!(read.inheritance(), Some((inheritance, 5)));
        assert!(
            read.history(id(u32::MAX))
                .unwrap()
                .switches()
                .eq(server.switches())
        );
    }

    #[test]
    fn only_a_later_rollback_or_an_unstreamed_timeline_changes_the_survivor() {
        let lineage = lineage(&[&[(2, 100), (3, 201), (4, 300)]]);
        let survivor =
            |last, target: u32| lineage.surviving((1..=last).map(id), |timeline| timeline.get() > target);
        assert_eq!([3, 4].map(|target| survivor(4, target)), [Some(id(4)); 2]);
        assert_eq!([1, 2].map(|target| survivor(4, target)), [Some(id(2)); 2]);
        assert_eq!(survivor(5, 4), None);
    }

    #[test]
    fn a_contradicting_history_inherits_the_shared_wal() {
        let lineage = lineage(&[&[(2, 100)], &[(2, 100), (3, 200)]]);
        for (case, steps, suspect, fork) in [
            ("the same server", &[(2, 100), (3, 200)][..], None, None),
            ("a failover", &[(2, 100), (3, 200), (4, 300)], None, None),
            ("a sibling with a new number", &[(2, 100), (4, 150)], None, None),
            ("a failback", &[(2, 100)], None, Some(200)),
            ("a failback over two promotions", &[], None, Some(100)),
            ("a reused number", &[(2, 100), (3, 150)], None, Some(150)),
            (
                "the same at the same fork",
                &[(2, 100), (3, 200)],
                Some(3),
                Some(200),
            ),
            ("a reused ancestor", &[(2, 120), (4, 300)], None, Some(100)),
        ] {
            let replacement = lineage.replacement(&history(steps), suspect.map(id));
            assert_eq!(replacement.map(|found| found.fork.0), fork, "{case}");
        }
    }
}
