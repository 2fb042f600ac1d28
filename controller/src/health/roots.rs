//! Alerts for snapshots and WAL pages whose root object is corrupt or missing.

use super::{Concern, Kind, kinds};
use crate::{
    catalog::{
        CatalogView, Queries as _,
        model::{RootDamage, Source, segment_of},
        paged,
        split::Split,
    },
    error::Result,
};
use holdfast_core::{SnapshotId, count_of, is_range_entry};
use holdfast_store::ObjectName;
use std::collections::HashSet;

/// Adds at most one concern for the source's snapshots, and one for its WAL.
pub(super) fn add_damage_concerns(
    view: &CatalogView,
    source: &Source,
    concerns: &mut Vec<Concern>,
) -> Result<()> {
    let name = &source.source;
    let (pages, snapshots): (Vec<_>, Vec<_>) = view
        .damaged_roots(name)?
        .into_iter()
        .partition(|damage| damage.is_page);
    let split = Split::read(view)?;
    let concern = |kind: Kind, key: &str, damage: &RootDamage, text: String, remedy: String| {
        let object = ObjectName::root(&damage.vault, &damage.id);
        let (kind, remedy) = match &split {
            Some(split) => (
                kinds::missing_after_failover(),
                format!("a former member may have it; {}", split.remedy()),
            ),
            None => (
                kind,
                format!(
                    "{remedy}. If you have a copy of {object}, put it back and run `holdfastctl verify` instead"
                ),
            ),
        };
        Concern {
            since: damage.noted_at,
            ..Concern::new(kind, format!("{key} {name}"), name.to_string(), text).with_remedy(remedy)
        }
    };
    if let Some(newest) = snapshots.last() {
        let id = newest.id;
        let text = format!(
            "snapshot {id} cannot be restored because its root object is corrupt or missing{}",
            others_suffix(snapshots.len(), "other snapshot")
        );
        let remedy = format!(
            "retention is paused; run `holdfastctl backup run {name}`, then `holdfastctl snapshot delete {id}`"
        );
        concerns.push(concern(kinds::snapshot_damaged(name, id), "root", newest, text, remedy).broken());
    }
    if let Some(newest) = pages.last() {
        let text = format!(
            "recovery cannot pass {} page {} because its root object is corrupt or missing{}",
            if source.spec.is_some() { "journal" } else { "WAL" },
            newest.id,
            others_suffix(pages.len(), "other page")
        );
        let ids = pages.iter().map(|page| page.id).collect();
        if source.is_journal_only() {
            let remedy = "later records are not affected, and this warning ends when the page expires";
            concerns.push(concern(
                kinds::old_page_damaged(name),
                "old page",
                newest,
                text,
                remedy.into(),
            ));
            return Ok(());
        }
        concerns.push(match remedy_for_pages(view, source, &ids)? {
            Some((kind, remedy)) => concern(kind, "page", newest, text, remedy).broken(),
            None => {
                let remedy = "later snapshots are not affected, and this warning ends when the page expires";
                concern(
                    kinds::old_page_damaged(name),
                    "old page",
                    newest,
                    text,
                    remedy.into(),
                )
            }
        });
    }
    Ok(())
}

fn others_suffix(count: usize, noun: &str) -> String {
    match count {
        0 | 1 => String::new(),
        _ => format!("; `holdfastctl verify` lists {}", count_of(count - 1, noun)),
    }
}

/// Returns the kind of problem and the remedy that makes the source's newest state recoverable again, or `None` if that
/// state does not depend on the damaged `pages`.
fn remedy_for_pages(
    view: &CatalogView,
    source: &Source,
    pages: &HashSet<SnapshotId>,
) -> Result<Option<(Kind, String)>> {
    let name = &source.source;
    let newest = crate::selection::newest_base(view, name, |_| true)?;
    let backup_started_at = newest.map_or(0, |snapshot| snapshot.started_at);
    let mut is_needed = false;
    for file in paged(|after, limit| view.journal_files(name, source.generation(), after, limit)) {
        let file = file?;
        if pages.contains(&file.page) {
            // This is neither a segment nor a stream range, but a file such as a timeline history. Later backups need
            // it too, so a new backup does not help.
            if segment_of(&file.name).is_none() && !is_range_entry(&file.name) {
                let remedy = format!("run `holdfastctl journal reset {name}`");
                return Ok(Some((kinds::history_damaged(name), remedy)));
            }
            is_needed |= file.at >= backup_started_at;
        }
    }
    let remedy = format!("take a backup: `holdfastctl backup run {name}`");
    Ok(is_needed.then(|| (kinds::backup_needed(name), remedy)))
}
