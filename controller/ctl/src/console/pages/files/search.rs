//! Searches a source's snapshots for file names, and lists the versions of one path.

use super::location::{self, Location, encode_path, entry_view, snapshot_view};
use crate::{
    cluster::Cluster,
    console::http::{failure::Reply, page::Page},
    rows::SnapshotRow,
};
use axum::extract::Query;
use holdfast_client::{
    data::Opener,
    search::{Matches, search},
};
use holdfast_core::{
    Result,
    fault::{internal, invalid, not_found},
};
use holdfast_restore::{
    find::{self, Version},
    shown,
};
use minijinja::{Value, context};
use tokio::sync::Semaphore;

/// Number of snapshots that one page searches. Later pages search older ones.
const SNAPSHOTS_PER_PAGE: usize = 200;
/// Maximum number of paths that one search shows.
const RESULTS_MAX: usize = 500;
/// Maximum length of the search text in bytes.
const NAME_MAX: usize = 1024;
/// Limits the number of concurrent searches. Additional searches wait.
static SEARCHES: Semaphore = Semaphore::const_new(2);

/// The matches in one page of a source's snapshots.
struct SearchResult {
    /// The searched snapshots, newest first. `Version::snapshots` holds indexes into this list.
    rows: Vec<SnapshotRow>,
    matches: Matches,
    /// The template values that describe the extent of the search.
    extent: Value,
}

pub(super) async fn names(page: Page, Query(location): Query<Location>) -> Reply {
    let (source, name) = (location.source()?.to_string(), location.name.trim().to_owned());
    if name.len() > NAME_MAX {
        return Err(invalid(format!("The search text is longer than {NAME_MAX} bytes.")).into());
    }
    if name.is_empty() {
        return page.render("search.html", context! { source });
    }
    let searched = run(&page, &location, find::Query::new(name.as_bytes())).await?;
    let paths = || searched.matches.versions.chunk_by(|a, b| a.path == b.path);
    let results = paths().take(RESULTS_MAX).map(|versions| {
        let newest = &versions[0];
        context! {
            versions => versions.len(),
            // The path is missing from the newest snapshot, which is index 0 of the first page.
            is_missing => location.page_number() == 1 && newest.snapshots.first() != Some(&0),
            ..searched.version_view(newest)
        }
    });
    let values = context! {
        source,
        name,
        results => results.collect::<Value>(),
        total => paths().count(),
        ..searched.extent.clone()
    };
    page.render("search.html", values)
}

pub(super) async fn versions(page: Page, Query(location): Query<Location>) -> Reply {
    let path = location.path();
    // Escape the wildcard characters, so that the pattern matches the path literally.
    let mut pattern = Vec::new();
    for &byte in &path {
        if matches!(byte, b'*' | b'?' | b'\\') {
            pattern.push(b'\\');
        }
        pattern.push(byte);
    }
    let searched = run(&page, &location, find::Query::new(&pattern)).await?;
    let browsed_index = searched
        .rows
        .iter()
        .position(|row| row.id.to_string() == location.snapshot);
    let mut versions: Vec<&Version> = searched
        .matches
        .versions
        .iter()
        .filter(|found| found.path == path)
        .collect();
    versions.sort_by_key(|version| version.snapshots.first().copied());
    let versions = versions.into_iter().map(|version| {
        context! {
            is_browsed => browsed_index.is_some_and(|index| version.snapshots.contains(&index)),
            ..searched.version_view(version)
        }
    });
    let values = context! {
        source => location.source()?.to_string(),
        snapshot => location.snapshot.clone(),
        path => shown(&path),
        key => encode_path(&path),
        crumbs => location::crumbs(&path),
        versions => versions.collect::<Value>(),
        ..searched.extent.clone()
    };
    page.render("versions.html", values)
}

impl SearchResult {
    fn version_view(&self, version: &Version) -> Value {
        let snapshot = |index: Option<&usize>| Some(snapshot_view(self.rows.get(*index?)?));
        context! {
            newest => snapshot(version.snapshots.first()),
            oldest => snapshot(version.snapshots.last()),
            snapshots => version.snapshots.len(),
            ..entry_view(&version.path, &version.entry)
        }
    }
}

async fn run(page: &Page, location: &Location, query: find::Query) -> Result<SearchResult> {
    let cluster = page.cluster().for_request();
    let (source, page_number) = (location.source()?, location.page_number());
    let mut all = cluster.snapshots(Some(&source), false).await?;
    all.retain(|row| row.is_visible());
    let total = all.len();
    let skipped = (page_number as usize - 1).saturating_mul(SNAPSHOTS_PER_PAGE);
    let rows: Vec<SnapshotRow> = all.into_iter().skip(skipped).take(SNAPSHOTS_PER_PAGE).collect();
    let Some(newest) = rows.first() else {
        return Err(not_found(format!("{source} has no snapshots to search.")));
    };
    location::require_keys(&cluster, newest).await?;
    let permit = SEARCHES.acquire().await;
    // A search cannot be cancelled, so its task holds the permit even if the browser leaves.
    let task = tokio::spawn(async move {
        let _permit = permit;
        search_rows(&cluster, rows, &query, page_number, total).await
    });
    task.await
        .map_err(|error| internal(format!("the search failed: {error}")))?
}

async fn search_rows(
    cluster: &Cluster,
    rows: Vec<SnapshotRow>,
    query: &find::Query,
    page_number: u32,
    total: usize,
) -> Result<SearchResult> {
    let matches = search(cluster, &Opener::shared(cluster), &rows, query).await?;
    let extent = context! {
        extent => context! {
            number => page_number,
            pages => total.div_ceil(SNAPSHOTS_PER_PAGE),
            searched => rows.len(),
            total,
            newest => rows.first().map(|row| row.finished_millis),
            oldest => rows.last().map(|row| row.finished_millis),
            unreadable => matches.unreadable,
        },
        notices => location::notices(cluster),
    };
    Ok(SearchResult {
        rows,
        matches,
        extent,
    })
}
