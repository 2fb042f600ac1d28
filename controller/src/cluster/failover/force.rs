//! Forced failover: a running member without a quorum becomes the only member of a new cluster generation.
//!
//! The member first stops trusting its peers, and stores that durably. Then it gives its own Raft node two entries, as
//! if from a leader of a later term: a membership of one, and the catalog change. That commits its whole log. After a
//! crash between the two steps, the member has no quorum and the command can be repeated.

use crate::{
    blocking::blocking,
    catalog::{
        Actor, Command, Proposal, Queries as _,
        model::{Member, Roster},
        split::{self, Split, SplitChange},
        store::{LeaderId, LogId},
    },
    cluster::{member::LocalMember, membership::directory::Directory, network::peers::SILENCE_MAX},
    error::{Error, Result},
    raft::types::{Entry, Payload, Vote},
    storage::objects,
};
use holdfast_core::cluster_generation;
use holdfast_proto::v1;
use openraft::{
    BasicNode, EntryPayload, Membership, async_runtime::WatchReceiver as _, raft::AppendEntriesRequest,
    storage::RaftLogStorage as _,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

/// The node ID under which the two entries are appended. No member has it.
const FORCING_NODE: u64 = u64::MAX;
/// Added to the term, so that requests of former members that are still in flight are rejected as stale.
const TERM_STEP: u64 = 1000;
/// Timeout for applying the log.
const APPLY_TIMEOUT: Duration = Duration::from_secs(120);

impl LocalMember {
    /// Reports what a forced failover to this member would do.
    pub(super) async fn preview_force(&self) -> Result<v1::PreviewForcedFailoverResponse> {
        let (roster, local_member) = self.roster_and_local_member()?;
        let (view, obstacle) = (self.catalog.view(), self.force_obstacle().await);
        let mut missing = Vec::new();
        // A bucket has every object that this member's catalog lists, unless the former members have deleted it.
        if obstacle.is_none() && !self.copy.uses_bucket()? {
            let (inventory, view) = (objects::list(&*self.copy.store).await?, view.clone());
            missing = blocking(move || objects::all(&view, |object| !object.is_in(&inventory))).await?;
            // A pending root object is stored in the catalog, so it is not lost.
            missing.retain(|object| !matches!(self.copy.pending_root(object.kind), Ok(Some(_))));
        }
        let last_index = self.last_log_id().await?.map_or(0, |id| id.index);
        let others = roster.members.iter().filter(|member| member.peer.id != self.id());
        Ok(v1::PreviewForcedFailoverResponse {
            member: self.name.to_string(),
            site: local_member.site.to_string(),
            generation: split::generation(&view)?,
            obstacle: obstacle.unwrap_or_default().into(),
            is_forced: self.is_active() && Split::read(&view)?.is_some(),
            last_index,
            last_entry_at: view.catalog_time()?,
            complete_at: self.copy.state.lock().complete_at,
            missing_objects: missing.len() as u64,
            missing_bytes: missing.iter().map(|object| object.len).sum(),
            others: others
                .map(|member| v1::FormerMember {
                    name: member.name.to_string(),
                    site: member.site.to_string(),
                    address: member.peer.address.clone(),
                })
                .collect(),
        })
    }

    /// Starts a new cluster generation, numbered `min_generation` or higher. The member then elects and activates
    /// itself as usual.
    pub(super) async fn force(self: Arc<Self>, actor: Actor, min_generation: u64) -> Result<()> {
        if let Some(obstacle) = self.force_obstacle().await {
            return Err(Error::conflict(obstacle));
        }
        let _guard = self.reconfiguring.lock().await;
        let ((_, local_member), view) = (self.roster_and_local_member()?, self.catalog.view());
        let (current, directory) = (split::generation(&view)?, self.peers.directory());
        let generation = cluster_generation::for_node(self.id(), min_generation);
        if min_generation <= current || generation > cluster_generation::MAX {
            return Err(Error::conflict(format!(
                "generation {generation} cannot follow generation {current}"
            )));
        }
        tracing::warn!(generation, "forcing a failover; all other members are removed");
        let others = directory.peers.into_iter().filter(|peer| peer.id != self.id());
        // Step 1: retire the keys of all other members. `refresh` stores the new directory.
        self.peers.learn(&Directory {
            version: cluster_generation::first_counter(generation),
            peers: vec![local_member.peer.clone()],
            retired: directory
                .retired
                .into_iter()
                .chain(others.map(|peer| peer.key))
                .collect(),
        });
        let this = Arc::clone(&self);
        blocking(move || this.refresh()).await?;

        // Step 2: commit a membership of one, and the catalog change.
        let nodes = BTreeMap::from([(self.id(), BasicNode::new(&local_member.peer.address))]);
        let membership = Membership::new(vec![BTreeSet::from([self.id()])], nodes).map_err(unavailable)?;
        let proposal = Proposal {
            request: None,
            time: self.catalog.now(),
            elapsed: 0,
            actor,
            on_behalf_of: None,
            trace: String::new(),
            audits_outcomes: false,
            command: Command::Split(SplitChange::Force {
                id: self.id(),
                generation,
            }),
            replication: Default::default(),
        };
        let payloads = [
            EntryPayload::Membership(membership),
            EntryPayload::Normal(proposal),
        ];
        let index = self.commit_alone(payloads).await?;
        // This member's log is now authoritative, so earlier disagreements with other members no longer matter.
        self.set_forked(false).await?;
        self.state.lock().diverged.clear();
        self.catalog.wait_applied(index, APPLY_TIMEOUT).await?;
        let this = Arc::clone(&self);
        blocking(move || this.refresh()).await?;
        if split::generation(&view)? != generation {
            return Err(Error::conflict(format!(
                "{} was removed from the cluster; choose another member",
                self.name
            )));
        }
        self.catalog
            .raft()
            .trigger()
            .elect(false)
            .await
            .map_err(unavailable)
    }

    /// Ends this member's leadership by simulating an empty append from a leader of the next term. openraft steps down
    /// only when it sees such a leader.
    pub(crate) async fn step_down(&self) -> Result<()> {
        let raft = self.catalog.raft();
        let term = raft.server_metrics().borrow_watched().vote.leader_id.term + 1;
        let request = AppendEntriesRequest {
            vote: Vote::new_committed(term, FORCING_NODE),
            prev_log_id: None,
            leader_commit: None,
            entries: Vec::new(),
        };
        raft.append_entries(request).await.map(drop).map_err(unavailable)
    }

    /// Whether this member has learned that a forced failover replaced its cluster generation.
    pub(crate) fn is_superseded(&self) -> bool {
        let newest = cluster_generation::of_counter(self.peers.directory().version);
        split::generation(&self.catalog.view()).is_ok_and(|local| local < newest)
    }

    /// Returns the roster and this member's entry in it.
    fn roster_and_local_member(&self) -> Result<(Roster, Member)> {
        let roster = self.catalog.view().roster()?;
        let found = roster.and_then(|roster| {
            let local_member = roster.member(self.id())?.clone();
            Some((roster, local_member))
        });
        found.ok_or_else(|| Error::conflict("this controller is not a member of a cluster"))
    }

    /// Returns the reason why the cluster needs no forced failover, if there is one.
    async fn force_obstacle(&self) -> Option<&'static str> {
        // A member that has just started has not heard from its peers yet, so give them time to report.
        let inactive_since = self.state.lock().inactive_since;
        if let Some(since) = inactive_since {
            tokio::time::sleep_until(since + SILENCE_MAX * 2).await;
        }
        let reports = self.peers.reachable();
        if self.is_active() || reports.values().any(|report| report.is_active) {
            Some("the controllers have a quorum and are serving")
        } else if self.reaches_quorum() {
            let can_recover = self.can_serve() || reports.values().any(|report| report.can_serve);
            can_recover.then_some("the controllers have a quorum and are electing a leader")
        } else {
            let sees_leader = reports.values().any(|report| report.sees_leader);
            sees_leader.then_some("another member still reaches a leader that has a quorum")
        }
    }

    async fn last_log_id(&self) -> Result<Option<LogId>> {
        let state = self.log.clone().get_log_state().await;
        Ok(state.map_err(unavailable)?.last_log_id)
    }

    /// Appends entries in one write and commits the whole log. Returns the last index.
    async fn commit_alone(&self, payloads: [Payload; 2]) -> Result<u64> {
        let raft = self.catalog.raft();
        let term = raft.server_metrics().borrow_watched().vote.leader_id.term + TERM_STEP;
        let append = |prev_log_id: Option<LogId>, entries: Vec<Entry>| async move {
            let request = AppendEntriesRequest {
                vote: Vote::new_committed(term, FORCING_NODE),
                prev_log_id,
                leader_commit: entries.last().map(|entry| entry.log_id),
                entries,
            };
            let appended = raft.append_entries(request).await.map_err(unavailable)?;
            appended.map_err(|_| unavailable("the Raft log changed during the failover"))
        };
        // This empty append raises the node's term, so that no other leader can append before the entries below.
        append(None, Vec::new()).await?;
        let last = self.last_log_id().await?;
        let first = last.map_or(0, |id| id.index + 1);
        let entries: Vec<Entry> = payloads
            .into_iter()
            .zip(first..)
            .map(|(payload, index)| Entry {
                log_id: LogId::new(
                    LeaderId {
                        term,
                        node_id: FORCING_NODE,
                    },
                    index,
                ),
                payload,
            })
            .collect();
        let last_index = first + entries.len() as u64 - 1;
        append(last, entries).await?;
        Ok(last_index)
    }
}

fn unavailable(cause: impl ToString) -> Error {
    Error::Unavailable(cause.to_string())
}
