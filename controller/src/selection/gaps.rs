//! Supplies the catalog's evidence to `holdfast_policy::selection::gaps`.

use super::SnapshotFacts;
use crate::{
    catalog::{
        Queries,
        model::{Problem, Snapshot, TestSummary},
    },
    error::Result,
};
use holdfast_core::{SnapshotId, SourceRef};
use holdfast_job::gap::{self, Gap};
use holdfast_policy::{
    items::Scope,
    selection::gaps::{self, Evidence, Gaps},
};

/// The gaps that the backup and the last test restore of a snapshot have recorded.
pub(crate) fn recorded(snapshot: &Snapshot) -> Vec<Gap> {
    fn pairs(problems: &[Problem]) -> impl Iterator<Item = (&[u8], &str)> {
        (problems.iter()).map(|problem| (&problem.path[..], problem.reason.as_str()))
    }
    let unreadable = snapshot.stats.unreadable.max(snapshot.partial.into());
    let test = snapshot.last_test.as_ref().map(TestSummary::result);
    gap::list(
        pairs(&snapshot.problems),
        unreadable,
        pairs(&snapshot.left_out),
        test,
    )
}

/// The evidence for all visible snapshots of a source, newest first.
pub(crate) fn read_evidence(view: &impl Queries, source: &SourceRef) -> Result<Vec<Evidence>> {
    let facts = SnapshotFacts::read(view, source)?;
    let mut all = Vec::new();
    view.find_snapshot(source, |snapshot| {
        let is_examined = (snapshot.last_test.as_ref()).is_some_and(|test| test.result().has_examined_data());
        let candidate = facts.candidate(snapshot);
        all.push(Evidence::new(
            snapshot.id,
            &candidate,
            recorded(snapshot),
            is_examined,
        ));
        false
    })?;
    Ok(all)
}

/// The gaps that affect a restore of `scope` from a snapshot.
pub(crate) fn within(view: &impl Queries, snapshot: &Snapshot, scope: &Scope) -> Result<Gaps> {
    let evidence = read_evidence(view, &snapshot.source)?;
    let is_wanted = |gap: &Gap| gaps::is_within(gap, scope);
    Ok(Gaps::of(&snapshot.source, snapshot.id, &evidence, is_wanted))
}

/// A clause that names the last copy without the first known damage of a snapshot; empty if there is no such damage.
pub(crate) fn copy_clause(view: &impl Queries, source: &SourceRef, id: SnapshotId) -> Result<String> {
    let damage = Gaps::damage(source, id, &read_evidence(view, source)?);
    let copy = (damage.open.first()).map(|found| gaps::describe_copy(source, found.last_intact));
    Ok(copy.map_or_else(String::new, |copy| format!(" ({copy})")))
}
