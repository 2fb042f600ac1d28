//! Opens journal sessions and appends pages in them.
//!
//! A journal is a source's archived change log. It is a hash chain of *pages*, each of which lists some files. A
//! *session* is this agent's permission to append to one journal.
//!
//! Opening a journal closes the agent's previous session for that source, so the WAL archive and the stream writer must
//! share a session.

use super::sealing::{PageFile, SealedFile, Sealing};
use crate::{
    blocking::blocking,
    lease,
    limits::JobLimits,
    remote::{GrpcRemote, data_client},
    state::State,
};
use bytes::Bytes;
use holdfast_core::{
    ErrorKind, Fault, Generation, HostLimits, Result, SnapshotId, SourceRef, StreamPosition, fault,
};
use holdfast_net::{
    client::{ClientTls, ConnectOptions, Connection, connect_pool},
    status::from_status,
};
use holdfast_proto::v1::{
    AppendJournalRequest, AppendJournalResponse, CloseSessionRequest, FindJournalRequest, JournalEntry,
    JournalFile, OpenJournalRequest, OpenJournalResponse, SessionRef,
};
use holdfast_repo::{Links, Root, RootClear, RootSealed};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, HashMap},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::{Mutex as AsyncMutex, watch},
    time::Instant,
};
use tokio_util::sync::CancellationToken;

/// The number of connections to the controllers per session.
const CONNECTIONS: usize = 2;
/// A session is closed after this long without an append, so that it blocks nothing. Opening a new one is cheap.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The pauses between attempts to append while the controllers are unreachable. They total only a few seconds, because
/// the PostgreSQL server retries automatically.
const APPEND_PAUSES_MILLIS: [u64; 6] = [50, 100, 200, 500, 1000, 2000];
/// How long an upload waits for unreachable controllers. After that, the PostgreSQL server or the spool's drain
/// retries.
const UPLOAD_RETRY_TIMEOUT: Duration = Duration::from_secs(25);
/// Maximum pause between attempts to upload. Synchronous commits wait while a finished segment is archived.
const UPLOAD_PAUSE_MAX: Duration = Duration::from_secs(1);
/// Timeout for opening or closing a session. A stream and an archive may both be waiting for it.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The journals of all sources of this agent. Cheap to clone.
#[derive(Clone)]
pub struct Journals {
    pub state: Arc<State>,
    tls: ClientTls,
    journals: Arc<Mutex<BTreeMap<SourceRef, Arc<Journal>>>>,
    page_memory: Arc<AsyncMutex<()>>,
}

impl Journals {
    pub fn new(state: Arc<State>, tls: ClientTls) -> Self {
        Self {
            state,
            tls,
            journals: Arc::default(),
            page_memory: Arc::default(),
        }
    }

    /// Returns the journal of a source, without opening a session.
    pub fn of(&self, source: &SourceRef) -> Arc<Journal> {
        let mut journals = self.journals.lock();
        let journal = journals.entry(source.clone()).or_insert_with(|| {
            Arc::new(Journal {
                source: source.clone(),
                state: Arc::clone(&self.state),
                tls: self.tls.clone(),
                page_session: AsyncMutex::default(),
                current: AsyncMutex::default(),
                page_memory: Arc::clone(&self.page_memory),
                is_followed: AtomicBool::new(false),
                writer: Mutex::default(),
            })
        });
        Arc::clone(journal)
    }

    /// Closes unused sessions in the background.
    pub fn close_idle(&self) {
        for journal in self.journals.lock().values() {
            if let Some(session) = journal.take_unused(IDLE_TIMEOUT) {
                tokio::spawn(async move { session.close("idle timeout").await });
            }
        }
    }

    /// Closes the sessions because the agent is stopping.
    pub async fn close(&self) {
        let journals: Vec<Arc<Journal>> = self.journals.lock().values().cloned().collect();
        for journal in journals {
            if let Some(session) = journal.take_unused(Duration::ZERO) {
                session.close("the agent is shutting down").await;
            }
        }
    }
}

/// The journal of one source.
pub struct Journal {
    pub source: SourceRef,
    pub state: Arc<State>,
    pub tls: ClientTls,
    /// The session for pages, locked while a page is uploaded and appended. Setting it to `None` abandons the session.
    pub page_session: AsyncMutex<Option<PageSession>>,
    /// The current session. It is locked only while a session is opened, so that stream data never waits for a page.
    current: AsyncMutex<Option<Arc<Session>>>,
    /// A lock that all journals share, so that only one range entry (a page's file of stream records) at a time needs
    /// working memory.
    pub(super) page_memory: Arc<AsyncMutex<()>>,
    is_followed: AtomicBool,
    /// The stream writer that was opened last.
    pub(super) writer: Mutex<Option<WriterProgress>>,
}

/// The state of a stream writer that the WAL archive can observe.
pub(super) struct WriterProgress {
    pub durable: watch::Receiver<Option<StreamPosition>>,
    pub ended: CancellationToken,
}

/// The session in which pages are appended. Dropping it abandons the session and stops its uploads, and the next caller
/// opens a new session.
pub struct PageSession(Arc<Session>);

impl Drop for PageSession {
    fn drop(&mut self) {
        self.0.abandon();
    }
}

/// An open journal session.
pub struct Session {
    pub connections: Vec<Connection>,
    pub generation: u64,
    pub(super) reference: SessionRef,
    has_direct_uploads: bool,
    system_id: u64,
    next_page: Mutex<NextPage>,
    last_used: Mutex<Instant>,
    lease: Lease,
}

/// The place of the next page in the journal's hash chain.
#[derive(Clone, Copy)]
struct NextPage {
    sequence: u64,
    previous_hash: [u8; 32],
}

impl NextPage {
    /// An empty `previous_hash` means that there is no previous page, and becomes all zeros.
    fn new(sequence: u64, previous_hash: &[u8]) -> Self {
        Self {
            sequence,
            previous_hash: previous_hash.try_into().unwrap_or([0; 32]),
        }
    }
}

impl Session {
    /// Returns the flag that is set when the session ends, which stops its uploads.
    pub fn ended_flag(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.lease.ended)
    }

    /// Marks the session as ended, so that the next caller opens a new one.
    pub(super) fn abandon(&self) {
        self.lease.ended.store(true, Ordering::Relaxed);
    }

    fn is_usable_for(&self, system_id: u64) -> bool {
        self.system_id == system_id && !self.lease.ended.load(Ordering::Relaxed)
    }

    /// Closes the session at the controllers.
    async fn close(&self, reason: &str) {
        let request = CloseSessionRequest {
            session: Some(self.reference.clone()),
            reason: reason.into(),
        };
        let mut client = data_client(self.connections[0].clone());
        let closed = async { client.close_session(request).await.map_err(from_status) };
        if let Err(error) = within(CALL_TIMEOUT, closed).await {
            tracing::debug!(%error, "cannot close the journal; its lease will expire");
        }
    }
}

/// A session's lease, which is renewed until it is dropped. Dropping it also stops the session's uploads, which would
/// only delay others.
struct Lease {
    ended: Arc<AtomicBool>,
    renewal: tokio::task::JoinHandle<()>,
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.ended.store(true, Ordering::Relaxed);
        self.renewal.abort();
    }
}

/// A guard for an upload that is being awaited. If the wait is cancelled, the session ends and the upload stops.
struct UploadGuard {
    ended: Option<Arc<AtomicBool>>,
}

impl UploadGuard {
    /// Marks the upload as finished.
    fn finish(mut self) {
        self.ended = None;
    }
}

impl Drop for UploadGuard {
    fn drop(&mut self) {
        if let Some(ended) = &self.ended {
            ended.store(true, Ordering::Relaxed);
        }
    }
}

impl Journal {
    /// Records that the source has a follower task. The flag stays set until the agent stops, because the streamed data
    /// outlives the task.
    pub fn note_follower(&self) {
        self.is_followed.store(true, Ordering::Relaxed);
    }

    /// Whether the source has had a follower since the agent started.
    pub fn is_followed(&self) -> bool {
        self.is_followed.load(Ordering::Relaxed)
    }

    /// The durable end of the stream, while this agent has a writer open.
    pub fn writer_position(&self) -> Option<StreamPosition> {
        let writer = self.writer.lock();
        let open_writer = writer.as_ref().filter(|writer| !writer.ended.is_cancelled());
        open_writer.and_then(|writer| *writer.durable.borrow())
    }

    /// Returns the session in which the holder of [`Self::page_session`] appends pages, and opens one if needed.
    pub async fn open<'a>(
        &self,
        page_session: &'a mut Option<PageSession>,
        system_id: u64,
    ) -> Result<&'a Session> {
        let usable = page_session.take().filter(|held| held.0.is_usable_for(system_id));
        let session = match usable {
            Some(session) => session,
            None => PageSession(self.session(system_id).await?),
        };
        Ok(&page_session.insert(session).0)
    }

    /// Returns the current session, or opens a new one if it has ended or is for another `system_id`.
    pub(super) async fn session(&self, system_id: u64) -> Result<Arc<Session>> {
        let mut current = self.current.lock().await;
        if let Some(session) = current
            .as_ref()
            .filter(|session| session.is_usable_for(system_id))
        {
            *session.last_used.lock() = Instant::now();
            return Ok(Arc::clone(session));
        }
        let session = Arc::new(within(CALL_TIMEOUT, self.open_session(system_id)).await?);
        if let Some(replaced) = current.replace(Arc::clone(&session)) {
            replaced.abandon();
        }
        Ok(session)
    }

    async fn open_session(&self, system_id: u64) -> Result<Session> {
        let addresses = &self.state.addresses;
        let connections = connect_pool(addresses, &self.tls, &ConnectOptions::default(), CONNECTIONS).await?;
        let request = OpenJournalRequest {
            source: Some(wire(&self.source)),
            system_id,
            vault: Bytes::copy_from_slice(self.state.keys_for(&self.source).vault().as_bytes()),
        };
        let OpenJournalResponse {
            session,
            postgres: _,
            next_page,
            previous,
            lease_ttl_ms,
            now,
            has_direct_uploads,
        } = data_client(connections[0].clone())
            .open_journal(request)
            .await
            .map_err(from_status)?
            .into_inner();
        self.state.clock.observe(now);
        self.state.journal_opened(&self.source, next_page).await;
        let reference = session.unwrap_or_default();
        let ended = Arc::new(AtomicBool::new(false));
        let renewal = lease::renew(
            Arc::clone(&self.state),
            self.tls.clone(),
            reference.clone(),
            Duration::from_millis(lease_ttl_ms),
            Arc::clone(&ended),
            lease::Outage::default(),
        );
        Ok(Session {
            connections,
            generation: Generation::of_page(next_page).0,
            reference,
            has_direct_uploads,
            system_id,
            next_page: Mutex::new(NextPage::new(next_page, &previous)),
            last_used: Mutex::new(Instant::now()),
            lease: Lease { ended, renewal },
        })
    }

    /// Removes and returns the session if neither a page nor a stream has used it for `idle`.
    fn take_unused(&self, idle: Duration) -> Option<Arc<Session>> {
        let (mut page_session, mut current) =
            (self.page_session.try_lock().ok()?, self.current.try_lock().ok()?);
        let session = current.as_ref()?;
        let is_page_session = page_session
            .as_ref()
            .is_some_and(|held| Arc::ptr_eq(&held.0, session));
        // Any reference besides `current` and the page session belongs to a stream writer.
        let has_stream = Arc::strong_count(session) > 1 + usize::from(is_page_session);
        if has_stream || session.last_used.lock().elapsed() < idle {
            return None;
        }
        *page_session = None;
        current.take()
    }

    /// Looks up which of these files the journal already contains.
    pub async fn find_files(
        &self,
        connection: &Connection,
        names: Vec<String>,
    ) -> Result<HashMap<String, JournalFile>> {
        let request = FindJournalRequest {
            source: Some(wire(&self.source)),
            names,
            with_tails: false,
        };
        let response = data_client(connection.clone())
            .find_journal(request)
            .await
            .map_err(from_status)?
            .into_inner();
        Ok(response
            .files
            .into_iter()
            .map(|file| (file.name.clone(), file))
            .collect())
    }

    /// Returns a client that uploads packs in the session, for use on blocking threads.
    pub fn remote(&self, session: &Session) -> GrpcRemote {
        GrpcRemote::new(
            tokio::runtime::Handle::current(),
            session.connections.clone(),
            session.reference.clone(),
            self.state.keys_for(&self.source).vault(),
            // `nothing_known`: skip deduplication queries.
            true,
            Arc::new(JobLimits::new(&HostLimits::default())),
            session.ended_flag(),
        )
        .with_direct_uploads(session.has_direct_uploads)
        .within(UPLOAD_RETRY_TIMEOUT)
        .with_max_pause(UPLOAD_PAUSE_MAX)
    }

    /// Seals (chunks, compresses and encrypts) and uploads the files with the `chosen` indexes.
    pub async fn upload<F: PageFile + Send + 'static>(
        &self,
        session: &Session,
        sealing: &Sealing,
        files: Arc<Vec<F>>,
        chosen: Vec<usize>,
    ) -> Result<Vec<SealedFile>> {
        let (remote, sealing) = (self.remote(session), sealing.clone());
        let upload = UploadGuard {
            ended: Some(session.ended_flag()),
        };
        let sealed = blocking(move || {
            let chosen: Vec<&F> = chosen.iter().map(|index| &files[*index]).collect();
            sealing.send(&chosen, &remote)
        })
        .await;
        upload.finish();
        sealed
    }

    /// Appends a page with files that the PostgreSQL server has pushed. Their packs must already be uploaded.
    pub async fn append(&self, session: &Session, sealed: &[SealedFile]) -> Result<AppendJournalResponse> {
        self.append_page(session, sealed, false).await
    }

    /// Appends a page that lists the `sealed` files. `is_from_follower` is set if they were streamed rather than pushed
    /// by the PostgreSQL server.
    pub(super) async fn append_page(
        &self,
        session: &Session,
        sealed: &[SealedFile],
        is_from_follower: bool,
    ) -> Result<AppendJournalResponse> {
        let root = self.encode_root(session, sealed)?;
        let entries = sealed.iter().map(|file| JournalEntry {
            // The path is `/NAME`.
            name: String::from_utf8_lossy(&file.tree.path[1..]).into_owned(),
            len: file.len,
            written_at: file.tree.entry.mtime.unix_millis(),
            content: Bytes::copy_from_slice(&file.content),
        });
        let request = AppendJournalRequest {
            session: Some(session.reference.clone()),
            root,
            files: entries.collect(),
            is_from_follower,
        };
        let mut pauses = APPEND_PAUSES_MILLIS.iter();
        let response = loop {
            // Sending the same page again after a lost response is safe, because the append is idempotent.
            let fault = match data_client(session.connections[0].clone())
                .append_journal(request.clone())
                .await
            {
                Ok(response) => break response.into_inner(),
                Err(status) => from_status(&status),
            };
            match pauses.next() {
                Some(millis) if fault.kind.is_transient() => {
                    tokio::time::sleep(Duration::from_millis(*millis)).await;
                }
                _ => return Err(fault),
            }
        };
        if !response.missing.is_empty() {
            return Err(Fault::new(
                ErrorKind::Fenced,
                "the controllers are missing chunks of this page; it will be sent again",
            ));
        }
        *session.next_page.lock() = NextPage::new(response.next_page, &response.previous);
        *session.last_used.lock() = Instant::now();
        self.state.journal_grew(&self.source, response.next_page).await;
        Ok(response)
    }

    /// Builds and signs the root object of the session's next page.
    fn encode_root(&self, session: &Session, files: &[SealedFile]) -> Result<Bytes> {
        let keys = &self.state.keys_for(&self.source);
        let now = self.state.clock.now();
        let next_page = *session.next_page.lock();
        let clear = RootClear {
            vault: keys.vault(),
            snapshot: SnapshotId::generate(),
            source: self.source.clone(),
            sequence: next_page.sequence,
            previous: next_page.previous_hash,
            started_at: now,
            finished_at: now,
            partial: false,
            is_journal: true,
            // Placeholders: `encode` sets the signer, the epoch and the links.
            signer: [0; 32],
            epoch: 0,
            links: Links::default(),
        };
        let sealed = RootSealed {
            hostname: rustix::system::uname().nodename().to_bytes().to_vec(),
            trees: files.iter().map(|file| file.tree.clone()).collect(),
            ..RootSealed::default()
        };
        Ok(Root { clear, sealed }.encode(keys, &self.state.signing)?.into())
    }
}

/// Whether the error means that the session has ended, so that a new session could succeed.
pub fn is_session_ended(error: &Fault) -> bool {
    matches!(error.kind, ErrorKind::Fenced | ErrorKind::Interrupted)
}

/// Converts a source reference to its wire form.
pub fn wire(source: &SourceRef) -> holdfast_proto::v1::SourceRef {
    holdfast_proto::v1::SourceRef {
        agent: source.agent.to_string(),
        source: source.source.to_string(),
    }
}

/// Limits the duration of a call to the controllers.
pub async fn within<T>(limit: Duration, call: impl Future<Output = Result<T>>) -> Result<T> {
    let response = tokio::time::timeout(limit, call).await;
    response.unwrap_or_else(|_| Err(timed_out()))
}

pub(super) fn timed_out() -> Fault {
    fault::timeout("the controllers did not respond in time")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn dropping_the_lease_or_the_guard_stops_uploads() {
        let ended = Arc::new(AtomicBool::new(false));
        let upload = || UploadGuard {
            ended: Some(Arc::clone(&ended)),
        };
        upload().finish();
        assert!(!ended.load(Ordering::Relaxed));
        drop(upload());
        assert!(ended.swap(false, Ordering::Relaxed));
        drop(Lease {
            ended: Arc::clone(&ended),
            renewal: tokio::spawn(std::future::pending()),
        });
        assert!(ended.load(Ordering::Relaxed));
    }
}
