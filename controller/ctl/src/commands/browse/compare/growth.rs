//! Finds the files and directories whose size changed most between two snapshots. The memory that it needs does not
//! depend on the number of differences.

use crate::output::{self, columns};
use holdfast_core::Result;
use holdfast_repo::{Entry, EntryKind};
use holdfast_restore::{Difference, Snapshot, compare, shown};
use parking_lot::Mutex;
use serde::Serialize;
use std::{ops::ControlFlow, sync::Arc};

/// Maximum number of files and directories that are listed. The help of `diff --sizes` states it.
const LARGEST_MAX: usize = 50;

/// The changes of size between two snapshots, before compression and deduplication.
#[derive(Default)]
pub(crate) struct Growth {
    /// The largest increases and decreases, largest first.
    pub largest: Vec<GrowthRow>,
    /// The change of the total size, in bytes.
    pub total: i64,
    /// The number of paths that differ in any way.
    pub differences: usize,
    /// The directories that contain the last file, outermost first.
    open: Vec<Directory>,
}

/// A file or directory whose size changed.
#[derive(Serialize)]
pub(crate) struct GrowthRow {
    pub path: String,
    /// The raw path in hex, if `path` does not represent it exactly.
    #[serde(skip_serializing_if = "Option::is_none")]
    path_hex: Option<String>,
    #[serde(skip)]
    pub raw_path: Vec<u8>,
    /// `file` or `directory`.
    #[serde(rename = "type")]
    pub kind: &'static str,
    /// In bytes; negative if it shrank.
    pub growth: i64,
    /// The number of files whose size changed.
    pub files: u64,
}

columns! {
    row: GrowthRow, list = "GrowthList", name = row.path;

    "GROWTH" => signed(row.growth),
    "TYPE" => row.kind,
    "FILES" => row.files,
    "PATH" => row.path,
}

pub(crate) async fn measure(before: &Snapshot, after: &Snapshot) -> Result<Growth> {
    let growth = Arc::new(Mutex::new(Growth::default()));
    // The walk runs on another thread. The weak reference stops it if the caller is cancelled.
    let shared = Arc::downgrade(&growth);
    let visit = move |difference: Difference| {
        let Some(growth) = shared.upgrade() else {
            return ControlFlow::Break(());
        };
        growth.lock().add(&difference);
        ControlFlow::Continue(())
    };
    compare(before, after, visit).await?;
    let mut found = std::mem::take(&mut *growth.lock());
    found.close_outside(b"");
    Ok(found)
}

/// Formats a change of size, such as `+1.5 KiB`.
pub(crate) fn signed(growth: i64) -> String {
    let sign = if growth < 0 { '-' } else { '+' };
    format!("{sign}{}", output::bytes(growth.unsigned_abs()))
}

/// The sums of a directory whose differences are still being reported.
#[derive(Default)]
struct Directory {
    /// The path with a final slash.
    prefix: Vec<u8>,
    growth: i64,
    files: u64,
    /// The number of its own entries in which a size changed.
    entries: u64,
}

impl Growth {
    /// Sums up the files, because a directory whose own attributes are unchanged is not reported as a difference.
    fn add(&mut self, difference: &Difference) {
        let size = |entry: &Entry| match entry.kind {
            EntryKind::File { size, .. } => i64::try_from(size).unwrap_or(i64::MAX),
            _ => 0,
        };
        self.differences += 1;
        match difference {
            Difference::Added(added) => self.add_file(&added.path, size(&added.entry)),
            Difference::Removed(removed) => self.add_file(&removed.path, -size(&removed.entry)),
            Difference::Changed {
                path, before, after, ..
            } => self.add_file(path, size(after) - size(before)),
        }
    }

    /// Files must be added depth first.
    fn add_file(&mut self, path: &[u8], growth: i64) {
        if growth == 0 {
            return;
        }
        self.close_outside(path);
        let opened_len = self.open.last().map_or(0, |directory| directory.prefix.len());
        let slashes = (opened_len..path.len()).filter(|&at| path[at] == b'/');
        self.open.extend(slashes.map(|at| Directory {
            prefix: path[..=at].to_vec(),
            ..Directory::default()
        }));
        self.total = self.total.saturating_add(growth);
        self.add_to_parent(growth, 1);
        self.rank(path, "file", growth, 1);
    }

    /// Ranks the open directories that do not contain `path`.
    fn close_outside(&mut self, path: &[u8]) {
        while let Some(closed) = self.open.pop_if(|directory| !path.starts_with(&directory.prefix)) {
            self.add_to_parent(closed.growth, closed.files);
            // With one changed entry, the directory's row would only repeat that entry's row.
            if closed.entries > 1 && closed.growth != 0 {
                // Remove the final slash, except from the root directory.
                let len = (closed.prefix.len() - 1).max(1);
                self.rank(&closed.prefix[..len], "directory", closed.growth, closed.files);
            }
        }
    }

    fn add_to_parent(&mut self, growth: i64, files: u64) {
        if let Some(parent) = self.open.last_mut() {
            parent.growth = parent.growth.saturating_add(growth);
            parent.files += files;
            parent.entries += 1;
        }
    }

    fn rank(&mut self, path: &[u8], kind: &'static str, growth: i64, files: u64) {
        let is_larger = |row: &GrowthRow| row.growth.unsigned_abs() >= growth.unsigned_abs();
        let place = self.largest.partition_point(is_larger);
        if place < LARGEST_MAX {
            let row = GrowthRow {
                path: shown(path),
                path_hex: output::path_hex(path),
                raw_path: path.to_vec(),
                kind,
                growth,
                files,
            };
            self.largest.insert(place, row);
            self.largest.truncate(LARGEST_MAX);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows(growth: &Growth) -> Vec<(&str, i64, u64)> {
        let rows = growth.largest.iter();
        rows.map(|row| (row.path.as_str(), row.growth, row.files))
            .collect()
    }

    #[test]
    fn directories_sum_up_their_files_and_do_not_repeat_a_single_entry() {
        let mut growth = Growth::default();
        for (path, change) in [
            ("/srv/a/deep/x", 30),
            ("/srv/a/deep/y", 20),
            ("/srv/ab/new", 7),
            ("/srv/ab/old", -7),
            ("/srv/removed", -40),
            ("/srv/touched", 0),
            ("/top", 1),
        ] {
            growth.add_file(path.as_bytes(), change);
        }
        growth.close_outside(b"");
        let expected = [
            ("/srv/a/deep", 50, 2),
            ("/srv/removed", -40, 1),
            ("/srv/a/deep/x", 30, 1),
            ("/srv/a/deep/y", 20, 1),
            ("/", 11, 6),
            ("/srv", 10, 5),
            ("/srv/ab/new", 7, 1),
            ("/srv/ab/old", -7, 1),
            ("/top", 1, 1),
        ];
        assert_eq!(rows(&growth), expected);
        assert_eq!(growth.total, 11);
    }

    #[test]
    fn many_small_files_are_found_as_their_directory_in_bounded_memory() {
        let mut growth = Growth::default();
        for number in 0..10_000 {
            growth.add_file(format!("/cache/{number}/file").as_bytes(), 2);
            assert!(growth.largest.len() <= LARGEST_MAX && growth.open.len() <= 3);
        }
        growth.close_outside(b"");
        assert_eq!(rows(&growth)[0], ("/cache", 20_000, 10_000));
    }

    #[test]
    fn changes_have_a_sign() {
        assert_eq!([1536, 0, -5].map(signed), ["+1.5 KiB", "+0 B", "-5 B"]);
    }
}
