//! Stores the gaps that an agent reports for a delayed stream.

use super::{Context, Outcome};
use crate::{command::Reply, keys, kv::Read, query::Queries as _, stream_gaps::StreamGaps};
use holdfast_core::SourceRef;

/// Adds to the gaps of a source, if that still exists.
pub(super) fn record<R: Read>(cx: &mut Context<'_, '_, R>, source: &SourceRef, new: &StreamGaps) -> Outcome {
    if cx.txn.source(source)?.is_some() {
        let mut stored = StreamGaps::read(&*cx.txn, source)?;
        stored.merge(new.clone());
        cx.txn.put(keys::stream_gaps(source), &stored)?;
    }
    Ok(Reply::Done)
}
