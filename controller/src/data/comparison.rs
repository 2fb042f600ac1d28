//! Prepares the input of anomaly detection for a commit.

use crate::{
    catalog::{Queries, level, model::Comparison},
    error::Result,
};
use holdfast_core::SourceRef;
use holdfast_policy::{Measures, Policy, Tally};
use holdfast_proto::v1 as pb;

/// Combines the agent's measurements of a backup with the policy of `source`, for anomaly detection. Returns `None`
/// while the cluster may have older members, which would ignore this input and apply the commit differently.
pub(super) fn for_commit(
    view: &impl Queries,
    source: &SourceRef,
    measures: Option<pb::Measures>,
) -> Result<Option<Comparison>> {
    if !level::detects_anomalies(view)? {
        return Ok(None);
    }
    let source_policy = view.source_plan(source)?;
    let record = source_policy
        .map(|source_policy| view.policy(&source_policy.policy))
        .transpose()?
        .flatten();
    let policy = record.and_then(|record| Policy::from_json(&record.document).ok());
    let measures = measures.unwrap_or_default();
    Ok(Some(Comparison {
        is_exempt: policy.is_some_and(|policy| policy.ignore_anomalies),
        measures: Measures {
            selection: measures.selection,
            items: measures.items,
            items_may_reset: measures.items_may_reset,
            may_compact: measures.may_compact,
            bytes: tally(measures.bytes),
            files: tally(measures.files),
        },
    }))
}

fn tally(wire: Option<pb::Tally>) -> Tally {
    let pb::Tally { total, kept, dense } = wire.unwrap_or_default();
    Tally {
        total,
        kept,
        dense: std::array::from_fn(|level| dense.get(level).copied().unwrap_or(0)),
    }
}
