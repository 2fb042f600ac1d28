//! The catalog's record types. All records are replicated by Raft and are identical on every node.
//!
//! Times are catalog time in milliseconds since 1970 ([`UnixMillis`]); an index is a Raft log index.

mod action;
mod anomaly;
mod cluster_restore;
mod drill;
mod group;
mod job_kind;
mod journal;
mod names;
mod packs;
mod policies;
mod replica;
mod restore;
mod roster;
mod rotation;
mod shortfall;
mod snapshot;
mod source;
mod source_members;
mod source_spec;
mod stream;
mod test_restore;
#[cfg(test)]
mod tests;
mod version;

pub use action::{Action, ActionSpec, HostRecovery, Requirement};
pub use anomaly::{Anomalies, Comparison, Incident};
pub use cluster_restore::ClusterRestoreSpec;
pub use drill::{DrillRestoreSpec, StoreContents};
pub use group::{Group, GroupChange, GroupRun, GroupRunRef, GroupRunState, GroupSpec, RunMember};
pub use holdfast_core::StreamPosition;
pub use holdfast_job::finding::Finding;
pub use holdfast_net::audit::Record as Audit;
pub use holdfast_net::job_records::{
    ClusterRecovery, ClusterReport, DamagedBlock, Recovered, RecoverySpec, ReplayedWal, RestoreOptions,
    RestoredTablespace, RunStats, StartedServer, TableRows, TestCheck,
};
pub use holdfast_policy::{
    RecoveryPoint, Replay, RestoreStep,
    items::Loss,
    succession::{MovedFiles, Origin, OriginalState, Succession},
};
pub(crate) use job_kind::EXTRA_SUFFIX;
pub use job_kind::Purpose;
pub use journal::{
    ClosedJournal, Divergent, Journal, JournalFile, JournalOutcome, JournalPage, RefusedFile, SpoolRecord,
    segment_of,
};
pub use packs::{ClockLeap, GcRun, Pack, Store};
pub use policies::{FreeSpaceHistory, PolicyChange, PolicyRecord, Retirement, Scrub, SentAlert, SourcePlan};
pub use replica::{Degraded, ReplicaChange, ReplicaRecord, StoreFindings, Watermark};
pub use restore::RestoreSpec;
pub use roster::{
    Applicants, CLUSTER_LEVEL, Member, Peer, PendingRoot, Replication, Roster, RosterChange, SiteChange,
    VOTERS_MAX,
};
pub use rotation::{AgentGrant, KeyChange, Rotation};
pub use shortfall::{Deadline, FileCount, Findings, NewRoots, Shortfall};
pub(crate) use snapshot::UNDO_MIN_MS;
pub use snapshot::{Lost, Now, RootDamage, Snapshot, SnapshotState, WalRange};
pub use source::Source;
pub use source_members::{
    ClusterNodes, ConfirmedPrimary, MemberAction, MemberChange, NodeIdentity, NodeTimeline, SharedKeys,
};
pub use source_spec::{FilesSpec, PostgresMethod, PostgresSpec, SourceRestoreSpec, SourceSpec};
pub use stream::{ExpiredRanges, JournalMode, Streaming};
pub use test_restore::{TestReport, TestRestoreSpec, TestSummary, Verdict};
pub use version::Version;

use holdfast_core::{
    ClusterId, ErrorKind, HostLimits, JobId, Name, SessionId, SnapshotId, SourceRef, UnixMillis, VaultId,
};
use holdfast_job::undo::Undo;
use names::wire_names;
use serde::{Deserialize, Serialize};

pub(super) fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// The cluster's identity and global settings, created by `init`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Meta {
    pub cluster: ClusterId,
    /// The cluster's name, as given to `init`.
    pub name: String,
    /// The cluster generation, which increases when a failover to a surviving site is forced. Lower generations are
    /// refused.
    pub generation: u64,
    /// The age recipient of the recovery kit, as text.
    pub recovery_recipient: String,
    /// Ed25519 public keys of the administrators, 32 bytes each.
    pub admin_keys: Vec<AdminKey>,
    /// BLAKE3 of the root CA's certificate.
    #[serde(with = "serde_bytes")]
    pub root_ca_fingerprint: Vec<u8>,
    /// When the cluster was created.
    pub founded_at: UnixMillis,
    /// Current and planned controller addresses, in addition to those that hosts know from their join tokens.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<String>,
}

/// An admin's public key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdminKey(#[serde(with = "serde_bytes")] pub Vec<u8>);

/// The scope of encryption keys and deduplication. Its key objects are separate records.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vault {
    pub id: VaultId,
    /// The vault's name, unique in the cluster.
    pub name: Name,
    /// The number of key objects, which are numbered from 0.
    pub key_objects: u32,
    /// When the vault was created.
    pub created_at: UnixMillis,
}

/// A vault's storage usage, and when it last lost packs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VaultUse {
    /// The number of packs that are registered and not deleted.
    pub packs: u64,
    /// Their total size in bytes.
    pub bytes: u64,
    /// Index of the last entry that deleted packs of this vault or recorded them as damaged; 0 = never.
    #[serde(rename = "last_deletion_index")]
    pub last_loss_index: u64,
    /// Index of the last entry that deleted a damaged pack. Older snapshots may rely on any pack registered before it.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub last_repair_index: u64,
}

/// An agent that has joined the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Agent {
    pub name: Name,
    /// The vault that it writes to and reads from.
    pub vault: VaultId,
    /// Increases when a rebuilt host takes over the name. Certificates of lower incarnations are refused.
    pub incarnation: u32,
    /// Ed25519 public key that signs the agent's root objects; empty until the agent first connects.
    #[serde(with = "serde_bytes")]
    pub signing_key: Vec<u8>,
    /// The age X25519 recipient, as the bytes of its text form.
    #[serde(with = "serde_bytes")]
    pub sealing_key: Vec<u8>,
    /// MAC of `signing_key` and `sealing_key`, under a key derived from the vault key. Clients verify it; controllers
    /// cannot.
    #[serde(with = "serde_bytes")]
    pub keys_mac: Vec<u8>,
    /// When this incarnation joined.
    pub joined_at: UnixMillis,
    /// The paths that the agent's configuration allows, as last reported.
    pub allow: Vec<String>,
    /// The agent's version, as last reported.
    pub version: String,
    /// The agent's key rotation state.
    #[serde(default, skip_serializing_if = "Rotation::is_empty")]
    pub rotation: Rotation,
    /// The keys for the sources in other vaults of which it is a member.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shared_keys: Vec<SharedKeys>,
}

/// An administrator whose certificate was renewed. Without such a record, every certificate under the root CA is valid
/// for the name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Admin {
    pub name: Name,
    /// Certificates of lower incarnations are refused.
    pub incarnation: u32,
    /// When the certificate was renewed; 0 = unknown.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub renewed_at: UnixMillis,
}

/// The role that a join token grants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TokenRole {
    /// A backup agent.
    Agent,
    /// Another controller.
    Controller,
}

/// A join token, looked up by the hash of the credential that the joining host presents.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// BLAKE3 of derive("join-auth", secret).
    pub auth_hash: [u8; 32],
    /// The role of the joining host.
    pub role: TokenRole,
    /// The name of the joining host.
    pub name: Name,
    /// The agent's vault; `None` for controllers.
    pub vault: Option<VaultId>,
    /// The vault's keys, encrypted with derive("join-wrap", secret).
    #[serde(with = "serde_bytes")]
    pub wrapped_vault: Vec<u8>,
    /// The token is refused from this time on.
    pub expires_at: UnixMillis,
    /// Whether a rebuilt host may take over an existing name.
    pub replace: bool,
    /// When the token was used, if it was.
    pub used_at: Option<UnixMillis>,
}

impl Token {
    /// Whether a host with that name may join with this token now.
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

/// A path that could not be backed up.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// The path, as bytes.
    #[serde(with = "serde_bytes")]
    pub path: Vec<u8>,
    /// Why it was not backed up.
    pub reason: String,
}

/// The kind of a job, with its parameters.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobWork {
    /// Backs up the job's source.
    Backup,
    /// Restores a snapshot onto its agent's host.
    Restore(RestoreSpec),
    /// Checks whether the source is set up correctly for backups.
    Check,
    /// Tests a snapshot by restoring it into the agent's scratch directory.
    TestRestore(TestRestoreSpec),
    /// Restores a snapshot into a drill's scratch directory.
    DrillRestore(DrillRestoreSpec),
    /// Removes the scratch data of the named plan's drill.
    DrillCleanup(Name),
    /// Restores a whole PostgreSQL cluster onto the agent's host. It is separate from `Restore`, so that an older
    /// Holdfast version cannot mistake it for a file restore.
    RestoreCluster(ClusterRestoreSpec),
    /// Restores a snapshot in a way that is specific to its source kind.
    RestoreSource(SourceRestoreSpec),
    /// Searches for accidents, or undoes one.
    Undo(Undo),
    /// Executes a step of a recovery plan.
    Action(ActionSpec),
}

/// The state of a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum JobState {
    /// Waiting for its agent.
    Queued,
    /// Offered to its agent.
    Offered,
    /// The agent has claimed the job and is running it.
    Running,
    /// Finished successfully.
    Succeeded,
    /// Finished, but part of the work could not be done.
    Partial,
    /// Finished with an error.
    Failed,
    /// The agent was lost, and the job cannot safely be restarted automatically.
    Interrupted,
    /// Cancelled on request.
    Cancelled,
}

impl JobState {
    /// Whether the job has reached a final state.
    pub fn is_over(self) -> bool {
        !matches!(self, Self::Queued | Self::Offered | Self::Running)
    }
}

wire_names!(JobState {
    Queued = "queued",
    Offered = "offered",
    Running = "running",
    Succeeded = "succeeded",
    Partial = "partial",
    Failed = "failed",
    Interrupted = "interrupted",
    Cancelled = "cancelled",
});

/// The result of a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobOutcome {
    /// The final state.
    pub state: JobState,
    /// The kind of error, if the job failed.
    pub error_kind: Option<ErrorKind>,
    /// The error message, if the job failed.
    pub error: String,
    /// The snapshot that a backup created.
    pub snapshot: Option<SnapshotId>,
    /// The job's statistics.
    pub stats: RunStats,
    /// The resource limits that were in effect, as the agent read them back; `None` if it reported none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limits: Option<LimitsInForce>,
    /// The problems that a check or a test restore found.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub findings: Vec<Finding>,
    /// The report of a test restore; `None` if it reached no verdict.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub test: Option<Box<TestReport>>,
    /// The report of a PostgreSQL cluster restore.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<Box<ClusterReport>>,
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

impl JobOutcome {
    /// The outcome of a job that ended without a result.
    pub fn of_error(state: JobState, kind: ErrorKind, error: String) -> Self {
        Self {
            state,
            error_kind: Some(kind),
            error,
            snapshot: None,
            stats: RunStats::default(),
            limits: None,
            findings: Vec::new(),
            test: None,
            cluster: None,
        }
    }
}

/// A unit of work for an agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    pub id: JobId,
    /// The kind of job, with its parameters.
    pub work: JobWork,
    /// The source that is backed up, or whose snapshot is restored.
    pub source: SourceRef,
    /// The agent that runs the job.
    pub agent: Name,
    pub state: JobState,
    /// The attempt number, from 1. It increases when the job is queued again after its agent was lost.
    pub attempt: u32,
    /// When the job was requested.
    pub created_at: UnixMillis,
    /// No attempt starts before this time.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub not_before: UnixMillis,
    /// When the current attempt started; 0 = not yet.
    pub started_at: UnixMillis,
    /// When the job finished; 0 = not yet.
    pub finished_at: UnixMillis,
    /// The result; `None` until the job has finished.
    pub outcome: Option<JobOutcome>,
    /// The session of the current attempt.
    pub session: Option<SessionId>,
    /// The requester, in the format of audit records.
    pub requested_by: String,
    /// The label that the snapshot of a manual backup will have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub label: Option<Name>,
    /// W3C traceparent of the request; may be empty.
    pub trace: String,
}

/// The state of a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SessionState {
    /// The session may write.
    Open,
    /// The session's snapshot is visible.
    Committed,
    /// The session was closed without a commit.
    Closed,
    /// The session's lease expired.
    Expired,
}

/// An agent's write access to a vault, for one backup attempt or for appending to a journal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    pub id: SessionId,
    /// The source being backed up.
    pub source: SourceRef,
    /// The vault that the session writes to.
    pub vault: VaultId,
    /// The agent that runs the session.
    pub agent: Name,
    /// The incarnation of that agent.
    pub incarnation: u32,
    /// The job to which the session belongs.
    pub job: JobId,
    /// The attempt number of that job.
    pub attempt: u32,
    /// The fencing token: the index of the Raft entry that opened the session. Every later call must present it.
    pub fence: u64,
    /// The source's newest visible snapshot when the session opened. It is retained until the session ends.
    pub parent: Option<SnapshotId>,
    /// The ID that the new snapshot will have.
    pub snapshot: SnapshotId,
    /// The sequence number that the new snapshot will have.
    pub sequence: u64,
    /// When the session opened.
    pub opened_at: UnixMillis,
    pub state: SessionState,
    /// When the session ended; 0 = not yet.
    pub ended_at: UnixMillis,
    /// Why the session ended, as a message for users.
    pub reason: String,
    /// The number of packs that the session registered.
    pub packs: u64,
    /// Whether the session appends to a journal instead of creating a snapshot. If so, `job`, `snapshot`, `sequence`
    /// and `parent` are unused.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_journal: bool,
    /// Whether the agent itself reported that the session will produce no snapshot.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub given_up: bool,
}
