//! Records of packs, stores, garbage collection runs and clock jumps.

use holdfast_core::{Name, PackId, SessionId, StoreId, UnixMillis, VaultId};
use serde::{Deserialize, Serialize};

/// A pack that is stored on disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pack {
    pub id: PackId,
    pub vault: VaultId,
    /// Size in bytes.
    pub len: u64,
    /// The session that uploaded the pack; `None` if garbage collection wrote it.
    pub session: Option<SessionId>,
    /// Index of the entry that registered the pack.
    pub registered_index: u64,
    /// When the pack was registered.
    pub registered_at: UnixMillis,
}

/// A store that holds packs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Store {
    pub id: StoreId,
    pub site: Name,
    /// The store's path on the node that serves it.
    pub path: String,
}

/// A forward jump of catalog time between two consecutive entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockLeap {
    /// The last time before the jump.
    pub from: UnixMillis,
    /// The first time after the jump.
    pub to: UnixMillis,
}

/// The garbage collection in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GcRun {
    /// Index of the log entry that started the collection. All its later commands must present this number.
    pub fence: u64,
    /// When it started.
    pub started_at: UnixMillis,
    /// Whether backups and journal appends continue during the collection. Otherwise no session can be opened.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_beside: bool,
}
