//! Verifies page checksums during a backup, and distinguishes pages that are being written from damaged ones.
//!
//! A read may see a partly written page. When it is read again, it has changed or is valid, and WAL replay rewrites it
//! in any case. A page is damaged if it fails its checksum, does not change between reads, and was last modified before
//! the backup began.

use super::RelationPages;
use holdfast_engine::selection::paged::ChecksumResult;
use holdfast_postgres::{BadPage, Lsn, PAGE_LEN, PageCheck, PageFault, page_lsn};
use parking_lot::Mutex;
use std::{os::fd::OwnedFd, thread::park_timeout, time::Duration};

/// The pauses before bad pages are read again. All bad pages of one buffer share each pause. Writing a page takes far
/// less time than the last pause, and a completely damaged file delays the backup by under a second per 10 MiB.
const REREAD_PAUSES: [Duration; 4] = [
    Duration::from_millis(1),
    Duration::from_millis(4),
    Duration::from_millis(16),
    Duration::from_millis(60),
];
/// Maximum number of damaged pages that are listed. The count is always exact.
pub(super) const LISTED_MAX: usize = 100;
/// Maximum number of suspect pages that are kept until the end of the backup, when their LSNs can be judged. Further
/// suspect pages are ignored; reaching the limit requires a server that writes thousands of pages just as they are
/// read.
const SUSPECT_PAGES_MAX: usize = 10_000;
/// The position of `pd_upper` in a page. Zero marks the page as unused.
const PD_UPPER: std::ops::Range<usize> = 14..16;

/// A damaged page.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub struct DamagedPage {
    /// The page's file, relative to `/postgresql/` in the snapshot.
    pub file: String,
    /// The block number within the fork. The numbering continues across the files of a fork.
    pub block: u32,
    #[serde(skip)]
    fault: PageFault,
}

impl DamagedPage {
    /// Returns the message to report with the file's name.
    pub fn problem(&self) -> String {
        format!("block {} is damaged: {}", self.block, self.fault)
    }
}

/// Collects the damaged pages that one backup finds.
#[derive(Debug)]
pub struct PageWatch {
    check: PageCheck,
    start: Lsn,
    bad_pages: Mutex<BadPages>,
}

#[derive(Debug, Default)]
struct BadPages {
    damaged: Vec<DamagedPage>,
    damaged_count: u64,
    /// Bad pages whose LSN claims that they changed after the backup began. If the claim is true, WAL replay rewrites
    /// them.
    suspect: Vec<(DamagedPage, Lsn)>,
}

impl BadPages {
    fn add(&mut self, page: DamagedPage) {
        self.damaged_count += 1;
        if self.damaged.len() < LISTED_MAX {
            self.damaged.push(page);
        }
    }
}

impl PageWatch {
    /// Creates the watch for a backup that starts at the LSN `start`.
    pub fn new(check: PageCheck, start: Lsn) -> Self {
        Self {
            check,
            start,
            bad_pages: Mutex::default(),
        }
    }

    /// Resolves the suspect pages once the backup has ended at the LSN `stop`. A page cannot have changed after `stop`,
    /// so a page with a higher LSN is damaged, and is returned. The other pages are harmless, because WAL replay
    /// rewrites them.
    pub fn end(&self, stop: Lsn) -> Vec<DamagedPage> {
        let mut bad_pages = self.bad_pages.lock();
        let suspect = std::mem::take(&mut bad_pages.suspect);
        let damaged = suspect.into_iter().filter(|(_, lsn)| *lsn > stop);
        let damaged: Vec<_> = damaged.map(|(page, _)| page).collect();
        damaged.iter().for_each(|page| bad_pages.add(page.clone()));
        damaged
    }

    /// Returns the first damaged pages and their total number.
    pub fn damaged(&self) -> (Vec<DamagedPage>, u64) {
        let bad_pages = self.bad_pages.lock();
        (bad_pages.damaged.clone(), bad_pages.damaged_count)
    }

    /// Discards the pages that count as damaged so far. Suspect pages are kept.
    pub fn forget_damaged(&self) {
        let mut bad_pages = self.bad_pages.lock();
        bad_pages.damaged.clear();
        bad_pages.damaged_count = 0;
    }

    /// Records a bad page that did not change between reads. Returns it if it is certainly damaged.
    fn record_bad_page(&self, name: &str, bad: BadPage) -> Option<DamagedPage> {
        let BadPage { block, lsn, fault } = bad;
        let page = DamagedPage {
            file: name.to_owned(),
            block,
            fault,
        };
        let mut bad_pages = self.bad_pages.lock();
        if lsn < self.start {
            bad_pages.add(page.clone());
            return Some(page);
        }
        if bad_pages.suspect.len() < SUSPECT_PAGES_MAX {
            bad_pages.suspect.push((page, lsn));
        }
        None
    }
}

impl RelationPages<'_> {
    /// Verifies the pages in `bytes`, which were read at `offset`. Bad pages are read again, and `bytes` then holds
    /// their latest content. A partial page at the end of the file is skipped.
    pub(super) fn verify(
        &self,
        fd: &OwnedFd,
        offset: u64,
        bytes: &mut [u8],
        result: &mut ChecksumResult,
    ) -> rustix::io::Result<()> {
        let (Some(watch), Some(first_block)) = (self.watch, self.block_at(offset)) else {
            return Ok(());
        };
        let full_pages_len = bytes.len() / PAGE_LEN * PAGE_LEN;
        let bytes = &mut bytes[..full_pages_len];
        // Pages beyond the largest block number cannot be verified.
        let mut bad: Vec<BadPage> = match watch.check.bad_pages(bytes, first_block) {
            Ok(bad) => bad.collect(),
            Err(_) => return Ok(()),
        };
        result.is_torn |= !bad.is_empty();
        for (round, pause) in REREAD_PAUSES.into_iter().enumerate() {
            if bad.is_empty() {
                return Ok(());
            }
            // Workers are dedicated threads that are never unparked, so this acts as a sleep.
            park_timeout(pause);
            let mut still_bad = Vec::with_capacity(bad.len());
            let is_last = round + 1 == REREAD_PAUSES.len();
            for page in bad {
                let start = (page.block - first_block) as usize * PAGE_LEN;
                let Some(page_bytes) = bytes[start..].first_chunk_mut::<PAGE_LEN>() else {
                    continue;
                };
                match reread_page(fd, offset + start as u64, page_bytes)? {
                    Reread::Truncated => {}
                    Reread::Unchanged => still_bad.push(page),
                    // The page changed again before the last read, so it is being written continuously.
                    Reread::Changed if is_last => {}
                    Reread::Changed => {
                        let fault = watch.check.fault(page_bytes, page.block);
                        let lsn = page_lsn(page_bytes);
                        still_bad.extend(fault.map(|fault| BadPage { lsn, fault, ..page }));
                    }
                }
            }
            bad = still_bad;
        }
        for page in bad {
            let damaged = watch.record_bad_page(&self.name, page);
            result.problems.extend(damaged.map(|page| page.problem()));
        }
        Ok(())
    }

    /// Records the bad pages in `bytes`, which cannot be read again. Some of them may only have been torn.
    ///
    /// A server verifies no page that is marked as unused, so it cannot confirm that such a page has lost its header. The
    /// page is recorded with an impossible LSN instead, which makes it damaged in any case.
    pub(super) fn verify_once(&self, offset: u64, bytes: &[u8]) {
        let pages = &bytes[..bytes.len() / PAGE_LEN * PAGE_LEN];
        if let (Some(watch), Some(first_block)) = (self.watch, self.block_at(offset))
            && let Ok(bad) = watch.check.bad_pages(pages, first_block)
        {
            for mut page in bad {
                if pages[(page.block - first_block) as usize * PAGE_LEN..][PD_UPPER] == [0, 0] {
                    page.lsn = Lsn(u64::MAX);
                }
                watch.record_bad_page(&self.name, page);
            }
        }
    }

    fn block_at(&self, offset: u64) -> Option<u32> {
        let blocks = u32::try_from(offset / PAGE_LEN as u64).ok()?;
        self.first_block.checked_add(blocks)
    }
}

/// The result of reading a page again.
enum Reread {
    /// The file has been truncated. The truncation is in the WAL.
    Truncated,
    Unchanged,
    Changed,
}

fn reread_page(fd: &OwnedFd, offset: u64, page: &mut [u8; PAGE_LEN]) -> rustix::io::Result<Reread> {
    let mut current = [0; PAGE_LEN];
    let read = rustix::io::pread(fd, &mut current, offset)?;
    if read < PAGE_LEN {
        return Ok(Reread::Truncated);
    }
    if current == *page {
        return Ok(Reread::Unchanged);
    }
    *page = current;
    Ok(Reread::Changed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_postgres::{CONTROL_FILE_LEN, ControlFile, page_checksum};
    use std::{fs::File, io::Write as _, os::unix::fs::FileExt as _};

    const START: Lsn = Lsn(0x0100_0000);

    /// Creates a watch from the golden control file of `holdfast_postgres`, whose cluster has checksums.
    fn watch() -> PageWatch {
        let mut bytes = include_bytes!("../../../tests/golden/pg_control-15.bin").to_vec();
        bytes.resize(CONTROL_FILE_LEN, 0);
        let control = ControlFile::decode(&bytes).unwrap();
        assert!(control.data_checksums);
        PageWatch::new(PageCheck::new(&control).unwrap(), START)
    }

    fn pages(watch: &PageWatch) -> RelationPages<'_> {
        RelationPages {
            watch: Some(watch),
            name: "data/base/5/16384.1".into(),
            first_block: 131_072,
            main_fork: None,
        }
    }

    /// Builds a valid page for a block number, with the given LSN and filled with the byte `fill`.
    fn page(block: u32, lsn: u32, fill: u8) -> [u8; PAGE_LEN] {
        let mut page = [fill; PAGE_LEN];
        page[..4].fill(0);
        page[4..8].copy_from_slice(&lsn.to_le_bytes());
        // The header fields `pd_flags`, `pd_lower`, `pd_upper`, `pd_special` and `pd_pagesize_version`.
        for (at, number) in [(10, 4_u16), (12, 40), (14, 4096), (16, 8176), (18, 0x2004)] {
            page[at..at + 2].copy_from_slice(&number.to_le_bytes());
        }
        let sum = page_checksum(&page, block);
        page[8..10].copy_from_slice(&sum.to_le_bytes());
        page
    }

    fn file(pages: &[[u8; PAGE_LEN]]) -> (File, OwnedFd) {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(pages.as_flattened()).unwrap();
        let fd = OwnedFd::from(file.try_clone().unwrap());
        (file, fd)
    }

    #[test]
    fn torn_page_is_read_again_and_not_reported() {
        let watch = watch();
        let (before, after) = (page(131_073, 100, 1), page(131_073, 200, 2));
        let (_file, fd) = file(&[page(131_072, 1, 9), after]);
        let mut bytes = [page(131_072, 1, 9), before].as_flattened().to_vec();
        // Half of the page was already overwritten when it was read.
        bytes[PAGE_LEN..PAGE_LEN + 4096].copy_from_slice(&after[..4096]);
        let mut result = ChecksumResult::default();
        pages(&watch).verify(&fd, 0, &mut bytes, &mut result).unwrap();
        assert!(result.is_torn && result.problems.is_empty());
        assert_eq!(bytes[PAGE_LEN..], after);
        assert_eq!(watch.damaged().1, 0);
    }

    #[test]
    fn stable_bad_page_is_damaged_unless_the_wal_covers_it() {
        let watch = watch();
        // The LSNs are before the backup, during it, and after its end.
        let mut bad = [
            page(131_072, 100, 1),
            page(131_073, 0x0100_0000, 1),
            page(131_074, 0x0300_0000, 1),
        ];
        bad.iter_mut().for_each(|page| page[5000] ^= 1);
        let (_file, fd) = file(&bad);
        let mut result = ChecksumResult::default();
        let mut bytes = bad.as_flattened().to_vec();
        pages(&watch).verify(&fd, 0, &mut bytes, &mut result).unwrap();
        assert_eq!(result.problems.len(), 1);
        assert!(
            result.problems[0].starts_with("block 131072 is damaged: "),
            "{:?}",
            result.problems
        );
        let late = watch.end(Lsn(0x0200_0000));
        assert_eq!(late.iter().map(|page| page.block).collect::<Vec<_>>(), [131_074]);
        let (listed, count) = watch.damaged();
        assert_eq!((listed.len(), count), (2, 2));
        assert_eq!(listed[0].file, "data/base/5/16384.1");
    }

    #[test]
    fn truncated_and_partial_pages_are_not_damaged() {
        let watch = watch();
        let mut bad = page(131_072 + 128, 100, 1);
        bad[5000] ^= 1;
        let (file, fd) = file(&[bad]);
        let mut bytes = bad.to_vec();
        bytes.extend([7; 100]);
        file.set_len(0).unwrap();
        let mut result = ChecksumResult::default();
        pages(&watch)
            .verify(&fd, 1 << 20, &mut bytes, &mut result)
            .unwrap();
        assert_eq!((result.problems.len(), watch.damaged().1), (0, 0));
        // A page's block number is derived from its offset.
        file.write_all_at(&page(131_072 + 128, 100, 1), 1 << 20).unwrap();
        let (mut good, mut result) = (page(131_072 + 128, 100, 1), ChecksumResult::default());
        pages(&watch)
            .verify(&fd, 1 << 20, &mut good, &mut result)
            .unwrap();
        assert!(!result.is_torn);
    }

    #[test]
    fn damaged_pages_beyond_the_list_limit_are_counted() {
        let watch = watch();
        let mut bad: Vec<_> = (0..120).map(|n| page(131_072 + n, 100, 1)).collect();
        // Corrupt the checksum itself, so that it cannot match by chance.
        bad.iter_mut().for_each(|page| page[8] ^= 1);
        let (_file, fd) = file(&bad);
        let mut result = ChecksumResult::default();
        let mut bytes = bad.as_flattened().to_vec();
        pages(&watch).verify(&fd, 0, &mut bytes, &mut result).unwrap();
        let (listed, count) = watch.damaged();
        assert_eq!(
            (result.problems.len(), listed.len(), count),
            (120, LISTED_MAX, 120)
        );
    }
}
