//! The page that shows which files and directories made a snapshot grow since the previous one.

use super::location::{self, Location, encode_path};
use crate::{
    commands::browse::compare::growth,
    console::http::{failure::Reply, page::Page},
};
use axum::extract::Query;
use holdfast_client::data::Opener;
use minijinja::{Value, context};

pub(super) async fn show(page: Page, Query(location): Query<Location>) -> Reply {
    let cluster = page.cluster().for_request();
    let after = location.resolve(&cluster).await?;
    let newest_first = cluster.snapshots(Some(&after.source), false).await?;
    let previous = newest_first.iter().skip_while(|row| row.id != after.id).nth(1);
    let mut comparison = None;
    if let Some(before) = previous {
        let opener = Opener::shared(&cluster);
        let old = location::open(&cluster, &opener, before).await?;
        let new = location::open(&cluster, &opener, &after).await?;
        let found = growth::measure(&old, &new).await?;
        let rows = found.largest.iter().map(|row| {
            context! {
                path => row.path.clone(),
                key => encode_path(&row.raw_path),
                // A path that has shrunk may exist only in the earlier snapshot.
                scope => location::scope(if row.growth < 0 { before } else { &after }),
                kind => row.kind,
                files => row.files,
                growth => growth::signed(row.growth),
                magnitude => row.growth.unsigned_abs(),
            }
        });
        comparison = Some(context! {
            before => location::snapshot_view(before),
            rows => rows.collect::<Value>(),
            total => growth::signed(found.total),
        });
    }
    let values = context! {
        source => after.source.to_string(),
        snapshot => location::snapshot_view(&after),
        comparison,
        notices => location::notices(&cluster),
    };
    page.render("growth.html", values)
}
