//! The handle through which everything else reads and changes the catalog.

use super::{storage::LogStore, time::CatalogTime, types::Raft};
use crate::{
    Actor, CatalogView, Command, Proposal, Queries as _, Reply,
    blocking::blocking,
    error::{Error, Result},
    level,
    model::{Now, PendingRoot, Replication},
    store::CatalogStore,
};
use holdfast_core::{ErrorKind, RequestId};
use holdfast_store::ObjectKind;
use openraft::error::{CheckIsLeaderError, ClientWriteError, RaftError};
use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::sync::watch;

/// A proposal that took this long has lost its quorum.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Pause before the leader asks its followers again to confirm a read.
const READ_RETRY: Duration = Duration::from_millis(50);

/// Copies objects from the active member's store to the other members.
#[async_trait::async_trait]
pub trait Mirror: Send + Sync {
    /// Returns the members that have synced all of these objects, once there are enough of them.
    async fn mirror(&self, objects: &[ObjectKind]) -> Result<BTreeSet<u64>>;
    /// Writes a committed root to the stores. A failure loses nothing: the catalog keeps the root until a retry succeeds.
    async fn publish(&self, catalog: &Catalog, root: PendingRoot);
}

/// The catalog: propose, read, wait. Cheap to clone.
#[derive(Clone)]
pub struct Catalog {
    raft: Raft,
    view: CatalogView,
    applied: watch::Receiver<u64>,
    time: Arc<CatalogTime>,
    log: LogStore,
    /// This node has led since it started, so that all that was ever acknowledged is applied here.
    has_led: Arc<AtomicBool>,
    /// The tenure on whose behalf this handle reads and proposes.
    tenure: Option<(u64, Arc<dyn Mirror>)>,
}

impl Catalog {
    pub(super) fn new(
        raft: Raft,
        store: Arc<CatalogStore>,
        applied: watch::Receiver<u64>,
        time: Arc<CatalogTime>,
        log: LogStore,
    ) -> Self {
        Self {
            raft,
            view: CatalogView::new(store),
            applied,
            time,
            log,
            has_led: Arc::default(),
            tenure: None,
        }
    }

    /// A handle for the services of one tenure. It mirrors objects before it registers them, and stops working when
    /// another tenure begins.
    #[must_use]
    pub fn for_tenure(&self, tenure: u64, mirror: Arc<dyn Mirror>) -> Self {
        Self {
            tenure: Some((tenure, mirror)),
            ..self.clone()
        }
    }

    /// Discards the time since this node's last proposal, which another leader has already counted.
    pub fn discard_elapsed(&self) {
        self.time.take_elapsed();
    }

    /// See [`Mirror::mirror`].
    ///
    /// # Errors
    /// When too few members store the objects.
    pub async fn mirror(&self, objects: &[ObjectKind]) -> Result<BTreeSet<u64>> {
        match &self.tenure {
            Some((_, mirror)) if !objects.is_empty() => mirror.mirror(objects).await,
            _ => Ok(BTreeSet::new()),
        }
    }

    /// Proposes a command whose objects the caller has mirrored to `holders`.
    ///
    /// # Errors
    /// As [`Self::propose`].
    pub async fn propose_mirrored(&self, command: Command, holders: BTreeSet<u64>) -> Result<Reply> {
        let replication = Replication {
            holders,
            ..Replication::default()
        };
        Ok(self
            .write(Actor::System, None, String::new(), command, replication)
            .await?
            .1)
    }

    /// Commits a snapshot or page together with its root object, then writes that to the members' stores.
    ///
    /// # Errors
    /// As [`Self::propose`].
    pub async fn propose_with_root(
        &self,
        actor: Actor,
        trace: String,
        command: Command,
        root: PendingRoot,
    ) -> Result<(u64, Reply)> {
        let id = root.id;
        let replication = Replication {
            root: Some(root),
            ..Replication::default()
        };
        let written = self.write(actor, None, trace, command, replication).await?;
        if let (Some((_, mirror)), Some(root)) = (&self.tenure, self.view.pending_root(id)?) {
            mirror.publish(self, root).await;
        }
        Ok(written)
    }

    /// Whether nobody else can have acknowledged anything meanwhile. Then reads need no answer of the Raft core, which waits when
    /// the disk of its log is full.
    fn decides_alone(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let mut voters = metrics.membership_config.membership().voter_ids();
        self.has_led.load(Ordering::Relaxed)
            && metrics.running_state.is_ok()
            && voters.next() == Some(metrics.id)
            && voters.next().is_none()
    }

    /// Has the cluster agree on a command and returns what the catalog answered.
    ///
    /// # Errors
    /// `Refused` with the catalog's reason; `Unavailable` when this node cannot say (try again with the
    /// same request id: it acts once).
    pub async fn propose(&self, actor: Actor, request: Option<RequestId>, command: Command) -> Result<Reply> {
        self.propose_indexed(actor, request, command)
            .await
            .map(|(_, reply)| reply)
    }

    /// As [`Self::propose`], with the index of the entry.
    ///
    /// # Errors
    /// As there.
    pub async fn propose_indexed(
        &self,
        actor: Actor,
        request: Option<RequestId>,
        command: Command,
    ) -> Result<(u64, Reply)> {
        self.propose_traced(actor, request, String::new(), command).await
    }

    /// As [`Self::propose_indexed`], with the traceparent of whoever asked.
    ///
    /// # Errors
    /// As there.
    pub async fn propose_traced(
        &self,
        actor: Actor,
        request: Option<RequestId>,
        trace: String,
        command: Command,
    ) -> Result<(u64, Reply)> {
        let holders = self.mirror(&command.new_objects()).await?;
        self.write(
            actor,
            request,
            trace,
            command,
            Replication {
                holders,
                ..Replication::default()
            },
        )
        .await
    }

    async fn write(
        &self,
        actor: Actor,
        request: Option<RequestId>,
        trace: String,
        command: Command,
        mut replication: Replication,
    ) -> Result<(u64, Reply)> {
        self.require_level(command.level()).await?;
        replication.tenure = self.tenure.as_ref().map_or(0, |(tenure, _)| *tenure);
        match &command {
            Command::RegisterPacks { .. } => tracing::debug!(target: "holdfast::phase", phase = "register"),
            Command::CommitSnapshot { .. } => tracing::debug!(target: "holdfast::phase", phase = "commit"),
            Command::AppendJournal { .. } => {
                tracing::debug!(target: "holdfast::phase", phase = "journal-append");
            }
            _ => {}
        }
        let proposal = Proposal {
            request,
            time: self.time.now(),
            elapsed: self.time.take_elapsed(),
            actor,
            trace,
            command,
            replication,
        };
        // openraft runs in its own tasks: a caller that goes away here does not undo anything.
        let written = tokio::time::timeout(PROPOSE_TIMEOUT, self.raft.client_write(proposal))
            .await
            .map_err(|_| self.no_answer())?
            .map_err(|e| match e {
                RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => {
                    Error::Unavailable(format!(
                        "this node is not the leader; the leader is {:?}",
                        forward.leader_id
                    ))
                }
                other => Error::Unavailable(other.to_string()),
            })?;
        match written.data {
            Reply::Refused(refusal) => Err(Error::Refused(refusal)),
            reply => Ok((written.log_id.index, reply)),
        }
    }

    /// An older program would misread an entry of a higher level, so it must not reach the log unless that is ruled out.
    async fn require_level(&self, needed: u8) -> Result<()> {
        if needed == level::FIRST {
            return Ok(());
        }
        if let Some(refusal) = level::check(&self.view, needed)? {
            return Err(Error::Refused(refusal));
        }
        let log = self.log.clone();
        blocking(move || log.require_level(needed)).await
    }

    /// Whether proposals wait for free space.
    pub fn is_log_disk_full(&self) -> bool {
        self.log.is_disk_full()
    }

    /// Why the Raft core did not answer in time.
    fn no_answer(&self) -> Error {
        if self.log.is_disk_full() {
            let text = "the disk of the controller's Raft log is full; free space there and try again";
            return Error::refused(ErrorKind::NoSpace, text);
        }
        let text = "too few controllers answered in time; try again";
        Error::refused(ErrorKind::NoQuorum, text)
    }

    /// The catalog after everything that was acknowledged before this call.
    ///
    /// # Errors
    /// `Unavailable` when no leader confirms itself.
    pub async fn read(&self) -> Result<CatalogView> {
        if self.decides_alone() {
            return Ok(self.view.clone());
        }
        let confirmed = tokio::time::timeout(PROPOSE_TIMEOUT, async {
            loop {
                match self.raft.ensure_linearizable().await {
                    // openraft waits only one heartbeat for the followers.
                    Err(RaftError::APIError(CheckIsLeaderError::QuorumNotEnough(_))) => {
                        tokio::time::sleep(READ_RETRY).await
                    }
                    outcome => return outcome.map_err(|error| Error::Unavailable(error.to_string())),
                }
            }
        });
        confirmed.await.map_err(|_| self.no_answer())??;
        if let (Some((tenure, _)), Some(roster)) = (&self.tenure, self.view.roster()?)
            && roster.tenure != *tenure
        {
            return Err(Error::Unavailable("the leader has changed".into()));
        }
        self.has_led.store(true, Ordering::Relaxed);
        Ok(self.view.clone())
    }

    /// The catalog as this node has applied it; may be behind. For executors, which act on applied state.
    #[must_use]
    pub fn view(&self) -> CatalogView {
        self.view.clone()
    }

    /// Returns once this node has applied the entry of that index.
    ///
    /// # Errors
    /// `Timeout` after `limit`; `Unavailable` when the node stops.
    pub async fn wait_applied(&self, index: u64, limit: Duration) -> Result<()> {
        let mut applied = self.applied.clone();
        tokio::time::timeout(limit, applied.wait_for(|at| *at >= index))
            .await
            .map_err(|_| {
                Error::refused(
                    ErrorKind::Timeout,
                    format!("entry {index} was not applied in time; try again"),
                )
            })?
            .map_err(|_| Error::Unavailable("the node is shutting down".into()))?;
        Ok(())
    }

    /// Told after every applied batch: the value is the applied index. Look at the view for what changed.
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<u64> {
        self.applied.clone()
    }

    /// Catalog time now, in milliseconds since 1970: never goes back.
    #[must_use]
    pub fn now(&self) -> holdfast_core::UnixMillis {
        self.time.now()
    }

    /// Now by the date and by the count.
    ///
    /// # Errors
    /// When the catalog cannot be read.
    pub fn both_clocks(&self) -> Result<Now> {
        Ok(Now {
            date: self.now(),
            counted: self.view.counted_time()?.saturating_add(self.time.elapsed()),
        })
    }

    /// Milliseconds by which the wall clock is ahead of (positive) or behind catalog time, which does not follow
    /// its steps.
    #[must_use]
    pub fn wall_offset_millis(&self) -> i64 {
        self.time.wall_offset_millis()
    }

    /// Leader and term as this node knows them; none while there is no leader.
    #[must_use]
    pub fn leader(&self) -> Option<(u64, u64)> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        metrics
            .current_leader
            .map(|leader| (leader, metrics.current_term))
    }

    /// The node below, for membership and shutdown.
    #[must_use]
    pub fn raft(&self) -> &Raft {
        &self.raft
    }
}
