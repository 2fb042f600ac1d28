//! The records that the catalog keeps. Everything here is agreed on by Raft and equal on every node.
//!
//! Times are catalog time in milliseconds since 1970 ([`UnixMillis`]); an index is a Raft log index.

mod action;
mod anomaly;
mod cluster_restore;
mod drill;
mod group;
mod journal;
mod packs;
mod policies;
mod replica;
mod restore;
mod roster;
mod rotation;
mod shortfall;
mod snapshot;
mod source;
mod source_spec;
mod stream;
mod test_restore;

pub use action::{Action, ActionSpec, Requirement};
pub use anomaly::{Anomalies, Comparison, Incident};
pub use cluster_restore::{
    ClusterRecovery, ClusterReport, ClusterRestoreSpec, DamagedBlock, ReplayedWal, RestoredTablespace,
    StartedServer,
};
pub use drill::{DrillRestoreSpec, StoreContents};
pub use group::{Group, GroupChange, GroupRun, GroupRunRef, GroupRunState, GroupSpec, RunMember};
pub use holdfast_core::StreamPosition;
pub use holdfast_net::audit::Record as Audit;
pub use holdfast_policy::{RecoveryPoint, Replay, RestoreStep};
pub use journal::{
    ClosedJournal, Divergent, Journal, JournalFile, JournalOutcome, JournalPage, RefusedFile, Tail,
    segment_of,
};
pub use packs::{ClockLeap, GcRun, Pack, Store};
pub use policies::{PolicyChange, PolicyRecord, Retirement, Room, Scrub, SourcePlan, Told};
pub use replica::{Degraded, ReplicaChange, ReplicaRecord, Watermark};
pub use restore::{RestoreOptions, RestoreSpec};
pub use roster::{
    Applicants, CLUSTER_LEVEL, Member, Peer, PendingRoot, Replication, Roster, RosterChange, SiteChange,
    VOTERS_MAX,
};
pub use rotation::{AgentGrant, KeyChange, Rotation};
pub use shortfall::{Deadline, FileCount, Findings, Loss, NewRoots, Shortfall};
pub use snapshot::{Now, RootDamage, Snapshot, SnapshotState, WalRange};
pub use source::Source;
pub use source_spec::{FilesSpec, PostgresSpec, SourceRestoreSpec, SourceSpec};
pub use stream::{ExpiredRanges, JournalMode, Streaming};
pub use test_restore::{
    Recovered, RecoverySpec, TableRows, TestCheck, TestReport, TestRestoreSpec, TestSummary, Verdict,
};

use holdfast_core::{
    ClusterId, ErrorKind, HostLimits, JobId, Name, SessionId, SnapshotId, SourceRef, UnixMillis, VaultId,
};
use serde::{Deserialize, Serialize};

pub(super) fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// What the cluster is: written once, when it is founded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Meta {
    /// The cluster.
    pub cluster: ClusterId,
    /// Its name, as given to `init`.
    pub name: String,
    /// Grows when a cluster is founded anew from a surviving site; lower ones are refused.
    pub generation: u64,
    /// age recipient of the recovery kit, as text.
    pub recovery_recipient: String,
    /// Ed25519 public keys of the admins, 32 bytes each.
    pub admin_keys: Vec<AdminKey>,
    /// BLAKE3 of the root CA's certificate.
    #[serde(with = "serde_bytes")]
    pub root_ca_fingerprint: Vec<u8>,
    /// When it was founded.
    pub founded_at: UnixMillis,
    /// Where controllers are or will be, beside what hosts know from their tokens.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<String>,
}

/// An admin's public key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdminKey(#[serde(with = "serde_bytes")] pub Vec<u8>);

/// A domain of keys and deduplication. Its key objects are records of their own.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vault {
    /// The vault.
    pub id: VaultId,
    /// Its name, unique in the cluster.
    pub name: Name,
    /// Key objects 0..key_objects exist.
    pub key_objects: u32,
    /// When it was made.
    pub created_at: UnixMillis,
}

/// What a vault holds, and when it last lost something.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VaultUse {
    /// Packs registered and not deleted.
    pub packs: u64,
    /// Their bytes.
    pub bytes: u64,
    /// Index of the last entry that deleted packs of this vault or noted that some are damaged; 0 = never.
    #[serde(rename = "last_deletion_index")]
    pub last_loss_index: u64,
    /// Index of the last entry that deleted a damaged pack. Older snapshots may rely on any pack registered before it.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub last_repair_index: u64,
}

/// A host that has joined.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Agent {
    /// Its name.
    pub name: Name,
    /// The vault it writes to and reads from.
    pub vault: VaultId,
    /// Grows when a rebuilt host takes the name over; certificates of lower ones are refused.
    pub incarnation: u32,
    /// Ed25519 public key that signs its roots; empty until its first hello.
    #[serde(with = "serde_bytes")]
    pub signing_key: Vec<u8>,
    /// age X25519 recipient, as text bytes.
    #[serde(with = "serde_bytes")]
    pub sealing_key: Vec<u8>,
    /// MAC over both keys under a vault-derived key: clients check it, controllers cannot.
    #[serde(with = "serde_bytes")]
    pub keys_mac: Vec<u8>,
    /// When this incarnation joined.
    pub joined_at: UnixMillis,
    /// Paths that its own configuration allows, as it last said.
    pub allow: Vec<String>,
    /// Program version, as it last said.
    pub version: String,
    /// Its key epoch.
    #[serde(default, skip_serializing_if = "Rotation::is_empty")]
    pub rotation: Rotation,
}

/// An administrator whose certificate was renewed. Of others every certificate of the root counts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Admin {
    /// The name.
    pub name: Name,
    /// Certificates of lower ones are refused.
    pub incarnation: u32,
    /// When that was renewed; 0 = not known.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub renewed_at: UnixMillis,
}

/// What a joining host becomes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TokenRole {
    /// A backup agent.
    Agent,
    /// Another controller.
    Controller,
}

/// A join token, found by the hash of what the joining host shows.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// BLAKE3 of derive("join-auth", secret).
    pub auth_hash: [u8; 32],
    /// What it makes.
    pub role: TokenRole,
    /// The name that the host gets.
    pub name: Name,
    /// Its vault; none for controllers.
    pub vault: Option<VaultId>,
    /// The vault's keys under derive("join-wrap", secret).
    #[serde(with = "serde_bytes")]
    pub wrapped_vault: Vec<u8>,
    /// Refused from then on.
    pub expires_at: UnixMillis,
    /// The name may exist: a rebuilt host takes it over.
    pub replace: bool,
    /// Used, and when.
    pub used_at: Option<UnixMillis>,
}

impl Token {
    /// Whether a host of that name may join with it now.
    #[must_use]
    pub fn is_good(&self, name: &Name, now: UnixMillis) -> bool {
        self.used_at.is_none() && now < self.expires_at && self.name == *name
    }
}

impl std::fmt::Debug for Token {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Token")
            .field("role", &self.role)
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

/// Counts of one backup run; see `RunStats` in types.proto.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(
    missing_docs,
    reason = "each field is documented where it is defined, in types.proto"
)]
pub struct RunStats {
    pub files: u64,
    pub dirs: u64,
    pub symlinks: u64,
    pub others: u64,
    pub skipped: u64,
    pub bytes: u64,
    pub files_unchanged: u64,
    pub bytes_read: u64,
    pub chunks_new: u64,
    pub bytes_new: u64,
    pub bytes_stored: u64,
    pub files_vanished: u64,
    pub files_changing: u64,
    pub unreadable: u64,
    pub packs: u64,
}

/// Something that could not be backed up.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// Path as bytes.
    #[serde(with = "serde_bytes")]
    pub path: Vec<u8>,
    /// Why.
    pub reason: String,
}

/// What a job does.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobWork {
    /// Backs its source up.
    Backup,
    /// Restores a snapshot onto its agent's host.
    Restore(RestoreSpec),
    /// Looks whether its source can be backed up as it should be.
    Check,
    /// Tries a snapshot in its agent's scratch directory.
    TestRestore(TestRestoreSpec),
    /// Restores a snapshot into a drill's scratch directory.
    DrillRestore(DrillRestoreSpec),
    /// Removes the scratch data of the named plan's drill.
    DrillCleanup(Name),
    /// Restores a whole PostgreSQL backup onto its agent's host. Another work than `Restore`, so that no earlier version takes it
    /// for one of files.
    RestoreCluster(ClusterRestoreSpec),
    /// Restores a snapshot as its source kind defines.
    RestoreSource(SourceRestoreSpec),
    /// Executes a step of a recovery plan.
    Action(ActionSpec),
}

/// Where a job stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum JobState {
    /// Waits for its agent.
    Queued,
    /// Its agent was told.
    Offered,
    /// Its agent won it and works.
    Running,
    /// Done.
    Succeeded,
    /// Done, but some of it could not be.
    Partial,
    /// Over, not done.
    Failed,
    /// Over: the agent was lost, and it is not safe to begin again by itself.
    Interrupted,
    /// Over: someone asked.
    Cancelled,
}

impl JobState {
    /// Whether the job is over.
    #[must_use]
    pub fn is_over(self) -> bool {
        !matches!(self, Self::Queued | Self::Offered | Self::Running)
    }

    /// Name on the wire.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Queued => "queued",
            Self::Offered => "offered",
            Self::Running => "running",
            Self::Succeeded => "succeeded",
            Self::Partial => "partial",
            Self::Failed => "failed",
            Self::Interrupted => "interrupted",
            Self::Cancelled => "cancelled",
        }
    }

    /// The state of that wire name.
    #[must_use]
    pub fn from_wire(name: &str) -> Option<Self> {
        [
            Self::Queued,
            Self::Offered,
            Self::Running,
            Self::Succeeded,
            Self::Partial,
            Self::Failed,
            Self::Interrupted,
            Self::Cancelled,
        ]
        .into_iter()
        .find(|state| state.as_str() == name)
    }
}

/// How a job ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobOutcome {
    /// One of the states that are over.
    pub state: JobState,
    /// Kind of the error, if it failed.
    pub error_kind: Option<ErrorKind>,
    /// The error's text, if it failed.
    pub error: String,
    /// The snapshot that a backup made.
    pub snapshot: Option<SnapshotId>,
    /// Counts.
    pub stats: RunStats,
    /// The limits that it ran under, as its agent read them back; none when it did not say.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limits: Option<LimitsInForce>,
    /// What a check or a test restore found.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub findings: Vec<CheckFinding>,
    /// What a test restore came to; none when it came to no verdict.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub test: Option<Box<TestReport>>,
    /// What became of a whole PostgreSQL backup that was restored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<Box<ClusterReport>>,
}

/// Something that a check found.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckFinding {
    /// A setting, a path, a right.
    pub what: String,
    /// Why it is wrong.
    pub why: String,
    /// The line that mends it.
    pub fix: String,
}

/// The limits that a job runs under; see `LimitsInForce` in types.proto.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(
    missing_docs,
    reason = "each field is documented where it is defined, in types.proto"
)]
pub struct LimitsInForce {
    pub asked: HostLimits,
    pub bandwidth: u64,
    pub read_rate: u64,
    pub threads: u32,
    pub nice: i32,
    pub cpu_weight: u32,
    pub io_class: String,
    pub io_priority: u32,
    pub warnings: Vec<String>,
}

/// A unit of work for an agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// The job.
    pub id: JobId,
    /// What it does.
    pub work: JobWork,
    /// The source that is backed up, or whose snapshot is restored.
    pub source: SourceRef,
    /// Who carries it out.
    pub agent: Name,
    /// Where it stands.
    pub state: JobState,
    /// Counts from 1; grows when it is queued again after its agent was lost.
    pub attempt: u32,
    /// When it was asked for.
    pub created_at: UnixMillis,
    /// No attempt begins before that.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub not_before: UnixMillis,
    /// When its present attempt began; 0 = not yet.
    pub started_at: UnixMillis,
    /// When it was over; 0 = not yet.
    pub finished_at: UnixMillis,
    /// How it ended; none while it is not over.
    pub outcome: Option<JobOutcome>,
    /// The session of its present attempt.
    pub session: Option<SessionId>,
    /// Who asked, as in audit records.
    pub requested_by: String,
    /// W3C traceparent of whoever asked; may be empty.
    pub trace: String,
}

/// Where a session stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SessionState {
    /// May write.
    Open,
    /// Its snapshot is visible.
    Committed,
    /// Its agent gave up.
    Closed,
    /// Its lease ended.
    Expired,
}

/// One agent's run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    /// The session.
    pub id: SessionId,
    /// What it backs up.
    pub source: SourceRef,
    /// Where it writes.
    pub vault: VaultId,
    /// Who runs it.
    pub agent: Name,
    /// Which incarnation of that name.
    pub incarnation: u32,
    /// The job that it serves.
    pub job: JobId,
    /// Which attempt of that job.
    pub attempt: u32,
    /// Index of the entry that opened it: every later call must show it.
    pub fence: u64,
    /// Newest visible snapshot of the source when it opened; kept until the session is over.
    pub parent: Option<SnapshotId>,
    /// The id that its snapshot will have.
    pub snapshot: SnapshotId,
    /// The number that its snapshot will have.
    pub sequence: u64,
    /// When it opened.
    pub opened_at: UnixMillis,
    /// Where it stands.
    pub state: SessionState,
    /// When it was over; 0 = not yet.
    pub ended_at: UnixMillis,
    /// Why it was over, for people.
    pub reason: String,
    /// Packs that it registered.
    pub packs: u64,
    /// It appends to its source's journal instead of making a snapshot: its job, snapshot, sequence and parent say nothing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_journal: bool,
    /// Its agent itself said that no snapshot comes of it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub given_up: bool,
}
