//! Packs, and what holds them.

use holdfast_core::{Name, PackId, SessionId, StoreId, UnixMillis, VaultId};
use serde::{Deserialize, Serialize};

/// A pack whose bytes are on disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pack {
    /// The pack.
    pub id: PackId,
    /// Whose.
    pub vault: VaultId,
    /// Bytes.
    pub len: u64,
    /// The session that brought it; none for packs that gc rewrote.
    pub session: Option<SessionId>,
    /// Index of the entry that registered it.
    pub registered_index: u64,
    /// When that was.
    pub registered_at: UnixMillis,
}

/// A place that holds packs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Store {
    /// The store.
    pub id: StoreId,
    /// The site it belongs to.
    pub site: Name,
    /// Where it is, on the node that serves it.
    pub path: String,
}

/// Catalog time leapt ahead from one entry to the next.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockLeap {
    /// The last time before.
    pub from: UnixMillis,
    /// The first one after.
    pub to: UnixMillis,
}

/// A garbage collection that runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GcRun {
    /// Index of the entry that began it; its later commands must show it.
    pub fence: u64,
    /// When it began.
    pub started_at: UnixMillis,
    /// Backups and journals go on meanwhile. Of other ones none opens a session.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_beside: bool,
}
