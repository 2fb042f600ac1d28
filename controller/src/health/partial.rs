//! Concerns about a newest snapshot that is partial.

use super::{Concern, kinds};
use crate::{
    catalog::{
        CatalogView,
        model::{Snapshot, Source},
    },
    error::Result,
    selection::damage::copy_clause,
};
use holdfast_core::count_of;
use holdfast_job::stored::PathProblem;

/// A source is at risk if one of its databases may not be restorable.
pub(super) fn unusable_database(view: &CatalogView, latest: &Snapshot) -> Result<Option<Concern>> {
    let name = &latest.source;
    let problem = latest
        .problems
        .iter()
        .find(|problem| PathProblem::of(&problem.reason) == PathProblem::UnusableDatabase);
    let Some(problem) = problem else {
        return Ok(None);
    };
    let text = format!(
        "its last backup is partial: {}: {}{}",
        String::from_utf8_lossy(&problem.path),
        problem.reason,
        copy_clause(view, name, latest.id)?
    );
    let mut concern = Concern::new(
        kinds::database_unusable(name),
        format!("database {name}"),
        name.to_string(),
        text,
    );
    concern.since = latest.finished_at;
    Ok(Some(concern.broken().with_remedy(format!(
        "`describe snapshots {}` lists all affected paths",
        latest.id
    ))))
}

/// The concern for a source whose newest snapshot is partial.
pub(super) fn partial_concern(source: &Source, latest: &Snapshot) -> Concern {
    let name = &source.source;
    let example = latest.problems.first().map(|problem| {
        let path = String::from_utf8_lossy(&problem.path);
        format!(", for example {path}: {}", problem.reason)
    });
    let text = format!(
        "its last backup is partial: {} could not be read{}",
        count_of(latest.stats.unreadable, "path"),
        example.unwrap_or_default()
    );
    let mut concern = Concern::new(
        kinds::backup_partial(latest.id),
        format!("partial {name}"),
        name.to_string(),
        text,
    );
    concern.since = latest.finished_at;
    concern.with_remedy(format!(
        "`describe snapshots {}` lists the paths; exclude any that do not need a backup",
        latest.id
    ))
}
