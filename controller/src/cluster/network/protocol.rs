//! The records that members exchange inside `PeerService` frames.

use crate::{
    catalog::{kv, model::PendingRoot, store::LogId},
    cluster::{leadership::space::StoreSpace, membership::directory::Directory},
    error::Result,
    raft::types::{TypeConfig, Vote},
    stream_tail::{TailState, Version},
};
use holdfast_core::{Name, PackId, StoreId, UnixMillis, limits};
use holdfast_proto::v1::PeerFrame;
use holdfast_repo::tail::TailId;
use openraft::raft::{AppendEntriesRequest, VoteRequest};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_bytes::ByteBuf;

/// Maximum frame size, which fits a batch of entries whose last one holds the largest client request.
pub(crate) const FRAME_MAX: usize = 3 * limits::MESSAGE_MAX;

/// A call from one member to another.
#[derive(Serialize, Deserialize)]
pub(crate) enum Request {
    /// Answered with a [`Report`].
    Report,
    /// Answered with an [`AppendReply`].
    Append(AppendEntriesRequest<TypeConfig>),
    Vote(VoteRequest<TypeConfig>),
    /// Writes a committed root object to the member's store.
    StoreRoot(PendingRoot),
    /// Answered with a certificate signing request for the member's issuing CA.
    PrepareCa,
    InstallCa(CaGrant),
    /// Succeeds if the member can open a TCP connection to the leader at this address.
    ReachLeader(String),
    /// Prevents versions below this cluster level from opening the member's state.
    RaiseLevel(u8),
    /// Checks and repairs the member's store; answered with a [`ScanOutcome`].
    Verify {
        read_data: bool,
    },
    StreamTail(TailRequest),
    /// Answered by the active member with those of the named objects that it does not have and will not register.
    FindUnused(Vec<String>),
    /// Adds keys for stored secrets.
    InstallSettingsKeys(String),
}

/// A member's answer to a request that replicates Raft log entries.
#[derive(Serialize, Deserialize)]
pub(crate) enum AppendReply {
    /// It has all entries of the request.
    Success,
    /// It lacks the entry that precedes them.
    Conflict,
    /// It knows of a later leader or candidate.
    HigherVote(Vote),
}

/// A call that concerns stream tails.
#[derive(Serialize, Deserialize)]
pub(crate) enum TailRequest {
    /// Answered with the [`TailCopy`] of each intact tail.
    List,
    /// Answered with whether the member has this version or a later one.
    Has(TailCopy),
    /// Answered with false if the member's copy is not at the expected version.
    Append {
        tenure: u64,
        name: String,
        expected: Version,
        frames: Vec<ByteBuf>,
    },
    /// Asks the active member to update the stream tails of member `id`, which may then report `index` as filled.
    /// Answered with false if `tenure` is not the current one.
    Fill { id: u64, tenure: u64, index: u64 },
}

/// One member's copy of a stream tail.
#[derive(Serialize, Deserialize)]
pub(crate) struct TailCopy {
    pub name: String,
    /// The creation time of the source to which the tail belongs; `None` until the catalog knows that source.
    pub claim: Option<UnixMillis>,
    pub version: Version,
    pub len: u64,
}

impl TailCopy {
    pub(crate) fn of(id: &TailId, state: &TailState) -> Self {
        Self {
            name: id.file_name(),
            claim: state.claim,
            version: state.version,
            len: state.bytes,
        }
    }
}

/// The first frame of a push.
#[derive(Serialize, Deserialize)]
pub(crate) enum PushHeader {
    /// A mirrored pack follows.
    Pack { id: PackId, len: u64 },
    /// A Raft snapshot of the catalog follows.
    Snapshot { vote: Vote },
    /// The whole file of a stream tail follows.
    StreamTail { tenure: u64, copy: TailCopy },
}

/// A signed issuing CA, with the other identity files for a member that has none yet.
#[derive(Serialize, Deserialize)]
pub(crate) struct CaGrant {
    pub certificate: ByteBuf,
    pub root: ByteBuf,
    pub seed: String,
}

/// The state that a member reports to its peers; "it" below is that member. All fields have defaults, so that later
/// versions can add more.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Report {
    pub version: String,
    /// The highest cluster level that its version implements.
    pub level: u8,
    /// Its peer list.
    pub directory: Directory,
    /// Whether it is the Raft leader and has a working quorum.
    pub leads: bool,
    /// Whether it accepts clients.
    pub is_active: bool,
    /// Whether it leads, or reaches a member that does.
    pub sees_leader: bool,
    /// The member to which it is handing over.
    pub successor: Option<u64>,
    /// For a leader, an applied Raft log index that includes every entry of earlier leaders.
    pub confirmed_index: Option<u64>,
    /// The ID of its store.
    pub store: Option<StoreId>,
    /// Whether it could become active.
    pub can_serve: bool,
    /// Whether it belongs to the preferred site.
    pub is_preferred: bool,
    /// Whether it is a witness, which has no store.
    pub is_witness: bool,
    /// Whether its store or the disk of its log rejects writes.
    pub has_disk_failure: bool,
    /// Whether its catalog lags behind the leader's.
    pub is_behind: bool,
    pub last_log: Option<LogId>,
    /// The last entry that it knows to be committed.
    pub last_applied: Option<LogId>,
    /// Identifies its process.
    pub instance: u64,
    /// For each member, the instance that answers at that member's address; `None` in the report of an older version.
    pub instances: Option<std::collections::BTreeMap<u64, u64>>,
    /// Whether it may have the only copy of backups that the leader's catalog lacks.
    pub has_lost_backups: bool,
    pub applied_index: u64,
    pub catalog_hash: String,
    pub log_sync_ms: u64,
    pub copy: CopyState,
    /// When its CA expires; 0 while it has none.
    pub ca_expires_at: UnixMillis,
    /// Its notification channels.
    pub channels: Vec<Name>,
    /// The IDs of its keys for stored secrets.
    pub settings_keys: std::collections::BTreeSet<String>,
    pub problems: Vec<String>,
    /// Its wall clock.
    pub wall: Option<UnixMillis>,
    /// How many other members' clocks agreed with its own when they last answered.
    pub agreeing_clocks: usize,
    pub space: Option<StoreSpace>,
    /// Whether its version supports [`TailRequest`].
    pub has_stream_tails: bool,
    /// Whether its requests to the primary bucket fail.
    pub has_bucket_failure: bool,
    /// The index of the entry that began the migration for which it has filled its directory; otherwise 0.
    pub migrated: u64,
    /// Why it cannot fill its directory.
    pub migration_obstacle: String,
}

/// How a member's store compares with its catalog.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct CopyState {
    /// Whether the store has been compared with a current catalog since the process started.
    pub is_verified: bool,
    /// The number of objects that the current scan, or the last failed one, found missing.
    pub missing: u64,
    /// The bytes that are left to copy.
    pub missing_bytes: u64,
    /// The catalog's Raft log index at the start of the last complete scan. The store is complete up to that index.
    pub filled: u64,
    /// The number of objects that the store should have held, but that had to be copied again, since the process
    /// started.
    pub repaired: u64,
    /// The number of objects of which a majority of the members has no intact copy.
    pub lost: u64,
    /// For an asynchronous member, the catalog time up to which it has all objects; 0 until its first complete scan.
    pub complete_at: UnixMillis,
    /// The Raft log index up to which the objects with a tombstone have been deleted.
    pub tombstones_applied: u64,
    /// Whether its directory still had packs at that index, although the primary store is a bucket.
    pub has_former_objects: bool,
}

/// The result of comparing a store with the catalog.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct ScanOutcome {
    pub repaired: u64,
    pub lost: u64,
}

pub(crate) fn encode<T: Serialize>(record: &T) -> Result<PeerFrame> {
    Ok(PeerFrame {
        payload: kv::encode(record)?.into(),
    })
}

pub(crate) fn decode<T: DeserializeOwned>(frame: &PeerFrame) -> Result<T> {
    kv::decode(&frame.payload)
}
