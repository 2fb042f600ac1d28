//! A large file that several workers write in parallel.

use super::{direct::Writing, rewrite::Earlier, sparse::data_ranges};
use crate::{
    RestoreError, Result,
    bounds::REWRITE_MIN,
    files::{dir::Dir, metadata::attributes::Attributes},
    path::shown,
};
use holdfast_core::{ErrorKind, HasKind as _};
use holdfast_repo::Entry;
use parking_lot::Mutex;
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
    pub(super) earlier: Earlier,
    /// Whether overwriting of the existing file has started.
    pub(super) begun: Mutex<bool>,
    writing: Writing,
    temporary: Option<Vec<u8>>,
    attributes: Attributes,
    size: u64,
    /// Whether blocks of zeros are skipped. The file was extended to its final size, so it already reads as zeros.
    leaves_zeros_out: bool,
    written: AtomicU64,
    failed: AtomicBool,
}

impl BigFile {
    pub(super) fn new(
        dir: &Arc<Dir>,
        entry: &Entry,
        file: OwnedFd,
        temporary_name: Option<Vec<u8>>,
        reusable: Earlier,
    ) -> Self {
        let attributes = Attributes::from(entry);
        attributes.prepare(file.as_fd());
        let is_fresh = reusable.itself.is_none();
        let skips_zeros = entry.is_sparse && is_fresh;
        Self {
            writing: Writing::new(file.as_fd(), is_fresh && !skips_zeros, entry.size()),
            file,
            dir: Arc::clone(dir),
            name: entry.name.clone(),
            earlier: reusable,
            begun: Mutex::new(false),
            temporary: temporary_name,
            attributes,
            size: entry.size(),
            leaves_zeros_out: skips_zeros,
            written: AtomicU64::new(0),
            failed: AtomicBool::new(false),
        }
    }

    /// Extends a new file to its final size. If that fails, the file is removed on drop.
    pub(super) fn sized(self) -> Result<Arc<Self>> {
        if let Err(errno) = rustix::fs::ftruncate(&self.file, self.size) {
            self.failed.store(true, Relaxed);
            return Err(self.dir.failed("resize", &self.name, errno));
        }
        Ok(Arc::new(self))
    }

    /// Whether the file has a temporary name until it is complete.
    pub(super) fn is_beside(&self) -> bool {
        self.temporary.is_some()
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.failed.load(Relaxed)
    }

    /// Writes content at `offset`. Regions do not overlap.
    pub(super) fn write(&self, offset: u64, bytes: &[u8]) -> Result<()> {
        if self.leaves_zeros_out {
            for range in data_ranges(offset, bytes) {
                self.write_at(offset + range.start as u64, &bytes[range])?;
            }
        } else {
            self.write_at(offset, bytes)?;
        }
        self.count(bytes.len());
        Ok(())
    }

    /// Writes an aligned buffer that [`super::direct::Staging`] has collected.
    pub(super) fn write_staged(&self, offset: u64, bytes: &[u8]) -> Result<()> {
        self.writing
            .write_aligned(self.file.as_fd(), offset, bytes)
            .map_err(|errno| self.dir.failed("write", &self.name, errno))?;
        self.count(bytes.len());
        Ok(())
    }

    /// Whether content should be collected for [`Self::write_staged`].
    pub(super) fn is_direct(&self) -> bool {
        self.writing.is_direct()
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> Result<()> {
        self.writing
            .write(self.file.as_fd(), offset, bytes)
            .map_err(|errno| self.dir.failed("write", &self.name, errno))
    }

    fn count(&self, bytes: usize) {
        let len = bytes as u64;
        self.written.fetch_add(len, AcqRel);
        self.dir.target.counts.bytes.fetch_add(len, Relaxed);
        self.dir.target.progress.add_bytes(len);
    }

    /// Counts a range as done without writing it. The file already has its final size.
    pub(crate) fn skip(&self, len: u64) {
        self.written.fetch_add(len, AcqRel);
        self.dir.target.counts.bytes.fetch_add(len, Relaxed);
        self.dir.target.progress.add_bytes(len);
    }

    /// Records why the file cannot be completed, at most once. Returns the error if the restore cannot continue.
    pub(crate) fn fail(&self, error: RestoreError) -> Result<()> {
        if self.is_beside() && error.kind() == ErrorKind::NoSpace {
            // Do not let a hidden temporary file keep the disk full.
            self.failed.store(true, Relaxed);
        }
        // An error that aborts the entire restore does not mark this file as failed, so it can be resumed later.
        if error.is_local() && self.failed.swap(true, AcqRel) {
            return Ok(());
        }
        self.dir.problem(&self.name, error)
    }

    fn complete(&self) -> Result<()> {
        if let Some(existing) = self.earlier.itself.as_ref().filter(|_| !self.is_beside()) {
            let is_modified = *self.begun.lock();
            if !is_modified && existing.has(&self.attributes, &self.dir.target) {
                return Ok(());
            }
            if is_modified {
                // Sync the content first, so that the final modification time never reaches the disk before it.
                rustix::fs::fdatasync(&self.file)
                    .map_err(|errno| self.dir.failed("sync", &self.name, errno))?;
            }
        }
        self.dir
            .set_attributes(self.file.as_fd(), &self.name, &self.attributes)?;
        if self.is_beside() && self.dir.replaces(&self.name) {
            rustix::fs::fsync(&self.file).map_err(|errno| self.dir.failed("sync", &self.name, errno))?;
        }
        self.dir.commit(
            self.file.as_fd(),
            self.temporary.as_deref(),
            &self.name,
            &self.attributes,
        )
    }

    /// Keeps or removes an incomplete file.
    fn give_up(&self) {
        let shown = shown(&self.dir.path.path_of(&self.name));
        // Keep a file that was overwritten in place or is resumable. The next in-place restore reuses its correct
        // segments.
        let resumable =
            self.dir.target.rewrite && !(self.has_failed() || self.dir.target.is_cluster && self.is_beside());
        if (self.is_rewritten() && !self.is_beside()) || (resumable && self.size > REWRITE_MIN) {
            tracing::debug!(path = %shown, "keeping an incomplete file for the next in-place restore to complete");
            if !self.is_rewritten() || *self.begun.lock() {
                let _ = self.unfinished();
            }
        } else {
            tracing::debug!(path = %shown, "removing an incomplete file");
            self.dir.remove(self.temporary.as_deref().unwrap_or(&self.name));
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
        self.give_up();
        if let Some(key) = self.attributes.link {
            target.links.failed(key);
        }
    }
}
