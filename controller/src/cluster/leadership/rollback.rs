//! Handles a rollback of the disks of a majority of the members, which makes Raft lose committed entries.
//!
//! While a member that still has those entries is reachable, no other member campaigns. That member becomes the leader
//! and sends the entries to the others again (it *refills* them). If the others have already elected a leader, the
//! member with the entries is *forked*: it refuses the new leader's log and keeps its own, until an operator decides.

use super::election::{TURN, is_quorum};
use crate::{
    blocking::blocking,
    catalog::{durable, store::LogId},
    cluster::{
        member::LocalMember,
        network::{peers::POLL_INTERVAL, protocol::AppendReply},
    },
    error::{Error, Result},
    raft::types::{TypeConfig, Vote},
};
use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::{AppendEntriesRequest, AppendError};
use std::sync::Arc;
use tokio::time::sleep;

/// The problem reported by a forked member.
pub(crate) const FORKED: &str = "it has acknowledged changes that the leader lacks";
const FORKED_CAUSE: &str = "the disks of the other members were rolled back";
/// Marks a forked member, because a catalog snapshot does not reveal the fork again after a restart.
const FORKED_FILE: &str = "forked";
/// The problem reported by a leader that has had to refill other members.
const REFILLED: &str = "the disks of other members were rolled back";

impl LocalMember {
    pub(crate) fn is_forked(&self) -> bool {
        self.state.lock().problems.contains_key(FORKED)
    }

    /// Restores the forked state from the marker file of an earlier process.
    pub(crate) fn load_forked(&self) {
        let is_forked = self.config.data_dir.join(FORKED_FILE).exists();
        self.set_problem(FORKED, is_forked.then_some(FORKED_CAUSE));
    }

    pub(crate) async fn set_forked(&self, is_forked: bool) -> Result<()> {
        if self.is_forked() == is_forked {
            return Ok(());
        }
        self.set_problem(FORKED, is_forked.then_some(FORKED_CAUSE));
        let dir = self.config.data_dir.clone();
        blocking(move || {
            if is_forked {
                return durable::replace(&dir.join(FORKED_FILE), b"");
            }
            durable::remove(&dir.join(FORKED_FILE))?;
            durable::sync_dir(&dir)
        })
        .await
    }

    /// Passes a leader's entries to Raft, unless they belong to another history. openraft would panic, or apply them on
    /// top of this member's catalog.
    pub(crate) async fn append(&self, request: AppendEntriesRequest<TypeConfig>) -> Result<AppendReply> {
        let entries = request.entries.iter().map(|entry| entry.log_id);
        let sent: Vec<LogId> = request.prev_log_id.into_iter().chain(entries).collect();
        let leader_log_ids = sent.iter().copied().chain(request.leader_commit);
        let applied = self.check_history(request.vote, leader_log_ids).await?;
        let response = self.catalog.raft().append_entries(request).await;
        let last = sent.last().copied();
        match response.map_err(|error| Error::Unavailable(error.to_string()))? {
            Ok(accepted) if accepted < last => {
                Err(Error::Internal("Raft accepted only a part of the entries".into()))
            }
            Ok(_) => {
                // This leader's log includes the last entry applied here, so the fork has ended.
                if last >= applied {
                    self.set_forked(false).await?;
                }
                Ok(AppendReply::Success)
            }
            Err(AppendError::Conflict { .. }) => Ok(AppendReply::Conflict),
            Err(AppendError::HigherVote(vote)) => Ok(AppendReply::HigherVote(vote)),
        }
    }

    /// Refuses a catalog snapshot if it belongs to another history, or if this member is already forked.
    pub(crate) async fn check_snapshot(&self, vote: Vote, last: Option<LogId>) -> Result<()> {
        self.check_history(vote, last.into_iter()).await?;
        if self.is_forked() {
            Err(forked_error())
        } else {
            Ok(())
        }
    }

    /// Checks entries of a leader's log against the last entry applied here, and returns the ID of that applied entry.
    /// If they cannot be in the same log, marks this member as forked and fails.
    async fn check_history(
        &self,
        vote: Vote,
        mut entries: impl Iterator<Item = LogId>,
    ) -> Result<Option<LogId>> {
        let (own_vote, applied) = {
            let metrics = self.catalog.raft().metrics();
            let metrics = metrics.borrow_watched();
            (metrics.vote, metrics.last_applied)
        };
        // A request from a deposed leader proves no fork: such a leader may lack committed entries, and Raft refuses it
        // anyway.
        if vote.leader_id >= own_vote.leader_id
            && applied.is_some_and(|applied| entries.any(|entry| !can_share_log(applied, entry)))
        {
            self.set_forked(true).await?;
            return Err(forked_error());
        }
        Ok(applied)
    }
}

/// Starts a new term if this leader needs rolled-back members for its quorum and therefore cannot expel them. In the
/// new term, they are refilled like lagging members.
pub(crate) async fn refill_majority(member: Arc<LocalMember>) {
    loop {
        sleep(POLL_INTERVAL).await;
        let (voters, mut reverted) = (member.voter_sets(), member.peers.reverted.lock().clone());
        let is_listed = |id| member.peers.get(id).is_ok();
        reverted.retain(|id| is_listed(*id) && voters.iter().any(|set| set.contains(id)));
        if reverted.is_empty()
            || member.leader_term().is_none()
            || is_quorum(&voters, |id| is_listed(id) && !reverted.contains(&id))
        {
            continue;
        }
        let roster = member.roster();
        let members = roster.iter().flat_map(|roster| &roster.members);
        let names: Vec<&str> = members
            .filter(|other| reverted.contains(&other.peer.id))
            .map(|other| other.name.as_str())
            .collect();
        let cause = format!(
            "this member refills {}, and has kept all acknowledged changes; never restore a member from a disk snapshot",
            names.join(" and ")
        );
        member.set_problem(REFILLED, Some(cause));
        if let Err(error) = member.step_down().await {
            tracing::warn!(%error, "cannot step down as leader; will retry");
            continue;
        }
        // Replies for the old term may still arrive and mark these members again, so wait before clearing the marks. No
        // election finishes sooner than this delay.
        sleep(TURN).await;
        member.peers.reverted.lock().retain(|id| !reverted.contains(id));
    }
}

/// Whether one log can contain both entries. Leader IDs never decrease along a log.
fn can_share_log(one: LogId, other: LogId) -> bool {
    one.leader_id == other.leader_id || one.leader_id.cmp(&other.leader_id) == one.index.cmp(&other.index)
}

fn forked_error() -> Error {
    Error::conflict(format!("{FORKED}: {FORKED_CAUSE}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::store::LeaderId;

    #[test]
    fn entries_of_another_history_are_recognised() {
        let id = |term, index| LogId::new(LeaderId { term, node_id: 1 }, index);
        for same in [id(3, 9), id(3, 10), id(3, 11), id(2, 9), id(4, 11)] {
            assert!(can_share_log(id(3, 10), same), "{same}");
        }
        for other in [id(4, 9), id(4, 10), id(2, 10), id(2, 11)] {
            assert!(!can_share_log(id(3, 10), other), "{other}");
        }
    }
}
