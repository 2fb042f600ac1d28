//! The commonly used rules of the [`selection`].

use holdfast_policy::selection::{Measure, Rule};
pub use holdfast_policy::{
    items::{Loss, Scope},
    lost_most, selection,
    succession::End,
};

/// The requirement that the latest snapshot must meet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LatestRule {
    /// The newest file snapshot, even if it is partial.
    Files,
    /// The newest complete file snapshot, as `--delete` requires.
    WholeFiles,
    /// The newest complete snapshot, regardless of its file count. Used for databases, such as a PostgreSQL cluster.
    Cluster,
}

impl LatestRule {
    /// The equivalent rule.
    pub fn rule(self) -> Rule {
        match self {
            Self::Files => Rule::interactive(Measure::Files),
            Self::WholeFiles => Rule::complete(Measure::Files),
            Self::Cluster => Rule::complete(Measure::None),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_core::UnixMillis;
    use selection::{Candidate, Counts, select};

    const UNKNOWN: i64 = i64::MAX;
    const DAY: UnixMillis = 24 * 3600 * 1000;

    /// Runs the selection on `(day, files)` pairs, oldest first, and returns the chosen day. A negative count means
    /// partial.
    fn choose(oldest_first: &[(u64, i64)], latest_rule: LatestRule) -> Option<u64> {
        let all: Vec<Candidate> = oldest_first
            .iter()
            .rev()
            .map(|(day, files)| Candidate {
                finished_at: day * DAY,
                counts: (*files != UNKNOWN).then_some(Counts {
                    files: files.unsigned_abs(),
                    bytes: 0,
                }),
                partial: *files < 0,
                ..Candidate::default()
            })
            .collect();
        select(&all, latest_rule.rule())
            .chosen
            .map(|at| all[at].finished_at / DAY)
    }

    /// A description, the snapshots as `(day, files)` pairs (negative: partial), and the day that should be chosen.
    type Case = (&'static str, &'static [(u64, i64)], Option<u64>);

    #[test]
    fn newest_snapshot_is_chosen_unless_most_files_are_gone() {
        let cases: &[Case] = &[
            ("none", &[], None),
            ("the only one, though empty", &[(1, 0)], Some(1)),
            ("the newest", &[(1, 40), (2, 41)], Some(2)),
            ("the newest, though partial", &[(1, 40), (2, -39)], Some(2)),
            ("a tenth is enough", &[(1, 40), (2, 4)], Some(2)),
            ("a disk is not mounted", &[(1, 40), (2, 0)], Some(1)),
            (
                "still unmounted the next night",
                &[(1, 40), (2, 0), (3, 0)],
                Some(1),
            ),
            ("never mounted again", &[(1, 40), (2, 0), (300, 0)], Some(1)),
            ("partial and nearly empty", &[(1, -40), (2, -3)], Some(1)),
            ("mounted again", &[(1, 40), (2, 0), (3, 38)], Some(3)),
            ("gradual shrinking", &[(1, 1000), (2, 300), (3, 90)], Some(3)),
            ("few files for some days", &[(1, 1000), (2, 50), (8, 52)], Some(1)),
            ("few files for a week", &[(1, 1000), (2, 50), (9, 52)], Some(9)),
            (
                "few files for a week, then none",
                &[(1, 1000), (2, 50), (9, 52), (10, 0)],
                Some(9),
            ),
            ("unknown count", &[(1, 40), (2, UNKNOWN)], Some(2)),
            (
                "empty after an unknown count",
                &[(1, 40), (2, UNKNOWN), (3, 0)],
                Some(2),
            ),
            ("it grew from nothing", &[(1, 0), (2, 5), (3, 5000)], Some(3)),
        ];
        for (description, snapshots, expected) in cases {
            assert_eq!(choose(snapshots, LatestRule::Files), *expected, "{description}");
        }
    }

    #[test]
    fn complete_rules_skip_partial_snapshots() {
        for (all, files, cluster) in [
            (&[(1, 40), (2, -40)][..], Some(1), Some(1)),
            (&[(1, -40), (2, -40)], None, None),
            (&[(1, 40), (2, -40), (3, 1)], Some(1), Some(3)),
        ] {
            assert_eq!(choose(all, LatestRule::WholeFiles), files, "{all:?}");
            assert_eq!(choose(all, LatestRule::Cluster), cluster, "{all:?}");
        }
    }
}
