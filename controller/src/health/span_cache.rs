//! Caches the spans (contiguous parts of a stream) of each journal, so that a health check reads only the new range
//! entries.

use crate::{
    catalog::{
        CatalogView,
        model::{ExpiredRanges, Source},
        query::ranges::{RangeQueries as _, Span, add_range},
    },
    error::Result,
};
use holdfast_core::{SnapshotId, SourceRef, StreamRange, UnixMillis};
use parking_lot::Mutex;
use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

/// Maximum number of cached journals. The cache is cleared when it is full.
const JOURNALS_MAX: usize = 100_000;

/// The spans of journals that hold only streams. Clones share their content.
#[derive(Clone, Default)]
pub struct SpanCache(Arc<Mutex<HashMap<SourceRef, CachedSpans>>>);

/// The state for which cached spans are valid. A change to any field can remove data from the spans.
#[derive(Clone, PartialEq, Eq)]
struct Version {
    created_at: UnixMillis,
    expired: Option<ExpiredRanges>,
    damaged: BTreeSet<SnapshotId>,
}

#[derive(Clone)]
struct CachedSpans {
    version: Version,
    /// The number of range entries that have been read.
    entries: u64,
    last: Option<StreamRange>,
    spans: Vec<Span>,
}

impl SpanCache {
    /// A cached equivalent of [`crate::catalog::query::ranges::RangeQueries::spans`].
    pub(super) fn spans(&self, view: &CatalogView, source: &Source) -> Result<Vec<Span>> {
        let Some(journal) = &source.journal else {
            return Ok(Vec::new());
        };
        let empty = CachedSpans {
            version: Version {
                created_at: source.created_at,
                expired: journal.expired,
                damaged: view.damaged_pages(&source.source)?,
            },
            entries: 0,
            last: None,
            spans: Vec::new(),
        };
        let cached = self.0.lock().get(&source.source).cloned();
        let cached = cached.filter(|entry| entry.version == empty.version);
        let entry = match cached.map(|entry| entry.update(view, source)).transpose()? {
            // Rescan if entries are missing, because an import can add entries before the last one.
            Some(entry) if entry.entries >= journal.files => entry,
            _ => empty.update(view, source)?,
        };
        let (spans, mut journals) = (entry.spans.clone(), self.0.lock());
        if journals.len() >= JOURNALS_MAX {
            journals.clear();
        }
        journals.insert(source.source.clone(), entry);
        Ok(spans)
    }
}

impl CachedSpans {
    /// Adds the range entries after the last one that was read.
    fn update(mut self, view: &CatalogView, source: &Source) -> Result<Self> {
        let after = self.last;
        view.each_range(source, after, |range, file| {
            self.entries += 1;
            self.last = Some(range);
            if !self.version.damaged.contains(&file.page) {
                add_range(&mut self.spans, range, self.version.expired);
            }
            true
        })?;
        Ok(self)
    }
}
