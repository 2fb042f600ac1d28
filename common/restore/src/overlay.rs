//! A writable directory whose large files are fetched from a snapshot on demand.
//!
//! The directory is mounted over itself. Below the mount, each *deferred* file is a sparse file of its final size, and a
//! *page map* records which of its pages are present. The mount reads the missing pages from the snapshot, and passes
//! everything else through. Once no page is missing, the directory needs no mount.
//!
//! These rules keep synced data intact after a crash:
//!
//! - A page is recorded as present only after the file has been synced.
//! - `fsync` returns only after the page map is durable, because a page that is recorded as missing is fetched again.
//! - A truncation or removal is durable before the page map records it, and is recorded before it returns. When the map
//!   is loaded, the size of each file takes precedence over it.
//! - After a failed sync or a failed cached write, the kernel may have discarded the unwritten pages. Nothing more is
//!   recorded then, and no file can be opened, read or synced, so that old content is never taken for new.
//!   The mount's user can be stopped before it sees the first of these refusals.

mod deferred_file;
mod filesystem;
mod fill;
mod nodes;
mod operations;
mod page_map;
mod replies;
mod set_attributes;
#[cfg(test)]
mod tests;

pub use deferred_file::{DeferredFile, Pages};
pub use filesystem::Writes;
pub use operations::{Arrival, Extras, Overlay};
pub use page_map::PageMap;

/// Splits a path into its directory and its name.
pub fn split(path: &[u8]) -> (&[u8], &[u8]) {
    match path.iter().rposition(|byte| *byte == b'/') {
        Some(slash) => (&path[..slash], &path[slash + 1..]),
        None => (b"", path),
    }
}
