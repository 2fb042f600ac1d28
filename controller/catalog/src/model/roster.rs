//! The members of a controller cluster, and which of them hold all data. A single controller has no roster.
//!
//! A member is *in sync* if its store holds every object that the catalog has registered. The *active* member is the
//! leader that serves clients, and a *tenure* is one uninterrupted period in that role. An index is a Raft log index.

use holdfast_core::{Name, SnapshotId, UnixMillis, VaultId};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, ops::Not};

/// The highest cluster level that this version implements. Members at one level apply every entry identically, so any
/// change to what `apply` stores needs a new level.
pub const CLUSTER_LEVEL: u8 = 18;
/// Maximum number of voters.
pub const VOTERS_MAX: usize = 5;

/// How to reach and authenticate a controller.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    /// Raft node ID; never reused.
    pub id: u64,
    /// `host:port`.
    pub address: String,
    /// Fingerprint of its peer key.
    pub key: Name,
}

/// A member of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub name: Name,
    /// How to reach it.
    pub peer: Peer,
    /// The member's site, which is its failure domain.
    pub site: Name,
    /// A witness keeps the log and the catalog, but has no store and never becomes active.
    pub is_witness: bool,
    /// An asynchronous member copies objects after their registration. It is never in sync, so it neither votes nor holds
    /// up a write.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub is_async: bool,
    /// Whether it should vote. The leader brings Raft's membership in line with this.
    pub is_voter: bool,
    /// Its Raft log was rolled back, so it must be replaced.
    pub is_failed: bool,
    /// Index of the last entry that registered an object which this member did not hold.
    pub missed: u64,
    /// The member has reported that it holds every object registered up to this index. It is in sync once this reaches
    /// `missed`.
    pub filled: u64,
}

impl Member {
    /// Whether its store holds every registered object.
    pub fn is_in_sync(&self) -> bool {
        !self.is_witness && !self.is_async && !self.is_failed && self.filled >= self.missed
    }
}

/// The cluster's members, and which of them is active: the leader that serves clients.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Roster {
    /// The cluster level at which entries are applied.
    pub level: u8,
    /// Time zone of the built-in policy and of copy windows, so that a failover does not shift them.
    pub time_zone: String,
    /// The members, in the order in which they were added.
    pub members: Vec<Member>,
    /// The site whose members lead whenever they can.
    pub preferred_site: Name,
    /// The preferred site in normal operation, to which a failback returns.
    pub home_site: Name,
    /// Leadership stays outside the preferred site until this time, because an operator has transferred it.
    pub return_after: UnixMillis,
    /// The operator's lower bound for [`Self::min_copies`].
    pub required_copies: Option<usize>,
    /// Peer keys of recently removed or failed members. Such a member is notified of its status when it connects.
    pub retired: Vec<Name>,
    /// The node ID of the member that serves clients.
    pub active: u64,
    /// Index of the entry that activated the active member; 0 for the founder until its first failover or restart.
    pub tenure: u64,
    /// Index of the entry that created this record.
    pub formed_at: u64,
    /// Index of the last entry that changed the set of peers.
    pub changed_at: u64,
    /// Index of the last entry that left a tombstone for a pack or root object.
    pub deleted_at: u64,
}

impl Roster {
    /// The member with that node ID.
    pub fn member(&self, id: u64) -> Option<&Member> {
        self.members.iter().find(|member| member.peer.id == id)
    }

    /// The member with that name.
    pub fn named(&self, name: &Name) -> Option<&Member> {
        self.members.iter().find(|member| member.name == *name)
    }

    /// Whether that node is a member and in sync.
    pub fn is_in_sync(&self, id: u64) -> bool {
        self.member(id).is_some_and(Member::is_in_sync)
    }

    /// Node IDs of the voters.
    pub fn voters(&self) -> BTreeSet<u64> {
        self.members
            .iter()
            .filter(|member| member.is_voter)
            .map(|member| member.peer.id)
            .collect()
    }

    /// The size of a majority of the voters.
    pub fn quorum(&self) -> usize {
        self.voters().len() / 2 + 1
    }

    /// The number of voters that have a store.
    pub fn data_voters(&self) -> usize {
        self.data_members().filter(|member| member.is_voter).count()
    }

    /// The default number of copies: a majority of the voters, minus the witness.
    pub fn default_copies(&self) -> usize {
        let witnesses = self.voters().len() - self.data_voters();
        self.quorum().saturating_sub(witnesses).max(1)
    }

    /// How many in-sync voters must hold an object before it is registered.
    pub fn min_copies(&self) -> usize {
        let required = self.required_copies.unwrap_or_default();
        required.min(self.data_voters()).max(self.default_copies())
    }

    /// The members that have a store.
    pub fn data_members(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| !member.is_witness)
    }

    /// The members that writes are mirrored to.
    pub fn synchronous_members(&self) -> impl Iterator<Item = &Member> {
        self.data_members().filter(|member| !member.is_async)
    }

    /// Whether all stores at that site belong to asynchronous members.
    pub fn is_async_site(&self, site: &Name) -> bool {
        self.has_store_at(site) && self.synchronous_members().all(|member| member.site != *site)
    }

    /// Whether a member at that site has a store.
    pub fn has_store_at(&self, site: &Name) -> bool {
        self.data_members().any(|member| member.site == *site)
    }

    /// Whether a member at that site holds every registered object.
    pub fn is_in_sync_at(&self, site: &Name) -> bool {
        self.members
            .iter()
            .any(|member| member.site == *site && member.is_in_sync())
    }

    /// Whether that node is a member at the preferred site.
    pub fn is_preferred(&self, id: u64) -> bool {
        self.member(id)
            .is_some_and(|member| member.site == self.preferred_site)
    }

    /// Whether at least `min_copies` in-sync voters satisfy `selected`.
    pub fn has_min_copies(&self, selected: impl Fn(u64) -> bool) -> bool {
        self.voters()
            .into_iter()
            .filter(|id| self.is_in_sync(*id) && selected(*id))
            .count()
            >= self.min_copies()
    }

    /// Returns the learners (non-voting members) to promote: as many ready ones as possible while the number of voters
    /// stays odd. An even number tolerates no more failures than the odd one below it.
    pub fn promotable(&self, is_ready: impl Fn(u64) -> bool) -> Vec<u64> {
        let voters = self.voters().len();
        let in_sync = self.members.iter().filter(|member| member.is_in_sync());
        // The witness comes last, so that members with a store are promoted first.
        let witness = self
            .members
            .iter()
            .filter(|member| member.is_witness && !member.is_failed);
        let mut ready: Vec<u64> = in_sync
            .chain(witness)
            .filter(|member| !member.is_voter)
            .map(|member| member.peer.id)
            .filter(|id| is_ready(*id))
            .collect();
        ready.truncate(VOTERS_MAX.saturating_sub(voters));
        if (voters + ready.len()).is_multiple_of(2) {
            ready.pop();
        }
        ready
    }
}

/// Controllers that have used a join token and have not been added yet.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applicants {
    /// The highest node ID assigned so far.
    pub last_id: u64,
    /// The applicants, oldest first.
    pub waiting: Vec<(Name, Peer)>,
}

impl Applicants {
    /// The applicant with that name.
    pub fn named(&self, name: &Name) -> Option<&Peer> {
        self.waiting
            .iter()
            .find(|(known, _)| known == name)
            .map(|(_, peer)| peer)
    }
}

/// A root object in the catalog. It is committed with its snapshot or page, and kept until enough stores have it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingRoot {
    pub vault: VaultId,
    /// The ID of the snapshot or journal page.
    pub id: SnapshotId,
    /// The encoded root object.
    #[serde(with = "serde_bytes")]
    pub bytes: Vec<u8>,
}

/// The replication data of a proposal in a cluster; empty on a single controller.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replication {
    /// The proposer's tenure. Entries of any tenure but the current one are refused.
    pub tenure: u64,
    /// The members that have durably stored the objects which this entry registers. The active member is implied.
    pub holders: BTreeSet<u64>,
    /// The root object of the snapshot or journal page that this entry commits.
    pub root: Option<PendingRoot>,
}

impl Replication {
    /// Whether there is nothing to serialise.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// A change of the roster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are those of the records")]
pub enum RosterChange {
    /// Turns a single controller into a cluster of one.
    Form {
        name: Name,
        founder: Peer,
        site: Name,
        level: u8,
        time_zone: String,
    },
    /// Adds an applicant as a learner.
    Add {
        name: Name,
        site: Name,
        is_witness: bool,
        #[serde(default, skip_serializing_if = "Not::not")]
        is_async: bool,
    },
    /// Makes in-sync learners voters.
    Promote { ids: Vec<u64> },
    /// Removes a member.
    Remove { name: Name, allow_fewer_copies: bool },
    /// Starts a tenure. Accepted only for an in-sync voter.
    Activate { id: u64 },
    /// Records that the member holds all objects registered up to `index`. The member read that index before it scanned
    /// its store.
    Filled { id: u64, index: u64 },
    /// The member found objects missing from its store.
    Missed { id: u64 },
    /// The member's Raft log was rolled back.
    Fail { id: u64 },
    /// Records that the members in the entry's `Replication::holders` have stored a pending root object.
    RootStored { vault: VaultId, id: SnapshotId },
    /// An operator asked for another leader, which delays the return to the preferred site.
    TransferLeader { name: Name },
    /// Changes the sites.
    Sites(SiteChange),
    /// Raises the cluster level. Every member has already locked out older versions.
    Upgrade { level: u8 },
    /// Changes the addresses of members in one step, so that they can also be swapped.
    SetAddresses { members: Vec<(Name, String)> },
}

/// An operator's change of the members' sites.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are those of the records")]
pub enum SiteChange {
    /// Sets a member's site.
    Assign { name: Name, site: Name },
    /// Sets the home site and the preferred site.
    Prefer { site: Name },
    /// Sets the preferred site until the next failback.
    FailOver { site: Name },
    /// Raises the number of copies that a write requires, or restores the default.
    MinCopies { copies: Option<usize> },
}
