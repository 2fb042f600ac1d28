//! The ranges of streamed data that are in a stream tail and not yet in the catalog.

use crate::cluster::LocalMember;
use holdfast_core::{Generation, SourceRef, StreamRange};
use std::sync::Arc;

/// Reports the spans in this controller's stream tails. The default value reports none, as for a secondary store.
#[derive(Clone, Default)]
pub struct TailSpans(Option<Arc<LocalMember>>);

impl TailSpans {
    /// The tails of a member.
    pub fn of(member: &Arc<LocalMember>) -> Self {
        Self(Some(Arc::clone(member)))
    }

    /// The spans in one journal's tail.
    pub(crate) fn get(&self, source: &SourceRef, generation: Generation) -> Vec<StreamRange> {
        let summary = (self.0.as_ref()).and_then(|member| member.stream_tail(source, generation));
        let ranges = summary.into_iter().flat_map(|summary| summary.ranges);
        ranges.map(|range| range.range()).collect()
    }
}
