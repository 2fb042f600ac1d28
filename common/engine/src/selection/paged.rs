//! What a kind implements for the directory of a running database whose files consist of pages.
//!
//! A page has the length of a block. In a *mask*, bit `n` stands for page `n` of a segment.

use super::entry_action::EntryAction;
use rustix::fs::FileType;
use std::{fmt::Debug, os::fd::OwnedFd, path::Path};

/// The content of one page.
pub type Page = [u8; holdfast_repo::delta::BLOCK_LEN];

/// The rules for one directory of a database. Paths are relative to it.
pub trait DatabaseRules: Debug + Send + Sync {
    /// Returns the action for the entry at `path`, which has type `kind` and is in the directory `dir`.
    fn action(&self, path: &Path, kind: FileType, dir: &OwnedFd) -> EntryAction;

    /// Whether a symbolic link at `path` points to data of the database that was moved elsewhere.
    fn is_moved_part(&self, path: &Path) -> bool;

    /// Whether a file with this name holds users' data.
    fn has_user_data(&self, name: &[u8]) -> bool;

    /// Whether files are read even if their metadata is unchanged; `None` if the backup has no plan for its reads.
    fn reads_unchanged_files(&self) -> Option<bool>;

    /// Returns the file at `path`, if it consists of pages.
    fn paged_file(&self, path: &Path) -> Option<Box<dyn PagedFile + '_>>;
}

/// A file that a database rewrites page by page. Offsets are in bytes.
pub trait PagedFile: Debug + Send + Sync {
    /// Verifies the pages in `bytes`, which were read at `offset`. Bad pages are read again, and `bytes` then holds
    /// their latest content. A partial page at the end of the file is skipped.
    fn check(
        &self,
        fd: &OwnedFd,
        offset: u64,
        bytes: &mut [u8],
        result: &mut ChecksumResult,
    ) -> rustix::io::Result<()>;

    /// Records the bad pages in `bytes`, which cannot be read again.
    fn check_once(&self, offset: u64, bytes: &[u8]);

    /// Whether reading the [changed](Self::changed) pages is enough. `is_modified` is whether the file's modification
    /// time differs from that in the parent snapshot.
    fn has_known_changes(&self, is_modified: bool) -> bool;

    /// The mask of the pages that must be read in the segment at `offset`.
    fn changed(&self, offset: u64) -> u128;

    /// The mask of the pages of the segment at `offset` that the parent snapshot should already contain.
    fn audited(&self, offset: u64, pages: &[Page]) -> u128;

    /// Returns whether another stored segment should be fetched for the audit, and counts it.
    fn may_fetch(&self) -> bool;

    /// Compares the [audited](Self::audited) page `index` of the segment at `offset` with its stored version.
    fn compare(&self, offset: u64, index: usize, page: &Page, stored: &Page);
}

/// The result of verifying the page checksums of one file.
#[derive(Debug, Default)]
pub struct ChecksumResult {
    /// One message for each damaged page.
    pub problems: Vec<String>,
    /// Whether any page failed its checksum on the first read. The next backup must then read the file again.
    pub is_torn: bool,
}
