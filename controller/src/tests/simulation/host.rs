//! A simulated host with a source of files and a source of logs. It uploads real packs and signed roots.

use super::{installation::POLICY, server::Controller};
use crate::{
    catalog::{
        Command, Queries as _,
        model::{
            FilesSpec, JobOutcome, JobState, JobWork, JournalMode, PolicyChange, Session, SourceSpec,
            TokenRole,
        },
        testing::outcome,
    },
    data::fixture::{AgentCalls, Packer, name, sealed_trees, session_ref},
    jobs::Registration,
    storage::ingest::Announced,
};
use bytes::Bytes;
use holdfast_core::{
    ChunkId, HostLimits, JobId, SnapshotId, SourceRef, StreamId, StreamRange, UnixMillis, VaultId,
};
use holdfast_proto::v1 as pb;
use holdfast_repo::{
    ChunkRef, Content, EntryKind, Link, Links, Root, RootClear, RootSealed, SigningKey, Strategy, VaultKeys,
};
use holdfast_restore::journal_content;
use std::{collections::BTreeSet, sync::Arc};

/// An empty document would mark a source as reconstructed from its roots.
const DOCUMENT: &str = r#"{"kind":"Source"}"#;
pub const FILE_LEN: usize = 200;
const FILES_PER_DIRECTORY: usize = 4;
/// A commit reports the missing chunks of one level of the tree at a time.
const COMMITS_MAX: usize = 5;

/// What the controller has acknowledged.
pub struct Backup {
    pub id: SnapshotId,
    pub at: UnixMillis,
    pub files: Vec<File>,
}

pub struct File {
    pub content: ChunkId,
    /// The nodes on the path from the root object to the file.
    pub directories: Vec<ChunkId>,
}

impl Backup {
    /// The IDs of the files' contents.
    pub fn content(&self) -> BTreeSet<ChunkId> {
        self.files.iter().map(|file| file.content).collect()
    }

    pub fn chunks(&self) -> BTreeSet<ChunkId> {
        self.files.iter().flat_map(File::chunks).collect()
    }
}

impl File {
    /// The chunks that a restore of the file reads.
    pub fn chunks(&self) -> impl Iterator<Item = ChunkId> {
        self.directories.iter().copied().chain([self.content])
    }
}

pub struct Host {
    pub name: String,
    pub vault: VaultId,
    pub keys: Arc<VaultKeys>,
    signer: SigningKey,
    pub has_logs: bool,
    /// The version of each file, from which its content is derived.
    pub files: Vec<u64>,
    pub snapshots: Vec<Backup>,
    pub pages: Vec<Backup>,
    pub connection: Option<Registration>,
}

/// The name of the range entry in a journal's page with this number.
pub fn range_entry(page: u64, last_time: UnixMillis) -> String {
    let (start, end) = ((page - 1) * FILE_LEN as u64, page * FILE_LEN as u64);
    StreamRange {
        stream: StreamId(1),
        start,
        end,
        last_time,
    }
    .entry_name()
}

impl Host {
    pub fn new(number: usize, has_logs: bool) -> Self {
        let vault = VaultId((number as u128 + 1).to_be_bytes());
        Self {
            name: format!("host{number}"),
            vault,
            keys: Packer::new(vault).keys(),
            signer: SigningKey::generate().unwrap(),
            has_logs,
            files: vec![0; 2 * FILES_PER_DIRECTORY],
            snapshots: Vec::new(),
            pages: Vec::new(),
            connection: None,
        }
    }

    pub fn source(&self, source: &str) -> SourceRef {
        format!("{}/{source}", self.name).parse().unwrap()
    }

    /// Creates the vault, the agent and the sources.
    pub async fn join(&mut self, controller: &Controller) {
        let (vault, agent, auth_hash) = (
            self.vault,
            name(&self.name),
            *blake3::hash(self.name.as_bytes()).as_bytes(),
        );
        let key_object = controller.admin.seal_keys(&self.keys, &agent, 1);
        let (policy, limits) = (|| PolicyChange::Is(name(POLICY)), HostLimits::default);
        let files = Some(FilesSpec {
            roots: vec!["/srv".into()],
            ..FilesSpec::default()
        });
        for command in [
            Command::PutVault {
                vault,
                name: agent.clone(),
                key_object,
            },
            Command::CreateToken {
                auth_hash,
                role: TokenRole::Agent,
                name: agent.clone(),
                vault: Some(vault),
                wrapped_vault: vec![9],
                ttl_ms: 1000,
                replace: false,
            },
            Command::UseToken {
                controller: None,
                auth_hash,
                name: agent.clone(),
                version: "1".into(),
            },
            self.hello(),
            Command::PutSource {
                source: self.source("files"),
                document: DOCUMENT.into(),
                files,
                postgres: None,
                limits: limits(),
                policy: policy(),
            },
        ] {
            controller.propose(command).await;
        }
        if self.has_logs {
            let spec = SourceSpec {
                kind: name("logs"),
                settings: "{}".into(),
                members: Vec::new(),
                journal: Some(JournalMode::Only),
            };
            controller
                .propose(Command::PutSourceSpec {
                    source: self.source("logs"),
                    document: DOCUMENT.into(),
                    spec,
                    limits: limits(),
                    policy: policy(),
                })
                .await;
        }
        self.connect(controller);
    }

    /// Announces the agent's keys.
    pub fn hello(&self) -> Command {
        Command::AgentHello {
            agent: name(&self.name),
            incarnation: 1,
            version: "1".into(),
            signing_key: self.signer.public().to_vec(),
            sealing_key: vec![1],
            keys_mac: vec![2],
            allow: vec!["/srv".into()],
        }
    }

    pub fn connect(&mut self, controller: &Controller) {
        let (messages, _) = tokio::sync::mpsc::channel(1);
        self.connection = Some(controller.parts.hub.register(
            &name(&self.name),
            1,
            holdfast_proto::protocol::CURRENT,
            messages,
        ));
    }

    /// Reports that the stream of the logs is current.
    pub fn report(&self, controller: &Controller) {
        let follower = pb::FollowerReport {
            source: self.source("logs").to_string(),
            state: "streaming".into(),
            durable_at: controller.catalog.now(),
            ..Default::default()
        };
        let report = pb::QueueReport {
            followers: Vec::from_iter(self.has_logs.then_some(follower)),
            ..Default::default()
        };
        controller.parts.hub.queues_told(&name(&self.name), report);
    }

    /// Runs the backup that the scheduler has queued, if any.
    pub async fn run_queued_backup(&mut self, controller: &Controller) {
        let source = controller.view().source(&self.source("files")).unwrap().unwrap();
        if let Some(job) = source.active_job {
            self.run_job(controller, job).await;
        }
    }

    /// Changes a file and takes a backup on request.
    pub async fn back_up(&mut self, controller: &Controller) -> SnapshotId {
        self.files[0] += 1;
        let job = JobId::generate();
        controller
            .propose(Command::CreateJob {
                job,
                work: JobWork::Backup,
                source: self.source("files"),
                agent: name(&self.name),
                label: None,
            })
            .await;
        self.run_job(controller, job).await
    }

    async fn run_job(&mut self, controller: &Controller, job: JobId) -> SnapshotId {
        controller.propose(Command::OfferJob { job, attempt: 1 }).await;
        controller.propose(Command::StartJob { job, attempt: 1 }).await;
        let calls = AgentCalls {
            data: &controller.parts.data,
            agent: &self.name,
        };
        let request = pb::OpenSessionRequest {
            source: self.wire_source("files"),
            job: job.0.to_vec().into(),
            attempt: 1,
            system_id: 0,
        };
        let opened = calls.open(request).await.unwrap();
        let session = session_of(controller, opened.session);
        let seeds: Vec<_> = self
            .files
            .iter()
            .enumerate()
            .map(|file| format!("{} {file:?}", self.name))
            .collect();
        let (top, files) = self.upload(controller, &session, &seeds, &[]).await;
        let (id, at) = (session.snapshot, controller.catalog.now());
        let mut clear = RootClear {
            snapshot: id,
            ..self.header("files", session.sequence, at)
        };
        if !opened.parent_root.is_empty() {
            clear.previous = Root::hash(&opened.parent_root);
        }
        let request = pb::CommitRequest {
            session: Some(session_ref(&session)),
            root: self.sign(clear, top).into(),
            ..Default::default()
        };
        for attempt in 1.. {
            let missing = calls.commit(request.clone()).await.unwrap().missing;
            if missing.is_empty() {
                break;
            }
            assert!(attempt < COMMITS_MAX, "a commit never finds its chunks");
            self.upload(controller, &session, &seeds, missing.as_chunks().0)
                .await;
        }
        let outcome = JobOutcome {
            snapshot: Some(id),
            ..outcome(JobState::Succeeded)
        };
        controller
            .propose(Command::FinishJob {
                job,
                attempt: 1,
                outcome,
            })
            .await;
        self.snapshots.push(Backup { id, at, files });
        id
    }

    /// Appends a page to the journal of the logs.
    pub async fn append_page(&mut self, controller: &Controller) {
        let calls = AgentCalls {
            data: &controller.parts.data,
            agent: &self.name,
        };
        let request = pb::OpenJournalRequest {
            source: self.wire_source("logs"),
            ..Default::default()
        };
        let opened = calls.open_journal(request).await.unwrap();
        let (session, at) = (session_of(controller, opened.session), controller.catalog.now());
        let entry = range_entry(opened.next_page, at);
        let mut packer = Packer::new(self.vault);
        let chunk = packer.data(&entry, FILE_LEN).id;
        send(controller, &session, packer).await;
        let clear = RootClear {
            previous: opened.previous[..].try_into().unwrap_or_default(),
            ..self.header("logs", opened.next_page, at)
        };
        let id = clear.snapshot;
        let sealed = sealed_page(&entry, chunk);
        let root = Root { clear, sealed }.encode(&self.keys, &self.signer).unwrap();
        let request = pb::AppendJournalRequest {
            is_from_follower: true,
            session: Some(session_ref(&session)),
            root: root.into(),
            files: vec![pb::JournalEntry {
                written_at: at,
                name: entry,
                len: FILE_LEN as u64,
                content: journal_content(&self.keys, FILE_LEN as u64, &[chunk])
                    .to_vec()
                    .into(),
            }],
        };
        assert_eq!(calls.append(request).await.unwrap().outcomes.len(), 1);
        let files = vec![File {
            content: chunk,
            directories: Vec::new(),
        }];
        self.pages.push(Backup { id, at, files });
    }

    /// Uploads the `missing` chunks, and those that the vault lacks, of a tree with one file for each seed. Returns its
    /// top and its files.
    async fn upload(
        &self,
        controller: &Controller,
        session: &Session,
        seeds: &[String],
        missing: &[[u8; 32]],
    ) -> (Link, Vec<File>) {
        let index = &controller.parts.verify.index;
        let is_new = |link: Link| {
            missing.contains(&link.id.0) || index.contains(self.vault, &[link.id]).unwrap() == [false]
        };
        let mut packer = Packer::new(self.vault);
        let mut unsent = Packer::new(self.vault);
        let contents: Vec<Link> = seeds.iter().map(|seed| unsent.data(seed, FILE_LEN)).collect();
        for (seed, _) in seeds.iter().zip(&contents).filter(|(_, link)| is_new(**link)) {
            packer.data(seed, FILE_LEN);
        }
        let mut directories = Vec::new();
        for files in contents.chunks(FILES_PER_DIRECTORY) {
            let link = packer.absent_node(files);
            directories.push(if is_new(link) { packer.node(files) } else { link });
        }
        let top = packer.node(&directories);
        send(controller, session, packer).await;
        let files = contents.iter().enumerate().map(|(position, content)| File {
            content: content.id,
            directories: vec![top.id, directories[position / FILES_PER_DIRECTORY].id],
        });
        (top, files.collect())
    }

    pub fn header(&self, source: &str, sequence: u64, at: UnixMillis) -> RootClear {
        RootClear {
            vault: self.vault,
            snapshot: SnapshotId::generate(),
            source: self.source(source),
            sequence,
            previous: [0; 32],
            started_at: at,
            finished_at: at,
            partial: false,
            is_journal: source == "logs",
            signer: [0; 32],
            epoch: 0,
            links: Links::default(),
        }
    }

    pub fn sign(&self, clear: RootClear, top: Link) -> Vec<u8> {
        let sealed = sealed_trees(&[top.id]);
        Root { clear, sealed }.encode(&self.keys, &self.signer).unwrap()
    }

    fn wire_source(&self, source: &str) -> Option<pb::SourceRef> {
        Some(pb::SourceRef {
            agent: self.name.clone(),
            source: source.into(),
        })
    }
}

fn session_of(controller: &Controller, session: Option<pb::SessionRef>) -> Session {
    let id = session.unwrap().session[..].try_into().unwrap();
    controller.view().session(id).unwrap().unwrap()
}

async fn send(controller: &Controller, session: &Session, packer: Packer) {
    let (pack, bytes) = packer.finish();
    let announced = Announced {
        pack,
        len: bytes.len() as u64,
    };
    let frames = futures::stream::iter([Ok(Bytes::from(bytes))]);
    let ingest = &controller.parts.ingest;
    ingest.receive(session, announced, 0, frames).await.unwrap();
}

/// The encrypted part of a page with one file.
fn sealed_page(name: &str, chunk: ChunkId) -> RootSealed {
    let mut sealed = sealed_trees(&[chunk]);
    sealed.trees[0].path = format!("/{name}").into_bytes();
    sealed.trees[0].entry.kind = EntryKind::File {
        size: FILE_LEN as u64,
        strategy: Strategy::default(),
        content: Content::Inline(vec![ChunkRef {
            id: chunk,
            len: FILE_LEN as u32,
        }]),
    };
    sealed
}
