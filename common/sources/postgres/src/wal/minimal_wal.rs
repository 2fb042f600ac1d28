//! Finds where a server was started with `wal_level = minimal`: no recovery from an earlier backup passes that record.
//!
//! Source: `xl_parameter_change` in the server's headers.

use crate::wal::records::{RecordKind, Records, u32_at};

/// The record that a server writes when it starts with other settings.
const PARAMETER_CHANGE: RecordKind = RecordKind {
    manager: 0,
    info: 0x60,
};
/// Bytes of such a record that are kept: all of it.
const KEPT: usize = 128;
/// Where its data has `wal_level`, behind five limits.
const WAL_LEVEL_AT: usize = 20;

/// Looks through the pages of a segment, one after the other.
#[derive(Debug, Default)]
pub struct MinimalWalScan {
    records: Records,
    is_found: bool,
}

impl MinimalWalScan {
    /// Looks through the page at a position. False: no more pages are needed.
    pub fn page(&mut self, page: &[u8], position: u64) -> bool {
        let kept = |kind| if kind == PARAMETER_CHANGE { KEPT } else { 0 };
        let is_found = &mut self.is_found;
        let goes_on = self.records.page(page, position, kept, |record| {
            *is_found |= record.kind() == Some(PARAMETER_CHANGE)
                && record.data().and_then(|data| u32_at(data, WAL_LEVEL_AT)) == Some(0);
        });
        goes_on && !self.is_found
    }

    /// Whether `wal_level` became minimal in these pages.
    #[must_use]
    pub const fn is_found(&self) -> bool {
        self.is_found
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::records::made::{START, pages, record};

    #[test]
    fn only_a_change_to_minimal_is_found() {
        for (manager, level, is_found) in [(0, 0, true), (0, 1, false), (10, 0, false)] {
            let mut data = [0; 28];
            data[WAL_LEVEL_AT] = level;
            let mut scan = MinimalWalScan::default();
            scan.page(&pages(&[record(manager, 0x60, &data)])[0], START);
            assert_eq!(scan.is_found(), is_found);
        }
    }
}
