//! Drains the spool, the queue on the agent's disk for WAL that is acknowledged to PostgreSQL but not uploaded yet. Its
//! files are uploaded into journal pages, ordered by timeline and segment.
//!
//! A file leaves the spool when the controllers confirm that they have it. A file is *set aside* if the journal has
//! different content under its name, or if it is damaged and the server no longer has it. Such a file blocks no other
//! file, but needs an operator's attention. Temporary read errors are retried.

use super::{
    Archive, REOPEN_RETRIES_MAX, RETRY_PAUSE, Spooling, duplicates::is_divergent_copy_listed,
    open_candidates, stream_check::Verdict,
};
use crate::source::wal::{
    cluster_files::{Candidate, ClusterFiles},
    spool::{READ_FAILURES_MAX, Spool, SpoolEntry, SpoolUsage},
    spooled_file::{SpooledFile, is_damage},
};
use bytes::Bytes;
use holdfast_core::{ErrorKind, Fault, Result, fault};
use holdfast_engine::{
    blocking::blocking,
    journal::{PageSession, Session, is_session_ended},
    remote::{GrpcRemote, Remote as _},
};
use holdfast_net::retry::Backoff;
use holdfast_postgres::{Segment, SegmentSize, SystemId, WalFile};
use holdfast_proto::v1::JournalFile;
use parking_lot::Mutex;
use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};
use tokio::{sync::watch, time::Instant};

/// Maximum files and bytes per page. Several segments share the cost of the page's two syncs and its catalog entry.
const PAGE_FILES_MAX: usize = 4;
const PAGE_BYTES_MAX: u64 = 64 << 20;
/// Number of packs that are uploaded in parallel. Each is held in memory.
const PARALLEL_UPLOADS: usize = 2;
/// The initial and the maximum pause between retries while the controllers accept nothing.
const BACKOFF_RANGE: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(5));
/// Maximum time for which the drain pauses while a burst of files enters an empty spool. Draining and spooling compete
/// for CPU and disk, and spooling has priority because it keeps the server's disk from filling up.
const YIELD_TIME_MAX: Duration = Duration::from_secs(5);
/// A burst has ended once no file has arrived for this long.
const BURST_GAP: Duration = Duration::from_millis(150);
/// The drain does not pause for a burst once the spool is more than a quarter full.
const YIELD_FILL_DIVISOR: u64 = 4;
/// How often a persistent upload failure is logged.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Delays the drain briefly while the server is pushing a burst of files.
async fn yield_to_burst(spooling: &Spooling, changes: &mut watch::Receiver<u64>) {
    let deadline = Instant::now() + YIELD_TIME_MAX;
    loop {
        changes.borrow_and_update();
        let SpoolUsage { bytes, limit, .. } = spooling.spool.usage();
        if bytes > limit / YIELD_FILL_DIVISOR || Instant::now() >= deadline {
            return;
        }
        let changed = tokio::select! {
            () = spooling.stop.cancelled() => return,
            changed = tokio::time::timeout(BURST_GAP, changes.changed()) => changed,
        };
        // If a slow write is still in progress, the burst has not ended.
        if changed.is_err() && spooling.write_lock.try_lock().is_ok() {
            return;
        }
    }
}

/// A spooled file that is being uploaded.
struct PendingFile {
    name: String,
    entry: SpoolEntry,
    spooled: SpooledFile,
}

/// The reason why an upload stopped.
enum DrainError {
    /// The file at this index could not be read.
    Unreadable(usize, Fault),
    /// The first file must wait, because a follower may still be streaming its segment.
    StillStreaming,
    Failed(Fault),
}

type DrainResult<T> = std::result::Result<T, DrainError>;

impl Archive {
    /// Uploads spooled files until the agent stops. A disabled spool is deregistered once it is empty.
    pub async fn drain(self: Arc<Self>) {
        let Some(spooling) = &self.spooling else { return };
        let mut changes = spooling.spool.changes();
        let (mut backoff, mut last_logged) = (Backoff::between(BACKOFF_RANGE), None::<Instant>);
        while !spooling.stop.is_cancelled() {
            changes.borrow_and_update();
            match self.drain_page(spooling).await {
                Ok(has_more) => {
                    backoff.reset();
                    *spooling.last_error.lock() = None;
                    spooling.is_refused.store(false, Ordering::Relaxed);
                    if has_more {
                        spooling.is_reachable.store(true, Ordering::Relaxed);
                        continue;
                    }
                    last_logged = None;
                    if self.deregister_if_done(spooling).await {
                        return;
                    }
                    tokio::select! {
                        () = spooling.stop.cancelled() => return,
                        _ = changes.changed() => {}
                    }
                    yield_to_burst(spooling, &mut changes).await;
                }
                Err(error) => {
                    if error.kind.is_transient() {
                        spooling.is_reachable.store(false, Ordering::Relaxed);
                    }
                    if last_logged.is_none_or(|last_logged| last_logged.elapsed() >= LOG_INTERVAL) {
                        let usage = spooling.spool.usage();
                        tracing::warn!(
                            %error, source = %self.source, files = usage.files, bytes = usage.bytes,
                            "cannot upload spooled WAL to the controllers; retrying"
                        );
                        last_logged = Some(Instant::now());
                    }
                    *spooling.last_error.lock() = Some(error.to_string());
                    if error.kind == ErrorKind::Denied {
                        spooling.is_refused.store(true, Ordering::Relaxed);
                    }
                    tokio::select! {
                        () = spooling.stop.cancelled() => return,
                        () = tokio::time::sleep(backoff.advance()) => {}
                    }
                }
            }
        }
    }

    /// Deregisters the spool with the controllers if it is disabled and empty. Returns whether the drain can stop.
    async fn deregister_if_done(&self, spooling: &Spooling) -> bool {
        if spooling.spool.usage().limit > 0 || !spooling.spool.is_empty() {
            return false;
        }
        match spooling.record.close().await {
            Ok(()) => true,
            Err(error) => {
                tracing::warn!(%error, source = %self.source, "cannot report the empty spool to the controllers");
                // The deregistration is repeated when the agent next starts.
                true
            }
        }
    }

    /// Uploads one page of files. Returns whether the spool had any.
    async fn drain_page(&self, spooling: &Spooling) -> Result<bool> {
        let next = spooling.spool.next_batch(PAGE_FILES_MAX, PAGE_BYTES_MAX);
        let Some((name, entry)) = next.first().cloned() else {
            return Ok(false);
        };
        if entry.is_damaged {
            self.replace_damaged(spooling, &name, &entry).await?;
            return Ok(true);
        }
        let spool = Arc::clone(&spooling.spool);
        let batch = blocking(move || open_readable(&spool, next)).await?;
        let Some(first) = batch.first() else {
            // The first file has just been marked as damaged.
            return Ok(true);
        };
        let system_id = SystemId(first.spooled.metadata.system_id);
        let batch = Arc::new(batch);
        let mut session_slot = self.journal.page_session.lock().await;
        let mut retries_left = REOPEN_RETRIES_MAX;
        loop {
            match self
                .send_batch(&mut session_slot, spooling, system_id, &batch)
                .await
            {
                Ok(()) => return Ok(true),
                Err(DrainError::StillStreaming) => {
                    drop(session_slot);
                    tokio::time::sleep(RETRY_PAUSE).await;
                    return Ok(true);
                }
                Err(DrainError::Unreadable(index, error)) => {
                    let PendingFile { name, entry, .. } = &batch[index];
                    return record_read_error(&spooling.spool, name, entry, error).map(|()| true);
                }
                Err(DrainError::Failed(error))
                    if retries_left > 0 && is_session_ended(&error) && !spooling.stop.is_cancelled() =>
                {
                    tracing::info!(%error, source = %self.source, "reopening the journal");
                    *session_slot = None;
                    retries_left -= 1;
                }
                Err(DrainError::Failed(error)) => {
                    // After any other error, the next attempt uses new connections.
                    *session_slot = None;
                    return Err(error);
                }
            }
        }
    }

    /// Stores the batch's new files as one journal page, and removes or sets aside each file according to the outcome.
    async fn send_batch(
        &self,
        session_slot: &mut Option<PageSession>,
        spooling: &Spooling,
        system_id: SystemId,
        batch: &Arc<Vec<PendingFile>>,
    ) -> DrainResult<()> {
        let session = self
            .open_session(session_slot, system_id)
            .await
            .map_err(DrainError::Failed)?;
        *spooling.cancel_upload.lock() = Some(session.ended_flag());
        let upload_indexes = self.select_spooled_uploads(session, spooling, batch).await?;
        if upload_indexes.is_empty() {
            return Ok(());
        }
        tracing::debug!(target: "holdfast::phase", phase = "drain-send");
        let remote = Arc::new(self.journal.remote(session));
        let (files, indexes) = (Arc::clone(batch), upload_indexes.clone());
        let uploaded = tokio::task::spawn_blocking(move || upload(&files, &indexes, &remote)).await;
        uploaded.map_err(|error| DrainError::Failed(fault::internal(error)))??;
        let mut sealed = Vec::with_capacity(upload_indexes.len());
        for index in &upload_indexes {
            let file = batch[*index].spooled.sealed();
            sealed.push(file.map_err(|error| DrainError::Unreadable(*index, error))?);
        }
        tracing::debug!(target: "holdfast::phase", phase = "drain-append");
        let response = self
            .journal
            .append(session, &sealed)
            .await
            .map_err(DrainError::Failed)?;
        tracing::debug!(target: "holdfast::phase", phase = "drain-kept");
        if response.outcomes.len() != upload_indexes.len() {
            let message = "the controllers returned results for the wrong number of files";
            return Err(DrainError::Failed(fault::internal(message)));
        }
        for (index, outcome) in upload_indexes.iter().zip(&response.outcomes) {
            // "kept" means stored now, and "there" already archived with the same content. Otherwise the content
            // diverges.
            match outcome.state.as_str() {
                "kept" | "there" => self.remove_archived(spooling, &batch[*index])?,
                _ => self.set_aside_conflicting(spooling, &batch[*index])?,
            }
        }
        Ok(())
    }

    /// Returns the indexes of the files in `batch` that must be uploaded. Files that the journal already has are
    /// removed from the spool, and files that conflict with it are set aside.
    async fn select_spooled_uploads(
        &self,
        session: &Session,
        spooling: &Spooling,
        batch: &[PendingFile],
    ) -> DrainResult<Vec<usize>> {
        let names = batch.iter().map(|file| file.name.clone()).collect();
        let archived = self
            .journal
            .find_files(&session.connections[0], names)
            .await
            .map_err(DrainError::Failed)?;
        let mut upload_indexes = Vec::new();
        for (index, file) in batch.iter().enumerate() {
            let entry = spooling.spool.entry(&file.name);
            if entry.is_none_or(|entry| entry.generation != file.entry.generation) {
                // An earlier attempt has already removed this file. A different `generation` means a newer file of the
                // same name.
                continue;
            }
            let Some(archived_file) = archived.get(&file.name) else {
                match self.compare_with_stream(session, spooling, index, file).await? {
                    Verdict::Store => upload_indexes.push(index),
                    Verdict::Redundant => self.remove_archived(spooling, file)?,
                    Verdict::Differs => self.set_aside_conflicting(spooling, file)?,
                    Verdict::Wait if upload_indexes.is_empty() => return Err(DrainError::StillStreaming),
                    Verdict::Wait => break,
                }
                continue;
            };
            let metadata = &file.spooled.metadata;
            let is_same = archived_file.len == metadata.len && archived_file.content[..] == metadata.content;
            if is_same
                || self
                    .is_archived_to_timeline_end(session, spooling, archived_file, index, file)
                    .await?
            {
                self.remove_archived(spooling, file)?;
            } else if is_divergent_copy_listed(archived_file, &metadata.content) {
                self.set_aside_conflicting(spooling, file)?;
            } else {
                // Upload it anyway. The controllers store it as a divergent copy, and then reject it.
                upload_indexes.push(index);
            }
        }
        Ok(upload_indexes)
    }

    /// Compares a file whose name is not in the journal with the streamed WAL. `index` is its place in the batch.
    async fn compare_with_stream(
        &self,
        session: &Session,
        spooling: &Spooling,
        index: usize,
        file: &PendingFile,
    ) -> DrainResult<Verdict> {
        let size = SegmentSize::new(file.spooled.metadata.len);
        let Ok(segment) = size.and_then(|size| Segment::parse(&file.name, size)) else {
            return Ok(Verdict::Store);
        };
        if !self.may_be_streamed(session).await.map_err(DrainError::Failed)? {
            return Ok(Verdict::Store);
        }
        if self.is_being_streamed(segment) {
            return Ok(Verdict::Wait);
        }
        let unreadable = |error| DrainError::Unreadable(index, error);
        let Some(local_file) = self.fetch_spooled(&file.name).await.map_err(unreadable)? else {
            let message = format!("{} is missing from the spool", file.name);
            return Err(unreadable(Fault::new(ErrorKind::NotFound, message)));
        };
        let server_files = match self.server_files(spooling).await {
            Err(error) if error.kind == ErrorKind::Io => return Err(DrainError::Failed(error)),
            opened => opened.ok(),
        };
        self.check_stream(session, server_files, segment, local_file)
            .await
            .map_err(DrainError::Failed)
    }

    /// Whether a segment is already archived up to the point at which its timeline ended; see
    /// [`Self::matches_to_timeline_end`].
    async fn is_archived_to_timeline_end(
        &self,
        session: &Session,
        spooling: &Spooling,
        archived_file: &JournalFile,
        index: usize,
        file: &PendingFile,
    ) -> DrainResult<bool> {
        let server_files = match self.server_files(spooling).await {
            Ok(server_files) => server_files,
            Err(error) if error.kind == ErrorKind::Io => return Err(DrainError::Failed(error)),
            // Without the server's files, the point at which the timeline ended is unknown.
            Err(_) => return Ok(false),
        };
        let Ok(name @ WalFile::Segment(_)) = WalFile::parse(&file.name, server_files.segment_size) else {
            return Ok(false);
        };
        let local_file = self.fetch_spooled(&file.name).await;
        let Some(local_file) = local_file.map_err(|error| DrainError::Unreadable(index, error))? else {
            return Ok(false);
        };
        self.matches_to_timeline_end(session, &server_files, archived_file, name, local_file)
            .await
            .map_err(DrainError::Failed)
    }

    fn remove_archived(&self, spooling: &Spooling, file: &PendingFile) -> DrainResult<()> {
        tracing::debug!(source = %self.source, file = %file.name, "archived spooled WAL");
        spooling
            .spool
            .remove(&file.name, file.entry.generation)
            .map_err(DrainError::Failed)
    }

    fn set_aside_conflicting(&self, spooling: &Spooling, file: &PendingFile) -> DrainResult<()> {
        tracing::error!(
            source = %self.source, file = %file.name, dir = %spooling.spool.dir().display(),
            "spooled WAL conflicts with an archived file of the same name; the archived file is retained and the \
             spooled one is set aside. Two servers must not archive to one source"
        );
        spooling
            .spool
            .set_aside(&file.name, file.entry.generation)
            .map_err(DrainError::Failed)
    }

    /// Handles a spooled file that is marked as damaged. If a second check confirms the damage, archives the server's
    /// copy instead, provided that it still exists.
    async fn replace_damaged(&self, spooling: &Spooling, name: &str, entry: &SpoolEntry) -> Result<()> {
        let (spool, file, generation) = (Arc::clone(&spooling.spool), name.to_owned(), entry.generation);
        match blocking(move || spool.recheck(&file, generation)).await {
            Ok(()) => {
                tracing::warn!(source = %self.source, file = name, "spooled WAL was reported as damaged but is intact");
                // Pause to avoid a busy loop if this keeps happening.
                tokio::time::sleep(BACKOFF_RANGE.0).await;
                return Ok(());
            }
            Err(error) if !is_damage(&error) && entry.read_failures < READ_FAILURES_MAX => {
                spooling.spool.record_read_failure(name, generation);
                return Err(error);
            }
            Err(_) => {}
        }
        let found = match self.server_files(spooling).await {
            Ok(files) => server_copy(&files, name, entry, &self.sealing())
                .await
                .map(|copy| (files, copy)),
            Err(error) => Err(error),
        };
        let (files, copy) = match found {
            Ok(found) => found,
            Err(error) if error.kind == ErrorKind::Io => return Err(error),
            Err(error) => {
                tracing::error!(
                    %error, source = %self.source, file = name, dir = %spooling.spool.dir().display(),
                    "spooled WAL is damaged and the server no longer has it; it was set aside and is missing \
                     from the journal"
                );
                return spooling.spool.set_aside(name, entry.generation);
            }
        };
        let mut session_slot = self.journal.page_session.lock().await;
        let copies = Arc::new(vec![copy]);
        match self.archive_batch(&mut session_slot, &files, &copies).await {
            Ok(()) => {
                tracing::warn!(source = %self.source, file = name, "spooled WAL was damaged; archived the server's copy instead");
                spooling.spool.remove(name, entry.generation)
            }
            Err(error) if error.kind == ErrorKind::Conflict => {
                tracing::error!(%error, source = %self.source, file = name, "spooled WAL was set aside");
                spooling.spool.set_aside(name, entry.generation)
            }
            Err(error) => {
                *session_slot = None;
                Err(error)
            }
        }
    }

    /// Opens the server's files at the location given by the last client, which may date from before the agent's
    /// restart.
    async fn server_files(&self, spooling: &Spooling) -> Result<Arc<ClusterFiles>> {
        let last_seen = self.data_dir_and_uid.lock().clone();
        let (data_dir, uid) = last_seen
            .or_else(|| spooling.record.data_dir_and_owner())
            .ok_or_else(|| fault::invalid("the location of the server's files is no longer known"))?;
        let allow = self.allow();
        blocking(move || ClusterFiles::open(&data_dir, uid, &allow).map(Arc::new)).await
    }
}

/// Opens the files up to the first one that is unreadable or belongs to another PostgreSQL cluster. Only the drain
/// removes files, so a missing file counts as damaged.
fn open_readable(spool: &Spool, files: Vec<(String, SpoolEntry)>) -> Result<Vec<PendingFile>> {
    let mut batch: Vec<PendingFile> = Vec::new();
    for (name, entry) in files {
        // End the batch before a file that was unreadable earlier, so that another failure does not delay the files
        // before it.
        if entry.is_damaged || (entry.read_failures > 0 && !batch.is_empty()) {
            break;
        }
        match spool.read(&name) {
            Ok(spooled) => {
                let is_other_cluster =
                    |first: &PendingFile| first.spooled.metadata.system_id != spooled.metadata.system_id;
                if batch.first().is_some_and(is_other_cluster) {
                    break;
                }
                batch.push(PendingFile { name, entry, spooled });
            }
            Err(error) if batch.is_empty() => {
                return record_read_error(spool, &name, &entry, error).map(|()| batch);
            }
            // The error is handled later, when this file is the first of a batch.
            Err(_) => break,
        }
    }
    Ok(batch)
}

/// Records a read error. A damaged file is marked as such. Any other error is returned, so that the file is retried.
fn record_read_error(spool: &Spool, name: &str, entry: &SpoolEntry, error: Fault) -> Result<()> {
    if is_damage(&error) {
        tracing::error!(%error, file = name, dir = %spool.dir().display(), "spooled WAL is damaged");
        spool.mark_damaged(name, entry.generation);
        return Ok(());
    }
    spool.record_read_failure(name, entry.generation);
    Err(error)
}

/// Uploads the packs of the files at `indexes`, verifying each just before it is sent. Blocks.
fn upload(batch: &[PendingFile], indexes: &[usize], remote: &GrpcRemote) -> DrainResult<()> {
    // Each item is the index of a file in the batch, and the index of a pack in that file.
    let packs: Vec<(usize, usize)> = indexes
        .iter()
        .flat_map(|index| (0..batch[*index].spooled.pack_count()).map(|pack| (*index, pack)))
        .collect();
    let next = AtomicUsize::new(0);
    let first_error = Mutex::new(None);
    let work = || {
        while first_error.lock().is_none() {
            let Some((index, pack)) = packs.get(next.fetch_add(1, Ordering::Relaxed)).copied() else {
                break;
            };
            if let Err(error) = upload_pack(&batch[index].spooled, index, pack, remote) {
                first_error.lock().get_or_insert(error);
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 1..PARALLEL_UPLOADS.min(packs.len()) {
            scope.spawn(work);
        }
        work();
    });
    first_error.into_inner().map_or(Ok(()), Err)
}

fn upload_pack(spooled: &SpooledFile, index: usize, pack: usize, remote: &GrpcRemote) -> DrainResult<()> {
    let unreadable = |error| DrainError::Unreadable(index, error);
    let (id, bytes) = spooled.pack(pack).map_err(unreadable)?;
    match remote.upload(id, Bytes::from(bytes)) {
        Err(error) if error.kind == ErrorKind::Conflict => {
            // The pack was uploaded before, but no page referenced it in time and garbage collection deleted it. Its ID
            // can never be reused, so the data is packed again under a new ID.
            tracing::info!(%error, "uploading a spooled pack again");
            let (id, bytes) = spooled.repack(pack).map_err(unreadable)?;
            remote.upload(id, Bytes::from(bytes)).map_err(DrainError::Failed)
        }
        other => other.map_err(DrainError::Failed),
    }
}

/// Opens the server's copy of a file. If the spooled file's content hash is known, the copy must match it.
async fn server_copy(
    files: &Arc<ClusterFiles>,
    name: &str,
    entry: &SpoolEntry,
    sealing: &super::Sealing,
) -> Result<Candidate> {
    let parsed = WalFile::parse(name, files.segment_size)?;
    let open = async || -> Result<Candidate> {
        let opened = open_candidates(Arc::clone(files), vec![parsed]).await?.pop();
        opened.ok_or_else(|| fault::internal("a file is missing from the batch"))?
    };
    if let Some(content) = entry.content {
        let (candidate, sealing) = (open().await?, sealing.clone());
        let server_content = blocking(move || sealing.content_hash(&candidate)).await?;
        if server_content != content {
            return Err(fault::invalid("the server's copy has different content"));
        }
    }
    open().await
}
