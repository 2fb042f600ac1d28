//! Tests of fetching blobs over gRPC from a mock controller that answers in pieces, stops early or sends wrong data.

use crate::{BlobSource, GrpcSource, RestoreOptions, Snapshot, restore, testing::*};
use bytes::Bytes;
use holdfast_core::{ChunkId, ErrorKind, HasKind, PackId, SnapshotId};
use holdfast_net::trace::CallMetadata;
use holdfast_proto::v1::{self, data_service_server as server};
use holdfast_store::Store as _;
use std::{
    collections::HashMap,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
};
use tonic::{Request, Response, Status, Streaming, service::interceptor::InterceptedService};

type Answers = Pin<Box<dyn futures::Stream<Item = Result<v1::FetchResponse, Status>> + Send>>;

/// A mock controller. It holds the copies of each blob in the order in which they are tried, and the faults to inject.
#[derive(Default)]
struct MockController {
    blobs: HashMap<ChunkId, Vec<(PackId, Bytes)>>,
    calls: AtomicU32,
    /// The number of initial calls that fail as unavailable.
    unavailable_calls: u32,
    ends_early: bool,
    /// The number of messages after which each longer answer breaks.
    breaks_after: Option<usize>,
    one_too_many: bool,
    ignores_avoid: bool,
    /// The controller's store. A client that reads it directly receives locations instead of blobs.
    store: Option<holdfast_store::DirStore>,
    locations: HashMap<ChunkId, v1::FetchedBlob>,
    /// The number of blobs that were sent over the wire.
    blobs_sent: AtomicU32,
}

#[tonic::async_trait]
impl server::DataService for MockController {
    type FetchStream = Answers;

    async fn fetch(&self, request: Request<v1::FetchRequest>) -> Result<Response<Answers>, Status> {
        let request = request.into_inner();
        if self.calls.fetch_add(1, Ordering::SeqCst) < self.unavailable_calls {
            return Err(Status::unavailable("starting"));
        }
        assert!(request.ids.len() <= 1024 * 32 && request.vault == VAULT.as_bytes()[..]);
        // Each entry is a chunk ID followed by a pack ID, 32 bytes each.
        let avoid: Vec<&[u8]> = request.avoid.chunks(64).collect();
        let mut blobs: Vec<v1::FetchedBlob> = request
            .ids
            .chunks(32)
            .map(|id| {
                let id = &ChunkId::try_from(id).unwrap();
                let store_id = self.store.as_ref().map(|store| store.id().as_bytes().to_vec());
                if store_id.is_some_and(|store_id| store_id == request.read_here || request.only_stored)
                    && let Some(location) = self.locations.get(id)
                {
                    return location.clone();
                }
                self.blobs_sent.fetch_add(1, Ordering::SeqCst);
                let id = &id.as_bytes()[..];
                let copies = self.blobs.get(&ChunkId::try_from(id).unwrap());
                let good = copies.into_iter().flatten().find(|(pack, _)| {
                    self.ignores_avoid || !avoid.contains(&&[id, pack.as_bytes()].concat()[..])
                });
                good.map_or_else(Default::default, |(pack, blob)| v1::FetchedBlob {
                    blob: blob.clone(),
                    pack: Bytes::copy_from_slice(pack.as_bytes()),
                    ..Default::default()
                })
            })
            .collect();
        if self.ends_early {
            blobs.pop();
        }
        if self.one_too_many {
            blobs.push(v1::FetchedBlob::default());
        }
        let mut pieces: Vec<_> = blobs
            .chunks(7)
            .map(|blobs| {
                Ok(v1::FetchResponse {
                    blobs: blobs.to_vec(),
                    ..v1::FetchResponse::default()
                })
            })
            .collect();
        if let Some(count) = self.breaks_after.filter(|count| *count < pieces.len()) {
            pieces.truncate(count);
            pieces.push(Err(Status::unavailable("the link was cut")));
        }
        Ok(Response::new(Box::pin(futures::stream::iter(pieces))))
    }

    async fn open_journal(
        &self,
        _: Request<v1::OpenJournalRequest>,
    ) -> Result<Response<v1::OpenJournalResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn append_journal(
        &self,
        _: Request<v1::AppendJournalRequest>,
    ) -> Result<Response<v1::AppendJournalResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn find_journal(
        &self,
        _: Request<v1::FindJournalRequest>,
    ) -> Result<Response<v1::FindJournalResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn browse_journal(
        &self,
        _: Request<v1::BrowseJournalRequest>,
    ) -> Result<Response<v1::BrowseJournalResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn report_local_restore(
        &self,
        _: Request<v1::ReportLocalRestoreRequest>,
    ) -> Result<Response<v1::ReportLocalRestoreResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn mark_tail(
        &self,
        _: Request<v1::MarkTailRequest>,
    ) -> Result<Response<v1::MarkTailResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn open_session(
        &self,
        _: Request<v1::OpenSessionRequest>,
    ) -> Result<Response<v1::OpenSessionResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn renew_lease(
        &self,
        _: Request<v1::RenewLeaseRequest>,
    ) -> Result<Response<v1::RenewLeaseResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn get_upload_state(
        &self,
        _: Request<v1::GetUploadStateRequest>,
    ) -> Result<Response<v1::GetUploadStateResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn sign_upload(
        &self,
        _: Request<v1::SignUploadRequest>,
    ) -> Result<Response<v1::SignUploadResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn register_upload(
        &self,
        _: Request<v1::RegisterUploadRequest>,
    ) -> Result<Response<v1::RegisterUploadResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn query(&self, _: Request<v1::QueryRequest>) -> Result<Response<v1::QueryResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn upload_pack(
        &self,
        _: Request<Streaming<v1::UploadFrame>>,
    ) -> Result<Response<v1::UploadResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn commit(&self, _: Request<v1::CommitRequest>) -> Result<Response<v1::CommitResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn close_session(
        &self,
        _: Request<v1::CloseSessionRequest>,
    ) -> Result<Response<v1::CloseSessionResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn get_root(
        &self,
        _: Request<v1::GetRootRequest>,
    ) -> Result<Response<v1::GetRootResponse>, Status> {
        Err(Status::unimplemented(""))
    }
}

impl MockController {
    fn of(repo: &Repo) -> Self {
        let mut controller = Self::default();
        for (pack, bytes) in &repo.packs {
            let directory = holdfast_repo::PackDirectory::verify(bytes, *pack, VAULT).unwrap();
            for entry in directory.entries {
                let blob = Bytes::copy_from_slice(&bytes[entry.offset as usize..][..entry.len as usize]);
                let location = v1::FetchedBlob {
                    pack: Bytes::copy_from_slice(pack.as_bytes()),
                    offset: entry.offset,
                    len: entry.len,
                    ..Default::default()
                };
                controller.locations.insert(entry.id, location);
                controller.blobs.entry(entry.id).or_default().push((*pack, blob));
            }
        }
        controller
    }

    /// Starts the server and connects a source to it. TLS is not under test, so it is not used.
    async fn serve(self) -> (Arc<Self>, GrpcSource) {
        let controller = Arc::new(self);
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let incoming = tokio_stream::wrappers::TcpListenerStream::new(listener);
        let service = server::DataServiceServer::from_arc(Arc::clone(&controller));
        tokio::spawn(
            tonic::transport::Server::builder()
                .add_service(service)
                .serve_with_incoming(incoming),
        );
        let mut connections = Vec::new();
        for _ in 0..2 {
            let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{address}")).unwrap();
            connections.push(InterceptedService::new(
                endpoint.connect().await.unwrap(),
                CallMetadata,
            ));
        }
        (controller, GrpcSource::new(connections, VAULT).unwrap())
    }
}

fn tree() -> Item {
    let many = (0..3000)
        .map(|n| (format!("f{n}").into_bytes(), file(format!("content {n}"))))
        .collect();
    dir([
        ("many", Item::Dir(0o755, many)),
        ("large", file(noise(3, 9 << 20))),
    ])
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_is_fetched_even_if_the_controller_starts_late() {
    let mut repo = Repo::new();
    let root = repo.root(SnapshotId([3; 16]), &[("/t", tree())]);
    let (controller, source) = MockController {
        unavailable_calls: 2,
        ..MockController::of(&repo)
    }
    .serve()
    .await;
    let snapshot = Snapshot::open(&root, Arc::new(source), Arc::clone(&repo.keys)).unwrap();
    let to = tempfile::tempdir().unwrap();
    let report = restore(&snapshot, to.path(), RestoreOptions::default())
        .await
        .unwrap();
    assert_eq!(report.problems.listed, []);
    assert_same(&to.path().join("t"), &tree());
    let calls = controller.calls.load(Ordering::SeqCst);
    assert!(calls < 40, "{calls} calls for 3000 files");
}

#[tokio::test]
async fn bad_copies_are_avoided_and_named() {
    let mut repo = Repo::new();
    let id = repo.keys.data_id(b"content");
    let root = repo.root(SnapshotId([3; 16]), &[("/t", dir([("f", file("content"))]))]);
    for (bad_copies, ignores_avoid) in [(1, false), (3, false), (20, false), (1, true)] {
        let mut controller = MockController {
            ignores_avoid,
            ..MockController::of(&repo)
        };
        let copies = controller.blobs.get_mut(&id).unwrap();
        for n in 0..bad_copies {
            let mut blob = copies.last().unwrap().1.to_vec();
            blob[70 + usize::from(n) % 8] ^= 1;
            copies.insert(0, (PackId([n; 32]), blob.into()));
        }
        let (controller, source) = controller.serve().await;
        let snapshot = Snapshot::open(&root, Arc::new(source), Arc::clone(&repo.keys)).unwrap();
        let outcome = snapshot.read_file(b"/t/f", std::io::sink()).await;
        // The client tries at most `COPIES_TRIED` (8) copies of a blob.
        if bad_copies < 8 && !ignores_avoid {
            assert_eq!(outcome.unwrap(), 7);
        } else {
            let error = outcome.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Corrupt);
            assert!(
                error
                    .to_string()
                    .contains(&PackId([bad_copies - 1; 32]).to_string()),
                "{error}"
            );
            assert!(controller.calls.load(Ordering::SeqCst) < 15);
        }
    }
}

#[tokio::test]
async fn a_broken_answer_is_continued() {
    let mut repo = Repo::new();
    let ids: Vec<ChunkId> = (0..30_u32).map(|n| repo.chunk(&n.to_le_bytes()).id).collect();
    repo.root(SnapshotId([3; 16]), &[]);
    let mut controller = MockController::of(&repo);
    controller.breaks_after = Some(1);
    let (controller, source) = controller.serve().await;
    let found = source
        .within(std::time::Duration::ZERO)
        .fetch(&ids)
        .await
        .unwrap();
    assert_eq!(found.len(), ids.len());
    for (id, blob) in ids.iter().zip(found) {
        assert_eq!(blob.unwrap().0, controller.blobs[id][0].1);
    }
}

#[tokio::test]
async fn wrong_number_of_answers_is_an_error() {
    let mut repo = Repo::new();
    let ids: Vec<ChunkId> = (0..2500_u32).map(|n| repo.chunk(&n.to_le_bytes()).id).collect();
    repo.root(SnapshotId([3; 16]), &[]);
    let (_, source) = MockController::of(&repo).serve().await;
    let mut asked = ids.clone();
    asked[1500] = ChunkId([9; 32]);
    let found = source.fetch(&asked).await.unwrap();
    assert_eq!(found.len(), 2500);
    assert!(
        found
            .iter()
            .enumerate()
            .all(|(at, blob)| blob.is_some() == (at != 1500))
    );
    assert_eq!(
        found[2000].as_ref().unwrap().0,
        MockController::of(&repo).blobs[&ids[2000]][0].1
    );

    let (_, source) = MockController {
        one_too_many: true,
        ..MockController::of(&repo)
    }
    .serve()
    .await;
    assert_eq!(
        source.fetch(&ids[..10]).await.unwrap_err().kind(),
        ErrorKind::Internal
    );
    let (controller, source) = MockController {
        ends_early: true,
        ..MockController::of(&repo)
    }
    .serve()
    .await;
    let source = source.within(std::time::Duration::from_millis(700));
    assert_eq!(
        source.fetch(&ids[..10]).await.unwrap_err().kind(),
        ErrorKind::Unavailable
    );
    assert!(
        controller.calls.load(Ordering::SeqCst) > 1,
        "the fetch was not retried"
    );
}

/// Creates a mock controller whose store is in `dir`, and the description of that store for clients.
async fn with_store(repo: &Repo, dir: &std::path::Path) -> (MockController, v1::LocalStore) {
    let id = holdfast_core::StoreId([7; 16]);
    let store = holdfast_store::DirStore::create(dir, id).unwrap();
    for (pack, bytes) in &repo.packs {
        let name = holdfast_store::ObjectName::pack(pack);
        store.put(&name, Bytes::from(bytes.clone())).await.unwrap();
    }
    let local_store = v1::LocalStore {
        id: Bytes::copy_from_slice(id.as_bytes()),
        directory: dir.to_str().unwrap().to_owned(),
    };
    let controller = MockController {
        store: Some(store),
        ..MockController::of(repo)
    };
    (controller, local_store)
}

#[tokio::test(flavor = "multi_thread")]
async fn local_store_is_read_directly_and_damaged_blobs_are_fetched() {
    let mut repo = Repo::new();
    let root = repo.root(SnapshotId([3; 16]), &[("/t", tree())]);
    for damaged in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let (controller, local_store) = with_store(&repo, &dir.path().join("store")).await;
        if damaged {
            // Delete one pack, and damage a header in a second one and content in a third.
            let packs = controller.store.as_ref().unwrap().path().join("packs");
            let mut files = files_below(&packs);
            files.sort_by_key(|file| std::fs::metadata(file).unwrap().len());
            std::fs::remove_file(files.pop().unwrap()).unwrap();
            for (file, at) in files.iter().rev().zip([40, 400]) {
                let mut bytes = std::fs::read(file).unwrap();
                bytes[at] ^= 0x10;
                std::fs::write(file, bytes).unwrap();
            }
        }
        let (controller, source) = controller.serve().await;
        let source = source.reading(Some(&local_store));
        let snapshot = Snapshot::open(&root, Arc::new(source), Arc::clone(&repo.keys)).unwrap();
        let to = tempfile::tempdir().unwrap();
        let report = restore(&snapshot, to.path(), RestoreOptions::default())
            .await
            .unwrap();
        assert_eq!(report.problems.listed, []);
        assert_same(&to.path().join("t"), &tree());
        assert_eq!(controller.blobs_sent.load(Ordering::SeqCst) > 0, damaged);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn announced_blobs_need_no_call_unless_they_have_moved() {
    let mut repo = Repo::new();
    repo.root(SnapshotId([3; 16]), &[("/t", tree())]);
    let dir = tempfile::tempdir().unwrap();
    let (controller, local_store) = with_store(&repo, &dir.path().join("store")).await;
    let ids: Vec<ChunkId> = controller.locations.keys().copied().collect();
    let (controller, source) = controller.serve().await;
    let source = source.reading(Some(&local_store));
    let expected = source.fetch(&ids).await.unwrap();
    source.announce(&ids).await;
    let calls = controller.calls.load(Ordering::SeqCst);
    assert_eq!(source.fetch(&ids).await.unwrap(), expected);
    assert_eq!(controller.calls.load(Ordering::SeqCst), calls);
    assert_eq!(source.fetch_within(&ids[..1], 1).await.unwrap(), [None]);

    for pack in files_below(&dir.path().join("store/packs")) {
        std::fs::write(pack, "").unwrap();
    }
    let blobs = |fetched: Vec<Option<crate::Fetched>>| -> Vec<Bytes> {
        fetched.into_iter().map(|found| found.unwrap().0).collect()
    };
    assert_eq!(blobs(source.fetch(&ids).await.unwrap()), blobs(expected));
}

#[tokio::test(flavor = "multi_thread")]
async fn local_store_with_another_id_is_not_read() {
    let mut repo = Repo::new();
    let root = repo.root(SnapshotId([3; 16]), &[("/t", tree())]);
    let dir = tempfile::tempdir().unwrap();
    let (controller, mut local_store) = with_store(&repo, &dir.path().join("store")).await;
    local_store.id = Bytes::from_static(&[8; 16]);
    let (controller, source) = controller.serve().await;
    let source = source.reading(Some(&local_store));
    let snapshot = Snapshot::open(&root, Arc::new(source), Arc::clone(&repo.keys)).unwrap();
    let to = tempfile::tempdir().unwrap();
    restore(&snapshot, to.path(), RestoreOptions::default())
        .await
        .unwrap();
    assert_same(&to.path().join("t"), &tree());
    assert!(controller.blobs_sent.load(Ordering::SeqCst) > 0);
}

fn files_below(dir: &std::path::Path) -> Vec<std::path::PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(files_below(&path));
        } else {
            found.push(path);
        }
    }
    found
}
