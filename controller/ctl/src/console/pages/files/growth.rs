//! The page that shows which files and directories made a snapshot grow.

use super::location::{self, encode_path};
use crate::{
    commands::browse::compare::growth::{self, Growth},
    console::http::{failure::Reply, page::Page},
    rows::SnapshotRow,
};
use axum::extract::Query;
use holdfast_client::data::Opener;
use minijinja::{Value, context};
use serde::Deserialize;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Selection {
    source: String,
    /// Empty for the latest snapshot.
    snapshot: String,
    /// The snapshot to compare it with; empty for the previous one.
    before: String,
}

pub(super) async fn show(page: Page, Query(selection): Query<Selection>) -> Reply {
    let cluster = page.cluster().for_request();
    let address = location::address(&selection.source, &selection.snapshot)?;
    let after = cluster.resolve(&address).await?;
    let before = if selection.before.is_empty() {
        let newest_first = cluster.snapshots(Some(&after.source), false).await?;
        newest_first
            .into_iter()
            .skip_while(|row| row.id != after.id)
            .nth(1)
    } else {
        let address = location::address(&selection.source, &selection.before)?;
        Some(cluster.resolve(&address).await?)
    };
    let mut comparison = None;
    if let Some(before) = &before {
        let opener = Opener::shared(&cluster);
        let old = location::open(&cluster, &opener, before).await?;
        let new = location::open(&cluster, &opener, &after).await?;
        let found = growth::measure(&old, &new).await?;
        comparison = Some(comparison_view(&found, before, &after));
    }
    let choices = location::choices(&cluster, before.as_ref().unwrap_or(&after)).await?;
    let values = context! {
        source => after.source.to_string(),
        snapshot => location::snapshot_view(&after),
        snapshots => choices,
        comparison,
        notices => location::notices(&cluster),
    };
    page.render("growth.html", values)
}

fn comparison_view(found: &Growth, before: &SnapshotRow, after: &SnapshotRow) -> Value {
    let rows = found.largest.iter().map(|row| {
        let has_shrunk = row.growth < 0;
        // A path that has shrunk may exist only in the first snapshot.
        let linked = if has_shrunk { before } else { after };
        context! {
            path => row.path.clone(),
            key => encode_path(&row.raw_path),
            scope => location::scope(linked),
            kind => row.kind,
            files => row.files,
            growth => growth::signed(row.growth),
            magnitude => row.growth.unsigned_abs(),
            has_shrunk,
        }
    });
    context! {
        before => location::snapshot_view(before),
        rows => rows.collect::<Value>(),
        total => growth::signed(found.total),
        differences => found.differences,
    }
}
