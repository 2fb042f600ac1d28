//! The data that the symbolic links of a file source lead to, and that no source covers. Each backup records it in its
//! snapshot. It is listed and ignored like the results of discovery, but needs no scan.

use crate::{
    catalog::{CatalogView, Queries as _, model::Source, registration::RegistrationQueries as _},
    error::Result,
};
use holdfast_job::stored::PathProblem;
use holdfast_proto::v1::DiscoveredItem;
use std::path::Path;

/// The uncovered targets according to the source's last backup, including the ignored ones.
pub(crate) fn uncovered_targets(view: &CatalogView, source: &Source) -> Result<Vec<DiscoveredItem>> {
    let latest = source.latest.filter(|_| source.files.is_some());
    let Some(mut latest) = latest.map(|id| view.snapshot(id)).transpose()?.flatten() else {
        return Ok(Vec::new());
    };
    latest.left_out.retain(|entry| {
        PathProblem::of(&entry.reason) == PathProblem::LinkTarget && entry.path.starts_with(b"/")
    });
    if latest.left_out.is_empty() || !is_served(view, source)? {
        return Ok(Vec::new());
    }
    // The agent could not consider the sources that have changed since. The next backup checks their exclusions.
    let mut new_roots = Vec::new();
    for other in view.sources_of(&source.source.agent)? {
        if other.changed_at > latest.started_at && is_served(view, &other)? {
            new_roots.extend(other.files.into_iter().flat_map(|files| files.roots));
        }
    }
    let items = latest.left_out.into_iter().map(|entry| DiscoveredItem {
        kind: source.kind().into(),
        location: String::from_utf8_lossy(&entry.path).into_owned(),
        description: entry.reason,
        ..DiscoveredItem::default()
    });
    let is_covered = |path: &str| new_roots.iter().any(|root| Path::new(path).starts_with(root));
    Ok(items.filter(|item| !is_covered(&item.location)).collect())
}

/// Whether a source is neither deleted nor withdrawn.
pub(crate) fn is_served(view: &CatalogView, source: &Source) -> Result<bool> {
    Ok(!source.is_deleted() && !view.registration(&source.source)?.is_withdrawn)
}
