//! Splits the bytes of a WAL segment, which arrive in pieces of any length, into pages.

use crate::{
    segment::Segment,
    wal::header::{WAL_HEADER_LEN, WalHeader},
};

/// The largest WAL page size that PostgreSQL can be built with.
const PAGE_MAX: u32 = 64 * 1024;

/// Reassembles the pages of one segment.
#[derive(Debug, Default)]
pub(crate) struct Pages {
    /// The page that is being filled, and its position.
    page: Vec<u8>,
    position: u64,
    /// Zero until the segment header has been read.
    page_len: usize,
    /// Whether the rest of the segment is ignored, because it is not needed or is not WAL.
    is_over: bool,
}

impl Pages {
    pub(crate) fn new(segment: Segment) -> Self {
        Self {
            position: segment.start().0,
            ..Self::default()
        }
    }

    /// Consumes the next bytes. Calls `visit` with each complete page and its position, until it returns `false`.
    pub(crate) fn feed(&mut self, mut bytes: &[u8], mut visit: impl FnMut(&[u8], u64) -> bool) {
        while !bytes.is_empty() && !self.is_over {
            let wanted = self.page_len.max(WAL_HEADER_LEN) - self.page.len();
            let (head, rest) = bytes.split_at(wanted.min(bytes.len()));
            bytes = rest;
            if head.len() == self.page_len {
                self.is_over = !visit(head, self.position);
                self.position = self.position.saturating_add(self.page_len as u64);
                continue;
            }
            self.page.extend_from_slice(head);
            if self.page_len == 0 && self.page.len() == WAL_HEADER_LEN {
                let len = WalHeader::decode(&self.page).map_or(0, |header| header.block_len);
                self.is_over = len as usize <= WAL_HEADER_LEN || len > PAGE_MAX;
                self.page_len = len as usize;
            } else if self.page.len() == self.page_len {
                self.is_over = !visit(&self.page, self.position);
                self.page.clear();
                self.position = self.position.saturating_add(self.page_len as u64);
            }
        }
    }

    /// The bytes of the page that is not complete yet, and its position.
    pub(crate) fn unfinished(&self) -> (&[u8], u64) {
        (&self.page, self.position)
    }

    pub(crate) fn is_over(&self) -> bool {
        self.is_over
    }
}
