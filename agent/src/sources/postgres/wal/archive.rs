//! The archive of one source: keeps files, one page after the other.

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
use crate::{
    config::Config,
    error::{AgentError, Result},
    journal::{Journal, Opened, Sealing, Session, blocking, is_over, wire},
    remote::data_client,
    state::State,
};
use holdfast_core::{ErrorKind, HasKind as _, SourceRef, limits::JOURNAL_PAGE_FILES};
use holdfast_net::{
    Fault,
    client::{ClientTls, ConnectOptions, connect},
};
use holdfast_postgres::{SystemId, TimelineId, WalFile};
use holdfast_proto::v1::{AppendJournalResponse, FindJournalRequest, FindJournalResponse};
use monitor::Monitor;
use page_size::PageRoom;
use parking_lot::Mutex;
use std::{
    collections::HashMap,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::{OnceCell, watch},
    time::Instant,
};

/// Files that the server has ready and that are taken along.
const READY_MAX: usize = JOURNAL_PAGE_FILES - 1;
/// Files taken along that the server was not told of yet. It asks for them next.
const AHEAD_MAX: usize = 4 * JOURNAL_PAGE_FILES;
/// Times that a page is handed in again when its session was over or controllers lacked chunks.
const TRIES: usize = 3;
/// How long it is tried while no controller answers, before the server is told to try again: after three refusals it waits
/// for a minute.
const PATIENCE: Duration = Duration::from_secs(20);
/// Longest for a page of several files; after that the wanted one goes alone.
const TOGETHER: Duration = Duration::from_secs(40);
/// Between these tries.
const PAUSE: Duration = Duration::from_millis(500);

/// Longest wait for a question that is not repeated.
const QUESTION_TIMEOUT: Duration = Duration::from_secs(2);

/// Keeps files of one source, one page at a time.
pub(super) struct Archive {
    source: SourceRef,
    state: Arc<State>,
    tls: ClientTls,
    settings: watch::Receiver<Arc<Config>>,
    /// Kept with an earlier page, and not asked for yet.
    ahead: Mutex<HashMap<WalFile, Stamp>>,
    /// The timeline whose history is kept, or is not there.
    history: Mutex<Option<TimelineId>>,
    journal: Arc<Journal>,
    /// How much goes into the next page.
    room: PageRoom,
    /// Where the server's files are, as the last client named them. None is kept open: their disk may be taken away.
    place: Mutex<Option<(PathBuf, u32)>>,
    /// What was last seen of the server.
    monitor: Mutex<Monitor>,
    /// The generation of the journal when it was last opened.
    generation: AtomicU64,
    /// The last push failed because no controller took it.
    is_away: AtomicBool,
    /// Where files wait for the controllers, if they may.
    spooling: Option<Spooling>,
    /// Whether the journal has WAL from a time when the source was streamed.
    was_streamed: OnceCell<bool>,
    /// When a segment was last refused for differing from the streamed WAL, and the message.
    refused: Mutex<Option<(Instant, String)>>,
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
            ahead: Mutex::default(),
            history: Mutex::default(),
            journal,
            room: PageRoom::new(),
            place: Mutex::default(),
            monitor: Mutex::default(),
            generation: AtomicU64::new(0),
            is_away: AtomicBool::new(false),
            spooling,
            was_streamed: OnceCell::new(),
            refused: Mutex::default(),
        }
    }

    /// The directories that may be read.
    fn allow(&self) -> Vec<PathBuf> {
        self.settings.borrow().allow.clone()
    }

    fn sealing(&self) -> Sealing {
        Sealing::for_wal(Arc::clone(&self.state.keys), &self.settings.borrow())
    }

    /// Keeps a file, and takes along what else is ready.
    ///
    /// # Errors
    /// When it is not kept, and why.
    pub async fn keep(self: &Arc<Self>, files: Arc<ClusterFiles>, name: WalFile) -> Result<()> {
        let is_hurried = self.is_away.load(Ordering::Relaxed) && files.postmaster.is_stopping;
        if is_hurried {
            // A server that shuts down tries six times before it gives up, and keeps the file for its next start.
            find_source(&self.state, &self.tls, &self.source).await?;
        }
        let kept = async {
            if self.is_left_to_stream(&files, name).await? {
                return Ok(());
            }
            self.keep_history(&files, name).await?;
            self.inspect(&files, name).await?;
            self.keep_one(Arc::clone(&files), name).await
        };
        let kept = kept.await;
        let error = kept.as_ref().err();
        self.is_away.store(
            error.is_some_and(|error| error.kind().is_transient()),
            Ordering::Relaxed,
        );
        self.note_push(error);
        kept
    }

    /// Without its history nobody follows a timeline, and a server that did not archive when it began never hands that in: one that
    /// was restored, for example. So it goes before the first segment.
    async fn keep_history(self: &Arc<Self>, files: &Arc<ClusterFiles>, name: WalFile) -> Result<()> {
        let timeline = name.timeline();
        if timeline == TimelineId::FIRST || *self.history.lock() == Some(timeline) {
            return Ok(());
        }
        match self.keep_one(Arc::clone(files), WalFile::History(timeline)).await {
            Err(AgentError::Io { source, .. }) if source.kind() == std::io::ErrorKind::NotFound => {
                tracing::warn!(
                    source = %self.source, %timeline,
                    "the server has no history file for its timeline, which recovery needs; push it if a copy exists"
                );
            }
            kept => {
                kept?;
                tokio::spawn(Arc::clone(self).backfill(files.place.clone(), timeline));
            }
        }
        // Only the newest: servers do not go back, and what is forgotten is only looked for again.
        *self.history.lock() = Some(timeline);
        Ok(())
    }

    async fn keep_one(self: &Arc<Self>, files: Arc<ClusterFiles>, name: WalFile) -> Result<()> {
        let wanted = one(&files, name).await?;
        *self.place.lock() = Some(files.place.clone());
        if self.was_ahead(&wanted) {
            return Ok(());
        }
        if let Some(spooling) = &self.spooling
            && self.into_spool(spooling, &files, &wanted).await?
        {
            return Ok(());
        }
        let mut turn = self.journal.turn.lock().await;
        if self.was_ahead(&wanted) {
            return Ok(());
        }
        let batch = self.batch(&files, wanted).await?;
        let mut batch = Arc::new(batch);
        let (deadline, mut left) = (Instant::now() + PATIENCE, TRIES);
        loop {
            let kept = if batch.len() > 1 {
                // What was taken along must not keep the wanted file from being kept: it may be unreadable, or too much.
                let kept = tokio::time::timeout(TOGETHER, self.keep_batch(&mut turn, &files, &batch)).await;
                match kept {
                    Ok(Err(error)) if !is_over(&error) && !error.kind().is_transient() => {
                        tracing::info!(%error, source = %self.source, "archiving WAL files individually");
                        batch = Arc::new(vec![one(&files, name).await?]);
                        continue;
                    }
                    Ok(kept) => kept,
                    Err(_) => {
                        // Its session may be in the middle of an append.
                        *turn = None;
                        self.room.was_too_much();
                        batch = Arc::new(vec![one(&files, name).await?]);
                        continue;
                    }
                }
            } else {
                self.keep_batch(&mut turn, &files, &batch).await
            };
            match kept {
                Err(error) if left > 0 && is_over(&error) => {
                    tracing::info!(%error, source = %self.source, "reopening the journal");
                    *turn = None;
                    left -= 1;
                }
                Err(error) if error.kind().is_transient() && Instant::now() + PAUSE < deadline => {
                    tracing::info!(%error, source = %self.source, "cannot archive WAL yet; retrying");
                    // The follower may be waiting to archive this segment.
                    drop(turn);
                    tokio::time::sleep(PAUSE).await;
                    turn = self.journal.turn.lock().await;
                }
                other => return other,
            }
        }
    }

    /// Whether it was kept with an earlier page; it is forgotten then.
    fn was_ahead(&self, file: &Candidate) -> bool {
        let mut ahead = self.ahead.lock();
        let is_kept = ahead.get(&file.name) == Some(&file.stamp());
        if is_kept {
            ahead.remove(&file.name);
        }
        is_kept
    }

    /// The file and what is ready beside it, within bounds. What cannot be read of the latter is left to its own turn.
    async fn batch(&self, files: &Arc<ClusterFiles>, wanted: Candidate) -> Result<Vec<Candidate>> {
        let (listed, name) = (Arc::clone(files), wanted.name);
        let ready = tokio::task::spawn_blocking(move || listed.ready(name, READY_MAX))
            .await
            .map_err(|error| AgentError::Internal(error.to_string()))?;
        let ready = {
            let mut ahead = self.ahead.lock();
            if ahead.len() >= AHEAD_MAX {
                // The server does not ask for them any more; if it does, the journal tells.
                ahead.clear();
            }
            let is_new = |name: &WalFile| !ahead.contains_key(name);
            let room = AHEAD_MAX.saturating_sub(ahead.len());
            ready.into_iter().filter(is_new).take(room).collect()
        };
        let mut left = self.room.bytes().saturating_sub(wanted.len);
        let mut batch = vec![wanted];
        for candidate in candidates(Arc::clone(files), ready).await?.into_iter().flatten() {
            if candidate.len > left {
                break;
            }
            left -= candidate.len;
            batch.push(candidate);
        }
        Ok(batch)
    }

    async fn keep_batch(
        &self,
        turn: &mut Option<Opened>,
        files: &Arc<ClusterFiles>,
        batch: &Arc<Vec<Candidate>>,
    ) -> Result<()> {
        let open = self.open(turn, files.cluster.system_id).await?;
        let names = batch.iter().map(|file| file.name.to_string()).collect();
        let known = self.journal.known(&open.connections[0], names).await?;
        let mut new = self.judge(open, files, &known, batch).await?;
        if !new.is_empty() && self.may_be_streamed(open).await? {
            // Each segment is compared with the stream when the server pushes it.
            new.retain(|at| *at == 0);
            if let WalFile::Segment(segment) = batch[0].name
                && !known.contains_key(&segment.to_string())
                && !self.adds_to_stream(open, files, segment, &batch[0].file).await?
            {
                return Ok(());
            }
        }
        if new.is_empty() {
            return Ok(());
        }
        tracing::debug!(target: "holdfast::phase", phase = "wal-seal");
        let begun = Instant::now();
        let sealed = self
            .journal
            .upload(open, &self.sealing(), Arc::clone(batch), new.clone())
            .await?;
        tracing::debug!(target: "holdfast::phase", phase = "wal-append");
        let answer = self.journal.append(open, &sealed).await?;
        tracing::debug!(target: "holdfast::phase", phase = "wal-kept");
        let bytes = new.iter().map(|at| batch[*at].len).sum();
        self.room.was_kept(bytes, begun.elapsed());
        self.note(batch, &new, &answer)
    }

    /// The open session for WAL of that cluster, or a new one.
    async fn open<'a>(&self, turn: &'a mut Option<Opened>, system_id: SystemId) -> Result<&'a Session> {
        let open = self.journal.open(turn, system_id.0).await?;
        if self.generation.swap(open.generation, Ordering::Relaxed) != open.generation {
            // The journal was reset: it has none of these.
            self.ahead.lock().clear();
            *self.history.lock() = None;
            *self.refused.lock() = None;
        }
        Ok(open)
    }

    /// Remembers what was taken along; the first file's outcome is the answer.
    fn note(&self, batch: &[Candidate], new: &[usize], answer: &AppendJournalResponse) -> Result<()> {
        if answer.outcomes.len() != new.len() {
            return Err(AgentError::Internal(
                "the controllers returned results for the wrong number of files".into(),
            ));
        }
        let mut ahead = self.ahead.lock();
        let mut first = Ok(());
        for (at, outcome) in new.iter().zip(&answer.outcomes) {
            let file = &batch[*at];
            match outcome.state.as_str() {
                "kept" | "there" if *at == 0 => {}
                "kept" | "there" => {
                    ahead.insert(file.name, file.stamp());
                }
                _ if *at == 0 => first = Err(divergent(&self.source, file.name)),
                // Its own turn tells.
                _ => {}
            }
        }
        first
    }
}

/// Asks the controllers about a source, once and briefly.
pub(super) async fn find_source(
    state: &State,
    tls: &ClientTls,
    source: &SourceRef,
) -> Result<FindJournalResponse> {
    let asked = async {
        let connection = connect(&state.addresses, tls, &ConnectOptions::default()).await?;
        let request = FindJournalRequest {
            source: Some(wire(source)),
            ..FindJournalRequest::default()
        };
        Ok(data_client(connection)
            .find_journal(request)
            .await
            .map_err(Fault::from)?
            .into_inner())
    };
    let answer = tokio::time::timeout(QUESTION_TIMEOUT, asked).await;
    answer.unwrap_or_else(|_| Err(Fault::new(ErrorKind::Timeout, "no controller is responding").into()))
}

fn divergent(source: &SourceRef, name: WalFile) -> AgentError {
    AgentError::Server {
        action: "archive WAL",
        message: format!(
            "{name} is already archived with different content, which is retained; this server was rolled back, \
             or a copy of it is also archiving. If this is the correct server, stop any others and run \
             `holdfastctl journal reset {source}`"
        ),
        kind: ErrorKind::Conflict,
    }
}

async fn one(files: &Arc<ClusterFiles>, name: WalFile) -> Result<Candidate> {
    let opened = candidates(Arc::clone(files), vec![name]).await?.pop();
    opened.ok_or_else(|| AgentError::Internal("a file is missing from the batch".into()))?
}

/// Opens these files on a thread that may wait for the disk.
async fn candidates(files: Arc<ClusterFiles>, names: Vec<WalFile>) -> Result<Vec<Result<Candidate>>> {
    debug_assert!(names.len() <= JOURNAL_PAGE_FILES);
    blocking(move || Ok(names.into_iter().map(|name| files.candidate(name)).collect())).await
}
