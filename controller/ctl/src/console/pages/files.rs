//! The pages that read a snapshot: a directory, a search, the versions of a file, and a download.

mod download;
mod growth;
pub(super) mod location;
mod search;

use crate::console::http::{failure::Reply, page::Page};
use axum::{Router, extract::Query, http::StatusCode, routing::get};
use holdfast_client::data::Opener;
use holdfast_core::{ErrorKind, Fault};
use holdfast_restore::{DirPage, shown};
use location::{Location, encode_path, entry_view};
use minijinja::{Value, context};

/// Entries on one page of a directory.
const PAGE_LEN: usize = 200;

pub(super) fn routes() -> Router {
    Router::new()
        .route("/files", get(browse))
        .route("/files/growth", get(growth::show))
        .route("/files/search", get(search::names))
        .route("/files/versions", get(search::versions))
        .route("/files/download", get(download::file))
        .route("/files/archive", get(download::directory))
}

async fn browse(page: Page, Query(location): Query<Location>) -> Reply {
    let cluster = page.cluster().for_request();
    let row = location.resolve(&cluster).await?;
    let snapshot = location::open(&cluster, &Opener::shared(&cluster), &row).await?;
    let path = match &snapshot.root().sealed.trees[..] {
        // If the snapshot has one tree and no path was requested, start in that tree.
        [only] if location.path.is_empty() => only.path.clone(),
        _ => location.path(),
    };
    let (scope, number) = (location::scope(&row), location.page_number());
    let offset = u64::from(number - 1) * PAGE_LEN as u64;
    let listing = match snapshot
        .list_page(&path, offset, PAGE_LEN)
        .await
        .map_err(Fault::from)
    {
        Ok(listing) => Some(listing),
        // Render the page without a listing, so that the user can choose another snapshot in its selector.
        Err(fault) if fault.kind == ErrorKind::NotFound => None,
        Err(fault) => return Err(fault.into()),
    };
    let found = listing.as_ref().and_then(|listing| listing.found.as_ref());
    if found.is_some_and(|found| !location::is_directory(&found.entry)) {
        return page.redirect(&format!(
            "/files/versions?{scope}&path={}",
            location::path_in_query(&path)
        ));
    }
    let values = context! {
        source => row.source.to_string(),
        scope,
        snapshot => location::snapshot_view(&row),
        snapshots => location::choices(&cluster, &row).await?,
        path => shown(&path),
        key => encode_path(&path),
        crumbs => location::crumbs(&path),
        directory => found.map(|found| entry_view(&found.path, &found.entry)),
        listing => listing.as_ref().map(|listing| listing_view(listing, &path)),
        number,
        notices => location::notices(&cluster),
    };
    let mut response = page.render("files.html", values)?;
    if listing.is_none() {
        *response.status_mut() = StatusCode::NOT_FOUND;
    }
    Ok(response)
}

fn listing_view(listing: &DirPage, directory: &[u8]) -> Value {
    let entries = listing.entries.iter().map(|found| {
        // In a directory above the backed-up paths, each entry is the top of a tree, and its name may have several
        // components.
        let name = found.path.strip_prefix(directory).unwrap_or(&found.path);
        let name = name.strip_prefix(b"/").unwrap_or(name);
        context! { name => shown(name), ..entry_view(&found.path, &found.entry) }
    });
    context! {
        entries => entries.collect::<Value>(),
        total => listing.total,
        pages => listing.total.div_ceil(PAGE_LEN as u64),
    }
}
