//! Uploads to a directory store: write a temporary file, sync it, rename it, then sync the directory.

use super::paths::Paths;
use crate::{
    Finished, ObjectName, StoreError, Upload,
    layout::{TMP, UPLOAD_PREFIX},
    step::Step,
};
use async_trait::async_trait;
use bytes::Bytes;
use rustix::fs::{CWD, RenameFlags};
use std::{
    fs::{self, File, OpenOptions},
    io,
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering},
};

/// Number of bytes buffered before a write, so that a blocking thread is not woken for every small frame.
const WRITE_BUFFER_BYTES: usize = 1024 * 1024;
const OPERATION: &str = "writing an object";

/// The temporary file of an upload, with blocking I/O. It is deleted on drop unless it was renamed.
struct TemporaryFile {
    paths: Arc<Paths>,
    path: PathBuf,
    file: File,
    is_renamed: bool,
}

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        if !self.is_renamed {
            // Best effort: leftovers are removed at the next start.
            let _ = fs::remove_file(&self.path);
        }
    }
}

pub(super) struct DirUpload {
    /// `None` after an error: such a file is never written or synced again.
    temporary: Option<TemporaryFile>,
    buffered: Vec<Bytes>,
    buffered_len: usize,
    root: PathBuf,
}

impl DirUpload {
    pub(super) fn begin(paths: Arc<Paths>) -> Result<Self, StoreError> {
        paths.check_writable()?;
        let number = paths.uploads.fetch_add(1, Ordering::Relaxed);
        let path = paths.root.join(TMP).join(format!("{UPLOAD_PREFIX}{number}"));
        let file = paths
            .step(Step::Begin, || {
                OpenOptions::new()
                    .write(true)
                    .create_new(true)
                    .mode(0o640)
                    .open(&path)
            })
            .map_err(|e| match e.kind() {
                io::ErrorKind::NotFound => {
                    StoreError::offline(&paths.root, format!("its {TMP} directory is missing"))
                }
                _ => StoreError::io(OPERATION, &path, e),
            })?;
        let root = paths.root.clone();
        let temporary = TemporaryFile {
            paths,
            path,
            file,
            is_renamed: false,
        };
        Ok(Self {
            temporary: Some(temporary),
            buffered: Vec::new(),
            buffered_len: 0,
            root,
        })
    }

    /// Runs blocking work on the temporary file. Any error deletes the file.
    async fn with_file<T: Send + 'static>(
        &mut self,
        work: impl FnOnce(&mut TemporaryFile) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let poisoned = StoreError::Poisoned {
            path: self.root.clone(),
        };
        let mut temporary = self.temporary.take().ok_or(poisoned)?;
        let task =
            tokio::task::spawn_blocking(move || work(&mut temporary).map(|output| (temporary, output)));
        let (temporary, output) = task.await.map_err(|_| StoreError::Worker(OPERATION))??;
        self.temporary = Some(temporary);
        Ok(output)
    }
}

#[async_trait]
impl Upload for DirUpload {
    async fn write(&mut self, bytes: Bytes) -> Result<(), StoreError> {
        self.buffered_len += bytes.len();
        self.buffered.push(bytes);
        if self.buffered_len < WRITE_BUFFER_BYTES {
            return Ok(());
        }
        let pieces = std::mem::take(&mut self.buffered);
        self.buffered_len = 0;
        self.with_file(move |temporary| temporary.write(&pieces)).await
    }

    async fn finish(mut self: Box<Self>, name: &ObjectName) -> Result<Finished, StoreError> {
        let pieces = std::mem::take(&mut self.buffered);
        let name = name.clone();
        self.with_file(move |temporary| {
            temporary.write(&pieces)?;
            temporary.finish(&name)
        })
        .await
    }

    async fn replace(mut self: Box<Self>, name: &ObjectName) -> Result<(), StoreError> {
        let pieces = std::mem::take(&mut self.buffered);
        let name = name.clone();
        self.with_file(move |temporary| {
            temporary.write(&pieces)?;
            temporary.replace(&name)
        })
        .await
    }

    async fn abort(mut self: Box<Self>) {
        if let Some(temporary) = self.temporary.take() {
            // Dropping deletes the file. If that fails, it is removed at the next start.
            let _ = tokio::task::spawn_blocking(move || drop(temporary)).await;
        }
    }
}

impl TemporaryFile {
    fn write(&mut self, pieces: &[Bytes]) -> Result<(), StoreError> {
        for piece in pieces {
            self.paths
                .step_write(&mut self.file, piece)
                .map_err(|e| StoreError::io(OPERATION, &self.path, e))?;
        }
        Ok(())
    }

    /// Syncs the data, then moves the file to its final path and returns that path. The result of the `rename`
    /// callback, whether it moved the file, is recorded in `is_renamed`.
    fn sync_and_rename(
        &mut self,
        name: &ObjectName,
        rename: impl FnOnce(&Path, &Path) -> io::Result<bool>,
    ) -> Result<PathBuf, StoreError> {
        self.paths
            .step(Step::Sync, || self.file.sync_data())
            .map_err(|e| StoreError::io("syncing an object", &self.path, e))?;
        self.paths.ensure_dir(name)?;
        self.paths.check_writable()?;
        let target = self.paths.file(name);
        self.is_renamed = self
            .paths
            .step(Step::Rename, || rename(&self.path, &target))
            .map_err(|e| StoreError::io("renaming an object", &target, e))?;
        Ok(target)
    }

    fn replace(&mut self, name: &ObjectName) -> Result<(), StoreError> {
        self.sync_and_rename(name, |from, to| {
            rustix::fs::rename(from, to)?;
            Ok(true)
        })?;
        self.paths.evict_descriptor(name);
        self.paths.sync(&self.paths.root.join(name.parent()))
    }

    fn finish(&mut self, name: &ObjectName) -> Result<Finished, StoreError> {
        let target = self.sync_and_rename(name, rename_new)?;
        let created = self.is_renamed;
        // Sync even if the object existed: its writer may have crashed before this step.
        let synced = self.paths.sync(&self.paths.root.join(name.parent()));
        if created && matches!(synced, Err(StoreError::NoSpace { .. })) {
            // The disk is full and the upload has not been acknowledged, so remove the object again.
            let _ = fs::remove_file(&target);
        }
        synced?;
        Ok(if created {
            Finished::Created
        } else {
            Finished::AlreadyThere
        })
    }
}

/// Renames the file unless the target exists. Returns whether it was renamed.
fn rename_new(from: &Path, to: &Path) -> io::Result<bool> {
    use rustix::io::Errno;
    match rustix::fs::renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE) {
        Ok(()) => Ok(true),
        Err(Errno::EXIST) => Ok(false),
        // Network and FUSE file systems may not support the flag. Checking first is enough, because the store's lock
        // makes this process the only writer and a name always has the same content.
        Err(Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP) => {
            if to.symlink_metadata().is_ok() {
                return Ok(false);
            }
            rustix::fs::rename(from, to)?;
            Ok(true)
        }
        Err(e) => Err(e.into()),
    }
}
