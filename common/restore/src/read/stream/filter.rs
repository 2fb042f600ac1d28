//! Finds the range entries that a reader can skip, by the summaries in their pages.

use super::StreamReader;
use crate::{bounds::ENTRIES_AHEAD, read::ahead::Fetch};
use holdfast_core::StreamRange;
use std::collections::HashSet;

/// Returns whether an entry with this range and summary must be read.
type IsNeeded = Box<dyn Fn(StreamRange, &[u8]) -> bool + Send>;

pub(super) struct EntryFilter {
    is_needed: IsNeeded,
    /// The index of the first part that has not been checked.
    pub(super) checked_end: usize,
    pub(super) skipped: HashSet<StreamRange>,
}

impl EntryFilter {
    pub(super) fn new(is_needed: IsNeeded) -> Self {
        Self {
            is_needed,
            checked_end: 0,
            skipped: HashSet::new(),
        }
    }

    /// Checks further parts in one round trip, unless those up to `ENTRIES_AHEAD` after `index` are checked already.
    /// Their pages remain in the journal's cache until the entries are read. Blocks the thread.
    pub(super) fn check_ahead(&mut self, reader: &StreamReader, index: usize) {
        if self.checked_end >= index + ENTRIES_AHEAD {
            return;
        }
        let journal = &reader.journal;
        let start = self.checked_end.max(index);
        self.checked_end = reader.parts.len().min(start + ENTRIES_AHEAD);
        let mut fetches = Vec::new();
        for part in &reader.parts[start..self.checked_end] {
            if part.frame.is_none() {
                let summary = journal.clone().summary(part.range.entry_name());
                fetches.push((part.range, Fetch::start(journal.reader(), summary)));
            }
        }
        for (range, fetch) in fetches {
            // A page that fails here is reported when reading reaches it.
            if let Ok(Some(summary)) = fetch.wait(journal.reader())
                && !(self.is_needed)(range, &summary)
            {
                self.skipped.insert(range);
            }
        }
    }
}
