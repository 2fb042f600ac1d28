//! The handle through which the rest of the controller reads and changes the catalog.
//!
//! Every change is proposed as a Raft entry. In a replicated cluster, the objects that a command registers are first
//! *mirrored*: copied to the stores of enough other cluster members.

use super::{machine::Raft, storage::LogStore, time::CatalogTime};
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
use openraft::{
    ReadPolicy,
    async_runtime::WatchReceiver as _,
    errors::{ClientWriteError, ForwardReason, LinearizableReadError, RaftError},
};
use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::sync::watch;

/// A proposal that takes this long is assumed to have lost its quorum.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Pause before a read or a proposal is repeated, because a quorum has not confirmed the leader in time.
const QUORUM_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Copies objects from the leader's primary store to the other members.
#[async_trait::async_trait]
pub trait Mirror: Send + Sync {
    /// Waits until enough members have durably stored all of `objects`, and returns the node IDs of those members.
    async fn mirror(&self, objects: &[ObjectKind]) -> Result<BTreeSet<u64>>;
    /// Writes a committed root object to the members' stores. A failure loses nothing, because the catalog keeps the
    /// object until a retry succeeds.
    async fn publish(&self, catalog: &Catalog, root: PendingRoot);
}

/// One period in which this cluster member serves as the leader.
#[derive(Clone)]
struct Tenure {
    /// The index of the Raft entry that began the tenure, which identifies it.
    index: u64,
    mirror: Arc<dyn Mirror>,
}

/// A handle for proposing commands, reading the catalog and waiting for entries. Cheap to clone.
#[derive(Clone)]
pub struct Catalog {
    raft: Raft,
    view: CatalogView,
    /// The index of the last Raft entry that this node has applied.
    applied: watch::Receiver<u64>,
    time: Arc<CatalogTime>,
    log: LogStore,
    /// Whether this node has confirmed its leadership at least once since it started. For a sole voter, this means that
    /// every acknowledged entry has been applied.
    has_confirmed_leadership: Arc<AtomicBool>,
    /// The tenure in which this handle reads and proposes, if it is bound to one; see [`Self::for_tenure`].
    tenure: Option<Tenure>,
    /// The person that this handle's proposals name; see [`Self::for_person`].
    on_behalf_of: Option<String>,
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
            has_confirmed_leadership: Arc::default(),
            tenure: None,
            on_behalf_of: None,
        }
    }

    /// Returns a handle for the services of one tenure (period of leadership). The handle mirrors objects before it
    /// registers them, and stops working when another tenure begins.
    #[must_use]
    pub fn for_tenure(&self, tenure: u64, mirror: Arc<dyn Mirror>) -> Self {
        Self {
            tenure: Some(Tenure {
                index: tenure,
                mirror,
            }),
            ..self.clone()
        }
    }

    /// Returns a handle whose proposals record that their actor acts on behalf of `person`.
    #[must_use]
    pub fn for_person(&self, person: &str) -> Self {
        Self {
            on_behalf_of: Some(person.to_owned()),
            ..self.clone()
        }
    }

    /// Drops the time that has elapsed since this node's last proposal. Another leader has already added that period to
    /// counted time (the total time for which controllers have run), and it must not be added twice.
    pub fn discard_elapsed(&self) {
        self.time.take_elapsed();
    }

    /// See [`Mirror::mirror`].
    pub async fn mirror(&self, objects: &[ObjectKind]) -> Result<BTreeSet<u64>> {
        match &self.tenure {
            Some(tenure) if !objects.is_empty() => tenure.mirror.mirror(objects).await,
            _ => Ok(BTreeSet::new()),
        }
    }

    /// Proposes a command whose objects the caller has already mirrored to the members in `holders`.
    pub async fn propose_mirrored(&self, command: Command, holders: BTreeSet<u64>) -> Result<Reply> {
        let replication = Replication {
            holders,
            ..Replication::default()
        };
        let (_, reply) = self
            .write(Actor::System, None, String::new(), command, replication)
            .await?;
        Ok(reply)
    }

    /// Commits a snapshot or journal page together with its root object, then writes the root object to the members'
    /// stores. Returns the index of the entry and the reply.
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
        if let (Some(tenure), Some(root)) = (&self.tenure, self.view.pending_root(id)?) {
            tenure.mirror.publish(self, root).await;
        }
        Ok(written)
    }

    /// Whether this node is the only voter, so that no other node can have acknowledged a write. Reads then bypass the
    /// Raft core, which blocks while the disk of its log is full.
    fn is_sole_voter(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let mut voters = metrics.membership_config.membership().voter_ids();
        self.has_confirmed_leadership.load(Ordering::Relaxed)
            && metrics.running_state.is_ok()
            && voters.next() == Some(metrics.id)
            && voters.next().is_none()
    }

    /// Commits a command through Raft and returns the catalog's reply.
    ///
    /// # Errors
    /// `Refused` with the catalog's reason. `Unavailable` when the outcome is unknown; retry with the same request ID,
    /// which takes effect only once.
    pub async fn propose(&self, actor: Actor, request: Option<RequestId>, command: Command) -> Result<Reply> {
        self.propose_indexed(actor, request, command)
            .await
            .map(|(_, reply)| reply)
    }

    /// Like [`Self::propose`], but also returns the index of the entry.
    pub async fn propose_indexed(
        &self,
        actor: Actor,
        request: Option<RequestId>,
        command: Command,
    ) -> Result<(u64, Reply)> {
        self.propose_traced(actor, request, String::new(), command).await
    }

    /// Like [`Self::propose_indexed`], but records the caller's traceparent.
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

    /// Commits a command whose objects are already mirrored. Returns the index of the entry and the reply.
    async fn write(
        &self,
        actor: Actor,
        request: Option<RequestId>,
        trace: String,
        command: Command,
        mut replication: Replication,
    ) -> Result<(u64, Reply)> {
        let command = level::adapt(&self.view, command)?;
        self.require_level(&command).await?;
        replication.tenure = self.tenure.as_ref().map_or(0, |tenure| tenure.index);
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
            on_behalf_of: self.on_behalf_of.clone(),
            trace,
            audits_outcomes: level::in_force(&self.view)? >= level::OUTCOMES,
            command,
            replication,
        };
        let write = async {
            loop {
                match self.raft.client_write(proposal.clone()).await {
                    // The entry was not appended. A slow quorum may still renew the lease.
                    Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward)))
                        if forward.reason == ForwardReason::LeaseExpired =>
                    {
                        tokio::time::sleep(QUORUM_RETRY_DELAY).await;
                    }
                    outcome => return outcome,
                }
            }
        };
        // openraft runs in its own tasks, so cancelling this future does not undo the write.
        let written = tokio::time::timeout(PROPOSE_TIMEOUT, write)
            .await
            .map_err(|_| self.timeout_error())?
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

    /// Checks that all members support a command, and records the cluster level in the Raft log to lock out older programs.
    /// An older controller would misread the entry, so both must happen before it is appended.
    async fn require_level(&self, command: &Command) -> Result<()> {
        if let Some(refusal) = level::check(&self.view, command)? {
            return Err(Error::Refused(refusal));
        }
        let level = level::in_force(&self.view)?;
        let log = self.log.clone();
        blocking(move || log.require_level(level)).await
    }

    /// Whether proposals are blocked because the log's disk is full.
    pub fn is_log_disk_full(&self) -> bool {
        self.log.is_disk_full()
    }

    /// Whether proposals that can wait should do so. An entry that cannot be applied for lack of space stops the
    /// controller, which then serves no restores.
    pub fn is_short_of_space(&self) -> bool {
        self.log.is_disk_nearly_full()
    }

    /// The error to report when the Raft core does not answer in time.
    fn timeout_error(&self) -> Error {
        if self.log.is_disk_full() {
            let text = "the disk of the controller's Raft log is full; free up space and try again";
            return Error::no_space(text);
        }
        let text = "too few controllers answered in time; try again";
        Error::refused(ErrorKind::NoQuorum, text)
    }

    /// Returns a linearizable view, which includes every write acknowledged before this call.
    ///
    /// # Errors
    /// `Unavailable` when leadership cannot be confirmed.
    pub async fn read(&self) -> Result<CatalogView> {
        if self.is_sole_voter() {
            return Ok(self.view.clone());
        }
        let confirmed = tokio::time::timeout(PROPOSE_TIMEOUT, async {
            loop {
                match self.raft.ensure_linearizable(ReadPolicy::ReadIndex).await {
                    // openraft waits only briefly for the followers, so retry until the timeout.
                    Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => {
                        tokio::time::sleep(QUORUM_RETRY_DELAY).await
                    }
                    outcome => return outcome.map_err(|error| Error::Unavailable(error.to_string())),
                }
            }
        });
        confirmed.await.map_err(|_| self.timeout_error())??;
        if let (Some(tenure), Some(roster)) = (&self.tenure, self.view.roster()?)
            && roster.tenure != tenure.index
        {
            return Err(Error::Unavailable("the leader has changed".into()));
        }
        self.has_confirmed_leadership.store(true, Ordering::Relaxed);
        Ok(self.view.clone())
    }

    /// Returns the catalog as applied on this node, which may be stale. Use it in tasks that only act on entries that
    /// are already applied.
    pub fn view(&self) -> CatalogView {
        self.view.clone()
    }

    /// Waits until this node has applied the entry at `index`.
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

    /// Returns a receiver that gets the applied index after every applied batch. Read the view to see the changes.
    pub fn subscribe(&self) -> watch::Receiver<u64> {
        self.applied.clone()
    }

    /// The current catalog time, in milliseconds since 1970. It never decreases.
    pub fn now(&self) -> holdfast_core::UnixMillis {
        self.time.now()
    }

    /// The current time on both clocks: catalog time and counted time.
    pub fn both_clocks(&self) -> Result<Now> {
        Ok(Now {
            date: self.now(),
            counted: self.view.counted_time()?.saturating_add(self.time.elapsed()),
        })
    }

    /// Milliseconds by which the wall clock is ahead of (positive) or behind catalog time. Catalog time does not follow
    /// large steps of the wall clock.
    pub fn wall_offset_millis(&self) -> i64 {
        self.time.wall_offset_millis()
    }

    /// The leader's node ID and the current term, as known to this node; `None` while there is no leader.
    pub fn leader(&self) -> Option<(u64, u64)> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics
            .current_leader
            .map(|leader| (leader, metrics.current_term))
    }

    /// The underlying Raft node, for membership changes and shutdown.
    pub fn raft(&self) -> &Raft {
        &self.raft
    }
}
