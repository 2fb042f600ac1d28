//! Describes the known damage in a snapshot, from the controller's rows.

use super::{Purpose, candidate};
use crate::rows::SnapshotRow;
use holdfast_restore::latest::selection::damage::{self, Evidence};

/// Describes the damage in `row` as the predicate of a sentence. `all` has the source's snapshots, newest first.
pub(crate) fn describe(row: &SnapshotRow, all: &[SnapshotRow]) -> Option<String> {
    damage::describe(&row.source, &evidence(all), row.id)
}

/// Names the last snapshot before `row` against which nothing is known.
pub(crate) fn describe_last_intact(row: &SnapshotRow, all: &[SnapshotRow]) -> String {
    damage::describe_copy(&row.source, damage::last_intact_before(&evidence(all), row.id))
}

fn evidence(all: &[SnapshotRow]) -> Vec<Evidence> {
    let convert = |row: &SnapshotRow| {
        let mut evidence = Evidence::new(row.id, &candidate(row, Purpose::Restore));
        for problem in &row.problems {
            evidence.add_problem(problem.path.as_bytes(), &problem.reason);
        }
        if let Some(test) = &row.last_test {
            evidence.add_test(&test.verdict, &test.damage, test.is_data_intact);
        }
        evidence
    };
    all.iter().filter(|row| row.is_visible()).map(convert).collect()
}
