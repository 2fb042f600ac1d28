//! Supplies the catalog's evidence to `holdfast_policy::selection::damage`.

use super::SnapshotFacts;
use crate::{
    catalog::{Queries, model::Snapshot},
    error::Result,
};
use holdfast_core::{SnapshotId, SourceRef};
use holdfast_policy::selection::damage::{self, Evidence};

/// The evidence for all visible snapshots of a source, newest first.
pub(crate) fn read_evidence(view: &impl Queries, source: &SourceRef) -> Result<Vec<Evidence>> {
    let (facts, mut all) = (SnapshotFacts::read(view, source)?, Vec::new());
    view.find_snapshot(source, |snapshot| {
        let mut evidence = Evidence::new(snapshot.id, &facts.candidate(snapshot));
        for problem in &snapshot.problems {
            evidence.add_problem(&problem.path, &problem.reason);
        }
        if let Some(test) = &snapshot.last_test {
            evidence.add_test(test.verdict.as_str(), &test.damage, test.is_data_intact);
        }
        all.push(evidence);
        false
    })?;
    Ok(all)
}

/// The warning for a restore of a snapshot with known damage.
pub(crate) fn warning(view: &impl Queries, snapshot: &Snapshot) -> Result<Option<String>> {
    let (id, source) = (snapshot.id, &snapshot.source);
    let described = damage::describe(source, &read_evidence(view, source)?, id);
    Ok(described.map(|damage| format!("snapshot {id} of {source} {damage}")))
}

/// A clause that names the last copy without the first known damage of a snapshot; empty if there is no such damage.
pub(crate) fn copy_clause(view: &impl Queries, source: &SourceRef, id: SnapshotId) -> Result<String> {
    let all = damage::damage_in(&read_evidence(view, source)?, id);
    let copy = (all.first()).map(|found| damage::describe_copy(source, found.last_intact));
    Ok(copy.map_or_else(String::new, |copy| format!(" ({copy})")))
}
