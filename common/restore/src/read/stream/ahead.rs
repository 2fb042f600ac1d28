//! Fetches range entries ahead of a reader of a stream. Each takes up to three serial requests: for its page, for its
//! file node, and for its chunks.

use crate::{
    Journal,
    bounds::{ENTRIES_AHEAD, ENTRY_BYTES_AHEAD},
    read::{ahead::Fetch, journal::FetchedFile},
};
use holdfast_core::StreamRange;
use std::collections::HashMap;

/// Each entry that is read extends the read-ahead by this many, so that a read within one entry fetches no other.
const GROWTH: usize = 4;

/// The running and the finished fetches of the next entries.
#[derive(Default)]
pub(super) struct EntriesAhead {
    fetches: HashMap<StreamRange, Fetch<FetchedFile>>,
    /// The current limit on their number.
    window: usize,
}

impl EntriesAhead {
    /// Returns the fetch of `entry` if one was started. Starts those of the first `later` entries, and cancels all others.
    pub(super) fn advance(
        &mut self,
        journal: &Journal,
        entry: StreamRange,
        later: impl Iterator<Item = StreamRange>,
    ) -> Option<Fetch<FetchedFile>> {
        let mut started = std::mem::take(&mut self.fetches);
        let mut bytes = 0_u64;
        for range in later.take(self.window) {
            let name = range.entry_name();
            bytes = bytes.saturating_add(journal.range_entries().get(&name).map_or(0, |file| file.len));
            if bytes > ENTRY_BYTES_AHEAD as u64 {
                break;
            }
            let start = || Fetch::start(journal.reader(), journal.clone().fetch(name));
            self.fetches
                .insert(range, started.remove(&range).unwrap_or_else(start));
        }
        self.window = ENTRIES_AHEAD.min(self.window + GROWTH);
        started.remove(&entry)
    }
}
