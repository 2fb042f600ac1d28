//! A catalog in memory and builders of common commands, for tests.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::new_without_default,
    reason = "tests fail by panicking"
)]

use crate::{
    Actor, Command, NewSnapshot, PackRegistration, Proposal, Reply,
    apply::apply,
    keys,
    kv::{CatalogHash, MemoryKv, Txn},
    model::{FilesSpec, JobOutcome, JobState, JobWork, Meta, PolicyChange, RunStats, TokenRole},
};
use holdfast_core::{
    ClusterId, ErrorKind, HostLimits, JobId, Name, PackId, RequestId, SessionId, SnapshotId, SourceRef,
    VaultId,
};

pub const VAULT: VaultId = VaultId([1; 16]);

/// An in-memory catalog to which tests apply commands.
pub struct World {
    pub kv: MemoryKv,
    pub hash: CatalogHash,
    pub index: u64,
    pub time: u64,
    /// The `Proposal::elapsed` of the next entry.
    pub elapsed: u64,
    pub replication: crate::model::Replication,
    /// Whether entries have `Proposal::audits_outcomes` if the level permits it.
    audits_outcomes: bool,
}

impl World {
    /// A cluster with agent web1 and its source web1/data.
    pub fn new() -> Self {
        Self::found(true)
    }

    /// Like `new`, but founded by a version that did not audit outcomes.
    pub fn upgraded() -> Self {
        Self {
            audits_outcomes: true,
            ..Self::found(false)
        }
    }

    fn found(audits_outcomes: bool) -> Self {
        let mut world = Self {
            audits_outcomes,
            kv: MemoryKv::default(),
            hash: CatalogHash::default(),
            index: 0,
            time: 1_000_000,
            elapsed: 0,
            replication: Default::default(),
        };
        let meta = Meta {
            cluster: ClusterId([5; 16]),
            name: "test".into(),
            generation: 1,
            recovery_recipient: String::new(),
            admin_keys: Vec::new(),
            root_ca_fingerprint: Vec::new(),
            founded_at: 0,
            addresses: Vec::new(),
        };
        world.ok(Command::Init { meta });
        world.ok(Command::PutVault {
            vault: VAULT,
            name: name("web"),
            key_object: vec![1],
        });
        world.join(1, false);
        let files = FilesSpec {
            roots: vec!["/srv".into()],
            ..FilesSpec::default()
        };
        world.ok(Command::PutSource {
            source: source(),
            document: "{}".into(),
            files: Some(files),
            postgres: None,
            limits: HostLimits::default(),
            policy: crate::model::PolicyChange::Keep,
        });
        world
    }

    /// Applies a command as the next log entry, and checks the incrementally updated catalog hash.
    pub fn propose(&mut self, actor: Actor, request: Option<RequestId>, command: Command) -> Reply {
        self.index += 1;
        let proposal = Proposal {
            request,
            time: self.time,
            elapsed: std::mem::take(&mut self.elapsed),
            audits_outcomes: self.audits_outcomes
                && crate::level::in_force(&self.kv).unwrap() >= crate::level::OUTCOMES,
            replication: self.replication.clone(),
            actor,
            on_behalf_of: None,
            trace: String::new(),
            command,
        };
        let mut txn = Txn::new(&self.kv);
        let reply = apply(&mut txn, self.index, &proposal).unwrap();
        let (changes, hash) = txn.finish(self.hash).unwrap();
        self.kv.write(changes);
        self.hash = hash;
        let mut recomputed = CatalogHash::default();
        self.kv
            .0
            .iter()
            .for_each(|(key, value)| recomputed.add(key, value));
        assert_eq!(recomputed, hash, "the incremental hash matches the records");
        reply
    }

    pub fn system(&mut self, command: Command) -> Reply {
        self.propose(Actor::System, None, command)
    }

    /// Applies a command as the system actor, and panics if it is refused.
    #[track_caller]
    pub fn ok(&mut self, command: Command) -> Reply {
        match self.system(command) {
            Reply::Refused(refusal) => panic!("{refusal}"),
            reply => reply,
        }
    }

    /// Asserts that a command is refused with `kind` and changes nothing.
    #[track_caller]
    pub fn refused(&mut self, kind: ErrorKind, command: Command) {
        let before = self.without_clock();
        match self.system(command) {
            Reply::Refused(refusal) => assert_eq!(refusal.kind, kind, "{refusal}"),
            reply => panic!("not refused: {reply:?}"),
        }
        assert!(
            self.without_clock() == before,
            "a refused command changes nothing"
        );
    }

    /// Returns all rows except the clock records, which even a refused command updates.
    pub fn without_clock(&self) -> std::collections::BTreeMap<Vec<u8>, Vec<u8>> {
        let mut rows = self.kv.0.clone();
        rows.remove(&[keys::CLOCK][..]);
        rows.remove(&[keys::COUNTED][..]);
        rows.remove(&[keys::CLOCK_LEAP][..]);
        rows
    }

    /// Joins agent `web1` with a new token derived from `token`, and returns the agent's incarnation. `replace` allows
    /// the token to replace an existing agent.
    pub fn join(&mut self, token: u8, replace: bool) -> u32 {
        let auth_hash = [token; 32];
        self.ok(Command::CreateToken {
            auth_hash,
            role: TokenRole::Agent,
            name: name("web1"),
            vault: Some(VAULT),
            wrapped_vault: vec![9],
            ttl_ms: 1000,
            replace,
        });
        match self.ok(use_token(token)) {
            Reply::Joined { incarnation, token } => {
                assert_eq!(token.wrapped_vault, [9]);
                incarnation
            }
            other => panic!("{other:?}"),
        }
    }

    /// Starts a backup job and opens its session, with IDs derived from `n`. Returns the session ID, the session's
    /// fence and the job ID.
    pub fn session(&mut self, n: u8) -> (SessionId, u64, JobId) {
        let job = JobId([n; 16]);
        self.ok(create_job(n));
        self.ok(Command::StartJob { job, attempt: 1 });
        match self.ok(open(n, 1)) {
            Reply::Session { session, .. } => (session.id, session.fence, job),
            other => panic!("{other:?}"),
        }
    }

    /// Runs a complete backup whose IDs are derived from `n`.
    pub fn commit(&mut self, n: u8) -> SnapshotId {
        let (session, fence, job) = self.session(n);
        self.ok(register(session, fence, n));
        let id = match self.ok(commit(session, fence, self.index)) {
            Reply::Snapshot(snapshot) => snapshot.id,
            other => panic!("{other:?}"),
        };
        self.ok(finish(job, JobState::Succeeded));
        id
    }
}

pub fn name(text: &str) -> Name {
    text.parse().unwrap()
}

pub fn source() -> SourceRef {
    "web1/data".parse().unwrap()
}

pub fn use_token(token: u8) -> Command {
    Command::UseToken {
        controller: None,
        auth_hash: [token; 32],
        name: name("web1"),
        version: "1".into(),
    }
}

pub fn create_job(n: u8) -> Command {
    Command::CreateJob {
        job: JobId([n; 16]),
        work: JobWork::Backup,
        source: source(),
        agent: name("web1"),
        label: None,
    }
}

/// Returns the command that opens the session of job `n`. The session and snapshot IDs are derived from `n` too.
pub fn open(n: u8, attempt: u32) -> Command {
    Command::OpenSession {
        session: SessionId([n; 16]),
        snapshot: SnapshotId([n; 16]),
        source: source(),
        agent: name("web1"),
        incarnation: 1,
        job: JobId([n; 16]),
        attempt,
        system_id: None,
    }
}

/// Returns the command that registers one pack, whose ID is derived from `pack`.
pub fn register(session: SessionId, fence: u64, pack: u8) -> Command {
    let pack = PackRegistration {
        session,
        fence,
        pack: PackId([pack; 32]),
        vault: VAULT,
        len: 100,
    };
    Command::RegisterPacks {
        packs: vec![pack],
        damaged: Vec::new(),
        whole: Vec::new(),
    }
}

/// Returns the command that commits an empty snapshot in `session`.
pub fn commit(session: SessionId, fence: u64, as_of_index: u64) -> Command {
    let snapshot = NewSnapshot {
        comparison: None,
        is_increment: false,
        found_missed_changes: false,
        state_at: None,
        file_counts: Vec::new(),
        inventory: None,
        position: None,
        root_hash: [session.0[0]; 32],
        root_len: 10,
        prev_root_hash: None,
        stats: RunStats::default(),
        partial: false,
        problems: Vec::new(),
        left_out: Vec::new(),
        unused_excludes: Vec::new(),
        wal: None,
    };
    Command::CommitSnapshot {
        session,
        fence,
        as_of_index,
        snapshot,
    }
}

pub fn outcome(state: JobState) -> JobOutcome {
    JobOutcome {
        state,
        error_kind: None,
        error: String::new(),
        snapshot: None,
        stats: RunStats::default(),
        limits: None,
        findings: Vec::new(),
        test: None,
        cluster: None,
    }
}

pub fn finish(job: JobId, state: JobState) -> Command {
    Command::FinishJob {
        job,
        attempt: 1,
        outcome: outcome(state),
    }
}

pub fn put_source(policy: PolicyChange) -> Command {
    Command::PutSource {
        source: source(),
        document: "{}".into(),
        files: Some(FilesSpec {
            roots: vec!["/srv".into()],
            ..FilesSpec::default()
        }),
        postgres: None,
        limits: HostLimits::default(),
        policy,
    }
}

/// Joins another agent to `vault`. The token is derived from the last character of the agent's name.
pub fn join(world: &mut World, agent: &str, vault: VaultId) {
    let auth_hash = [agent.as_bytes()[agent.len() - 1]; 32];
    world.ok(Command::CreateToken {
        auth_hash,
        role: TokenRole::Agent,
        name: name(agent),
        vault: Some(vault),
        wrapped_vault: vec![9],
        ttl_ms: 1000,
        replace: false,
    });
    world.ok(Command::UseToken {
        controller: None,
        auth_hash,
        name: name(agent),
        version: "1".into(),
    });
}
