//! A large file that several workers write in parallel, each its own *region* (a range of bytes). The `rewrite` module
//! opens such files and reuses existing content.

use super::{direct::FileWriter, sparse::data_ranges};
use crate::{
    RestoreError, Result,
    bounds::REWRITE_MIN,
    files::{content::existing::ExistingFile, dir::Dir, metadata::attributes::Attributes},
    path::shown,
};
use holdfast_core::{ErrorKind, HasKind as _};
use holdfast_repo::Entry;
use parking_lot::Mutex;
use rustix::fs::{self, Timespec, Timestamps, UTIME_OMIT};
use std::{
    os::fd::{AsFd, OwnedFd},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::AcqRel, Ordering::Relaxed},
    },
};

/// A file that is being written in regions. When the last reference is dropped, the file is committed if every byte was
/// written, and removed otherwise. Two kinds of incomplete file are kept: a large file of an interrupted in-place
/// restore, and a file that is overwritten in place.
pub(crate) struct BigFile {
    pub(super) file: OwnedFd,
    pub(super) dir: Arc<Dir>,
    pub(super) name: Vec<u8>,
    pub(super) reusable: ReusableFiles,
    /// Whether overwriting of the existing file has started.
    pub(super) is_modified: Mutex<bool>,
    writer: FileWriter,
    temporary_name: Option<Vec<u8>>,
    attributes: Attributes,
    size: u64,
    /// Whether blocks of zeros are skipped. A new file is extended to its final size first, so it already reads as
    /// zeros.
    skips_zeros: bool,
    /// The number of bytes that are done: written, or already correct.
    written: AtomicU64,
    failed: AtomicBool,
}

impl BigFile {
    pub(super) fn new(
        dir: &Arc<Dir>,
        entry: &Entry,
        file: OwnedFd,
        temporary_name: Option<Vec<u8>>,
        reusable: ReusableFiles,
    ) -> Self {
        let attributes = Attributes::from(entry);
        attributes.prepare(file.as_fd());
        let is_new_file = reusable.overwritten.is_none();
        let skips_zeros = entry.is_sparse && is_new_file;
        Self {
            writer: FileWriter::new(file.as_fd(), is_new_file && !skips_zeros, entry.size()),
            file,
            dir: Arc::clone(dir),
            name: entry.name.clone(),
            reusable,
            is_modified: Mutex::new(false),
            temporary_name,
            attributes,
            size: entry.size(),
            skips_zeros,
            written: AtomicU64::new(0),
            failed: AtomicBool::new(false),
        }
    }

    /// Extends a new file to its final size. If that fails, the file is removed on drop.
    pub(super) fn with_final_size(self) -> Result<Arc<Self>> {
        if let Err(errno) = rustix::fs::ftruncate(&self.file, self.size) {
            self.failed.store(true, Relaxed);
            return Err(self.dir.entry_error("resize", &self.name, errno));
        }
        Ok(Arc::new(self))
    }

    /// Whether the file has a temporary name until it is complete.
    pub(super) fn has_temporary_name(&self) -> bool {
        self.temporary_name.is_some()
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.failed.load(Relaxed)
    }

    /// Writes content at `offset`. Regions do not overlap.
    pub(super) fn write(&self, offset: u64, bytes: &[u8]) -> Result<()> {
        if self.skips_zeros {
            for range in data_ranges(offset, bytes) {
                self.write_at(offset + range.start as u64, &bytes[range])?;
            }
        } else {
            self.write_at(offset, bytes)?;
        }
        self.count_done(bytes.len() as u64);
        Ok(())
    }

    /// Writes an aligned buffer that [`super::direct::Staging`] has collected.
    pub(super) fn write_staged(&self, offset: u64, bytes: &[u8]) -> Result<()> {
        self.writer
            .write_aligned(self.file.as_fd(), offset, bytes)
            .map_err(|errno| self.dir.entry_error("write", &self.name, errno))?;
        self.count_done(bytes.len() as u64);
        Ok(())
    }

    /// Whether content should be collected for [`Self::write_staged`].
    pub(super) fn is_direct(&self) -> bool {
        self.writer.is_direct()
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> Result<()> {
        self.writer
            .write(self.file.as_fd(), offset, bytes)
            .map_err(|errno| self.dir.entry_error("write", &self.name, errno))
    }

    /// Counts a range as done. It was either written or needs no write, because the file already has its final size.
    pub(crate) fn count_done(&self, len: u64) {
        self.written.fetch_add(len, AcqRel);
        self.dir.target.counts.bytes.fetch_add(len, Relaxed);
        self.dir.target.progress.add_bytes(len);
    }

    /// Records why the file cannot be completed. Only the first such error of a file is reported. Returns the error if
    /// it aborts the whole restore.
    pub fn fail(&self, error: RestoreError) -> Result<()> {
        if self.has_temporary_name() && error.kind() == ErrorKind::NoSpace {
            // Do not let a hidden temporary file keep the disk full.
            self.failed.store(true, Relaxed);
        }
        // An error that aborts the entire restore does not mark this file as failed, so it can be resumed later.
        if error.is_local() && self.failed.swap(true, AcqRel) {
            return Ok(());
        }
        self.dir.report_or_abort(&self.name, error)
    }

    /// Sets the attributes of the fully written file, and gives it its final name.
    fn complete(&self) -> Result<()> {
        if let Some(existing) = &self.reusable.overwritten
            && !self.has_temporary_name()
        {
            let is_modified = *self.is_modified.lock();
            if !is_modified && existing.has_attributes(&self.attributes, &self.dir.target) {
                self.dir.remove_side_files(&self.name);
                return Ok(());
            }
            if is_modified {
                // Sync the content first, so that the final modification time never reaches the disk before it.
                rustix::fs::fdatasync(&self.file)
                    .map_err(|errno| self.dir.entry_error("sync", &self.name, errno))?;
            }
        }
        self.dir
            .set_attributes(self.file.as_fd(), &self.name, &self.attributes)?;
        if self.has_temporary_name() && self.dir.replaces(&self.name) {
            rustix::fs::fsync(&self.file).map_err(|errno| self.dir.entry_error("sync", &self.name, errno))?;
        }
        self.dir.commit(
            self.file.as_fd(),
            self.temporary_name.as_deref(),
            &self.name,
            &self.attributes,
        )
    }

    /// Keeps or removes an incomplete file.
    fn abandon(&self) {
        let shown = shown(&self.dir.path.path_of(&self.name));
        // Keep a file that was overwritten in place or is resumable. The next in-place restore reuses its correct
        // segments.
        let target = &self.dir.target;
        let is_overwritten_in_place = self.is_rewritten() && !self.has_temporary_name();
        let is_temporary_database_file = target.is_database_cluster && self.has_temporary_name();
        let is_resumable = target.reuses_existing
            && self.size > REWRITE_MIN
            && !self.has_failed()
            && !is_temporary_database_file;
        if is_overwritten_in_place || is_resumable {
            tracing::debug!(path = %shown, "keeping an incomplete file for the next in-place restore to complete");
            // An existing file that was not changed keeps its modification time.
            if !self.is_rewritten() || *self.is_modified.lock() {
                let _ = self.mark_unfinished();
            }
        } else {
            tracing::debug!(path = %shown, "removing an incomplete file");
            self.dir
                .remove(self.temporary_name.as_deref().unwrap_or(&self.name));
        }
    }
}

impl Drop for BigFile {
    fn drop(&mut self) {
        let target = &self.dir.target;
        let written = *self.written.get_mut();
        if written == self.size && !self.has_failed() {
            match self.complete() {
                Ok(()) => {
                    target.counts.files.fetch_add(1, Relaxed);
                    target.progress.add_files(1);
                    return;
                }
                Err(error) => {
                    self.failed.store(true, Relaxed);
                    target.problems.add(self.dir.path.path_of(&self.name), &error);
                }
            }
        }
        target.counts.bytes.fetch_sub(written, Relaxed);
        self.abandon();
        if let Some(key) = self.attributes.link {
            self.dir.links.record_failed(key);
        }
    }
}

/// The existing files whose content can be reused.
#[derive(Default)]
pub(super) struct ReusableFiles {
    /// The file that is being written, if it already existed.
    pub(super) overwritten: Option<ExistingFile>,
    /// Another file that will be replaced. Its matching segments are copied.
    pub(super) replaced: Option<ExistingFile>,
}

impl BigFile {
    /// Sets the modification time to 1970. A later write advances it again, but never to the snapshot's time.
    pub(super) fn mark_unfinished(&self) -> rustix::io::Result<()> {
        let time = |tv_nsec| Timespec { tv_sec: 0, tv_nsec };
        let times = Timestamps {
            last_access: time(UTIME_OMIT),
            last_modification: time(0),
        };
        fs::futimens(&self.file, &times)
    }

    /// Whether the file already existed and is being overwritten.
    pub(crate) fn is_rewritten(&self) -> bool {
        self.reusable.overwritten.is_some()
    }
}
