//! What a member knows about itself and its peers without the catalog, stored in its identity directory.

use crate::{
    catalog::model::{Peer, Roster},
    config::MEMBER_FILE,
    error::{Error, Result},
    raft::files,
};
use holdfast_core::{Name, StoreId};
use serde::{Deserialize, Serialize};
use std::path::Path;

/// The peer key and its certificate.
pub(super) const PEER_KEY_FILE: &str = "peer.pem";

/// The peers to trust. Members pass newer versions to each other, so that one which was offline learns of a new leader's key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Directory {
    /// Index of the entry that last changed it; 0 until this controller has been added.
    pub version: u64,
    pub peers: Vec<Peer>,
    /// Keys of former members.
    pub retired: Vec<Name>,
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

/// A controller that has this file never founds a cluster, even with an empty data directory.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct MemberFile {
    /// Raft node ID.
    pub id: u64,
    pub name: Name,
    /// Its store; none before the first start.
    pub store: Option<StoreId>,
    pub directory: Directory,
}

impl MemberFile {
    pub(crate) fn load(identity_dir: &Path) -> Result<Option<Self>> {
        let path = identity_dir.join(MEMBER_FILE);
        let parsed = files::read(&path)?.map(|bytes| serde_json::from_slice(&bytes));
        parsed
            .transpose()
            .map_err(|error| Error::corrupt(path.display().to_string(), error.to_string()))
    }

    pub(super) fn save(&self, identity_dir: &Path) -> Result<()> {
        let bytes = serde_json::to_vec_pretty(self).map_err(|error| Error::Internal(error.to_string()))?;
        files::replace(&identity_dir.join(MEMBER_FILE), &bytes)
    }
}
