//! What can be asked of the catalog, and what it answers. Each command is one Raft entry.

use crate::{
    access::{AccessChange, User},
    error::Refusal,
    model::{
        Admin, AdminKey, Agent, Comparison, Deadline, FileCount, FilesSpec, Findings, GroupChange, Job,
        JobOutcome, JobWork, JournalOutcome, KeyChange, Meta, Peer, PolicyChange, PostgresSpec, Problem,
        RecoverySpec, ReplicaChange, Replication, RosterChange, RunStats, Scrub, Session, Snapshot, Source,
        SourceSpec, StreamPosition, Token, TokenRole, Told, WalRange, is_zero,
    },
};
use holdfast_core::Generation;
use holdfast_core::{
    HostLimits, JobId, Name, PackId, RequestId, SessionId, SnapshotId, SourceRef, StoreId, UnixMillis,
    VaultId,
};
use serde::{Deserialize, Serialize};

pub use crate::actor::Actor;

/// One Raft entry's content: a command and all that `apply` needs to be a pure function.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal {
    /// The client's name for the request; a second entry with it gets the first one's reply.
    pub request: Option<RequestId>,
    /// Catalog time, from the leader.
    pub time: UnixMillis,
    /// Milliseconds since the leader's last entry, on its boot clock; 0 from a leader that just began.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub elapsed: u64,
    /// Who asks.
    pub actor: Actor,
    /// W3C traceparent of the request; may be empty.
    pub trace: String,
    /// What is asked.
    pub command: Command,
    /// Tenure and holders, in a cluster.
    #[serde(default, skip_serializing_if = "Replication::is_empty")]
    pub replication: Replication,
}

/// A pack to be registered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PackRegistration {
    /// The session that brought it.
    pub session: SessionId,
    /// That session's fence.
    pub fence: u64,
    /// The pack.
    pub pack: PackId,
    /// Whose; must be the session's.
    pub vault: VaultId,
    /// Bytes.
    pub len: u64,
}

/// A pack that gc wrote in place of others.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RewrittenPack {
    /// The pack.
    pub pack: PackId,
    /// Whose.
    pub vault: VaultId,
    /// Bytes.
    pub len: u64,
}

/// A snapshot as its session hands it in; the catalog adds what it knows itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewSnapshot {
    /// Files below each root and mount point.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub file_counts: Vec<FileCount>,
    /// BLAKE3 of the root object.
    pub root_hash: [u8; 32],
    /// Its length in bytes.
    pub root_len: u64,
    /// Hash of the previous root, as the root says.
    pub prev_root_hash: Option<[u8; 32]>,
    /// Counts.
    pub stats: RunStats,
    /// Some of it could not be read.
    pub partial: bool,
    /// What could not be read; more than `LISTED_PROBLEMS_MAX` are cut.
    pub problems: Vec<Problem>,
    /// Mounted file systems that were left out on purpose; more than `LISTED_LEFT_OUT_MAX` are cut.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub left_out: Vec<Problem>,
    /// Exclude patterns without effect; likewise.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unused_excludes: Vec<String>,
    /// Of a PostgreSQL source: the WAL that makes it consistent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wal: Option<WalRange>,
    /// Where the source's stream continues from this snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub position: Option<StreamPosition>,
    /// None below cluster level 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub comparison: Option<Box<Comparison>>,
}

/// A page of a journal as its session hands it in.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewPage {
    /// The page.
    pub id: SnapshotId,
    /// Its number, as its root says.
    pub number: u64,
    /// BLAKE3 of the root object.
    pub root_hash: [u8; 32],
    /// Its length in bytes.
    pub root_len: u64,
    /// Hash of the page before, as its root says; zeros for the first.
    pub previous: [u8; 32],
    /// Its files.
    pub files: Vec<NewFile>,
}

/// A file of such a page.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewFile {
    /// Its name, without any directory.
    pub name: String,
    /// Bytes.
    pub len: u64,
    /// Keyed hash of its content.
    pub content: [u8; 32],
    /// When its server last wrote to it; 0 where that is not known.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub written_at: UnixMillis,
}

/// What is asked of the catalog.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "fields are documented at the records that they fill")]
pub enum Command {
    /// Founds the cluster. Refused when it was founded already.
    Init { meta: Meta },
    /// Adds an admin's key. After a renewal it also says which certificates of the admin still count: in this command, so that a
    /// program from before can read the entry.
    AddAdminKey {
        key: AdminKey,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        renewed: Option<Admin>,
    },
    /// Makes a vault, or adds a key object to one.
    PutVault {
        vault: VaultId,
        name: Name,
        #[serde(with = "serde_bytes")]
        key_object: Vec<u8>,
    },
    /// Keeps a join token. Refused when the agent exists, unless the token replaces.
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
    /// Uses a token up: makes the agent, or its next incarnation.
    UseToken {
        auth_hash: [u8; 32],
        name: Name,
        version: String,
        /// Set by a joining controller. Its `id` is the lowest node ID that may be assigned.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        controller: Option<Peer>,
    },
    /// What an agent says of itself when it connects.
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
    /// Tells hosts of an address at which a controller is or will be, or no longer does.
    PutAddress { address: String, remove: bool },
    /// Takes a host that is gone for good out of everything but its backups. Refused while something of it is under way.
    /// What policies took of it goes at `keep_until`; 0 = never.
    DeleteAgent {
        agent: Name,
        #[serde(default, skip_serializing_if = "is_zero")]
        keep_until: UnixMillis,
        /// An operator named that date: it also changes that of a host which is deleted already.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_chosen: bool,
    },
    /// Makes or changes a source, of files or of PostgreSQL: one of both is given.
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
    /// Creates or changes a source of another kind. Older versions would ignore a new field of `PutSource`.
    PutSourceSpec {
        source: SourceRef,
        document: String,
        spec: SourceSpec,
        limits: HostLimits,
        policy: PolicyChange,
    },
    /// Makes or changes a policy.
    PutPolicy {
        name: Name,
        document: String,
        /// Whose days count: the document's, or where it names none the controller's.
        time_zone: String,
    },
    /// Forgets a policy. Refused while sources have it.
    DeletePolicy { name: Name },
    /// Queues the backup that a source's policy planned for that time, or once more after it failed.
    RunPlanned {
        job: JobId,
        source: SourceRef,
        agent: Name,
        planned: UnixMillis,
    },
    /// Deletes snapshots by their source's policy. Refused if anything changed in that source's snapshots since the plan was made.
    DeleteByPolicy {
        source: SourceRef,
        snapshots: Vec<SnapshotId>,
        /// What the plan was made from; see `Queries::history_hash`.
        history: [u8; 32],
        undo_ms: u64,
    },
    /// Takes files out of a source's journal that its policy does not want any more. Refused as DeleteByPolicy is.
    PruneJournal {
        source: SourceRef,
        #[serde(default, skip_serializing_if = "Generation::is_first")]
        generation: Generation,
        files: Vec<String>,
        history: [u8; 32],
    },
    /// Forgets pages of journals of which no file is left. Only inside a garbage collection.
    ForgetPages { fence: u64, pages: Vec<SnapshotId> },
    /// The root objects of forgotten pages are gone from the store.
    RootsRemoved { roots: Vec<(VaultId, SnapshotId)> },
    /// Keeps a snapshot from being deleted, until then or (0) until it is released: by an empty reason.
    HoldSnapshot {
        snapshot: SnapshotId,
        reason: String,
        until: UnixMillis,
    },
    /// What a source's last backups lost or changed all at once was meant.
    AcceptChange { source: SourceRef },
    /// Notes how far all stored data was read again.
    NoteScrub { scrub: Scrub },
    /// Records which roots of snapshots or pages were found corrupt or missing, and which are intact again.
    NoteRootDamage {
        damaged: Vec<SnapshotId>,
        intact: Vec<(VaultId, SnapshotId)>,
    },
    /// Queues the test restore that a source's policy planned for that time.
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
    /// Notes what people were told of; what has no channels is over, and they know it.
    NoteTold { told: Vec<Told> },
    /// Lets counted time go on where nothing else happens, and notes how many bytes the stores have left.
    Tick { free: Option<u64> },
    /// Forgets a source. Refused while it has snapshots (deleted ones in their undo period too), a job or a session.
    DeleteSource { source: SourceRef },
    /// Queues a job. A backup is refused while its source has a job that is not over.
    CreateJob {
        job: JobId,
        work: JobWork,
        source: SourceRef,
        agent: Name,
    },
    /// Moves a backup that is not running to another member of its source.
    MoveJob { job: JobId, attempt: u32, agent: Name },
    /// Records a deadline that only a newer restorable snapshot lifts.
    FixDeadline { source: SourceRef, deadline: Deadline },
    /// Notes that the agent was told.
    OfferJob { job: JobId, attempt: u32 },
    /// Gives the attempt to the agent that asks: one winner, before any effect.
    StartJob { job: JobId, attempt: u32 },
    /// Ends the attempt that runs.
    FinishJob {
        job: JobId,
        attempt: u32,
        outcome: JobOutcome,
    },
    /// The agent that ran the attempt is lost: a backup is queued again, a restore ends interrupted.
    LoseJob {
        job: JobId,
        attempt: u32,
        reason: String,
    },
    /// Ends a job that is not over, and its session.
    CancelJob { job: JobId },
    /// Opens a session for the attempt that runs. Refused while gc runs, the source has one open or its cluster is being backed
    /// up by another job, and for another cluster than that of its snapshots.
    OpenSession {
        session: SessionId,
        snapshot: SnapshotId,
        source: SourceRef,
        agent: Name,
        incarnation: u32,
        job: JobId,
        attempt: u32,
        /// The PostgreSQL cluster that is backed up, as its server says; none for other sources, and from older agents.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        system_id: Option<u64>,
    },
    /// The agent gives up.
    CloseSession {
        session: SessionId,
        fence: u64,
        reason: String,
    },
    /// The lease ended.
    ExpireSession { session: SessionId, fence: u64 },
    /// Registers packs whose bytes are on disk; each has its own outcome, in order. And notes which registered packs were found
    /// damaged, or whole again: in this command, since a program that does not know those lists reads an entry that registers
    /// nothing, and can still be gone back to.
    RegisterPacks {
        packs: Vec<PackRegistration>,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        damaged: Vec<PackId>,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        whole: Vec<PackId>,
    },
    /// Makes the session's snapshot visible. Refused if packs of its vault were deleted or found damaged after `as_of_index`.
    CommitSnapshot {
        session: SessionId,
        fence: u64,
        as_of_index: u64,
        snapshot: NewSnapshot,
    },
    /// Opens a session that appends to a source's journal, in place of an earlier one of the same agent. Refused while gc
    /// runs, and for another cluster than the journal's.
    OpenJournal {
        session: SessionId,
        source: SourceRef,
        agent: Name,
        incarnation: u32,
        system_id: u64,
    },
    /// Keeps the files of a page. The session stays open. Refused as a commit is.
    AppendJournal {
        session: SessionId,
        fence: u64,
        as_of_index: u64,
        page: NewPage,
    },
    /// Notes that an agent's spool may hold WAL of a source, or that what `mark` opened does not any more.
    MarkTail {
        source: SourceRef,
        agent: Name,
        incarnation: u32,
        system_id: u64,
        mark: [u8; 16],
        is_open: bool,
    },
    /// Closes a source's journal and begins the next generation, whose number is the reply's count.
    ResetJournal { source: SourceRef },
    /// An operator gives up an agent's spools, known by their marks, with what they held.
    GiveUpTails {
        source: SourceRef,
        agent: Name,
        marks: Vec<[u8; 16]>,
    },
    /// Registers packs that only the store knew. Only while nothing is served.
    TakeBackPacks { packs: Vec<RewrittenPack> },
    /// Makes a snapshot visible that only the store knew. Refused if packs of its vault were lost after `as_of_index`, and where
    /// its number was given out again.
    TakeBackSnapshot {
        as_of_index: u64,
        snapshot: Box<Snapshot>,
    },
    /// Makes a source of an earlier controller known, and its host. A known source keeps its settings, and receives the
    /// sequence numbers and findings of later backups. Refused where a host of that name has another vault.
    TakeOverSource {
        agent: Box<Agent>,
        is_retired: bool,
        source: Box<Source>,
        policy: Option<Name>,
        #[serde(default)]
        findings: Box<Findings>,
    },
    /// Keeps the files of a page that an earlier controller kept at that time.
    TakeOverPage {
        source: SourceRef,
        vault: VaultId,
        at: UnixMillis,
        page: NewPage,
    },
    /// Hides a snapshot; its content stays until the undo period is over.
    DeleteSnapshot { snapshot: SnapshotId, undo_ms: u64 },
    /// Brings a deleted snapshot back.
    UndeleteSnapshot { snapshot: SnapshotId },
    /// Begins a garbage collection. Refused while sessions are open or another one runs.
    GcBegin,
    /// Begins a garbage collection beside backups. Refused while another one runs.
    GcBeginBeside,
    /// Condemns packs that nothing reaches: from now on no commit and no page may rely on them. Those that were checked before are
    /// refused and checked again.
    GcCondemn { fence: u64, packs: Vec<PackId> },
    /// Takes condemned packs off: something reaches them.
    GcSpare { fence: u64, packs: Vec<PackId> },
    /// Forgets deleted snapshots whose undo period is over (or all deleted ones). Only inside a garbage collection.
    ForgetSnapshots {
        fence: u64,
        snapshots: Vec<SnapshotId>,
        ignore_undo: bool,
    },
    /// Registers packs that gc wrote in place of others.
    GcRegister { fence: u64, packs: Vec<RewrittenPack> },
    /// Deletes packs for ever: their ids are never accepted again. Beside backups those that are condemned still.
    GcDelete { fence: u64, packs: Vec<PackId> },
    /// Ends the garbage collection.
    GcEnd { fence: u64 },
    /// Names a store, or changes its path.
    AddStore {
        store: StoreId,
        site: Name,
        path: String,
    },
    /// Changes what is known of stores that hold copies.
    Replica(ReplicaChange),
    /// Rotates a vault's keys.
    Keys(KeyChange),
    /// Changes the members of the cluster.
    Roster(RosterChange),
    /// Changes a recovery plan or one of its runs.
    Recovery(crate::recovery::RecoveryChange),
    /// Starts, cleans up or closes a recovery drill.
    Drill(crate::drills::DrillChange),
    /// Forces a failover, or resolves the members that it removed.
    Split(crate::split::SplitChange),
    /// Changes a group or its runs.
    Group(GroupChange),
    /// Changes users or approvals.
    Access(AccessChange),
    /// The catalog was rolled back, and may lack holds: nothing is deleted automatically. All users are revoked.
    PauseRetention,
    /// An operator has checked holds and policies.
    ResumeRetention,
}

/// What became of one registration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PackOutcome {
    /// Registered now.
    Registered,
    /// Was registered before, with the same vault and length.
    AlreadyThere,
    /// Not registered.
    Refused(Refusal),
}

/// What the catalog answers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "each field is what its name says")]
pub enum Reply {
    /// Done; there is nothing to say.
    #[default]
    Done,
    /// Refused; the state is as before, save for an audit record.
    Refused(Refusal),
    /// To CreateToken.
    Token { expires_at: UnixMillis },
    /// To UseToken.
    Joined { token: Token, incarnation: u32 },
    /// To PutSource, PutPolicy and AddStore.
    Put { created: bool, changed: bool },
    /// To CreateJob and the other job commands: the job as it is now.
    Job(Box<Job>),
    /// To OpenSession.
    Session {
        session: Box<Session>,
        parent: Option<Box<Snapshot>>,
        vault_empty: bool,
    },
    /// To RegisterPacks and GcRegister, in order.
    Packs(Vec<PackOutcome>),
    /// To CommitSnapshot, UndeleteSnapshot and HoldSnapshot.
    Snapshot(Box<Snapshot>),
    /// To OpenJournal.
    Journal {
        session: Box<Session>,
        next_page: u64,
        last_root: [u8; 32],
    },
    /// To AppendJournal: what became of each file, in order; and what the next page has to say.
    Appended {
        outcomes: Vec<JournalOutcome>,
        next_page: u64,
        last_root: [u8; 32],
    },
    /// To DeleteSnapshot.
    Deleted { undo_until: UnixMillis },
    /// To GcBegin and GcBeginBeside.
    Gc { fence: u64 },
    /// To ForgetSnapshots, ForgetPages, DeleteByPolicy, PruneJournal and GcDelete: how many there were.
    Count(u64),
    /// To the start of a recovery run, and to a decision about it.
    RecoveryRun(holdfast_recovery::RunId),
    /// To CreateUser and RevokeUser.
    User(Box<User>),
}

impl Command {
    /// The command less what the serving node draws anew for each attempt, so that retries are equal.
    #[must_use]
    pub fn client_part(&self) -> Self {
        match self.clone() {
            Self::CreateJob {
                work, source, agent, ..
            } => Self::CreateJob {
                job: JobId([0; 16]),
                // A node chooses who backs up by who is connected, which may be another one at a retry.
                agent: match work {
                    JobWork::Backup => source.agent.clone(),
                    _ => agent,
                },
                work,
                source,
            },
            // Which of an agent's spools are gone, a node asks the agent.
            Self::GiveUpTails { source, agent, .. } => Self::GiveUpTails {
                source,
                agent,
                marks: Vec::new(),
            },
            // A node works the date out from its own now.
            Self::DeleteAgent {
                agent,
                is_chosen: false,
                ..
            } => Self::DeleteAgent {
                agent,
                keep_until: 0,
                is_chosen: false,
            },
            Self::Recovery(change) => Self::Recovery(change.client_part()),
            Self::Access(change) => Self::Access(change.client_part()),
            other => other,
        }
    }
}
