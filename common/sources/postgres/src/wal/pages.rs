//! Cuts the bytes of a segment, which arrive in pieces of any length, into pages.

use crate::{
    segment::Segment,
    wal::header::{WAL_HEADER_LEN, WalHeader},
};

/// Longest page that a server can be built with.
const PAGE_MAX: u32 = 64 * 1024;

/// The pages of one segment.
#[derive(Debug, Default)]
pub(crate) struct Pages {
    /// The page that is being filled, and its position.
    page: Vec<u8>,
    position: u64,
    /// Zero until the segment's header was read.
    page_len: usize,
    /// Nothing more of the segment is wanted, or is WAL.
    is_over: bool,
}

impl Pages {
    pub(crate) fn of(segment: Segment) -> Self {
        Self {
            position: segment.start().0,
            ..Self::default()
        }
    }

    /// Takes the next bytes. `visit` gets each whole page with its position, until it returns false.
    pub(crate) fn feed(&mut self, mut bytes: &[u8], mut visit: impl FnMut(&[u8], u64) -> bool) {
        while !bytes.is_empty() && !self.is_over {
            let wanted = self.page_len.max(WAL_HEADER_LEN) - self.page.len();
            let (now, later) = bytes.split_at(wanted.min(bytes.len()));
            self.page.extend_from_slice(now);
            bytes = later;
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

    pub(crate) fn is_over(&self) -> bool {
        self.is_over
    }
}
