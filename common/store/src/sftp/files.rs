//! File operations on an SFTP session. Independent requests are sent together, so that latency does not limit
//! throughput. A request that depends on another waits for its response, because a server may reorder requests.

use super::{
    handles::{HANDLES_MAX, Permit},
    session::{Failure, Outcome, Session},
};
use bytes::Bytes;
use futures::{
    StreamExt as _, TryStreamExt as _,
    future::{join, try_join_all},
    stream,
};
use openssh_sftp_client_lowlevel::{
    CreateFlags, Data, FileAttrs, FileType, HandleOwned, NameEntry, OpenOptions, SftpErrorKind, Statvfs,
};
use std::{
    borrow::Cow,
    path::{Path, PathBuf},
    sync::Arc,
};

/// Bytes per read or write request. The protocol requires every server to accept this size.
const BLOCK_LEN: usize = 32 * 1024;
/// Pending requests per transfer. Together they fill the 2 MiB window of an SSH channel.
const BLOCKS_IN_FLIGHT: usize = 64;
/// Maximum number of entries that are read from one directory.
const ENTRIES_MAX: usize = 10_000_000;
/// Initial and maximum number of pending requests for a directory's entries. OpenSSH returns 100 entries for each.
const ENTRY_REQUESTS_MIN: usize = 4;
const ENTRY_REQUESTS_MAX: usize = 32;
/// Maximum number of attempts to open a file. Each refusal lowers the number of open files.
const OPEN_ATTEMPTS_MAX: usize = HANDLES_MAX;

/// An entry of a directory.
pub(super) struct Entry {
    pub name: String,
    pub is_dir: bool,
    /// The length, if the entry is a regular file.
    pub file_len: Option<u64>,
    /// The modification time, in seconds since 1970.
    pub modified: Option<u32>,
}

/// An open file or directory on the server. Dropping it closes it without waiting.
pub(super) struct RemoteFile {
    session: Arc<Session>,
    handle: HandleOwned,
    /// `None` once the file is being closed.
    permit: Option<Permit>,
}

/// The path of a temporary file. Dropping it removes the file without waiting, so that a cancelled upload leaves nothing.
pub(super) struct TemporaryPath<'s> {
    pub session: &'s Session,
    pub path: PathBuf,
    /// Set once the file is known not to exist.
    pub is_gone: bool,
}

impl Drop for TemporaryPath<'_> {
    fn drop(&mut self) {
        if !self.is_gone {
            let path = Cow::Borrowed(&*self.path);
            // If this fails, the file is removed later as a stale upload.
            let _ = self
                .session
                .send(|requests, id| requests.send_remove_request(id, path));
        }
    }
}

#[derive(Clone, Copy)]
enum OpenMode {
    Read,
    Create,
    List,
}

impl Session {
    pub async fn open(self: &Arc<Self>, path: &Path) -> Outcome<RemoteFile> {
        self.open_as(path, OpenMode::Read).await
    }

    /// Creates a file that must not exist yet.
    pub async fn create(self: &Arc<Self>, path: &Path) -> Outcome<RemoteFile> {
        self.open_as(path, OpenMode::Create).await
    }

    async fn open_as(self: &Arc<Self>, path: &Path, mode: OpenMode) -> Outcome<RemoteFile> {
        let mut attempts = 0;
        loop {
            let permit = self.watch(self.handles.acquire()).await?;
            let response = self.send(|requests, id| {
                let path = Cow::Borrowed(path);
                let options = OpenOptions::new();
                let sent = match mode {
                    OpenMode::List => requests.send_opendir_request(id, path),
                    OpenMode::Read => requests.send_open_file_request(id, options.read(true).open(path)),
                    OpenMode::Create => {
                        let request = options
                            .write(true)
                            .create(path, CreateFlags::Excl, FileAttrs::new());
                        requests.send_open_file_request(id, request)
                    }
                };
                Ok(sent?.wait())
            })?;
            // A separate task receives the handle, so that it is closed even if the caller is cancelled.
            let session = Arc::clone(self);
            let task = tokio::spawn(async move {
                let opened = session.receive(response).await;
                match opened {
                    Ok(handle) => Ok(RemoteFile {
                        session,
                        handle,
                        permit: Some(permit),
                    }),
                    Err(failure) => Err((failure, permit)),
                }
            });
            let (failure, permit) = match task.await.map_err(|error| self.fail(error.to_string()))? {
                Ok(file) => {
                    self.handles.note_success();
                    return Ok(file);
                }
                Err(refusal) => refusal,
            };
            attempts += 1;
            let may_lack_handles = matches!(failure, Failure::Refused(SftpErrorKind::Failure, _))
                && self.handles.note_refusal(permit);
            if !may_lack_handles || attempts == OPEN_ATTEMPTS_MAX {
                return Err(failure);
            }
        }
    }

    /// Returns the length of a regular file, or `None` if there is none at this path.
    pub async fn file_len(&self, path: &Path) -> Outcome<Option<u64>> {
        let stat = self.call(|requests, id| Ok(requests.send_lstat_request(id, path.into())?.wait()));
        match optional(stat.await)? {
            Some(attributes) => self.regular_len(&attributes),
            None => Ok(None),
        }
    }

    pub async fn is_dir(&self, path: &Path) -> Outcome<bool> {
        let stat = self.call(|requests, id| Ok(requests.send_stat_request(id, path.into())?.wait()));
        let file_type = optional(stat.await)?.and_then(|attributes| attributes.get_filetype());
        Ok(file_type == Some(FileType::Directory))
    }

    /// Fails if the server omits attributes, because the file would otherwise appear to be missing.
    fn regular_len(&self, attributes: &FileAttrs) -> Outcome<Option<u64>> {
        match (attributes.get_filetype(), attributes.get_size()) {
            (Some(FileType::RegularFile), Some(len)) => Ok(Some(len)),
            (Some(FileType::RegularFile) | None, _) => Err(self.fail("the server omits file types or sizes")),
            _ => Ok(None),
        }
    }

    /// Returns the entries of a directory, sorted by name. A missing directory counts as empty.
    pub async fn entries(self: &Arc<Self>, path: &Path) -> Outcome<Vec<Entry>> {
        let Some(dir) = optional(self.open_as(path, OpenMode::List).await)? else {
            return Ok(Vec::new());
        };
        let mut entries: Vec<Entry> = Vec::new();
        let mut count = 0;
        let mut requests = ENTRY_REQUESTS_MIN;
        while count <= ENTRIES_MAX {
            // The batches may arrive in any order, so those after an empty one count too.
            let batches = try_join_all((0..requests).map(|_| dir.read_entries())).await?;
            let is_finished = batches.iter().any(|batch| batch.is_empty());
            for entry in batches.into_iter().flatten() {
                count += 1;
                let name = entry.filename.to_string_lossy().into_owned();
                if matches!(name.as_str(), "" | "." | "..") || name.contains('/') {
                    continue;
                }
                entries.push(Entry {
                    name,
                    is_dir: entry.attrs.get_filetype() == Some(FileType::Directory),
                    file_len: self.regular_len(&entry.attrs)?,
                    modified: entry.attrs.get_time().map(|(_, modified)| modified.into_raw()),
                });
            }
            if is_finished {
                entries.sort_unstable_by(|a, b| a.name.cmp(&b.name));
                entries.dedup_by(|a, b| a.name == b.name);
                return Ok(entries);
            }
            requests = ENTRY_REQUESTS_MAX.min(requests * 2);
        }
        Err(self.fail("a directory listing does not end"))
    }

    /// Creates a directory unless it exists.
    pub async fn ensure_dir(&self, path: &Path) -> Outcome<()> {
        let created = self.call(|requests, id| {
            Ok(requests
                .send_mkdir_request(id, path.into(), FileAttrs::new())?
                .wait())
        });
        let (created, found) = join(created, self.is_dir(path)).await;
        let was_found = found.unwrap_or(false);
        match created {
            // Another upload may have created it between the two requests.
            Err(Failure::Refused(..)) if was_found || self.is_dir(path).await? => Ok(()),
            outcome => outcome,
        }
    }

    /// Makes a directory's entries durable, if the server has a way to do so.
    pub async fn sync_dir(self: &Arc<Self>, path: &Path) -> Outcome<()> {
        let dir = match self.open(path).await {
            // ProFTPD opens no directory as a file. A directory that can be listed is not refused for its permissions.
            Err(Failure::Refused(SftpErrorKind::PermDenied, _)) => {
                return self.open_as(path, OpenMode::List).await.map(drop);
            }
            dir => dir?,
        };
        match dir.sync().await {
            // These stand for `EINVAL` and `ENOSYS`: the server's file system cannot sync directories (fsync(2)).
            Err(Failure::Refused(SftpErrorKind::BadMessage | SftpErrorKind::OpUnsupported, _)) => Ok(()),
            outcome => outcome,
        }
    }

    /// Like [`Self::sync_dir`], for several directories at once.
    pub async fn sync_dirs(self: &Arc<Self>, paths: &[PathBuf]) -> Outcome<()> {
        let mut syncs = Vec::new();
        for path in paths {
            syncs.push(self.sync_dir(path));
        }
        try_join_all(syncs).await.map(drop)
    }

    pub async fn remove(&self, path: &Path) -> Outcome<()> {
        self.call(|requests, id| Ok(requests.send_remove_request(id, path.into())?.wait()))
            .await
    }

    pub async fn remove_dir(&self, path: &Path) -> Outcome<()> {
        self.call(|requests, id| Ok(requests.send_rmdir_request(id, path.into())?.wait()))
            .await
    }

    /// Renames a file. If `to` exists, it is replaced atomically if `replaces` is set; otherwise the request fails.
    pub async fn rename(&self, from: &Path, to: &Path, replaces: bool) -> Outcome<()> {
        self.call(|requests, id| {
            let sent = if replaces {
                requests.send_posix_rename_request(id, from.into(), to.into())
            } else {
                requests.send_rename_request(id, from.into(), to.into())
            };
            Ok(sent?.wait())
        })
        .await
    }

    pub async fn statvfs(&self, path: &Path) -> Outcome<Statvfs> {
        self.call(|requests, id| Ok(requests.send_statvfs_request(id, path.into())?.wait()))
            .await
    }
}

impl RemoteFile {
    /// Reads `len` bytes at `offset`, or fewer if the file ends before that.
    pub async fn read(&self, offset: u64, len: usize) -> Outcome<Vec<u8>> {
        let starts = stream::iter((0..len).step_by(BLOCK_LEN));
        let mut blocks = starts
            .map(|start| self.read_block(offset + start as u64, BLOCK_LEN.min(len - start)))
            .buffered(BLOCKS_IN_FLIGHT);
        let mut body = Vec::with_capacity(len);
        while let Some(block) = blocks.try_next().await? {
            body.extend_from_slice(&block);
            if block.len() < BLOCK_LEN {
                break;
            }
        }
        Ok(body)
    }

    /// Reads the first `max` bytes. The file's length is requested too, which saves a request for its end.
    pub async fn read_start(&self, max: usize) -> Outcome<Vec<u8>> {
        let stat = self.session.call(|requests, id| {
            let handle = Cow::Borrowed(&*self.handle);
            Ok(requests.send_fstat_request(id, handle)?.wait())
        });
        let (attributes, first) = join(stat, self.read_some(0, max.clamp(1, BLOCK_LEN))).await;
        let file_len = attributes.ok().and_then(|attributes| attributes.get_size());
        let mut body = first?;
        body.truncate(max);
        if !body.is_empty() && file_len != Some(body.len() as u64) {
            let rest = self.read(body.len() as u64, max - body.len()).await?;
            body.extend_from_slice(&rest);
        }
        Ok(body)
    }

    /// A server may return less than was requested, so the rest is requested again.
    async fn read_block(&self, offset: u64, len: usize) -> Outcome<Vec<u8>> {
        let mut block = self.read_some(offset, len).await?;
        while (1..len).contains(&block.len()) {
            let rest = self
                .read_some(offset + block.len() as u64, len - block.len())
                .await?;
            if rest.is_empty() {
                break;
            }
            block.extend_from_slice(&rest);
        }
        Ok(block)
    }

    /// Reads up to `len` bytes with one request. The result is empty at the end of the file.
    async fn read_some(&self, offset: u64, len: usize) -> Outcome<Vec<u8>> {
        let read = self.session.call(|requests, id| {
            let handle = Cow::Borrowed(&*self.handle);
            Ok(requests
                .send_read_request(id, handle, offset, len as u32, None)?
                .wait())
        });
        match read.await? {
            Data::Eof => Ok(Vec::new()),
            Data::AllocatedBox(data) if (1..=len).contains(&data.len()) => Ok(data.into_vec()),
            _ => Err(self.session.fail("the server returned a block of the wrong size")),
        }
    }

    /// Reads some entries of a directory. The result is empty at its end.
    async fn read_entries(&self) -> Outcome<Box<[NameEntry]>> {
        let handle = Cow::Borrowed(&*self.handle);
        self.session
            .call(|requests, id| Ok(requests.send_readdir_request(id, handle)?.wait()))
            .await
    }

    /// Writes the file's whole content, syncs it and closes the file.
    pub async fn write_durably(mut self, body: &Bytes) -> Outcome<()> {
        stream::iter((0..body.len()).step_by(BLOCK_LEN))
            .map(|start| self.write_block(start as u64, body.slice(start..body.len().min(start + BLOCK_LEN))))
            .buffered(BLOCKS_IN_FLIGHT)
            .try_collect::<()>()
            .await?;
        self.sync().await?;
        let _permit = self.permit.take();
        let handle = Cow::Borrowed(&*self.handle);
        self.session
            .call(|requests, id| Ok(requests.send_close_request(id, handle)?.wait()))
            .await
    }

    async fn write_block(&self, offset: u64, block: Bytes) -> Outcome<()> {
        let handle = Cow::Borrowed(&*self.handle);
        self.session
            .call(|requests, id| {
                Ok(requests
                    .send_write_request_zero_copy(id, handle, offset, &[block])?
                    .wait())
            })
            .await
    }

    async fn sync(&self) -> Outcome<()> {
        let handle = Cow::Borrowed(&*self.handle);
        self.session
            .call(|requests, id| Ok(requests.send_fsync_request(id, handle)?.wait()))
            .await
    }
}

impl Drop for RemoteFile {
    fn drop(&mut self) {
        let Some(permit) = self.permit.take() else {
            return;
        };
        let handle = Cow::Borrowed(&*self.handle);
        // If this fails, the session is closed, which releases the handle.
        let sent = self
            .session
            .send(|requests, id| Ok(requests.send_close_request(id, handle)?.wait()));
        if let (Ok(response), Ok(runtime)) = (sent, tokio::runtime::Handle::try_current()) {
            let session = Arc::clone(&self.session);
            runtime.spawn(async move {
                // The handle counts as open until the server has responded.
                let _permit = permit;
                let _ = session.receive(response).await;
            });
        }
    }
}

/// Maps the failure for a missing file to `None`.
pub(super) fn optional<T>(outcome: Outcome<T>) -> Outcome<Option<T>> {
    match outcome {
        Err(failure) if failure.is_missing() => Ok(None),
        outcome => outcome.map(Some),
    }
}
