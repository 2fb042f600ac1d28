//! The WAL archive of one source. It stores pushed files in the source's journal, one page at a time.
//!
//! A PostgreSQL server *pushes* one file at a time through its `archive_command`. Other files that it has marked as
//! ready are *archived ahead* in the same journal page, so that their own pushes return at once. A *candidate* is an
//! opened file that is to be archived, and its *stamp* is the metadata that shows whether it has changed since.

mod backfill;
mod drain;
mod duplicates;
mod monitor;
mod page_size;
mod spooling;
mod stream_check;
mod unfinished;

pub(super) use spooling::Spooling;

use super::cluster_files::{Candidate, ClusterFiles, Stamp};
use holdfast_core::{ErrorKind, Fault, Result, SourceRef, fault, limits::JOURNAL_PAGE_FILES};
use holdfast_engine::{
    blocking::blocking,
    config::Config,
    journal::{Journal, PageSession, Sealing, Session, is_session_ended, wire, within},
    remote::data_client,
    state::State,
};
use holdfast_net::{
    client::{ClientTls, ConnectOptions, connect},
    status::from_status,
};
use holdfast_postgres::{SystemId, TimelineId, WalFile};
use holdfast_proto::v1::{AppendJournalResponse, FindJournalRequest, FindJournalResponse};
use monitor::Monitor;
use page_size::PageBudget;
use parking_lot::Mutex;
use spooling::Route;
use std::{
    collections::HashMap,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{sync::watch, time::Instant};

/// Maximum number of other ready files that are archived together with a pushed file.
const EXTRA_FILES_MAX: usize = JOURNAL_PAGE_FILES - 1;
/// Maximum number of files that are remembered as archived before the server has pushed them.
const ARCHIVED_AHEAD_MAX: usize = 4 * JOURNAL_PAGE_FILES;
/// Maximum number of retries of a page after its session expired or the controllers lacked chunks.
const REOPEN_RETRIES_MAX: usize = 3;
/// How long a push is retried while no controller responds. The push then fails, and the server repeats it. After three
/// failures, the server waits for a minute.
const RETRY_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for a journal page of several files. After a timeout, the pushed file is sent alone.
const BATCH_TIMEOUT: Duration = Duration::from_secs(40);
/// The pause between retries.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// Timeout for a query that is not retried.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of unanswered queries after which a push for a stopped server fails.
const QUERY_ATTEMPTS: usize = 3;
/// For this long afterwards, such pushes use a shorter timeout, because a rewind waits for one push per file.
const SILENCE_LIFETIME: Duration = Duration::from_secs(30);
const REPEATED_QUERY_TIMEOUT: Duration = Duration::from_millis(250);

/// Archives the WAL files of one source, one page at a time.
pub(super) struct Archive {
    source: SourceRef,
    state: Arc<State>,
    tls: ClientTls,
    settings: watch::Receiver<Arc<Config>>,
    /// Files that were archived with an earlier page, and that the server has not pushed yet.
    archived_ahead: Mutex<HashMap<WalFile, Stamp>>,
    /// The timeline whose history file is known to be archived, or to be missing on the server.
    history_timeline: Mutex<Option<TimelineId>>,
    journal: Arc<Journal>,
    page_budget: PageBudget,
    /// The data directory and UID of the last client. No directory is kept open, because its disk may be unmounted.
    data_dir_and_uid: Mutex<Option<(PathBuf, u32)>>,
    monitor: Mutex<Monitor>,
    /// The journal's generation when it was last opened. A journal reset changes it.
    generation: AtomicU64,
    /// Whether the last push failed because the controllers were unavailable.
    is_unreachable: AtomicBool,
    /// When a push for a stopped server last found the controllers unresponsive.
    silent_at: Mutex<Option<Instant>>,
    spooling: Option<Spooling>,
    last_stream_lookup: Mutex<Option<StreamLookup>>,
    /// When a segment was last refused for differing from the streamed WAL, and the message.
    last_refusal: Mutex<Option<(Instant, String)>>,
}

/// The controllers' answer to whether the journal has streamed WAL.
#[derive(Clone, Copy)]
struct StreamLookup {
    asked_at: Instant,
    has_streamed_wal: bool,
}

impl Archive {
    pub fn new(
        journal: Arc<Journal>,
        settings: watch::Receiver<Arc<Config>>,
        spooling: Option<Spooling>,
    ) -> Self {
        Self {
            source: journal.source.clone(),
            state: Arc::clone(&journal.state),
            tls: journal.tls.clone(),
            settings,
            archived_ahead: Mutex::default(),
            history_timeline: Mutex::default(),
            journal,
            page_budget: PageBudget::new(),
            data_dir_and_uid: Mutex::default(),
            monitor: Mutex::default(),
            generation: AtomicU64::new(0),
            is_unreachable: AtomicBool::new(false),
            silent_at: Mutex::default(),
            spooling,
            last_stream_lookup: Mutex::default(),
            last_refusal: Mutex::default(),
        }
    }

    /// The directories that may be read.
    fn allow(&self) -> Vec<PathBuf> {
        self.settings.borrow().allow.clone()
    }

    /// The keys and settings with which files are compressed and encrypted.
    fn sealing(&self) -> Sealing {
        Sealing::for_wal(self.state.keys_for(&self.source), &self.settings.borrow())
    }

    /// Archives a pushed file, together with other files that the server has ready.
    pub async fn archive_file(self: &Arc<Self>, files: Arc<ClusterFiles>, name: WalFile) -> Result<()> {
        let needs_controller = self.spooling.is_none() || self.is_unreachable.load(Ordering::Relaxed);
        if needs_controller && !files.postmaster.is_serving() {
            // A shutdown or a rewind is waiting, so do not retry during an outage.
            self.require_controller().await?;
        }
        let archiving = async {
            if self.is_unfinished_and_streamed(&files, name).await? {
                return Ok(());
            }
            self.archive_history(&files, name).await?;
            self.check_wal_level(&files, name).await?;
            self.archive_one(Arc::clone(&files), name).await
        };
        let result = archiving.await;
        let error = result.as_ref().err();
        self.is_unreachable.store(
            error.is_some_and(|error| error.kind.is_transient()),
            Ordering::Relaxed,
        );
        self.record_push(error);
        result
    }

    /// Fails if the controllers are down or do not respond.
    async fn require_controller(&self) -> Result<()> {
        let query = || find_source(&self.state, &self.tls, &self.source);
        let was_silent = self
            .silent_at
            .lock()
            .is_some_and(|at| at.elapsed() < SILENCE_LIFETIME);
        if was_silent {
            return within(REPEATED_QUERY_TIMEOUT, query())
                .await
                .map(|_| *self.silent_at.lock() = None);
        }
        for _ in 0..QUERY_ATTEMPTS {
            match query().await {
                Err(error) if error.kind == ErrorKind::Timeout => {}
                Err(error) if error.kind.is_transient() => return Err(error),
                _ => return Ok(()),
            }
        }
        *self.silent_at.lock() = Some(Instant::now());
        Err(fault::timeout("no controller is responding"))
    }

    /// Archives a timeline's history file before its first segment.
    ///
    /// PostgreSQL recovery cannot follow a timeline without this file. A server that was not archiving when the
    /// timeline began, such as a restored one, never pushes it.
    async fn archive_history(self: &Arc<Self>, files: &Arc<ClusterFiles>, name: WalFile) -> Result<()> {
        let timeline = name.timeline();
        if timeline == TimelineId::FIRST || *self.history_timeline.lock() == Some(timeline) {
            return Ok(());
        }
        match self
            .archive_one(Arc::clone(files), WalFile::History(timeline))
            .await
        {
            Err(error)
                if error
                    .io_error()
                    .is_some_and(|source| source.kind() == std::io::ErrorKind::NotFound) =>
            {
                tracing::warn!(
                    source = %self.source, %timeline,
                    "the server has no history file for its timeline, which recovery needs; push it if a copy exists"
                );
            }
            result => {
                result?;
                tokio::spawn(Arc::clone(self).backfill(files.data_dir_and_uid.clone(), timeline));
            }
        }
        // Remember only the newest timeline. Servers do not return to older ones, and a forgotten one is merely checked
        // again.
        *self.history_timeline.lock() = Some(timeline);
        Ok(())
    }

    /// Spools or uploads one file, with retries. The upload includes other ready files where possible.
    async fn archive_one(self: &Arc<Self>, files: Arc<ClusterFiles>, name: WalFile) -> Result<()> {
        let pushed = open_candidate(&files, name).await?;
        *self.data_dir_and_uid.lock() = Some(files.data_dir_and_uid.clone());
        if self.take_archived_ahead(&pushed) {
            return Ok(());
        }
        if let Some(spooling) = &self.spooling
            && self.spool_file(spooling, &files, &pushed).await? == Route::Spool
        {
            return Ok(());
        }
        // Another push may archive this file while this one waits for the lock, so check again afterwards.
        let mut session_slot = self.journal.page_session.lock().await;
        if self.take_archived_ahead(&pushed) {
            return Ok(());
        }
        let mut batch = Arc::new(self.build_batch(&files, pushed).await?);
        let (deadline, mut retries_left) = (Instant::now() + RETRY_TIMEOUT, REOPEN_RETRIES_MAX);
        loop {
            let result = if batch.len() > 1 {
                // The extra files must not prevent archiving the pushed file. If one is unreadable or the page takes
                // too long, retry with the pushed file alone.
                let attempt = self.archive_batch(&mut session_slot, &files, &batch);
                let timed = tokio::time::timeout(BATCH_TIMEOUT, attempt).await;
                match timed {
                    Ok(Err(error)) if !is_session_ended(&error) && !error.kind.is_transient() => {
                        tracing::info!(%error, source = %self.source, "archiving WAL files individually");
                        batch = Arc::new(vec![open_candidate(&files, name).await?]);
                        continue;
                    }
                    Ok(result) => result,
                    Err(_) => {
                        // Discard the session, which may be in the middle of an append.
                        *session_slot = None;
                        self.page_budget.record_timeout();
                        batch = Arc::new(vec![open_candidate(&files, name).await?]);
                        continue;
                    }
                }
            } else {
                self.archive_batch(&mut session_slot, &files, &batch).await
            };
            match result {
                Err(error) if retries_left > 0 && is_session_ended(&error) => {
                    tracing::info!(%error, source = %self.source, "reopening the journal");
                    *session_slot = None;
                    retries_left -= 1;
                }
                Err(error) if error.kind.is_transient() && Instant::now() + RETRY_PAUSE < deadline => {
                    let ((data_dir, uid), allow) = (files.data_dir_and_uid.clone(), self.allow());
                    let current = blocking(move || ClusterFiles::open(&data_dir, uid, &allow)).await;
                    if current.is_ok_and(|current| current.postmaster.is_stopping) {
                        return Err(error);
                    }
                    tracing::info!(%error, source = %self.source, "cannot archive WAL yet; retrying");
                    // Release the session during the pause, because the follower may be waiting to archive this
                    // segment.
                    drop(session_slot);
                    tokio::time::sleep(RETRY_PAUSE).await;
                    session_slot = self.journal.page_session.lock().await;
                }
                other => return other,
            }
        }
    }

    /// Whether the file was archived with an earlier page. If so, its entry is removed.
    fn take_archived_ahead(&self, file: &Candidate) -> bool {
        let mut ahead = self.archived_ahead.lock();
        let is_archived = ahead.get(&file.name) == Some(&file.stamp());
        if is_archived {
            ahead.remove(&file.name);
        }
        is_archived
    }

    /// Returns the pushed file and other ready files, within the page's budget. An unreadable extra file is skipped
    /// until the server pushes it.
    async fn build_batch(&self, files: &Arc<ClusterFiles>, pushed: Candidate) -> Result<Vec<Candidate>> {
        let (cluster_files, name) = (Arc::clone(files), pushed.name);
        let ready = blocking(move || Ok(cluster_files.ready_files(name, EXTRA_FILES_MAX))).await?;
        let extra_files = {
            let mut ahead = self.archived_ahead.lock();
            if ahead.len() >= ARCHIVED_AHEAD_MAX {
                // The server has stopped pushing these files, so forget them. If it pushes one after all, the file is
                // found in the journal.
                ahead.clear();
            }
            let is_new = |name: &WalFile| !ahead.contains_key(name);
            let capacity = ARCHIVED_AHEAD_MAX.saturating_sub(ahead.len());
            ready.into_iter().filter(is_new).take(capacity).collect()
        };
        let mut bytes_left = self.page_budget.bytes().saturating_sub(pushed.len);
        let mut batch = vec![pushed];
        for candidate in open_candidates(Arc::clone(files), extra_files)
            .await?
            .into_iter()
            .flatten()
        {
            if candidate.len > bytes_left {
                break;
            }
            bytes_left -= candidate.len;
            batch.push(candidate);
        }
        Ok(batch)
    }

    /// Stores the batch's new files as one journal page. The first file is the pushed one.
    async fn archive_batch(
        &self,
        session_slot: &mut Option<PageSession>,
        files: &Arc<ClusterFiles>,
        batch: &Arc<Vec<Candidate>>,
    ) -> Result<()> {
        let session = self.open_session(session_slot, files.cluster.system_id).await?;
        let names = batch.iter().map(|file| file.name.to_string()).collect();
        let archived = self.journal.find_files(&session.connections[0], names).await?;
        let mut upload_indexes = self.select_uploads(session, files, &archived, batch).await?;
        if !upload_indexes.is_empty() && self.may_be_streamed(session).await? {
            // Upload only the pushed file. Each segment must first be compared with the stream, which happens when the
            // server pushes it.
            upload_indexes.retain(|index| *index == 0);
            if let WalFile::Segment(segment) = batch[0].name
                && !archived.contains_key(&segment.to_string())
                && !self
                    .must_store_segment(session, files, segment, &batch[0].file)
                    .await?
            {
                return Ok(());
            }
        }
        if upload_indexes.is_empty() {
            return Ok(());
        }
        tracing::debug!(target: "holdfast::phase", phase = "wal-seal");
        let started = Instant::now();
        let sealed = self
            .journal
            .upload(
                session,
                &self.sealing(),
                Arc::clone(batch),
                upload_indexes.clone(),
            )
            .await?;
        tracing::debug!(target: "holdfast::phase", phase = "wal-append");
        let response = self.journal.append(session, &sealed).await?;
        tracing::debug!(target: "holdfast::phase", phase = "wal-kept");
        let bytes = upload_indexes.iter().map(|index| batch[*index].len).sum();
        self.page_budget.record_success(bytes, started.elapsed());
        self.record_outcomes(batch, &upload_indexes, &response)
    }

    /// Returns the open session for the cluster's WAL, or opens a new one.
    async fn open_session<'a>(
        &self,
        session_slot: &'a mut Option<PageSession>,
        system_id: SystemId,
    ) -> Result<&'a Session> {
        let session = self.journal.open(session_slot, system_id.0).await?;
        if self.generation.swap(session.generation, Ordering::Relaxed) != session.generation {
            // The journal was reset, so this cached state no longer applies.
            self.archived_ahead.lock().clear();
            *self.history_timeline.lock() = None;
            *self.last_refusal.lock() = None;
        }
        Ok(session)
    }

    /// Records the extra files that were archived, and returns the outcome of the pushed file, which is the batch's
    /// first.
    fn record_outcomes(
        &self,
        batch: &[Candidate],
        upload_indexes: &[usize],
        response: &AppendJournalResponse,
    ) -> Result<()> {
        if response.outcomes.len() != upload_indexes.len() {
            return Err(fault::internal(
                "the controllers returned results for the wrong number of files",
            ));
        }
        let mut ahead = self.archived_ahead.lock();
        let mut pushed_result = Ok(());
        for (index, outcome) in upload_indexes.iter().zip(&response.outcomes) {
            let (file, is_pushed) = (&batch[*index], *index == 0);
            // "kept" means stored now, and "there" already archived with the same content. Otherwise the content
            // diverges.
            match outcome.state.as_str() {
                "kept" | "there" if is_pushed => {}
                "kept" | "there" => {
                    ahead.insert(file.name, file.stamp());
                }
                _ if is_pushed => pushed_result = Err(divergent_error(&self.source, file.name)),
                // The failure is reported when the server pushes this file.
                _ => {}
            }
        }
        pushed_result
    }
}

/// Queries the controllers about a source, with a short timeout and no retries.
pub(super) async fn find_source(
    state: &State,
    tls: &ClientTls,
    source: &SourceRef,
) -> Result<FindJournalResponse> {
    let query = async {
        let connection = connect(&state.addresses, tls, &ConnectOptions::default()).await?;
        let request = FindJournalRequest {
            source: Some(wire(source)),
            ..FindJournalRequest::default()
        };
        Ok(data_client(connection)
            .find_journal(request)
            .await
            .map_err(from_status)?
            .into_inner())
    };
    let response = tokio::time::timeout(QUERY_TIMEOUT, query).await;
    response.unwrap_or_else(|_| Err(fault::timeout("no controller is responding")))
}

/// The error for a file that is already archived with different content.
fn divergent_error(source: &SourceRef, name: WalFile) -> Fault {
    let message = format!(
        "{name} is already archived with different content, which is retained; this server was rolled back, \
         or a copy of it is also archiving. If this is the correct server, stop any others and run \
         `holdfastctl journal reset {source}`"
    );
    fault::server(ErrorKind::Conflict, "archive WAL", message)
}

async fn open_candidate(files: &Arc<ClusterFiles>, name: WalFile) -> Result<Candidate> {
    let opened = open_candidates(Arc::clone(files), vec![name]).await?.pop();
    opened.ok_or_else(|| fault::internal("a file is missing from the batch"))?
}

/// Opens the files on a blocking thread.
async fn open_candidates(files: Arc<ClusterFiles>, names: Vec<WalFile>) -> Result<Vec<Result<Candidate>>> {
    debug_assert!(names.len() <= JOURNAL_PAGE_FILES);
    blocking(move || Ok(names.into_iter().map(|name| files.open_candidate(name)).collect())).await
}
