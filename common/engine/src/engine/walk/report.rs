//! Opens a directory, and reports the problems of its entries.

use crate::{
    engine::{
        inspect::attributes::FileAttributes, outcome::record_problem, shared::Shared, state::tree::Directory,
        stats::add,
    },
    selection::open_beneath,
};
use holdfast_core::limits::LISTED_PROBLEMS_MAX;
use holdfast_proto::v1::FileCount;
use holdfast_repo::Entry;
use rustix::fs::{OFlags, Stat};
use std::{
    ffi::OsStr,
    os::{
        fd::OwnedFd,
        unix::ffi::{OsStrExt as _, OsStringExt as _},
    },
    path::Path,
};

impl Directory {
    /// Opens the directory.
    pub fn open(&self, shared: &Shared) -> rustix::io::Result<OwnedFd> {
        let (root, path) = (&shared.settings.selection.roots[self.root], self.path());
        let flags = OFlags::RDONLY | OFlags::DIRECTORY;
        let open = |flags| open_beneath(&root.dir, &path, flags);
        shared.access_times.open(self.owner, flags, open)
    }

    /// Adds the attributes to an entry, and reports any that could not be read.
    pub fn add_attributes(
        &self,
        shared: &Shared,
        path: &Path,
        entry: Entry,
        stat: &Stat,
        attributes: FileAttributes,
    ) -> Entry {
        let (entry, problem) = attributes.into_entry(shared, entry, stat);
        if let Some(problem) = problem {
            self.report_problem(shared, path, &problem);
        }
        entry
    }

    /// Reports a path that is missing from the snapshot because it could not be read. It is always counted, and listed
    /// unless the list is full.
    pub fn report_omitted(&self, shared: &Shared, path: &Path, reason: &str) {
        add(&shared.omitted_count, 1);
        self.report_problem(shared, path, reason);
    }

    /// Reports a file that is stored although it changed while it was read.
    pub fn report_changed(&self, shared: &Shared, path: &Path) {
        add(&shared.stats.files_changing, 1);
        let (live, path) = (&shared.live, self.full_path(shared, path));
        match live.server_dirs.containing(&path) {
            Some(dir) => live.busy_server_dirs.add(dir),
            // `journalctl` reads the journals of systemd in any state.
            None if path.ends_with(b".journal") && path.windows(13).any(|part| part == b"/log/journal/") => {}
            None => live.changed.add(path),
        }
    }

    /// Reports the loss of `file_count` files that the previous backup contained.
    ///
    /// The loss is also recorded in `Shared::lost`. If the job walks the source again, that walk compares with the
    /// first walk instead of the previous backup, and would not detect the loss.
    pub fn report_lost(&self, shared: &Shared, path: &Path, file_count: u64, reason: &str) {
        self.count_files(shared, path, file_count, true);
        let mut lost = shared.lost.lock();
        if lost.len() < LISTED_PROBLEMS_MAX {
            lost.push((self.full_path(shared, path), reason.to_owned()));
        }
        drop(lost);
        self.report_problem(shared, path, reason);
    }

    /// Records the file count of a mount point or, with `is_lost`, of a directory that has lost its files. The two
    /// kinds are limited separately, so that mount points cannot displace losses.
    pub fn count_files(&self, shared: &Shared, path: &Path, files: u64, is_lost: bool) {
        let mut counts = shared.file_counts.lock();
        if counts.iter().filter(|count| count.is_lost == is_lost).count() < LISTED_PROBLEMS_MAX {
            counts.push(FileCount {
                path: self.full_path(shared, path).into(),
                files,
                is_lost,
            });
        }
    }

    /// Reports a problem with a path, without counting the path as missing from the snapshot.
    pub fn report_problem(&self, shared: &Shared, path: &Path, reason: &str) {
        let path = self.full_path(shared, path);
        record_problem(&shared.stats, &mut shared.problems.lock(), path, reason);
    }

    /// Converts a path relative to the root into the full path on this host.
    pub fn full_path(&self, shared: &Shared, path: &Path) -> Vec<u8> {
        let root = Path::new(OsStr::from_bytes(
            &shared.settings.selection.roots[self.root].path,
        ));
        let full = if path.as_os_str().is_empty() {
            root.to_owned()
        } else {
            root.join(path)
        };
        full.into_os_string().into_vec()
    }
}
