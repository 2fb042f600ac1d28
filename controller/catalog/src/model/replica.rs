//! Stores that hold copies, and how far they are known to be filled.

use holdfast_core::{Name, SnapshotId, SourceRef, StoreId, UnixMillis, VaultId};
use holdfast_store::OwnerStamp;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A store beside the primary one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaRecord {
    /// Its name.
    pub name: Name,
    /// What its marker says.
    pub id: StoreId,
    /// Its settings, as JSON; see `holdfast_policy::StoreDocument`.
    pub document: String,
    /// Stands for its content while it cannot be listed.
    pub marks: BTreeMap<VaultId, Watermark>,
    /// The last day, counted from 1970, whose share of it was read again.
    pub scrubbed_day: u64,
    /// All of it is locked at least until then; 0 where that is not known.
    #[serde(default, skip_serializing_if = "super::is_zero")]
    pub locked_until: UnixMillis,
    /// The last stamp for its owner file. It is recorded before the file is written.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stamp: Option<OwnerStamp>,
    /// When another controller with this cluster's identity was found to use it; 0 if never, or claimed since.
    #[serde(default, skip_serializing_if = "super::is_zero")]
    pub contested_at: UnixMillis,
}

/// A moment up to which a store has all of a vault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watermark {
    /// It has the packs that were registered up to this entry.
    pub index: u64,
    /// It has the snapshots and pages from before this time.
    pub time: UnixMillis,
}

/// Data of a source was acknowledged without a site that its policy names in `after`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Degraded {
    /// The site.
    pub site: Name,
    /// The source.
    pub source: SourceRef,
    /// Its vault.
    pub vault: VaultId,
    /// When that first happened.
    pub since: UnixMillis,
}

/// A change of these records.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are those of the records")]
pub enum ReplicaChange {
    /// Adds a store, or changes its settings.
    Put {
        name: Name,
        id: StoreId,
        document: String,
    },
    /// Forgets a store; its content stays.
    Delete { name: Name },
    /// Sets a watermark, or withdraws it.
    Mark {
        id: StoreId,
        vault: VaultId,
        mark: Option<Watermark>,
    },
    /// Notes how far a store was read again.
    Scrubbed { id: StoreId, day: u64 },
    /// For the audit trail: an operator confirmed deletions.
    Prune { name: Name },
    /// All locks of a snapshot were read back.
    Protected { snapshot: SnapshotId, until: UnixMillis },
    /// Notes an acknowledgement without a site.
    Degrade {
        site: Name,
        source: SourceRef,
        vault: VaultId,
    },
    /// That site has caught up.
    CaughtUp { site: Name, source: SourceRef },
    /// An operator made this cluster the store's only owner.
    Claim { name: Name },
    /// All locks were renewed under this document, and read back.
    Locked {
        id: StoreId,
        document: String,
        until: UnixMillis,
    },
    /// These objects of a store are damaged, or not any more.
    Damage {
        id: StoreId,
        objects: Vec<String>,
        is_damaged: bool,
    },
    /// This stamp is about to be written to the owner file.
    Stamp { id: StoreId, stamp: OwnerStamp },
    /// The owner file has a stamp that this catalog did not issue.
    Contested { id: StoreId },
}
