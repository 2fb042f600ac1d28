//! A simplified interface to [`selection`] for callers that know only the file counts of snapshots.

use holdfast_core::UnixMillis;
use holdfast_policy::selection::{Counts, Measure, Rule};
pub use holdfast_policy::{lost_most, selection};

/// What the choice knows of a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Candidate {
    /// When it was finished.
    pub finished_at: UnixMillis,
    /// Regular files in it; none where only its agent knew, and the catalog does not: it counts as any.
    pub files: Option<u64>,
    /// Something could not be read.
    pub partial: bool,
}

/// What is asked of the latest snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wanted {
    /// The newest state of files, although something may be missing that could not be read.
    Files,
    /// The newest state of files that knows everything, as `--delete` needs it.
    WholeFiles,
    /// The newest whole one, whatever the number of its files: of a database.
    Cluster,
}

impl Wanted {
    /// The equivalent rule.
    #[must_use]
    pub fn rule(self) -> Rule {
        match self {
            Self::Files => Rule::interactive(Measure::Files),
            Self::WholeFiles => Rule::complete(Measure::Files),
            Self::Cluster => Rule::complete(Measure::None),
        }
    }
}

/// Chooses among snapshots, which are sorted newest first: their place, or none when none fits. Files: one with under a
/// tenth of the files of the one before it is passed over, and so are those after it that stay like that: the ones without
/// any file always, others for a week.
#[must_use]
pub fn latest(newest_first: &[Candidate], wanted: Wanted) -> Option<usize> {
    let convert = |candidate: &Candidate| selection::Candidate {
        finished_at: candidate.finished_at,
        counts: candidate.files.map(|files| Counts { files, bytes: 0 }),
        partial: candidate.partial,
        ..selection::Candidate::default()
    };
    selection::select(
        &newest_first.iter().map(convert).collect::<Vec<_>>(),
        wanted.rule(),
    )
    .chosen
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNKNOWN: i64 = i64::MAX;
    const DAY: UnixMillis = 24 * 3600 * 1000;

    /// Snapshots from the oldest to the newest: (day, files), partial where the files are negative.
    fn choose(oldest_first: &[(u64, i64)], wanted: Wanted) -> Option<u64> {
        let all: Vec<Candidate> = oldest_first
            .iter()
            .rev()
            .map(|(day, files)| Candidate {
                finished_at: day * DAY,
                files: (*files != UNKNOWN).then_some(files.unsigned_abs()),
                partial: *files < 0,
            })
            .collect();
        latest(&all, wanted).map(|at| all[at].finished_at / DAY)
    }

    /// What is tried, the runs as day and number of files (negative: partial), and the day that counts.
    type Case = (&'static str, &'static [(u64, i64)], Option<u64>);

    #[test]
    fn the_newest_state_of_files_counts_unless_most_are_gone() {
        let cases: &[Case] = &[
            ("none", &[], None),
            ("the only one, though empty", &[(1, 0)], Some(1)),
            ("the newest", &[(1, 40), (2, 41)], Some(2)),
            ("the newest, though partial", &[(1, 40), (2, -39)], Some(2)),
            ("a tenth is enough", &[(1, 40), (2, 4)], Some(2)),
            ("a disk is not mounted", &[(1, 40), (2, 0)], Some(1)),
            ("nor the night after", &[(1, 40), (2, 0), (3, 0)], Some(1)),
            ("nor ever", &[(1, 40), (2, 0), (300, 0)], Some(1)),
            ("partial and nearly empty", &[(1, -40), (2, -3)], Some(1)),
            ("it is back", &[(1, 40), (2, 0), (3, 38)], Some(3)),
            ("it shrinks by and by", &[(1, 1000), (2, 300), (3, 90)], Some(3)),
            ("few for some days", &[(1, 1000), (2, 50), (8, 52)], Some(1)),
            ("few for a week", &[(1, 1000), (2, 50), (9, 52)], Some(9)),
            ("and then none", &[(1, 1000), (2, 50), (9, 52), (10, 0)], Some(9)),
            ("nobody knows how many", &[(1, 40), (2, UNKNOWN)], Some(2)),
            ("nor knew then", &[(1, 40), (2, UNKNOWN), (3, 0)], Some(2)),
            ("it grew from nothing", &[(1, 0), (2, 5), (3, 5000)], Some(3)),
        ];
        for (what, all, expected) in cases {
            assert_eq!(choose(all, Wanted::Files), *expected, "{what}");
        }
    }

    #[test]
    fn whole_ones_are_found_behind_partial_ones() {
        for (all, files, cluster) in [
            (&[(1, 40), (2, -40)][..], Some(1), Some(1)),
            (&[(1, -40), (2, -40)], None, None),
            (&[(1, 40), (2, -40), (3, 1)], Some(1), Some(3)),
        ] {
            assert_eq!(choose(all, Wanted::WholeFiles), files, "{all:?}");
            assert_eq!(choose(all, Wanted::Cluster), cluster, "{all:?}");
        }
    }
}
