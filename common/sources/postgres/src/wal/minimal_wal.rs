//! Finds the WAL record of a server start with `wal_level = minimal`. WAL replay from an earlier backup cannot pass
//! that record.
//!
//! Source: `xl_parameter_change` in the server's headers.

use crate::wal::records::{PARAMETER_CHANGE, Record, Records, u32_at};

/// Number of bytes to capture from such a record, which covers all of it.
pub(super) const CAPTURE_LEN: usize = 128;
/// Offset of `wal_level` in the record data, after five limit settings. The value 0 means `minimal`.
const WAL_LEVEL_OFFSET: usize = 20;

pub(super) fn is_change_to_minimal(record: &Record) -> bool {
    record.kind() == Some(PARAMETER_CHANGE)
        && record.data().and_then(|data| u32_at(data, WAL_LEVEL_OFFSET)) == Some(0)
}

/// Scans the pages of a segment in order.
#[derive(Debug, Default)]
pub struct MinimalWalScan {
    records: Records,
    is_found: bool,
}

impl MinimalWalScan {
    /// Scans the page at `position`. Returns `false` if no more pages are needed.
    pub fn page(&mut self, page: &[u8], position: u64) -> bool {
        let capture_len = |kind| if kind == PARAMETER_CHANGE { CAPTURE_LEN } else { 0 };
        let is_found = &mut self.is_found;
        let has_more = self.records.parse_page(page, position, capture_len, |record| {
            *is_found |= is_change_to_minimal(record);
        });
        has_more && !self.is_found
    }

    /// Whether `wal_level` became minimal in these pages.
    pub const fn is_found(&self) -> bool {
        self.is_found
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::records::test_wal::{START, pages, record};

    #[test]
    fn only_a_change_to_minimal_is_found() {
        for (manager, level, is_found) in [(0, 0, true), (0, 1, false), (10, 0, false)] {
            let mut data = [0; 28];
            data[WAL_LEVEL_OFFSET] = level;
            let mut scan = MinimalWalScan::default();
            scan.page(&pages(&[record(manager, 0x60, &data)])[0], START);
            assert_eq!(scan.is_found(), is_found);
        }
    }
}
