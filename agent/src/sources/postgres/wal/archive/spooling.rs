//! Writes the WAL files that a PostgreSQL server *pushes* (through its `archive_command`) to the spool, a queue on the
//! agent's disk. A file that is durable there is reported to the server as archived. The *drain* (`drain.rs`) uploads
//! it in the background.
//!
//! Before the spool accepts a file, it is *registered*: the controllers record that WAL may be waiting in it.

use super::{
    super::{spool::Spool, spool_record::SpoolRecord, spool_registration::SpoolRegistration},
    Archive, RETRY_TIMEOUT, divergent_error, open_candidate, open_candidates,
};
use crate::{
    blocking::blocking,
    error::{AgentError, Result},
    sources::postgres::wal::{
        cluster_files::{Candidate, ClusterFiles},
        spool::{SpoolEntry, SpoolUsage},
        spooled_file::is_damage,
    },
};
use holdfast_core::{ErrorKind, HasKind as _, SourceRef, limits::JOURNAL_NAMES_ASKED};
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
pub(in crate::sources::postgres::wal) struct Spooling {
    pub(super) spool: Arc<Spool>,
    /// The spool record, which tells the controllers that WAL may be waiting in this spool.
    pub(super) record: SpoolRecord,
    registration: SpoolRegistration,
    /// Stops all background tasks.
    pub(super) stop: CancellationToken,
    /// The write lock. It is held until a write ends, even if its push was abandoned. The value is true once the spool
    /// is closed for writing.
    pub(super) write_lock: Arc<AsyncMutex<bool>>,
    is_spooling_ahead: AtomicBool,
    /// Whether the last request to the controllers received a response.
    pub(super) is_reachable: AtomicBool,
    /// Whether the controllers denied access, because this agent no longer serves the source. Spooled files are then
    /// kept, but no new ones are accepted.
    pub(super) is_refused: AtomicBool,
    lookup_connection: AsyncMutex<Option<Connection>>,
    /// The reason why uploads are failing, if they are.
    pub(super) last_error: Mutex<Option<String>>,
    /// The flag that cancels the upload in progress.
    pub(super) cancel_upload: Mutex<Option<Arc<AtomicBool>>>,
    fetch_counter: AtomicU64,
}

/// The outcome of an attempt to spool a file.
enum SpoolOutcome {
    Spooled,
    /// Upload the file directly, because the journal already has its name or the spool cannot be used.
    Bypass,
    /// The spool is currently full.
    Full(AgentError),
}

impl Spooling {
    pub(in crate::sources::postgres::wal) fn new(
        spool: Spool,
        record: SpoolRecord,
        stop: CancellationToken,
    ) -> Self {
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

    fn is_enabled(&self) -> bool {
        self.spool.usage().limit > 0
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

    /// Spools a file. Returns `false` if it must be uploaded directly instead.
    ///
    /// # Errors
    /// If the spool has different content under that name, or stays full for too long.
    pub(super) async fn spool_file(
        self: &Arc<Self>,
        spooling: &Spooling,
        files: &Arc<ClusterFiles>,
        pushed: &Candidate,
    ) -> Result<bool> {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        let mut changes = spooling.spool.changes();
        loop {
            changes.borrow_and_update();
            let full_error = match self.try_spool_file(spooling, files, pushed).await? {
                SpoolOutcome::Spooled => {
                    spooling.registration.wait(deadline).await?;
                    self.start_spooling_ahead(spooling, files, pushed.name);
                    return Ok(true);
                }
                SpoolOutcome::Bypass => return Ok(false),
                SpoolOutcome::Full(error) => error,
            };
            // Preserve the order: no file may overtake the spooled ones. If none is waiting, upload directly.
            if spooling.spool.is_drained() {
                return Ok(false);
            }
            tracing::debug!(error = %full_error, source = %self.source, "the spool is full");
            let waited = tokio::time::timeout_at(deadline, changes.changed()).await;
            if !matches!(waited, Ok(Ok(()))) {
                let reason = spooling.last_error.lock().clone();
                let reason = reason.map_or_else(String::new, |reason| format!(" ({reason})"));
                return Err(AgentError::Server {
                    action: "archive WAL",
                    message: format!(
                        "{full_error}, and the controllers are not accepting WAL{reason}; the server will retry"
                    ),
                    kind: ErrorKind::Unavailable,
                });
            }
        }
    }

    /// Makes one attempt to write a pushed file to the spool.
    async fn try_spool_file(
        self: &Arc<Self>,
        spooling: &Spooling,
        files: &Arc<ClusterFiles>,
        pushed: &Candidate,
    ) -> Result<SpoolOutcome> {
        let mut changes = spooling.spool.changes();
        let write_guard = loop {
            changes.borrow_and_update();
            if self.is_in_spool(spooling, files, pushed).await? {
                return Ok(SpoolOutcome::Spooled);
            }
            // Also wake up when the spool changes, because the holder of the lock may be writing this same file.
            tokio::select! {
                write_guard = Arc::clone(&spooling.write_lock).lock_owned() => break write_guard,
                _ = changes.changed() => {}
            }
        };
        // Check again, because the previous holder of the lock may have written the file.
        if self.is_in_spool(spooling, files, pushed).await? {
            return Ok(SpoolOutcome::Spooled);
        }
        let is_closed = *write_guard;
        if is_closed {
            return Err(unavailable("the agent is shutting down"));
        }
        if spooling.is_refused.load(Ordering::Relaxed) {
            let reason = spooling.last_error.lock().clone().unwrap_or_default();
            return Err(AgentError::NotAllowed(format!(
                "the controllers are not accepting the spooled WAL: {reason}"
            )));
        }
        if !spooling.is_enabled() || !spooling.spool.could_fit(pushed.len) {
            return Ok(if spooling.spool.is_drained() {
                SpoolOutcome::Bypass
            } else {
                SpoolOutcome::Full(unavailable(
                    "the spool no longer accepts WAL and is not drained yet",
                ))
            });
        }
        if let Err(error) = self.ensure_registered(spooling, files).await {
            if error.kind() == ErrorKind::Conflict || !spooling.spool.is_drained() {
                return Err(error);
            }
            tracing::info!(%error, source = %self.source, "the spool cannot be used yet");
            return Ok(SpoolOutcome::Bypass);
        }
        let name = pushed.name.to_string();
        let archived = self.find_in_journal(spooling, vec![name.clone()]).await;
        // A streamed source uploads directly, and spools only during an outage. A direct upload compares the segment
        // with the stream before it is acknowledged, so the server learns of a difference.
        let must_upload_directly = self.journal.is_followed()
            && spooling.is_reachable.load(Ordering::Relaxed)
            && spooling.spool.is_drained();
        if must_upload_directly || archived.contains_key(&name) {
            return Ok(SpoolOutcome::Bypass);
        }
        let file = open_candidate(files, pushed.name).await?;
        self.write_batch(spooling, files, vec![file], write_guard).await
    }

    /// Whether the spool has an undamaged copy of the file.
    ///
    /// # Errors
    /// `Conflict` if the spooled content differs.
    async fn is_in_spool(
        &self,
        spooling: &Spooling,
        files: &Arc<ClusterFiles>,
        pushed: &Candidate,
    ) -> Result<bool> {
        let name = pushed.name.to_string();
        // An unreadable copy is written again, since the server still has the file.
        let is_intact = |entry: &SpoolEntry| !entry.is_damaged && entry.read_failures == 0;
        let Some(mut entry) = spooling.spool.entry(&name).filter(is_intact) else {
            return Ok(false);
        };
        if entry.content.is_none() {
            // The content hash is unknown, because the file could not be read when the agent started.
            let (spool, file, generation) = (Arc::clone(&spooling.spool), name.clone(), entry.generation);
            match blocking(move || spool.recheck(&file, generation)).await {
                Err(error) if !is_damage(&error) => return Err(error),
                Err(_) => return Ok(false),
                Ok(()) => {}
            }
            let Some(rechecked) = spooling.spool.entry(&name) else {
                return Ok(false);
            };
            entry = rechecked;
        }
        // A matching stamp (the file's metadata) makes it unnecessary to hash the content.
        let is_same = entry.stamp == Some(pushed.stamp())
            || entry.content == Some(self.content_hash_of(files, pushed.name).await?);
        if !is_same {
            return Err(divergent_error(&self.source, pushed.name));
        }
        spooling.spool.set_stamp(&name, pushed.stamp());
        Ok(true)
    }

    /// Ensures that the controllers know that WAL of this PostgreSQL cluster may be waiting in the spool.
    async fn ensure_registered(&self, spooling: &Spooling, files: &ClusterFiles) -> Result<()> {
        let system_id = files.cluster.system_id;
        if spooling.record.is_open_for(system_id) {
            return Ok(());
        }
        if spooling.record.id().is_some() && !spooling.spool.is_drained() {
            return Err(AgentError::Server {
                action: "spool WAL",
                message: format!(
                    "WAL of a cluster other than {system_id} is waiting in {}; a new cluster needs its own source",
                    spooling.spool.dir().display()
                ),
                kind: ErrorKind::Conflict,
            });
        }
        spooling
            .record
            .register(system_id, files.data_dir_and_uid.clone())
            .await
    }

    /// Writes the files to the spool in order, up to the first failure.
    async fn write_batch(
        &self,
        spooling: &Spooling,
        files: &ClusterFiles,
        batch: Vec<Candidate>,
        write_guard: OwnedMutexGuard<bool>,
    ) -> Result<SpoolOutcome> {
        let (spool, sealing) = (Arc::clone(&spooling.spool), self.sealing());
        let system_id = files.cluster.system_id.0;
        let stop = spooling.stop.clone();
        let is_ahead = batch.len() > 1;
        tracing::debug!(target: "holdfast::phase", phase = "spool-seal");
        let (_, failure) = blocking(move || {
            // Hold the lock until the write ends, even if the push is abandoned.
            let _writing = write_guard;
            // A shutdown interrupts only spooling ahead. A pushed file is still written.
            Ok(spool.put_all(&sealing, &batch, system_id, &|| is_ahead && stop.is_cancelled()))
        })
        .await?;
        match failure {
            None => Ok(SpoolOutcome::Spooled),
            Some(error) if matches!(error.kind(), ErrorKind::NoSpace | ErrorKind::Io) => {
                tracing::info!(%error, source = %self.source, "cannot spool WAL at the moment");
                Ok(SpoolOutcome::Full(error))
            }
            Some(error) => Err(error),
        }
    }

    async fn content_hash_of(&self, files: &Arc<ClusterFiles>, name: WalFile) -> Result<[u8; 32]> {
        let (candidate, sealing) = (open_candidate(files, name).await?, self.sealing());
        blocking(move || sealing.content_hash(&candidate)).await
    }

    /// Looks up names in the journal. Returns an empty map if the controllers do not respond promptly; the files are
    /// then checked when they are uploaded.
    async fn find_in_journal(&self, spooling: &Spooling, names: Vec<String>) -> HashMap<String, JournalFile> {
        debug_assert!(names.len() <= JOURNAL_NAMES_ASKED);
        if !spooling.is_reachable.load(Ordering::Relaxed) {
            return HashMap::new();
        }
        let mut cached = spooling.lookup_connection.lock().await;
        let lookup = async {
            let connection = match &*cached {
                Some(connection) => connection.clone(),
                None => connect(&self.state.addresses, &self.tls, &ConnectOptions::default()).await?,
            };
            let archived = self.journal.find_files(&connection, names).await?;
            Ok::<_, AgentError>((connection, archived))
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

    /// Starts spooling the server's other ready files in the background, unless that is already running.
    fn start_spooling_ahead(
        self: &Arc<Self>,
        spooling: &Spooling,
        files: &Arc<ClusterFiles>,
        except: WalFile,
    ) {
        if spooling.is_spooling_ahead.swap(true, Ordering::AcqRel) {
            return;
        }
        let (this, files) = (Arc::clone(self), Arc::clone(files));
        tokio::spawn(async move {
            let Some(spooling) = &this.spooling else { return };
            if let Err(error) = this.spool_ahead(spooling, &files, except).await {
                tracing::debug!(%error, source = %this.source, "stopped spooling WAL ahead");
            }
            spooling.is_spooling_ahead.store(false, Ordering::Release);
        });
    }

    /// Spools the server's ready files other than `except`, until none is left or their share of the spool is full.
    async fn spool_ahead(
        self: &Arc<Self>,
        spooling: &Spooling,
        files: &Arc<ClusterFiles>,
        except: WalFile,
    ) -> Result<()> {
        loop {
            let cluster_files = Arc::clone(files);
            let ready = blocking(move || Ok(cluster_files.ready_files(except, AHEAD_FILES_MAX))).await?;
            let is_unspooled = |name: &WalFile| spooling.spool.entry(&name.to_string()).is_none();
            let unspooled: Vec<WalFile> = ready.into_iter().filter(is_unspooled).collect();
            let names = unspooled.iter().map(WalFile::to_string).collect();
            let archived = self.find_in_journal(spooling, names).await;
            let write_guard = Arc::clone(&spooling.write_lock).lock_owned().await;
            let is_registered = spooling.record.is_open_for(files.cluster.system_id);
            let is_closed = *write_guard;
            if is_closed || !is_registered || spooling.is_refused.load(Ordering::Relaxed) {
                return Ok(());
            }
            // Check the spool again, because a push may have added files before the lock was taken.
            let is_new = |name: &WalFile| !archived.contains_key(&name.to_string()) && is_unspooled(name);
            let new_files = unspooled.into_iter().filter(is_new).collect();
            let SpoolUsage { bytes, limit, .. } = spooling.spool.usage();
            let mut bytes_left = (limit / 4 * AHEAD_QUARTERS_MAX).saturating_sub(bytes);
            let mut batch = Vec::new();
            // An unreadable file is skipped until the server pushes it.
            for candidate in open_candidates(Arc::clone(files), new_files)
                .await?
                .into_iter()
                .flatten()
            {
                let Some(remaining) = bytes_left.checked_sub(candidate.len) else {
                    break;
                };
                bytes_left = remaining;
                batch.push(candidate);
            }
            if batch.is_empty() {
                return Ok(());
            }
            let outcome = self.write_batch(spooling, files, batch, write_guard).await?;
            if !matches!(outcome, SpoolOutcome::Spooled) {
                return Ok(());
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
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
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
        *spooling.write_lock.lock().await = true;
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

fn unavailable(reason: &str) -> AgentError {
    AgentError::Server {
        action: "spool WAL",
        message: reason.to_owned(),
        kind: ErrorKind::Unavailable,
    }
}
