//! The member file, which holds a member's node ID and its list of peers (the `Directory`). The file is stored with the
//! member's identity, so that it is available without the catalog.

use crate::{
    catalog::{
        durable,
        model::{Peer, Roster},
    },
    config::MEMBER_FILE,
    error::{Error, Result},
};
use holdfast_core::{Name, StoreId};
use serde::{Deserialize, Serialize};
use std::path::Path;

/// The file with the peer key and its certificate.
pub(crate) const PEER_KEY_FILE: &str = "peer.pem";

/// The peers to trust. Members pass newer versions to each other, so that a member that was offline learns a new
/// leader's key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Directory {
    /// The log index of the last change to the list; 0 until this controller has been added. The cluster generation is
    /// in the high bits, so that the list of a forced failover supersedes every earlier one.
    pub version: u64,
    pub peers: Vec<Peer>,
    /// Keys of former members.
    pub retired: Vec<Name>,
}

impl Directory {
    /// Whether the member with `key` should replace its list `known` with this one.
    ///
    /// A new member (whose list has version 0) accepts only a list that names it. It replays the log, which contains
    /// rosters from before it was added. All members of such a roster may have been replaced since, so adopting it
    /// could make the new member refuse the current leader.
    pub(crate) fn supersedes(&self, known: &Self, key: &Name) -> bool {
        let mut keys = self.peers.iter().map(|peer| &peer.key).chain(&self.retired);
        self.version > known.version && (known.version > 0 || keys.any(|listed| listed == key))
    }
}

impl From<&Roster> for Directory {
    fn from(roster: &Roster) -> Self {
        let working = roster.members.iter().filter(|member| !member.is_failed);
        Self {
            version: roster.changed_at,
            peers: working.map(|member| member.peer.clone()).collect(),
            retired: roster.retired.clone(),
        }
    }
}

/// The content of the member file. A controller that has this file never founds a cluster, even with an empty data
/// directory.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct MemberFile {
    /// Raft node ID.
    pub id: u64,
    pub name: Name,
    /// The ID of this member's store; `None` before the first start.
    pub store: Option<StoreId>,
    pub directory: Directory,
}

impl MemberFile {
    pub(crate) fn load(identity_dir: &Path) -> Result<Option<Self>> {
        let path = identity_dir.join(MEMBER_FILE);
        let parsed = durable::read(&path)?.map(|bytes| serde_json::from_slice(&bytes));
        parsed
            .transpose()
            .map_err(|error| Error::corrupt(path.display().to_string(), error.to_string()))
    }

    pub(crate) fn save(&self, identity_dir: &Path) -> Result<()> {
        let bytes = serde_json::to_vec_pretty(self).map_err(|error| Error::Internal(error.to_string()))?;
        durable::replace(&identity_dir.join(MEMBER_FILE), &bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn directory(version: u64, keys: &[&str], retired: &[&str]) -> Directory {
        let peer = |(key, id): (&&str, u64)| Peer {
            id,
            address: String::new(),
            key: key.parse().unwrap(),
        };
        Directory {
            version,
            peers: keys.iter().zip(1..).map(peer).collect(),
            retired: retired.iter().map(|key| key.parse().unwrap()).collect(),
        }
    }

    #[test]
    fn a_new_member_ignores_rosters_from_before_it_was_added() {
        let (own, joined) = ("f".parse().unwrap(), directory(0, &["d", "e"], &[]));
        assert!(!directory(5, &["a", "b", "c"], &[]).supersedes(&joined, &own));
        let added = directory(90, &["d", "e", "f"], &["a", "b", "c"]);
        assert!(added.supersedes(&joined, &own));
        assert!(directory(95, &["d", "e"], &["f"]).supersedes(&joined, &own));
        assert!(!directory(80, &["d", "e", "f"], &[]).supersedes(&added, &own));
    }
}
