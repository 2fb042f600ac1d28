//! Writes the WAL files that a PostgreSQL server *pushes* (through its `archive_command`) to the spool, a queue on the
//! agent's disk. A file that is durable there is reported to the server as archived. The *drain* (`drain.rs`) uploads
//! it in the background.
//!
//! Before the spool accepts a file, it is *registered*: the controllers record that WAL may be waiting in it.

use super::{
    super::{spool::Spool, spool_record::SpoolRecord, spool_registration::SpoolRegistration},
    Archive, RETRY_TIMEOUT, divergent_error, open_candidate, open_candidates,
};
use crate::source::wal::{
    cluster_files::{Candidate, ClusterFiles},
    spool::{SpoolEntry, SpoolUsage},
    spooled_file::is_damage,
};
use holdfast_core::{ErrorKind, Fault, Result, SourceRef, fault, limits::JOURNAL_NAMES_ASKED};
use holdfast_engine::blocking::blocking;
use holdfast_net::{
    client::{ConnectOptions, Connection, connect},
    retry::Backoff,
};
use holdfast_postgres::WalFile;
use holdfast_proto::v1::JournalFile;
use parking_lot::Mutex;
use std::{
    collections::HashMap,
    fs::File,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::{Mutex as AsyncMutex, OwnedMutexGuard},
    time::Instant,
};
use tokio_util::sync::CancellationToken;

/// Maximum number of files in one batch that is *spooled ahead*, before the server pushes them. The server pushes one
/// file at a time and starts a process for each, which would leave the CPUs idle.
const AHEAD_FILES_MAX: usize = 16;
/// How many quarters of the spool may be filled by spooling ahead. The rest is reserved for pushed files.
const AHEAD_QUARTERS_MAX: u64 = 3;
/// Timeout for checking whether the journal already has some files. Without a response, they are checked when they are
/// uploaded.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// The initial and the maximum pause between attempts to register the spool with the controllers.
const REGISTER_BACKOFF_RANGE: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(30));
/// Timeout for deregistering an empty spool when the agent stops.
const DEREGISTER_TIMEOUT: Duration = Duration::from_secs(3);

/// A spool, and the state shared by the tasks that fill and drain it.
pub(in crate::source::wal) struct Spooling {
    pub(super) spool: Arc<Spool>,
    /// The spool record, which notifies the controllers that WAL may be waiting in this spool.
    pub(super) record: SpoolRecord,
    registration: SpoolRegistration,
    /// Stops all background tasks.
    pub(super) stop: CancellationToken,
    /// Serialises writes. It is held until a write finishes, even if its push was abandoned.
    pub(super) write_lock: Arc<AsyncMutex<WriteState>>,
    is_spooling_ahead: AtomicBool,
    /// Whether the last request to the controllers received a response.
    pub(super) is_reachable: AtomicBool,
    /// Whether the controllers denied access, because this agent no longer serves the source. Spooled files are then
    /// retained, but no new ones are accepted.
    pub(super) is_refused: AtomicBool,
    lookup_connection: AsyncMutex<Option<Connection>>,
    /// The reason why uploads are failing, if they are.
    pub(super) last_error: Mutex<Option<String>>,
    /// The flag that cancels the upload in progress.
    pub(super) cancel_upload: Mutex<Option<Arc<AtomicBool>>>,
    /// Gives each fetch a unique name for its temporary file.
    fetch_counter: AtomicU64,
}

/// The state that the write lock protects.
#[derive(Default)]
pub(super) struct WriteState {
    /// Whether the agent is stopping, so that the spool accepts no more files.
    is_closed: bool,
}

type WriteGuard = OwnedMutexGuard<WriteState>;

/// How a pushed file reaches the journal.
#[derive(PartialEq, Eq)]
pub(super) enum Route {
    /// The file is durable in the spool, and the drain uploads it.
    Spool,
    /// The caller must upload the file.
    Direct,
}

/// The outcome of one attempt to spool a file.
enum Attempt {
    Routed(Route),
    /// The spool cannot accept the file at the moment.
    Full(Fault),
}

/// Copies the files of one server into an archive's spool.
#[derive(Clone, Copy)]
struct SpoolWriter<'a> {
    archive: &'a Arc<Archive>,
    spooling: &'a Spooling,
    files: &'a Arc<ClusterFiles>,
}

impl Spooling {
    pub(in crate::source::wal) fn new(spool: Spool, record: SpoolRecord, stop: CancellationToken) -> Self {
        Self {
            spool: Arc::new(spool),
            record,
            registration: SpoolRegistration::new(),
            stop,
            write_lock: Arc::default(),
            is_spooling_ahead: AtomicBool::new(false),
            is_reachable: AtomicBool::new(true),
            is_refused: AtomicBool::new(false),
            lookup_connection: AsyncMutex::default(),
            last_error: Mutex::default(),
            cancel_upload: Mutex::default(),
            fetch_counter: AtomicU64::new(0),
        }
    }
}

impl Archive {
    /// The source that this archive belongs to.
    pub fn source(&self) -> &SourceRef {
        &self.source
    }

    /// The ID under which the spool is registered with the controllers.
    pub fn spool_record_id(&self) -> Option<[u8; 16]> {
        self.spooling.as_ref().and_then(|spooling| spooling.record.id())
    }

    /// Spools a file, unless it must be uploaded directly. Waits while the spool is full.
    ///
    /// # Errors
    /// If the spool has different content under that name, or remains full for too long.
    pub(super) async fn spool_file(
        self: &Arc<Self>,
        spooling: &Spooling,
        files: &Arc<ClusterFiles>,
        pushed: &Candidate,
    ) -> Result<Route> {
        let writer = SpoolWriter {
            archive: self,
            spooling,
            files,
        };
        let deadline = Instant::now() + RETRY_TIMEOUT;
        let mut changes = spooling.spool.changes();
        loop {
            changes.borrow_and_update();
            let full_error = match writer.try_spool(pushed).await? {
                Attempt::Routed(Route::Spool) => {
                    spooling.registration.wait(deadline).await?;
                    writer.start_spooling_ahead(pushed.name);
                    return Ok(Route::Spool);
                }
                Attempt::Routed(Route::Direct) => return Ok(Route::Direct),
                Attempt::Full(error) => error,
            };
            // A file must not overtake the spooled ones, so upload it directly only if none is waiting.
            if spooling.spool.is_drained() {
                return Ok(Route::Direct);
            }
            tracing::debug!(error = %full_error, source = %self.source, "the spool is full");
            let waited = tokio::time::timeout_at(deadline, changes.changed()).await;
            if !matches!(waited, Ok(Ok(()))) {
                let reason = spooling.last_error.lock().clone();
                let reason = reason.map_or_else(String::new, |reason| format!(" ({reason})"));
                let message = format!(
                    "{full_error}, and the controllers are not accepting WAL{reason}; the server will retry"
                );
                return Err(fault::server(ErrorKind::Unavailable, "archive WAL", message));
            }
        }
    }

    /// Schedules a new registration after the agent has connected, because the controllers may have lost the spool
    /// record.
    pub fn request_registration(&self) {
        if let Some(spooling) = &self.spooling {
            spooling.registration.connected();
        }
    }

    /// Registers the spool after each connection to the controllers, retrying until it succeeds. Runs until the agent
    /// stops.
    pub async fn keep_registered(self: Arc<Self>) {
        let Some(spooling) = &self.spooling else { return };
        let mut backoff = Backoff::between(REGISTER_BACKOFF_RANGE);
        loop {
            let connection_number = tokio::select! {
                () = spooling.stop.cancelled() => return,
                number = spooling.registration.due() => number,
            };
            let confirmed = spooling.record.confirm().await;
            spooling
                .registration
                .record_attempt(connection_number, &confirmed);
            let Err(error) = confirmed else {
                backoff.reset();
                continue;
            };
            tracing::warn!(
                %error, source = %self.source,
                "the controllers may not know the state of the WAL spool; reporting it again"
            );
            tokio::select! {
                () = spooling.stop.cancelled() => return,
                () = spooling.registration.connected_after(connection_number) => {}
                () = tokio::time::sleep(backoff.advance()) => {}
            }
        }
    }

    /// Returns a verified copy of a file, if it is in the spool.
    ///
    /// # Errors
    /// `Corrupt` if it is damaged or was set aside.
    pub async fn fetch_spooled(&self, name: &str) -> Result<Option<File>> {
        let Some(spooling) = &self.spooling else {
            return Ok(None);
        };
        let (spool, name) = (Arc::clone(&spooling.spool), name.to_owned());
        if spool.entry(&name).is_none() {
            return blocking(move || spool.check_aside(&name)).await.map(|()| None);
        }
        let number = spooling.fetch_counter.fetch_add(1, Ordering::Relaxed);
        match blocking(move || spool.copy_out(&name, number)).await {
            Ok(file) => Ok(Some(file)),
            // The file has just been uploaded and removed.
            Err(error) if error.kind == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Stops spooling when the agent stops. An empty spool is deregistered with the controllers.
    pub async fn close_spool(&self) {
        let Some(spooling) = &self.spooling else { return };
        spooling.stop.cancel();
        if let Some(cancel_upload) = &*spooling.cancel_upload.lock() {
            cancel_upload.store(true, Ordering::Relaxed);
        }
        spooling.write_lock.lock().await.is_closed = true;
        if spooling.spool.is_empty() {
            match tokio::time::timeout(DEREGISTER_TIMEOUT, spooling.record.close()).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) | Err(_) => {
                    tracing::info!(source = %self.source, "cannot report the empty spool to the controllers");
                }
            }
        }
    }
}

impl SpoolWriter<'_> {
    /// Makes one attempt to write a pushed file to the spool.
    async fn try_spool(self, pushed: &Candidate) -> Result<Attempt> {
        let (archive, spooling) = (self.archive, self.spooling);
        let mut changes = spooling.spool.changes();
        let write_guard = loop {
            changes.borrow_and_update();
            if self.is_in_spool(pushed).await? {
                return Ok(Attempt::Routed(Route::Spool));
            }
            // Also wake up when the spool changes, because the holder of the lock may be writing this same file.
            tokio::select! {
                write_guard = Arc::clone(&spooling.write_lock).lock_owned() => break write_guard,
                _ = changes.changed() => {}
            }
        };
        // Check again, because the previous holder of the lock may have written the file.
        if self.is_in_spool(pushed).await? {
            return Ok(Attempt::Routed(Route::Spool));
        }
        if write_guard.is_closed {
            return Err(unavailable("the agent is shutting down"));
        }
        if spooling.is_refused.load(Ordering::Relaxed) {
            let reason = spooling.last_error.lock().clone().unwrap_or_default();
            return Err(fault::denied(format!(
                "the controllers are not accepting the spooled WAL: {reason}"
            )));
        }
        let is_disabled = spooling.spool.usage().limit == 0;
        if is_disabled || !spooling.spool.could_fit(pushed.len) {
            return Ok(if spooling.spool.is_drained() {
                Attempt::Routed(Route::Direct)
            } else {
                Attempt::Full(unavailable(
                    "the spool no longer accepts WAL and is not drained yet",
                ))
            });
        }
        if let Err(error) = self.ensure_registered().await {
            if error.kind == ErrorKind::Conflict || !spooling.spool.is_drained() {
                return Err(error);
            }
            tracing::info!(%error, source = %archive.source, "the spool cannot be used yet");
            return Ok(Attempt::Routed(Route::Direct));
        }
        let name = pushed.name.to_string();
        let archived = self.find_in_journal(vec![name.clone()]).await;
        // A streamed source uploads directly, and spools only during an outage. A direct upload compares the segment
        // with the stream before it is acknowledged, so the server is notified of a difference.
        let must_upload_directly = archive.journal.is_followed()
            && spooling.is_reachable.load(Ordering::Relaxed)
            && spooling.spool.is_drained();
        if must_upload_directly || archived.contains_key(&name) {
            return Ok(Attempt::Routed(Route::Direct));
        }
        let file = open_candidate(self.files, pushed.name).await?;
        self.write_batch(vec![file], write_guard).await
    }

    /// Whether the spool has an undamaged copy of the file.
    ///
    /// # Errors
    /// `Conflict` if the spooled content differs.
    async fn is_in_spool(self, pushed: &Candidate) -> Result<bool> {
        let (spool, name) = (&self.spooling.spool, pushed.name.to_string());
        // An unreadable copy is written again, since the server still has the file.
        let is_intact = |entry: &SpoolEntry| !entry.is_damaged && entry.read_failures == 0;
        let Some(mut entry) = spool.entry(&name).filter(is_intact) else {
            return Ok(false);
        };
        if entry.content.is_none() {
            // The content hash is unknown, because the file could not be read when the agent started.
            let (shared_spool, file, generation) = (Arc::clone(spool), name.clone(), entry.generation);
            match blocking(move || shared_spool.recheck(&file, generation)).await {
                Err(error) if !is_damage(&error) => return Err(error),
                Err(_) => return Ok(false),
                Ok(()) => {}
            }
            let Some(rechecked) = spool.entry(&name) else {
                return Ok(false);
            };
            entry = rechecked;
        }
        // A matching stamp (the file's metadata) makes it unnecessary to hash the content.
        let is_same = entry.stamp == Some(pushed.stamp())
            || entry.content == Some(self.content_hash_of(pushed.name).await?);
        if !is_same {
            return Err(divergent_error(&self.archive.source, pushed.name));
        }
        spool.set_stamp(&name, pushed.stamp());
        Ok(true)
    }

    /// Registers the spool for this PostgreSQL cluster, unless it is already registered.
    async fn ensure_registered(self) -> Result<()> {
        let (spool, record) = (&self.spooling.spool, &self.spooling.record);
        let system_id = self.files.cluster.system_id;
        if record.is_open_for(system_id) {
            return Ok(());
        }
        if record.id().is_some() && !spool.is_drained() {
            let message = format!(
                "WAL of a cluster other than {system_id} is waiting in {}; a new cluster needs its own source",
                spool.dir().display()
            );
            return Err(fault::server(ErrorKind::Conflict, "spool WAL", message));
        }
        record
            .register(system_id, self.files.data_dir_and_uid.clone())
            .await
    }

    /// Writes the files to the spool in order, up to the first failure.
    async fn write_batch(self, batch: Vec<Candidate>, write_guard: WriteGuard) -> Result<Attempt> {
        let (spool, sealing) = (Arc::clone(&self.spooling.spool), self.archive.sealing());
        let system_id = self.files.cluster.system_id.0;
        let stop = self.spooling.stop.clone();
        // A pushed file is alone in its batch, so a shutdown can interrupt only spooling ahead.
        let is_interruptible = batch.len() > 1;
        tracing::debug!(target: "holdfast::phase", phase = "spool-seal");
        let (_, failure) = blocking(move || {
            // Hold the lock until the write finishes, even if the push is abandoned.
            let _writing = write_guard;
            let should_stop = || is_interruptible && stop.is_cancelled();
            Ok(spool.put_all(&sealing, &batch, system_id, &should_stop))
        })
        .await?;
        match failure {
            None => Ok(Attempt::Routed(Route::Spool)),
            Some(error) if matches!(error.kind, ErrorKind::NoSpace | ErrorKind::Io) => {
                tracing::info!(%error, source = %self.archive.source, "cannot spool WAL at the moment");
                Ok(Attempt::Full(error))
            }
            Some(error) => Err(error),
        }
    }

    async fn content_hash_of(self, name: WalFile) -> Result<[u8; 32]> {
        let (candidate, sealing) = (open_candidate(self.files, name).await?, self.archive.sealing());
        blocking(move || sealing.content_hash(&candidate)).await
    }

    /// Looks up names in the journal. Returns an empty map if the controllers do not respond promptly; the files are
    /// then checked when they are uploaded.
    async fn find_in_journal(self, names: Vec<String>) -> HashMap<String, JournalFile> {
        debug_assert!(names.len() <= JOURNAL_NAMES_ASKED);
        let (archive, spooling) = (self.archive, self.spooling);
        if !spooling.is_reachable.load(Ordering::Relaxed) {
            return HashMap::new();
        }
        let mut cached = spooling.lookup_connection.lock().await;
        let lookup = async {
            let connection = match &*cached {
                Some(connection) => connection.clone(),
                None => connect(&archive.state.addresses, &archive.tls, &ConnectOptions::default()).await?,
            };
            let archived = archive.journal.find_files(&connection, names).await?;
            Ok::<_, Fault>((connection, archived))
        };
        match tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await {
            Ok(Ok((connection, archived))) => {
                *cached = Some(connection);
                archived
            }
            Ok(Err(_)) | Err(_) => {
                *cached = None;
                // The drain sets this to true again once the controllers respond.
                spooling.is_reachable.store(false, Ordering::Relaxed);
                HashMap::new()
            }
        }
    }

    /// Starts a task that spools the server's other ready files, unless one is already running.
    fn start_spooling_ahead(self, except: WalFile) {
        if self.spooling.is_spooling_ahead.swap(true, Ordering::AcqRel) {
            return;
        }
        let (archive, files) = (Arc::clone(self.archive), Arc::clone(self.files));
        tokio::spawn(async move {
            let Some(spooling) = &archive.spooling else { return };
            let writer = SpoolWriter {
                archive: &archive,
                spooling,
                files: &files,
            };
            if let Err(error) = writer.spool_ahead(except).await {
                tracing::debug!(%error, source = %archive.source, "stopped spooling WAL ahead");
            }
            spooling.is_spooling_ahead.store(false, Ordering::Release);
        });
    }

    /// Spools the server's ready files other than `except`, until none is left or their share of the spool is full.
    async fn spool_ahead(self, except: WalFile) -> Result<()> {
        let (spooling, files) = (self.spooling, self.files);
        loop {
            let cluster_files = Arc::clone(files);
            let ready = blocking(move || Ok(cluster_files.ready_files(except, AHEAD_FILES_MAX))).await?;
            let is_unspooled = |name: &WalFile| spooling.spool.entry(&name.to_string()).is_none();
            let unspooled: Vec<WalFile> = ready.into_iter().filter(is_unspooled).collect();
            let names = unspooled.iter().map(WalFile::to_string).collect();
            let archived = self.find_in_journal(names).await;
            let write_guard = Arc::clone(&spooling.write_lock).lock_owned().await;
            let is_registered = spooling.record.is_open_for(files.cluster.system_id);
            if write_guard.is_closed || !is_registered || spooling.is_refused.load(Ordering::Relaxed) {
                return Ok(());
            }
            // Check the spool again, because a push may have added files before the lock was taken.
            let is_new = |name: &WalFile| !archived.contains_key(&name.to_string()) && is_unspooled(name);
            let new_files = unspooled.into_iter().filter(is_new).collect();
            let SpoolUsage { bytes, limit, .. } = spooling.spool.usage();
            let mut bytes_left = (limit / 4 * AHEAD_QUARTERS_MAX).saturating_sub(bytes);
            let opened = open_candidates(Arc::clone(files), new_files).await?;
            let mut batch = Vec::new();
            // An unreadable file is skipped until the server pushes it.
            for candidate in opened.into_iter().flatten() {
                let Some(remaining) = bytes_left.checked_sub(candidate.len) else {
                    break;
                };
                bytes_left = remaining;
                batch.push(candidate);
            }
            if batch.is_empty() {
                return Ok(());
            }
            if let Attempt::Full(_) = self.write_batch(batch, write_guard).await? {
                return Ok(());
            }
        }
    }
}

fn unavailable(reason: &str) -> Fault {
    fault::server(ErrorKind::Unavailable, "spool WAL", reason)
}
