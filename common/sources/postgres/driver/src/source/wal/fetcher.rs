//! Fetches WAL files from journals for servers in recovery, and prefetches the segments that they will request next.

mod urgent;

use super::{
    protocol::HANDLES_MAX,
    spool::create_unlinked,
    streamed::{Lookup, Streams},
    tmpfiles::ClientTmpFile,
};
use crate::restore::WalJournal as _;
use holdfast_core::{ErrorKind, Result, SnapshotId, SourceRef, fault, limits};
use holdfast_engine::{blocking::blocking, journal::wire, remote::data_client, state::State};
use holdfast_net::{
    client::{ClientTls, ConnectOptions, Connection, connect_pool},
    retry::Backoff,
    status::from_status,
};
use holdfast_postgres::{Segment, SegmentSize};
use holdfast_proto::v1::{FindJournalRequest, JournalFile};
use holdfast_restore::{GrpcSource, Snapshot};
use parking_lot::Mutex;
use std::{
    collections::HashMap,
    fs::{self, File},
    io::{Seek as _, Write},
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{sync::watch, time::Instant};
use urgent::{UrgentFetches, WatchedFile};

/// Number of segments that are prefetched. A server replays them faster than they can be downloaded one at a time.
const PREFETCH_SEGMENTS: usize = HANDLES_MAX - 1;
/// How long unrequested prefetched segments are kept. They occupy space on the server's disk.
const PREFETCH_LIFETIME: Duration = Duration::from_secs(120);
/// Number of connections to the controllers.
const CONNECTIONS: usize = 2;
/// The subdirectory of the agent's state for downloads whose client passed no temporary files.
const DOWNLOAD_DIR: &str = "wal-ahead";
/// The initial and the maximum pause between retries while no controller responds.
const BACKOFF_RANGE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));

/// A request to fetch a file.
pub(super) struct WalFetchRequest<'a> {
    pub name: &'a str,
    /// The client's UID.
    pub caller: u32,
    /// How long to keep retrying.
    pub timeout: Duration,
    /// Set for an urgent fetch: how long the controllers may take to answer.
    pub answer_timeout: Option<Duration>,
    /// Treat a file as absent even if it may be in the spool of an unreachable agent.
    pub accept_loss: bool,
    /// The client's temporary files, for this file and the prefetched ones.
    pub tmpfiles: Vec<ClientTmpFile>,
}

/// The outcome of a fetch.
#[derive(Debug)]
pub(super) enum FetchOutcome {
    /// The catalog confirms that the file does not exist.
    Absent,
    /// The verified file, positioned at its start.
    File {
        /// An unnamed file, open for reading.
        file: Arc<File>,
        len: u64,
    },
    /// A streamed segment that is not finished, padded with zeros.
    Unfinished {
        /// An unnamed file, open for reading.
        file: Arc<File>,
        /// The length in bytes, including the padding.
        len: u64,
        /// The number of bytes of WAL.
        filled: u64,
    },
}

/// A prefetched file. It is deleted when its last handle is closed.
struct Prefetch {
    /// `None` while the download runs; then the file, if it could be fetched.
    result: watch::Receiver<Option<Option<Arc<File>>>>,
    /// The owner, if the file is a client's. No other user may receive it, because its owner could still modify it.
    owner: Option<u32>,
    started_at: Instant,
}

/// Fetches files from journals.
#[derive(Clone)]
pub(super) struct Fetcher {
    inner: Arc<Inner>,
}

struct Inner {
    state: Arc<State>,
    tls: ClientTls,
    dir: PathBuf,
    connections: tokio::sync::Mutex<Option<Vec<Connection>>>,
    prefetches: Mutex<HashMap<(SourceRef, String), Prefetch>>,
    /// Held while a stream tail is in memory, so that only one is loaded at a time.
    stream_tail_lock: tokio::sync::Mutex<()>,
    /// Generates unique names for this process's temporary files.
    file_counter: AtomicU64,
    urgent: Arc<Mutex<UrgentFetches>>,
}

impl Fetcher {
    /// Creates a fetcher, and deletes the files that earlier processes prefetched.
    pub fn new(state: Arc<State>, tls: ClientTls) -> Result<Self> {
        let dir = state.dir().join(DOWNLOAD_DIR);
        match fs::remove_dir_all(&dir) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(fault::io_at("remove", &dir)(error));
            }
            _ => {}
        }
        holdfast_net::durable::create_private_dir(&dir)?;
        let inner = Inner {
            state,
            tls,
            dir,
            connections: tokio::sync::Mutex::default(),
            prefetches: Mutex::default(),
            stream_tail_lock: tokio::sync::Mutex::default(),
            file_counter: AtomicU64::new(0),
            urgent: Arc::default(),
        };
        Ok(Self {
            inner: Arc::new(inner),
        })
    }

    /// Fetches a file from a source's journal, retrying transient errors until the request's timeout.
    pub async fn fetch(&self, source: &SourceRef, request: WalFetchRequest<'_>) -> Result<FetchOutcome> {
        let WalFetchRequest {
            name,
            caller,
            timeout,
            answer_timeout,
            accept_loss,
            mut tmpfiles,
        } = request;
        let deadline = Instant::now() + timeout;
        if let Some(found) = self.take_prefetched(source, name, deadline, caller).await {
            self.start_prefetch(source, name, &found, tmpfiles);
            return Ok(found);
        }
        let mut backoff = Backoff::between(BACKOFF_RANGE);
        let mut is_retry = false;
        loop {
            let error = match self.inner.fetch(source, name, accept_loss, tmpfiles.pop()).await {
                Ok(found) => {
                    self.start_prefetch(source, name, &found, tmpfiles);
                    return Ok(found);
                }
                Err(error) => error,
            };
            // Drop the connections, so that the next attempt reconnects.
            self.inner.connections.lock().await.take();
            if !error.kind.is_transient() || Instant::now() + backoff.peek() >= deadline {
                return Err(error);
            }
            // An urgent fetch is retried only once, in case the connections were broken.
            if answer_timeout.is_some() {
                if std::mem::replace(&mut is_retry, true) {
                    return Err(error);
                }
                continue;
            }
            tracing::info!(%error, %source, name, "cannot fetch WAL yet; retrying");
            tokio::time::sleep(backoff.advance()).await;
        }
    }

    /// Drops the prefetched files that were not requested in time.
    pub fn expire_prefetches(&self) {
        self.inner.urgent.lock().expire();
        let mut prefetched = self.inner.prefetches.lock();
        prefetched.retain(|_, prefetch| prefetch.started_at.elapsed() < PREFETCH_LIFETIME);
    }

    /// Takes a prefetched file, and waits for its download if that is still running.
    async fn take_prefetched(
        &self,
        source: &SourceRef,
        name: &str,
        deadline: Instant,
        caller: u32,
    ) -> Option<FetchOutcome> {
        let key = (source.clone(), name.to_owned());
        let mut prefetch = self.inner.prefetches.lock().remove(&key)?;
        if prefetch.owner.is_some_and(|owner| owner != caller) {
            return None;
        }
        self.inner.urgent.lock().answered_at = Some(Instant::now());
        let waited = tokio::time::timeout_at(deadline, prefetch.result.wait_for(Option::is_some)).await;
        // A timeout, a dropped download task and a failed download all count as not prefetched.
        let file = waited.ok()?.ok()?.clone()??;
        let len = file.metadata().ok()?.len();
        Some(FetchOutcome::File { file, len })
    }

    /// Starts prefetching the segments after `name`, and drops the source's other prefetched files.
    fn start_prefetch(
        &self,
        source: &SourceRef,
        name: &str,
        found: &FetchOutcome,
        mut tmpfiles: Vec<ClientTmpFile>,
    ) {
        let next = match found {
            FetchOutcome::File { len, .. } => following_segments(name, *len),
            FetchOutcome::Absent | FetchOutcome::Unfinished { .. } => Vec::new(),
        };
        let mut prefetches = self.inner.prefetches.lock();
        prefetches.retain(|(prefetch_source, name), _| prefetch_source != source || next.contains(name));
        for name in next {
            let key = (source.clone(), name.clone());
            if prefetches.contains_key(&key) {
                continue;
            }
            let tmpfile = tmpfiles.pop();
            let (sender, result) = watch::channel(None);
            let prefetch = Prefetch {
                result,
                owner: tmpfile.as_ref().map(ClientTmpFile::owner),
                started_at: Instant::now(),
            };
            prefetches.insert(key, prefetch);
            let (inner, source) = (Arc::clone(&self.inner), source.clone());
            tokio::spawn(async move {
                let fetched = inner.prefetch_file(&source, &name, tmpfile).await;
                if let Err(error) = &fetched {
                    tracing::debug!(%error, %source, name, "cannot prefetch WAL");
                }
                // If the entry has been dropped meanwhile, the file is discarded.
                let _ = sender.send(Some(fetched.ok().flatten()));
            });
        }
    }
}

/// Returns the names of the segments after `name`, whose size is `len` bytes. Empty if `name` is not a segment.
fn following_segments(name: &str, len: u64) -> Vec<String> {
    let Some(first) = SegmentSize::new(len)
        .ok()
        .and_then(|size| Segment::parse(name, size).ok())
    else {
        return Vec::new();
    };
    let next = std::iter::successors(first.next(), |segment| segment.next());
    next.take(PREFETCH_SEGMENTS)
        .map(|segment| segment.to_string())
        .collect()
}

impl Inner {
    async fn fetch(
        &self,
        source: &SourceRef,
        name: &str,
        accept_loss: bool,
        tmpfile: Option<ClientTmpFile>,
    ) -> Result<FetchOutcome> {
        let Some(journal_file) = self.locate(source, name, accept_loss).await? else {
            return self.fetch_streamed(source, name, accept_loss, tmpfile).await;
        };
        tracing::debug!(target: "holdfast::phase", phase = "wal-fetch");
        let len = journal_file.len;
        let file = self.download(source, &journal_file, tmpfile).await?;
        Ok(FetchOutcome::File { file, len })
    }

    /// Fetches a segment that is not archived from its stream.
    async fn fetch_streamed(
        &self,
        source: &SourceRef,
        name: &str,
        accept_loss: bool,
        tmpfile: Option<ClientTmpFile>,
    ) -> Result<FetchOutcome> {
        let _guard = self.stream_tail_lock.lock().await;
        let streams = Streams {
            state: &self.state,
            connections: self.connections().await?,
            source,
        };
        match streams.find(name, accept_loss).await? {
            Lookup::Absent => Ok(FetchOutcome::Absent),
            Lookup::Finished(found) => Ok(FetchOutcome::File {
                file: self.download(source, &found, tmpfile).await?,
                len: found.len,
            }),
            Lookup::Streamed(journal, streamed) => {
                let (out, file) = self.destination(tmpfile)?;
                journal.write_segment(streamed, out).await?;
                (&*file).rewind().map_err(fault::io_at("rewind", name.as_ref()))?;
                let (len, filled) = (u64::from(streamed.segment.size().bytes()), streamed.filled());
                Ok(FetchOutcome::Unfinished { file, len, filled })
            }
        }
    }

    /// Returns two handles of an empty file: one for writing, and one for the client.
    fn destination(&self, tmpfile: Option<ClientTmpFile>) -> Result<(WatchedFile, Arc<File>)> {
        let (out, client_handle) = match tmpfile {
            Some(tmpfile) => {
                let client_file = Arc::new(tmpfile.into_file());
                (Arc::clone(&client_file), client_file)
            }
            None => {
                let number = self.file_counter.fetch_add(1, Ordering::Relaxed);
                let (out, read) = create_unlinked(&self.dir.join(number.to_string()))?;
                (Arc::new(out), Arc::new(read))
            }
        };
        Ok((WatchedFile(out, Arc::clone(&self.urgent)), client_handle))
    }

    /// Prefetches a file if the journal has it. Unfinished segments are never prefetched, because they may still grow.
    async fn prefetch_file(
        &self,
        source: &SourceRef,
        name: &str,
        tmpfile: Option<ClientTmpFile>,
    ) -> Result<Option<Arc<File>>> {
        let Some(file) = self.locate(source, name, true).await? else {
            return Ok(None);
        };
        let is_client_file = tmpfile.is_some();
        let downloaded = self.download(source, &file, tmpfile).await?;
        if is_client_file {
            // The server waits until a segment is on disk, so sync it in advance. If the sync fails, the file is
            // fetched again.
            let file = Arc::clone(&downloaded);
            blocking(move || Ok(file.sync_data()))
                .await?
                .map_err(|error| fault::io_at("sync", name.as_ref())(error))?;
        }
        Ok(Some(downloaded))
    }

    async fn connections(&self) -> Result<Vec<Connection>> {
        let mut connections = self.connections.lock().await;
        if let Some(connections) = &*connections {
            return Ok(connections.clone());
        }
        let addresses = &self.state.addresses;
        let pool = connect_pool(addresses, &self.tls, &ConnectOptions::default(), CONNECTIONS).await?;
        Ok(connections.insert(pool).clone())
    }

    /// Looks up a file name in the journal. `None` reflects the catalog's current state.
    ///
    /// If the file is missing but an agent's spool may hold it, this fails instead, unless `accept_loss` is set.
    async fn locate(&self, source: &SourceRef, name: &str, accept_loss: bool) -> Result<Option<JournalFile>> {
        if name.is_empty() || name.len() > limits::JOURNAL_NAME_MAX {
            return Err(fault::invalid(format!("{name:?} is not the name of a WAL file")));
        }
        let request = FindJournalRequest {
            source: Some(wire(source)),
            names: vec![name.to_owned()],
            with_tails: !accept_loss,
        };
        let connection = self.connections().await?.swap_remove(0);
        let response = data_client(connection)
            .find_journal(request)
            .await
            .map_err(from_status)?
            .into_inner();
        self.urgent.lock().answered_at = Some(Instant::now());
        // `tails` lists the spool records of the agents that may hold WAL that is not uploaded yet.
        if response.files.is_empty()
            && let Some(spool) = response.tails.first()
        {
            let message = format!(
                "{name} is not archived, but may be at agent {}: {}. Start that agent, or pass --accept-loss \
                 to `wal fetch` to recover without its WAL",
                spool.agent, spool.why
            );
            return Err(fault::server(ErrorKind::Unavailable, "fetch WAL", message));
        }
        match response.files.into_iter().next() {
            Some(file) if file.name != name => {
                Err(fault::internal("the controllers returned a different file name"))
            }
            found => Ok(found),
        }
    }

    /// Downloads a file into the client's temporary file, or else into one of the agent's. Every chunk is verified.
    async fn download(
        &self,
        source: &SourceRef,
        file: &JournalFile,
        tmpfile: Option<ClientTmpFile>,
    ) -> Result<Arc<File>> {
        let connections = self.connections().await?;
        let (out, client_handle) = self.destination(tmpfile)?;
        download_journal_file(&self.state, connections, source, file, out).await?;
        (&*client_handle)
            .rewind()
            .map_err(|error| fault::io_at("rewind", file.name.as_ref())(error))?;
        Ok(client_handle)
    }
}

/// Downloads a file of a source's journal into `out`. Every chunk is verified.
pub(crate) async fn download_journal_file(
    state: &State,
    connections: Vec<Connection>,
    source: &SourceRef,
    file: &JournalFile,
    out: impl Write + Send + 'static,
) -> Result<()> {
    let page = SnapshotId::try_from(&file.page[..]).map_err(fault::invalid)?;
    let (root, _) = GrpcSource::root(connections[0].clone(), page).await?;
    let keys = state.keys_for(source);
    let blobs = GrpcSource::new(connections, keys.vault())?;
    let opened = Snapshot::open(&root, Arc::new(blobs), keys)?;
    let cleartext = &opened.root().clear;
    // The journal page names its own source, so that another source's WAL cannot be substituted under this name.
    if !cleartext.is_journal || cleartext.source != *source || cleartext.snapshot != page {
        return Err(fault::corrupt(format!(
            "the controllers returned the wrong page for {}",
            file.name
        )));
    }
    let path = format!("/{}", file.name);
    let read = opened.read_file(path.as_bytes(), out).await;
    if read? != file.len {
        return Err(fault::corrupt(format!(
            "the length of {} differs from that in the catalog",
            file.name
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn following_segments_keep_the_timeline_and_size() {
        assert_eq!(
            following_segments("0000000200000001000000FE", 16 << 20),
            [
                "0000000200000001000000FF",
                "000000020000000200000000",
                "000000020000000200000001",
                "000000020000000200000002"
            ]
        );
        assert!(following_segments("00000002.history", 42).is_empty());
        assert!(following_segments("0000000200000001000000FE", 42).is_empty());
    }
}
