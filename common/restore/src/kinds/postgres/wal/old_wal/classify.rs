//! Which segments surely go on where the archive ends: by what stands before them. No I/O.

use crate::Result;
use holdfast_postgres::{Segment, Switch};
use std::collections::{BTreeMap, BTreeSet};

/// What became of segments that the archive lacks.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(in crate::kinds::postgres) struct Sorted {
    /// They go on where the archive ends.
    pub(in crate::kinds::postgres) follow: BTreeSet<Segment>,
    /// They go on from a segment that has another content in the archive: another history of the same cluster.
    pub(in crate::kinds::postgres) diverged: BTreeSet<Segment>,
    /// They have other commits than the streamed segment of the same name.
    pub(in crate::kinds::postgres) overwritten: BTreeSet<Segment>,
    /// Nothing leads to them.
    pub(in crate::kinds::postgres) apart: BTreeSet<Segment>,
}

/// What a segment goes on from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Link {
    /// The segment before it; or the one with its own number on the timeline that was left in it.
    pub(super) before: Segment,
    /// What must have the same content.
    pub(super) here: Segment,
    /// How much of it; none: all.
    pub(super) len: Option<u32>,
    /// A timeline begins here.
    begins: bool,
    /// Nothing is left to compare: the first record of `here` must name the last one of `before`.
    pub(super) is_by_record: bool,
}

impl Link {
    /// For comparing a segment with the archived one of its name.
    pub(super) fn itself(segment: Segment) -> Self {
        Self {
            before: segment,
            here: segment,
            len: None,
            begins: false,
            is_by_record: false,
        }
    }

    fn of(segment: Segment, switches: &[Switch]) -> Option<Self> {
        let begun = |switch: &&Switch| switch.begun == segment.timeline() && segment.holds(switch.at);
        let switch = switches.iter().find(begun);
        let left = switch.map_or(segment.timeline(), |switch| switch.left);
        let offset = switch.map_or(0, |switch| segment.size().offset_at(switch.at));
        // A promotion copies what the old timeline wrote into the segment that it goes on in.
        let (number, len) = match offset {
            0 => (segment.number().checked_sub(1)?, None),
            len => (segment.number(), Some(len)),
        };
        let before = Segment::new(left, number, segment.size())?;
        Some(Self {
            before,
            here: if len.is_some() { segment } else { before },
            len,
            begins: switch.is_some(),
            is_by_record: false,
        })
    }
}

/// Sorts the segments that are not known; with each, whether the server wanted to archive it still. `has_part` says whether so much
/// of the segment before is there where not all of it is; `is_same` compares, and gives none where what is there cannot be read.
pub(super) fn sort(
    segments: &BTreeMap<Segment, bool>,
    switches: &[Switch],
    is_known: impl Fn(Segment) -> bool,
    has_part: impl Fn(Link) -> bool,
    mut is_same: impl FnMut(Link) -> Result<Option<bool>>,
) -> Result<Sorted> {
    let mut sorted = Sorted::default();
    let missing = segments.iter().filter(|(segment, _)| !is_known(**segment));
    for (segment, is_ready) in missing {
        let to = match Link::of(*segment, switches) {
            Some(link) if sorted.follow.contains(&link.before) => &mut sorted.follow,
            Some(link) if sorted.diverged.contains(&link.before) => &mut sorted.diverged,
            Some(link) if is_known(link.before) || has_part(link) => {
                let same = if segments.contains_key(&link.here) {
                    is_same(link)?
                } else {
                    None
                };
                match same {
                    Some(true) => &mut sorted.follow,
                    Some(false) => &mut sorted.diverged,
                    // The server removes what is archived. That it wanted to archive this one too is what says that both
                    // are of one history; or that the history of its timeline leads here.
                    None if *is_ready || link.begins => &mut sorted.follow,
                    None => match is_same(Link {
                        here: *segment,
                        is_by_record: true,
                        ..link
                    })? {
                        Some(true) => &mut sorted.follow,
                        _ => &mut sorted.apart,
                    },
                }
            }
            _ => &mut sorted.apart,
        };
        to.insert(*segment);
    }
    Ok(sorted)
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_postgres::{Lsn, SegmentSize, TimelineId};

    fn segment(number: u64) -> Segment {
        on(1, number)
    }

    fn on(timeline: u32, number: u64) -> Segment {
        let timeline = TimelineId::new(timeline).unwrap();
        Segment::new(timeline, number, SegmentSize::MIN).unwrap()
    }

    /// `local`: numbers, ready ones negative. Archived are 1 to 5. Gives what follows, diverged and lies apart.
    fn sorted(local: &[i64], same: bool) -> [Vec<u64>; 3] {
        let local = local
            .iter()
            .map(|number| (segment(number.unsigned_abs()), *number < 0))
            .collect();
        let archived = |segment: Segment| (1..=5).contains(&segment.number());
        let Sorted {
            follow,
            diverged,
            apart,
            overwritten: _,
        } = sort(&local, &[], archived, |_| false, |_| Ok(Some(same))).unwrap();
        [follow, diverged, apart].map(|set| set.into_iter().map(Segment::number).collect())
    }

    #[test]
    fn what_goes_on_where_the_archive_ends_follows() {
        assert_eq!(sorted(&[4, 5, -6, -7, 8], true), [vec![6, 7, 8], vec![], vec![]]);
        // The tail alone, behind an archived segment that is still there.
        assert_eq!(sorted(&[5, 6], true), [vec![6], vec![], vec![]]);
        // Those before were removed, as servers do with what is archived.
        assert_eq!(sorted(&[-6, 7], true), [vec![6, 7], vec![], vec![]]);
        assert_eq!(sorted(&[6], true), [vec![6], vec![], vec![]]);
        assert_eq!(sorted(&[2, 3], true), [Vec::<u64>::new(), vec![], vec![]]);
    }

    #[test]
    fn another_history_and_what_lies_behind_a_gap_do_not() {
        assert_eq!(sorted(&[5, 6, 7], false), [vec![], vec![6, 7], vec![]]);
        assert_eq!(sorted(&[5, -7, 8], true), [vec![], vec![], vec![7, 8]]);
        // Its first record names another one than the archive's last.
        assert_eq!(sorted(&[6], false), [vec![], vec![], vec![6]]);
        // Before the archive began.
        assert_eq!(sorted(&[0, 1], true), [vec![], vec![], vec![0]]);
    }

    #[test]
    fn a_new_timeline_goes_on_from_where_it_left_the_old_one() {
        let archived = |segment: Segment| segment.timeline() == TimelineId::FIRST && segment.number() <= 5;
        let follow = |at: u64, first: u64, same| {
            let switch = Switch {
                left: TimelineId::FIRST,
                begun: on(2, 0).timeline(),
                at: Lsn(at),
            };
            let local = [(on(2, first), false), (on(2, first + 1), false)].into();
            let mut compared = None;
            let sorted = sort(
                &local,
                &[switch],
                archived,
                |_| false,
                |link| {
                    compared = Some((link.before, link.here, link.len));
                    Ok(Some(same))
                },
            );
            (sorted.unwrap().follow.len(), compared)
        };
        let mib = 1 << 20;
        let in_5 = Some((segment(5), on(2, 5), Some(7)));
        assert_eq!(follow(5 * mib + 7, 5, true), (2, in_5));
        assert_eq!(follow(5 * mib + 7, 5, false), (0, in_5));
        // The old one ended with its segment, which is no longer here.
        assert_eq!(follow(6 * mib, 6, true), (2, None));
        assert_eq!(follow(7 * mib, 7, true), (0, None));
        // Its first segment is lost.
        assert_eq!(follow(5 * mib + 7, 6, true), (0, None));
    }
}
