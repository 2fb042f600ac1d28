//! Test fixture: a small controller on real files, and helpers that seal, pack and sign data as an agent does.

mod calls;
mod packer;

pub use calls::AgentCalls;
pub use packer::{Packer, tree};

use super::{Data, DataParts, access};
use crate::{
    catalog::{
        Actor, Command, Queries, Reply,
        model::{AdminKey, FilesSpec, JobWork, Meta, PostgresSpec, Session, TokenRole},
    },
    data::session::Leases,
    error::Result,
    index::{ChunkIndex, IndexOptions, sync},
    jobs::Hub,
    raft::{Catalog, Node, NodeOptions},
    storage::{
        gc::Gc,
        ingest::{Announced, Ingest},
        verify::{Verify, gather},
    },
};
use bytes::Bytes;
use holdfast_core::{
    ChunkId, ClusterId, JobId, ManualClock, Name, PackId, SnapshotId, SourceRef, StoreId, VaultId, limits,
};
use holdfast_net::{
    keys,
    sealed::{SealedHeader, SealedKind, seal_and_sign},
};
use holdfast_proto::v1 as pb;
use holdfast_repo::{
    Entry, EntryKind, Links, Root, RootClear, RootSealed, RootTree, SigningKey, Timestamp, VaultKeys,
};
use holdfast_store::{DirStore, ObjectName, Store, fault::Faults};
use std::{collections::BTreeMap, path::Path, sync::Arc};
use tempfile::TempDir;

pub const VAULT: VaultId = VaultId([1; 16]);
pub const OTHER_VAULT: VaultId = VaultId([2; 16]);

/// A controller and all its state.
pub struct World {
    pub dir: TempDir,
    pub node: Node,
    pub catalog: Catalog,
    pub store: Arc<dyn Store>,
    pub faults: Faults,
    pub index: Arc<ChunkIndex>,
    pub ingest: Arc<Ingest>,
    pub data: Data,
    pub gc: Gc,
    pub clock: Arc<ManualClock>,
    pub keys: Arc<VaultKeys>,
    pub signer: SigningKey,
    pub admin: keys::SigningKey,
}

pub fn name(text: &str) -> Name {
    text.parse().unwrap()
}

pub fn source() -> SourceRef {
    "web1/data".parse().unwrap()
}

fn meta(admin: &keys::SigningKey) -> Meta {
    Meta {
        cluster: ClusterId([5; 16]),
        name: "test".into(),
        generation: 1,
        recovery_recipient: String::new(),
        admin_keys: vec![AdminKey(admin.public().0.to_vec())],
        root_ca_fingerprint: Vec::new(),
        founded_at: 0,
        addresses: Vec::new(),
    }
}

impl World {
    /// A cluster with two agents, web1 and other, each with a vault and a source.
    pub async fn new() -> Self {
        Self::with_reserve(Some(0)).await
    }

    /// Like `new`, with `reserve` bytes of the store reserved; `None` selects the default.
    pub async fn with_reserve(reserve: Option<u64>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        drop(DirStore::create(&dir.path().join("store"), StoreId([9; 16])).unwrap());
        let signer = SigningKey::generate().unwrap();
        let clock = Arc::new(ManualClock::new(1_000_000_000));
        let admin = keys::SigningKey::generate().unwrap();
        let world = Self::start(dir, reserve, clock, signer, admin).await;
        for (agent, vault) in [("web1", VAULT), ("other", OTHER_VAULT)] {
            let header = SealedHeader {
                kind: SealedKind::VaultKeys,
                vault,
                number: 1,
            };
            let recipient = keys::SealingKey::generate().recipient();
            let key_object = seal_and_sign(
                b"keys",
                &"web".parse().unwrap(),
                &[recipient],
                &world.admin,
                header,
            )
            .unwrap();
            world
                .store
                .put(&ObjectName::key(&vault, 0), key_object.clone().into())
                .await
                .unwrap();
            world
                .propose(Command::PutVault {
                    vault,
                    name: name(agent),
                    key_object,
                })
                .await;
            world
                .propose(Command::CreateToken {
                    auth_hash: vault.0.repeat(2).try_into().unwrap(),
                    role: TokenRole::Agent,
                    name: name(agent),
                    vault: Some(vault),
                    wrapped_vault: vec![9],
                    ttl_ms: 1000,
                    replace: false,
                })
                .await;
            // Any unique 32 bytes serve as the token's hash.
            let auth_hash = vault.0.repeat(2).try_into().unwrap();
            world
                .propose(Command::UseToken {
                    controller: None,
                    auth_hash,
                    name: name(agent),
                    version: "1".into(),
                })
                .await;
            world
                .propose(Command::AgentHello {
                    agent: name(agent),
                    incarnation: 1,
                    version: "1".into(),
                    signing_key: world.signer.public().to_vec(),
                    sealing_key: vec![1],
                    keys_mac: vec![2],
                    allow: vec!["/srv".into()],
                })
                .await;
            world
                .propose(Command::PutSource {
                    source: format!("{agent}/data").parse().unwrap(),
                    document: "{}".into(),
                    files: Some(FilesSpec {
                        roots: vec!["/srv".into()],
                        ..FilesSpec::default()
                    }),
                    postgres: None,
                    limits: holdfast_core::HostLimits::default(),
                    policy: crate::catalog::model::PolicyChange::Keep,
                })
                .await;
        }
        world
    }

    async fn start(
        dir: TempDir,
        reserve: Option<u64>,
        clock: Arc<ManualClock>,
        signer: SigningKey,
        admin: keys::SigningKey,
    ) -> Self {
        let options = NodeOptions {
            id: 1,
            address: "127.0.0.1:1".into(),
            snapshot_log_bytes: 1 << 30,
            clock: clock.clone(),
        };
        let node = Node::start(&dir.path().join("state"), options, Some(meta(&admin)))
            .await
            .unwrap();
        let catalog = node.catalog().clone();
        let faults = Faults::none();
        let store: Arc<dyn Store> =
            Arc::new(DirStore::open_with_faults(&dir.path().join("store"), faults.clone()).unwrap());
        let options = IndexOptions { cache_bytes: 4 << 20 };
        let index = Arc::new(ChunkIndex::open(&dir.path().join("state/index"), options).unwrap());
        sync::sync(&index, &catalog.view(), &*store).await.unwrap();
        let ingest = Arc::new(Ingest::new(store.clone(), index.clone(), &catalog, reserve));
        let data = Data::new(DataParts {
            catalog: catalog.clone(),
            leases: Leases::new(clock.clone()),
            store: store.clone(),
            index: index.clone(),
            ingest: ingest.clone(),
            fleet: Hub::new(clock.clone()),
        });
        let gc = Gc::new(catalog.clone(), store.clone(), index.clone());
        let keys = Arc::new(VaultKeys::from_secrets(VAULT, [2; 32], [3; 32]));
        Self {
            dir,
            node,
            catalog,
            store,
            faults,
            index,
            ingest,
            data,
            gc,
            clock,
            keys,
            signer,
            admin,
        }
    }

    /// Stops the controller and restarts it from disk. `prepare` may change the directory in between.
    pub async fn restart(self, prepare: impl FnOnce(&Path)) -> Self {
        let Self {
            dir,
            node,
            catalog,
            store,
            index,
            ingest,
            data,
            gc,
            clock,
            signer,
            admin,
            ..
        } = self;
        drop((data, gc, ingest, catalog));
        node.shutdown().await;
        // The registrar task and blocking workers drop their references asynchronously.
        wait_until(|| Arc::strong_count(&store) == 1 && Arc::strong_count(&index) == 1).await;
        drop((store, index));
        prepare(dir.path());
        Self::start(dir, Some(0), clock, signer, admin).await
    }

    pub async fn propose(&self, command: Command) -> Reply {
        self.catalog.propose(Actor::System, None, command).await.unwrap()
    }

    /// Starts a job and opens its session, as the agent does.
    pub async fn open(&self, agent: &str) -> (pb::OpenSessionResponse, Session) {
        let opened = self.try_open(agent).await.unwrap();
        let id = opened
            .session
            .as_ref()
            .unwrap()
            .session
            .as_ref()
            .try_into()
            .unwrap();
        (opened, self.catalog.view().session(id).unwrap().unwrap())
    }

    pub async fn try_open(&self, agent: &str) -> Result<pb::OpenSessionResponse> {
        let source: SourceRef = format!("{agent}/data").parse().unwrap();
        let job = JobId::generate();
        let create = Command::CreateJob {
            job,
            work: JobWork::Backup,
            source: source.clone(),
            agent: source.agent.clone(),
            label: None,
        };
        self.catalog.propose(Actor::System, None, create).await?;
        self.propose(Command::OfferJob { job, attempt: 1 }).await;
        self.propose(Command::StartJob { job, attempt: 1 }).await;
        let request = pb::OpenSessionRequest {
            source: Some(pb::SourceRef {
                agent: agent.into(),
                source: "data".into(),
            }),
            job: Bytes::copy_from_slice(job.as_bytes()),
            attempt: 1,
            system_id: 0,
        };
        self.data.open(&peer(agent), request).await
    }

    /// Ends a session and its job, so that the source can start another.
    pub async fn finish(&self, session: &Session) {
        let session = self.catalog.view().session(session.id).unwrap().unwrap();
        if session.ended_at == 0 {
            let request = pb::CloseSessionRequest {
                session: Some(session_ref(&session)),
                reason: "over".into(),
            };
            self.data
                .close(&peer(session.agent.as_str()), request)
                .await
                .unwrap();
        }
        self.propose(Command::CancelJob { job: session.job }).await;
    }

    /// Uploads a pack as an agent would. Returns whether the store already had it.
    pub async fn send(&self, session: &Session, pack: &(PackId, Vec<u8>)) -> Result<bool> {
        let announced = Announced {
            pack: pack.0,
            len: pack.1.len() as u64,
        };
        let frames: Vec<_> = pack
            .1
            .chunks(limits::FRAME_LEN)
            .map(|c| Ok(Bytes::copy_from_slice(c)))
            .collect();
        self.ingest
            .receive(session, announced, 0, futures::stream::iter(frames))
            .await
    }

    /// Commits a root.
    pub async fn commit(&self, session: &Session, root: Vec<u8>) -> Result<pb::CommitResponse> {
        let request = pb::CommitRequest {
            session: Some(session_ref(session)),
            root: root.into(),
            stats: Some(pb::RunStats {
                files: 3,
                ..pb::RunStats::default()
            }),
            ..pb::CommitRequest::default()
        };
        self.data
            .commit_snapshot(&peer(session.agent.as_str()), request)
            .await
    }

    /// Runs a complete backup: sends `packs`, then commits a root whose top-level directories are the nodes `tops`.
    /// Returns the snapshot ID.
    pub async fn back_up(&self, packs: &[(PackId, Vec<u8>)], tops: &[ChunkId]) -> SnapshotId {
        let (opened, session) = self.open("web1").await;
        for pack in packs {
            self.send(&session, pack).await.unwrap();
        }
        let committed = self
            .commit(&session, self.root(&session, &opened, tops))
            .await
            .unwrap();
        assert_eq!(committed.missing_count, 0);
        self.finish(&session).await;
        committed.snapshot.as_ref().try_into().unwrap()
    }

    /// Opens the journal of web1/db.
    pub async fn open_journal(&self) -> (pb::OpenJournalResponse, Session) {
        self.propose(Command::PutSource {
            source: "web1/db".parse().unwrap(),
            document: "{}".into(),
            files: None,
            postgres: Some(PostgresSpec {
                cluster: name("main"),
                fast_checkpoint: true,
                members: Vec::new(),
                streaming: None,
                method: Default::default(),
                options: String::new(),
            }),
            limits: holdfast_core::HostLimits::default(),
            policy: crate::catalog::model::PolicyChange::Keep,
        })
        .await;
        let (agent, source) = ("web1".into(), "db".into());
        let request = pb::OpenJournalRequest {
            source: Some(pb::SourceRef { agent, source }),
            system_id: 7,
            ..Default::default()
        };
        let opened = self
            .data
            .open_journal_session(&peer("web1"), request)
            .await
            .unwrap();
        let id = opened.session.as_ref().unwrap().session[..].try_into().unwrap();
        (opened, self.catalog.view().session(id).unwrap().unwrap())
    }

    /// The root of a journal's next page.
    pub fn page(&self, session: &Session, opened: &pb::OpenJournalResponse, tops: &[ChunkId]) -> Vec<u8> {
        self.root_with(session, tops, |clear| {
            clear.is_journal = true;
            clear.snapshot = SnapshotId::generate();
            clear.sequence = opened.next_page;
            clear.previous = opened.previous.as_ref().try_into().unwrap_or_default();
        })
    }

    /// Appends a page with one file to a journal.
    pub async fn append(&self, session: &Session, root: Vec<u8>, file: &str) -> SnapshotId {
        let request = pb::AppendJournalRequest {
            is_from_follower: false,
            session: Some(session_ref(session)),
            root: root.clone().into(),
            files: vec![pb::JournalEntry {
                written_at: 0,
                name: file.into(),
                len: 1,
                content: Bytes::copy_from_slice(blake3::hash(file.as_bytes()).as_bytes()),
            }],
        };
        let appended = self.data.append_to_journal(&peer("web1"), request).await.unwrap();
        assert_eq!(appended.outcomes.len(), 1, "nothing is missing");
        RootClear::decode(&root).unwrap().snapshot
    }

    /// The root object of the session's snapshot, with one directory for each of `tops`.
    pub fn root(&self, session: &Session, opened: &pb::OpenSessionResponse, tops: &[ChunkId]) -> Vec<u8> {
        let previous = if opened.parent_root.is_empty() {
            [0; 32]
        } else {
            Root::hash(&opened.parent_root)
        };
        self.root_with(session, tops, |clear| clear.previous = previous)
    }

    /// Like `root`, but `change` may modify the unencrypted fields before the root is signed.
    pub fn root_with(
        &self,
        session: &Session,
        tops: &[ChunkId],
        change: impl FnOnce(&mut RootClear),
    ) -> Vec<u8> {
        let mut clear = RootClear {
            vault: session.vault,
            snapshot: session.snapshot,
            source: session.source.clone(),
            sequence: session.sequence,
            previous: [0; 32],
            started_at: 1,
            finished_at: 2,
            partial: false,
            is_journal: false,
            signer: [0; 32],
            epoch: 0,
            links: Links::default(),
        };
        change(&mut clear);
        let sealed = sealed_trees(tops);
        Root { clear, sealed }.encode(&self.keys, &self.signer).unwrap()
    }

    /// Runs verification and returns its findings.
    pub async fn findings(&self, read_data: bool) -> Vec<pb::Finding> {
        let verify = Verify {
            catalog: self.catalog.clone(),
            store: self.store.clone(),
            index: self.index.clone(),
        };
        let (findings, summary) = gather(verify.run(self.gc.clone(), read_data)).await.unwrap();
        assert_eq!(summary.findings, findings.len() as u64);
        findings
    }

    /// Fetches blobs as an administrator's restore does.
    pub async fn fetch(&self, request: pb::FetchRequest) {
        use futures::StreamExt as _;
        let blobs = self.data.fetch_blobs(&access::Reader::Admin, request).unwrap();
        blobs.collect::<Vec<_>>().await;
    }

    /// Panics if anything is missing or damaged, or if temporary files remain.
    pub async fn assert_clean(&self) {
        assert_eq!(self.findings(true).await, []);
        assert_eq!(
            std::fs::read_dir(self.dir.path().join("store/tmp"))
                .unwrap()
                .count(),
            0
        );
    }

    /// Deletes a snapshot, which can be undeleted for `undo_ms`.
    pub async fn delete(&self, snapshot: SnapshotId, undo_ms: u64) {
        self.propose(Command::DeleteSnapshot { snapshot, undo_ms }).await;
    }

    pub fn pack_ids(&self) -> Vec<PackId> {
        let packs = self.catalog.view().packs(None, 1000).unwrap().items;
        packs.into_iter().map(|pack| pack.id).collect()
    }

    pub fn pack_file(&self, id: &PackId) -> std::path::PathBuf {
        self.dir.path().join("store").join(ObjectName::pack(id).as_str())
    }
}

/// The encrypted part of a root, with one directory for each of `tops`.
pub fn sealed_trees(tops: &[ChunkId]) -> RootSealed {
    let tree = |(at, node): (usize, &ChunkId)| RootTree {
        path: format!("/srv/{at}").into_bytes(),
        entry: Entry {
            name: Vec::new(),
            mode: 0o755,
            uid: 0,
            gid: 0,
            mtime: Timestamp::default(),
            ctime: Timestamp::default(),
            inode: 2,
            changed_while_read: false,
            is_sparse: false,
            attributes: None,
            kind: EntryKind::Dir {
                node: *node,
                files: 1,
                bytes: 2,
            },
        },
    };
    RootSealed {
        hostname: b"web1".to_vec(),
        trees: tops.iter().enumerate().map(tree).collect(),
        users: BTreeMap::new(),
        groups: BTreeMap::new(),
    }
}

/// The identity of an agent as a caller.
pub(super) fn peer(agent: &str) -> access::Agent {
    access::Agent {
        name: name(agent),
        incarnation: 1,
    }
}

pub fn session_ref(session: &Session) -> pb::SessionRef {
    pb::SessionRef {
        session: Bytes::copy_from_slice(session.id.as_bytes()),
        fence: session.fence,
    }
}

/// Yields to other tasks until `condition` holds. Panics after 30 seconds.
pub async fn wait_until(condition: impl Fn() -> bool) {
    let waiting = async {
        while !condition() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(std::time::Duration::from_secs(30), waiting)
        .await
        .expect("the condition holds within 30 seconds");
}
