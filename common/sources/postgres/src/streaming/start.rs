//! Decides where WAL streaming resumes, given the end of the journal and the server's timeline history.

use crate::{
    segment::SegmentSize,
    wal::history::{Leg, TimelineHistory},
};
use holdfast_job::wal::{Lsn, TimelineId};

/// How a server's WAL relates to the end of the journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StreamStart {
    /// The server's WAL should include the journal's end. The position is the start of the segment with the journal's last
    /// byte, which is received again and compared.
    Continues(Lsn),
    /// The server's timeline forked before the journal's end. The position is the start of the segment with the fork.
    Forks(Lsn),
    /// The journal has more WAL of the server's timeline than the server.
    RolledBack,
    /// The journal is on a later timeline.
    Superseded,
}

impl StreamStart {
    /// Compares the journal's last timeline and position with a server whose WAL ends at `server_end`.
    pub fn find(
        (timeline, end): (TimelineId, Lsn),
        history: &TimelineHistory,
        server_end: Lsn,
        size: SegmentSize,
    ) -> Self {
        let start_of = |lsn| size.segment_at(timeline, lsn).start();
        let is_ancestor = history
            .branches()
            .iter()
            .any(|branch| branch.timeline == timeline);
        match fork_after(history, timeline) {
            _ if timeline > history.timeline() => Self::Superseded,
            None if end > server_end => Self::RolledBack,
            Some(fork) if fork < end || !is_ancestor => Self::Forks(start_of(fork)),
            _ => Self::Continues(start_of(Lsn(end.0.saturating_sub(1)))),
        }
    }
}

/// Returns the timeline on which to request the segment that starts at `from`, and the segment boundary at which the
/// next timeline takes over.
///
/// A timeline's first segment repeats its parent's WAL up to the fork. Older timelines are therefore needed only for
/// whole segments.
pub fn streamed_leg(history: &TimelineHistory, from: Lsn, size: SegmentSize) -> Leg {
    let timeline = history.timeline_at(Lsn(from.0.saturating_add(u64::from(size.bytes()) - 1)));
    Leg {
        timeline,
        from,
        to: fork_after(history, timeline).map(|fork| size.segment_at(timeline, fork).start()),
    }
}

/// The first position that belongs to a timeline later than `timeline`.
fn fork_after(history: &TimelineHistory, timeline: TimelineId) -> Option<Lsn> {
    let branches = history.branches();
    let children = branches.iter().skip(1).map(|branch| branch.timeline);
    branches
        .iter()
        .zip(children.chain([history.timeline()]))
        .filter(|(_, child)| *child > timeline)
        .map(|(branch, _)| branch.left_at)
        .min()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn timeline(number: u32) -> TimelineId {
        TimelineId::new(number).unwrap()
    }

    /// Timeline 3 forks from 1 inside segment 5, and 4 from 3 at the start of segment 8. Timeline 2 was abandoned.
    fn history() -> TimelineHistory {
        TimelineHistory::parse(timeline(4), b"1\t0/500100\n3\t0/800000\n").unwrap()
    }

    #[test]
    fn the_start_depends_on_the_journals_end() {
        // The journal's timeline and end position, and the expected start.
        for (number, end, expected) in [
            (1, 3 * MIB + 8, StreamStart::Continues(Lsn(3 * MIB))),
            (1, 3 * MIB, StreamStart::Continues(Lsn(2 * MIB))),
            (1, 5 * MIB + 0x100, StreamStart::Continues(Lsn(5 * MIB))),
            (1, 5 * MIB + 0x108, StreamStart::Forks(Lsn(5 * MIB))),
            (1, 20 * MIB, StreamStart::Forks(Lsn(5 * MIB))),
            (2, 4 * MIB, StreamStart::Forks(Lsn(5 * MIB))),
            (3, 9 * MIB, StreamStart::Forks(Lsn(8 * MIB))),
            (4, 10 * MIB, StreamStart::Continues(Lsn(9 * MIB))),
            (4, 10 * MIB + 8, StreamStart::RolledBack),
            (5, MIB, StreamStart::Superseded),
        ] {
            let journal = (timeline(number), Lsn(end));
            let found = StreamStart::find(journal, &history(), Lsn(10 * MIB), SegmentSize::MIN);
            assert_eq!(found, expected, "{journal:?}");
        }
    }

    #[test]
    fn the_segment_with_a_fork_belongs_to_the_new_timeline() {
        for (segment, timeline_number, to) in
            [(4, 1, Some(5)), (5, 3, Some(8)), (7, 3, Some(8)), (8, 4, None)]
        {
            let leg = streamed_leg(&history(), Lsn(segment * MIB), SegmentSize::MIN);
            assert_eq!(
                (leg.timeline.get(), leg.to),
                (timeline_number, to.map(|to| Lsn(to * MIB)))
            );
        }
    }
}
