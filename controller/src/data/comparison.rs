//! Prepares the input of anomaly detection for a commit.

use crate::{
    catalog::{Queries, model::Comparison},
    error::Result,
};
use holdfast_core::{SourceRef, limits::PROBLEM_TEXT_MAX};
use holdfast_policy::{
    Measures, Policy, Tally, Zeroed,
    items::{ITEMS_MAX, Inventory, Item, Size},
};
use holdfast_proto::v1 as pb;

/// Combines the agent's measurements of a backup with the policy of `source`, for anomaly detection.
pub(super) fn for_commit(
    view: &impl Queries,
    source: &SourceRef,
    measures: Option<pb::Measures>,
) -> Result<Option<Comparison>> {
    let measures = measures.unwrap_or_default();

    let zeroed = |tally: &Option<pb::Tally>| tally.as_ref().map_or(0, |tally| tally.zeroed);
    Ok(Some(Comparison {
        is_exempt: is_exempt(view, source)?,
        tracks_items: true,
        forgets_peaks: true,
        measures: Measures {
            zeroed: Zeroed {
                files: zeroed(&measures.files),
                bytes: zeroed(&measures.bytes),
            },
            selection: measures.selection,
            items: measures.items,
            items_may_reset: measures.items_may_reset,
            may_compact: measures.may_compact,
            bytes: tally(measures.bytes),
            files: tally(measures.files),
        },
    }))
}

/// Whether the policy of `source` has `ignore_anomalies`.
pub(super) fn is_exempt(view: &impl Queries, source: &SourceRef) -> Result<bool> {
    let source_policy = view.source_plan(source)?;
    let record = source_policy
        .map(|source_policy| view.policy(&source_policy.policy))
        .transpose()?
        .flatten();
    let policy = record.and_then(|record| Policy::from_json(&record.document).ok());
    Ok(policy.is_some_and(|policy| policy.ignore_anomalies))
}

/// Converts and bounds the items of a backup.
pub(super) fn inventory(wire: Option<pb::Inventory>) -> Option<Box<Inventory>> {
    let wire = wire?;
    let fits = |path: &String| path.len() <= PROBLEM_TEXT_MAX;
    let items = wire.items.into_iter().filter(|item| fits(&item.path));
    let mut items: Vec<Item> = (items.take(ITEMS_MAX))
        .map(|item| Item {
            path: item.path,
            size: Size {
                count: item.count,
                bytes: item.bytes,
            },
            kept: Size {
                count: item.kept_count,
                bytes: item.kept_bytes,
            },
        })
        .collect();
    items.sort_by(|a, b| a.path.cmp(&b.path));
    Some(Box::new(Inventory {
        selection: wire.selection,
        items,
        is_truncated: wire.is_truncated,
        deselected: wire.deselected.into_iter().filter(fits).take(ITEMS_MAX).collect(),
    }))
}

fn tally(wire: Option<pb::Tally>) -> Tally {
    let pb::Tally {
        total, kept, dense, ..
    } = wire.unwrap_or_default();
    Tally {
        total,
        kept,
        dense: std::array::from_fn(|level| dense.get(level).copied().unwrap_or(0)),
    }
}
