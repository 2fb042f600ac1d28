//! The commands that change the catalog, and their replies. Each command is one Raft entry.
//!
//! Several fields recur:
//!
//! - `fence`: a fencing token, namely the index of the Raft entry that began the session or garbage collection on whose
//!   behalf the command is sent. A command with an outdated token is refused.
//! - `as_of_index`: the Raft log index at which the controller checked that all referenced data is stored.
//! - `incarnation`: a number that increases when a rebuilt host takes over an agent's name.
//! - `undo_ms`: the undo period, during which a deleted snapshot can be undeleted.

mod merge;
mod reply;
mod retry;

use crate::{
    access::AccessChange,
    model::{
        Admin, AdminKey, Agent, Comparison, Deadline, FileCount, FilesSpec, Findings, GroupChange,
        JobOutcome, JobWork, KeyChange, Meta, Peer, PolicyChange, PostgresSpec, Problem, RecoverySpec,
        ReplicaChange, Replication, RosterChange, RunStats, Scrub, SentAlert, Snapshot, Source, SourceSpec,
        StreamPosition, TokenRole, WalRange, is_zero,
    },
};
use holdfast_core::{
    Generation, HostLimits, JobId, Name, PackId, RequestId, SessionId, SnapshotId, SourceRef, StoreId,
    UnixMillis, VaultId,
};
use serde::{Deserialize, Serialize};

pub use crate::actor::Actor;
pub use crate::error::Refusal;
pub use merge::MergeChange;
pub use reply::{PackOutcome, Reply};

/// The content of one Raft entry: a command, and all other input that `apply` needs to be a pure function.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal {
    /// The client's request ID. A second entry with the same ID receives the reply of the first.
    pub request: Option<RequestId>,
    /// The leader's clock reading, from which the catalog time of the entry is derived.
    pub time: UnixMillis,
    /// Milliseconds since the leader's previous entry, measured on its boot clock; 0 for a new leader's first entry.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub elapsed: u64,
    /// The requester.
    pub actor: Actor,
    /// The person for whom the actor claims to act. The claim is only recorded, and no decision may depend on it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_behalf_of: Option<String>,
    /// W3C traceparent of the request; may be empty.
    pub trace: String,
    pub command: Command,
    /// In a replicated cluster: the proposer's tenure (period of leadership), and the cluster members that hold the
    /// objects which the command registers.
    #[serde(default, skip_serializing_if = "Replication::is_empty")]
    pub replication: Replication,
    /// Whether outcomes and changed settings are audited. Earlier entries lack it, so their replay adds no records.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub audits_outcomes: bool,
}

impl Proposal {
    /// The requester as audit records and jobs name it, such as `user/console for ann@example.com`.
    pub(crate) fn requester(&self) -> String {
        match &self.on_behalf_of {
            Some(person) => format!("{} for {person}", self.actor),
            None => self.actor.to_string(),
        }
    }
}

/// A pack to be registered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PackRegistration {
    /// The session that uploaded the pack.
    pub session: SessionId,
    /// That session's fencing token.
    pub fence: u64,
    pub pack: PackId,
    /// The pack's vault, which must be the session's vault.
    pub vault: VaultId,
    /// Size in bytes.
    pub len: u64,
}

/// A pack that belongs to no session: one that garbage collection wrote to replace others, or one found in the store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RewrittenPack {
    pub pack: PackId,
    pub vault: VaultId,
    /// Size in bytes.
    pub len: u64,
}

/// The snapshot fields that a session submits. The catalog fills in the rest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewSnapshot {
    /// The number of files below each of the source's root paths and mount points.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub file_counts: Vec<FileCount>,
    /// The source's roots, volumes or other items; `None` if it has none, or below cluster level 7.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inventory: Option<Box<holdfast_policy::items::Inventory>>,
    /// BLAKE3 of the root object.
    pub root_hash: [u8; 32],
    /// Size of the root object in bytes.
    pub root_len: u64,
    /// Hash of the previous snapshot's root object, as recorded in this one.
    pub prev_root_hash: Option<[u8; 32]>,
    /// Statistics of the backup.
    pub stats: RunStats,
    /// Whether some source data could not be read.
    pub partial: bool,
    /// The unreadable paths. The catalog keeps the first `LISTED_PROBLEMS_MAX`.
    pub problems: Vec<Problem>,
    /// Mounted file systems that were skipped on purpose. The catalog keeps the first `LISTED_LEFT_OUT_MAX`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub left_out: Vec<Problem>,
    /// Exclude patterns that matched nothing. The catalog keeps the first `LISTED_LEFT_OUT_MAX`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unused_excludes: Vec<String>,
    /// For a PostgreSQL source, the WAL that makes the snapshot consistent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wal: Option<WalRange>,
    /// Where the source's stream continues from this snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub position: Option<StreamPosition>,
    /// The input for anomaly detection; `None` below cluster level 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub comparison: Option<Box<Comparison>>,
    /// Whether only the data that the source's log names was read.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_increment: bool,
    /// Whether this full read found a change that the increments before it had missed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub found_missed_changes: bool,
    /// The time of its data, as the agent reports it; `None` below cluster level 13.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state_at: Option<UnixMillis>,
}

/// A journal page as its session submits it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewPage {
    pub id: SnapshotId,
    /// The page number, as recorded in its root object.
    pub number: u64,
    /// BLAKE3 of the root object.
    pub root_hash: [u8; 32],
    /// Size of the root object in bytes.
    pub root_len: u64,
    /// Hash of the previous page, as recorded in the root object; zeros for the first page.
    pub previous: [u8; 32],
    pub files: Vec<NewFile>,
}

/// A file in a `NewPage`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewFile {
    /// The file name, without a directory.
    pub name: String,
    /// Size in bytes.
    pub len: u64,
    /// Keyed hash of the content.
    pub content: [u8; 32],
    /// When the server last wrote to the file; 0 if unknown.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub written_at: UnixMillis,
}

/// A change to the catalog.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(
    missing_docs,
    reason = "the fields are documented in the corresponding records"
)]
pub enum Command {
    /// Initialises the cluster. Refused if it is already initialised.
    Init { meta: Meta },
    /// Adds an administrator's key. After a renewal, `renewed` specifies which of the administrator's certificates
    /// remain valid. That is a field rather than a separate command, so that older versions can decode the entry.
    AddAdminKey {
        key: AdminKey,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        renewed: Option<Admin>,
    },
    /// Creates a vault, or adds a key object to one.
    PutVault {
        vault: VaultId,
        name: Name,
        #[serde(with = "serde_bytes")]
        key_object: Vec<u8>,
    },
    /// Stores a join token. Refused if the agent exists, unless `replace` is set.
    CreateToken {
        auth_hash: [u8; 32],
        role: TokenRole,
        name: Name,
        vault: Option<VaultId>,
        #[serde(with = "serde_bytes")]
        wrapped_vault: Vec<u8>,
        ttl_ms: u64,
        replace: bool,
    },
    /// Consumes a token, and creates the agent or its next incarnation.
    UseToken {
        auth_hash: [u8; 32],
        name: Name,
        version: String,
        /// Set by a joining controller. Its `id` is the lowest node ID that may be assigned.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        controller: Option<Peer>,
    },
    /// Records the version, keys and allowed paths that an agent reports when it connects.
    AgentHello {
        agent: Name,
        incarnation: u32,
        version: String,
        #[serde(with = "serde_bytes")]
        signing_key: Vec<u8>,
        #[serde(with = "serde_bytes")]
        sealing_key: Vec<u8>,
        #[serde(with = "serde_bytes")]
        keys_mac: Vec<u8>,
        allow: Vec<String>,
    },
    /// Adds or removes a controller address that is announced to hosts. The address need not be in use yet.
    PutAddress { address: String, remove: bool },
    /// Deletes the agent of a decommissioned host, but keeps its backups. Refused while it has work in progress. Its
    /// scheduled backups expire at `keep_until`; 0 = never.
    DeleteAgent {
        agent: Name,
        #[serde(default, skip_serializing_if = "is_zero")]
        keep_until: UnixMillis,
        /// Whether an operator specified `keep_until`. If so, it also applies to an agent that is already deleted.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_chosen: bool,
    },
    /// Creates or changes a file source or a PostgreSQL source. Exactly one of `files` and `postgres` is set.
    PutSource {
        source: SourceRef,
        document: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        files: Option<FilesSpec>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        postgres: Option<PostgresSpec>,
        #[serde(default, skip_serializing_if = "HostLimits::is_none")]
        limits: HostLimits,
        #[serde(default, skip_serializing_if = "PolicyChange::is_keep")]
        policy: PolicyChange,
    },
    /// Creates or changes a source that is neither a file source nor a PostgreSQL source. This is a separate command,
    /// because older versions would silently ignore a new field of `PutSource`.
    PutSourceSpec {
        source: SourceRef,
        document: String,
        spec: SourceSpec,
        limits: HostLimits,
        policy: PolicyChange,
    },
    /// Creates or changes a policy.
    PutPolicy {
        name: Name,
        document: String,
        /// The time zone that defines days: the document's, or the controller's if the document has none.
        time_zone: String,
    },
    /// Deletes a policy. Refused while a source uses it.
    DeletePolicy { name: Name },
    /// Queues the backup that a source's policy scheduled for the time `planned`, or retries it after a failure.
    RunPlanned {
        job: JobId,
        source: SourceRef,
        agent: Name,
        planned: UnixMillis,
    },
    /// Deletes snapshots according to their source's policy. Refused if the source's snapshots have changed since the
    /// retention decision was made.
    DeleteByPolicy {
        source: SourceRef,
        snapshots: Vec<SnapshotId>,
        /// The state on which the decision is based; see `Queries::history_hash`.
        history: [u8; 32],
        undo_ms: u64,
    },
    /// Removes the journal files that the source's policy no longer retains. Refused in the same cases as
    /// `DeleteByPolicy`.
    PruneJournal {
        source: SourceRef,
        #[serde(default, skip_serializing_if = "Generation::is_first")]
        generation: Generation,
        files: Vec<String>,
        history: [u8; 32],
    },
    /// Removes the records of journal pages that have no files left. Allowed only during garbage collection.
    ForgetPages { fence: u64, pages: Vec<SnapshotId> },
    /// Records that the root objects of removed snapshots and journal pages were deleted from the store.
    RootsRemoved { roots: Vec<(VaultId, SnapshotId)> },
    /// Protects a snapshot from deletion until `until`, or indefinitely if that is 0. An empty `reason` releases the
    /// hold.
    HoldSnapshot {
        snapshot: SnapshotId,
        reason: String,
        until: UnixMillis,
    },
    /// Records that a mount or an instant restore uses a snapshot.
    MarkSnapshotInUse { snapshot: SnapshotId },
    /// Accepts as intended the loss of files or the sudden change that a source's latest backups showed.
    AcceptChange { source: SourceRef },
    /// Records the progress of the scrub, which rereads all stored data.
    NoteScrub { scrub: Scrub },
    /// Records which root objects of snapshots or journal pages were found corrupt or missing, and which are intact
    /// again.
    NoteRootDamage {
        damaged: Vec<SnapshotId>,
        intact: Vec<(VaultId, SnapshotId)>,
    },
    /// Queues the test restore that a source's policy scheduled for the time `planned`.
    TestPlanned {
        /// Defaults to the source's own agent.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        agent: Option<Name>,
        job: JobId,
        source: SourceRef,
        snapshot: SnapshotId,
        planned: UnixMillis,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        recovery: Option<RecoverySpec>,
    },
    /// Records the alerts that were sent. An alert without channels is removed, because its resolution has been
    /// reported.
    NoteTold { told: Vec<SentAlert> },
    /// Advances counted time (see `Queries::counted_time`) while the catalog is idle, and records the free bytes of the
    /// stores.
    Tick { free: Option<u64> },
    /// Deletes a source. Refused while it has a job, a session or snapshots, including deleted ones in their undo
    /// period.
    DeleteSource { source: SourceRef },
    /// Queues a job. A backup is refused while its source has an unfinished job.
    CreateJob {
        job: JobId,
        work: JobWork,
        source: SourceRef,
        agent: Name,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        label: Option<Name>,
    },
    /// Moves a backup that is not running to another of its source's agents.
    MoveJob { job: JobId, attempt: u32, agent: Name },
    /// Records a backup deadline that can no longer be postponed. Only a newer restorable snapshot clears it.
    FixDeadline { source: SourceRef, deadline: Deadline },
    /// Records that the job was offered to its agent.
    OfferJob { job: JobId, attempt: u32 },
    /// Marks the attempt as running on its agent. Only one such request succeeds, and the agent makes it before the job
    /// has any effect.
    StartJob { job: JobId, attempt: u32 },
    /// Finishes the running attempt.
    FinishJob {
        job: JobId,
        attempt: u32,
        outcome: JobOutcome,
    },
    /// Records that the agent running the attempt was lost. A backup is queued again; a restore ends as interrupted.
    LoseJob {
        job: JobId,
        attempt: u32,
        reason: String,
    },
    /// Cancels an unfinished job and ends its session.
    CancelJob { job: JobId },
    /// Opens a session for the running attempt. Refused during exclusive garbage collection, if the source has an open
    /// session, if another job is backing up its PostgreSQL cluster, or if that cluster differs from the one in its
    /// snapshots.
    OpenSession {
        session: SessionId,
        snapshot: SnapshotId,
        source: SourceRef,
        agent: Name,
        incarnation: u32,
        job: JobId,
        attempt: u32,
        /// The system identifier that the PostgreSQL server reports; `None` for other sources and from older agents.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        system_id: Option<u64>,
    },
    /// Closes a session that its agent has abandoned.
    CloseSession {
        session: SessionId,
        fence: u64,
        reason: String,
    },
    /// Ends a session whose lease has expired.
    ExpireSession { session: SessionId, fence: u64 },
    /// Registers packs that are stored on disk. The reply has one outcome per pack, in order.
    ///
    /// Also records which registered packs were found `damaged`, and which are intact again (`whole`). These lists are
    /// part of this command to keep downgrades possible: an older version decodes such an entry as an empty
    /// registration.
    RegisterPacks {
        packs: Vec<PackRegistration>,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        damaged: Vec<PackId>,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        whole: Vec<PackId>,
    },
    /// Makes the session's snapshot visible. Refused if packs of its vault were deleted or found damaged after
    /// `as_of_index`.
    CommitSnapshot {
        session: SessionId,
        fence: u64,
        as_of_index: u64,
        snapshot: NewSnapshot,
    },
    /// Opens a session that appends to a source's journal, replacing the agent's previous one. Refused during exclusive
    /// garbage collection, and for a different PostgreSQL cluster than the journal's.
    OpenJournal {
        session: SessionId,
        source: SourceRef,
        agent: Name,
        incarnation: u32,
        system_id: u64,
    },
    /// Appends a journal page and records its files. The session stays open. Refused in the same cases as
    /// `CommitSnapshot`.
    AppendJournal {
        session: SessionId,
        fence: u64,
        as_of_index: u64,
        page: NewPage,
    },
    /// With `is_open`, records that an agent's spool may hold WAL of a source. Otherwise removes the spool record with
    /// that `mark`, which is an ID that the agent generates each time it opens the spool.
    MarkTail {
        source: SourceRef,
        agent: Name,
        incarnation: u32,
        system_id: u64,
        mark: [u8; 16],
        is_open: bool,
    },
    /// Closes a source's journal and starts the next generation. The reply's count is the new generation number.
    ResetJournal { source: SourceRef },
    /// Removes the records of an agent's lost spools, identified by their marks. The operator accepts the loss of their
    /// WAL.
    GiveUpTails {
        source: SourceRef,
        agent: Name,
        marks: Vec<[u8; 16]>,
    },
    /// Registers packs that exist in the store but not in the catalog: those that were found there, or that a repair wrote.
    TakeBackPacks { packs: Vec<RewrittenPack> },
    /// Imports one snapshot. It occurs only in stored logs; a merge proposes `Merge`.
    TakeBackSnapshot {
        as_of_index: u64,
        snapshot: Box<Snapshot>,
    },
    /// Imports a source and its agent from an earlier controller. An existing source keeps its settings, and receives
    /// the sequence numbers and findings of newer backups. Refused if an agent of that name has a different vault.
    TakeOverSource {
        agent: Box<Agent>,
        is_retired: bool,
        source: Box<Source>,
        policy: Option<Name>,
        #[serde(default)]
        findings: Box<Findings>,
    },
    /// Imports one journal page. It occurs only in stored logs; a merge proposes `Merge`.
    TakeOverPage {
        source: SourceRef,
        vault: VaultId,
        at: UnixMillis,
        page: NewPage,
    },
    /// A step of merging a store, and a backup of another catalog, into this catalog.
    Merge(MergeChange),
    /// Hides a snapshot. Its content is retained until the undo period ends.
    DeleteSnapshot { snapshot: SnapshotId, undo_ms: u64 },
    /// Makes a deleted snapshot visible again.
    UndeleteSnapshot { snapshot: SnapshotId },
    /// Starts an exclusive garbage collection. Refused while sessions are open or another collection is running.
    GcBegin,
    /// Starts a garbage collection that runs concurrently with backups. Refused while another collection is running.
    GcBeginBeside,
    /// Marks unreachable packs for deletion (condemns them). From now on, no new snapshot or journal page may rely on
    /// them. Those that were checked earlier are refused and must be checked again.
    GcCondemn { fence: u64, packs: Vec<PackId> },
    /// Unmarks condemned packs that turned out to be reachable.
    GcSpare { fence: u64, packs: Vec<PackId> },
    /// Removes the records of deleted snapshots whose undo period has ended. `ignore_undo` limits that period to one
    /// day. Allowed only during garbage collection.
    ForgetSnapshots {
        fence: u64,
        snapshots: Vec<SnapshotId>,
        ignore_undo: bool,
    },
    /// Registers packs that garbage collection wrote to replace others.
    GcRegister { fence: u64, packs: Vec<RewrittenPack> },
    /// Deletes packs permanently; their IDs are never accepted again. A concurrent collection deletes only those that
    /// are still condemned.
    GcDelete { fence: u64, packs: Vec<PackId> },
    /// Ends the garbage collection.
    GcEnd { fence: u64 },
    /// Registers a store, or changes its path.
    AddStore {
        store: StoreId,
        site: Name,
        path: String,
    },
    /// Changes which store is the primary one, or records tombstones for a primary bucket.
    Primary(crate::primary::PrimaryChange),
    /// Changes the records of secondary stores.
    Replica(ReplicaChange),
    /// Changes stored channels or bucket credentials.
    Settings(crate::settings::SettingsChange),
    /// Rotates a vault's keys.
    Keys(KeyChange),
    /// Changes a host's own sources, or its permission to do so.
    Registration(crate::registration::RegistrationChange),
    /// Creates, uses or revokes a reusable join token.
    ReusableToken(crate::reusable_tokens::TokenChange),
    /// Changes the members of the cluster.
    Roster(RosterChange),
    /// Changes a recovery plan or one of its runs.
    Recovery(crate::recovery::RecoveryChange),
    /// Audits or restricts reads, or imports the audit log and access settings of an earlier controller.
    Audit(crate::audit::AuditChange),
    /// Starts, cleans up or closes a recovery drill.
    Drill(crate::drills::DrillChange),
    /// Ignores a discovered server or file system, or lists it again.
    Discovery(crate::discovery::DiscoveryChange),
    /// Forces a failover to a surviving site, or resolves the cluster members that such a failover removed.
    Split(crate::split::SplitChange),
    /// Records the schedule of maintenance, or removes records that are no longer needed.
    Maintenance(crate::maintenance::MaintenanceChange),
    /// Records or accepts lost data.
    Loss(crate::losses::LossChange),
    /// Changes a group or its runs.
    Group(GroupChange),
    /// Changes users or approvals.
    Access(AccessChange),
    /// Suspends automatic deletion and revokes all users. Used after a rollback of the catalog, which may have lost
    /// holds.
    PauseRetention,
    /// Resumes automatic deletion after an operator has checked holds and policies.
    ResumeRetention,
    /// Queues an extra backup, which the source's `max_replay` requires.
    RunExtraBackup {
        job: JobId,
        source: SourceRef,
        agent: Name,
    },
    /// Records the measurements of a PostgreSQL test restore.
    RecordTiming {
        source: SourceRef,
        timing: holdfast_policy::Timing,
    },
    /// Adds to the known gaps of a delayed stream.
    RecordGaps {
        source: SourceRef,
        gaps: crate::stream_gaps::StreamGaps,
    },
}

impl Command {
    /// The command that applies the settings in a source's record.
    pub fn put_source(source: &Source, policy: PolicyChange) -> Self {
        match &source.spec {
            Some(spec) => Self::PutSourceSpec {
                source: source.source.clone(),
                document: source.document.clone(),
                spec: spec.clone(),
                limits: source.limits,
                policy,
            },
            None => Self::PutSource {
                source: source.source.clone(),
                document: source.document.clone(),
                files: source.files.clone(),
                postgres: source.postgres.clone(),
                limits: source.limits,
                policy,
            },
        }
    }
}
