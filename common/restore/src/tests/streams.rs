//! Tests of reading streams from a store directory: overlaps, gaps, limits, and a missing or damaged tail.

use super::{offline::Cluster, round_trips::assert_scales};
use crate::{
    ExpiredRanges, Journal, JournalFile, JournalRoots, OfflineRepository, RestoreError, Snapshot,
    StreamError, StreamReader, StreamRecords, StreamTail, TailState,
    testing::{Counts, Repo, VAULT, file, noise, open_counted},
};
use holdfast_core::{SnapshotId, StoreId, StreamGap, StreamId, StreamPosition};
use holdfast_repo::{
    Root,
    stream::{Batch, Frame, FrameCodec},
    tail::{TAIL_DIR, TailId, encode_tail},
};
use holdfast_store::{DirStore, ObjectName, Store};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    ops::Range,
    path::PathBuf,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};
use tokio::sync::watch;

const STREAM: StreamId = StreamId(1);

/// A batch of these records. Record `n` consists of ten bytes with the value `n`, at offset `10 * n` and time `100 +
/// 2 * n`. A heartbeat follows it one millisecond later.
fn batch(records: Range<u8>) -> Batch {
    let mut batch = Batch::new(STREAM, u64::from(records.start) * 10);
    batch.set_cursor(&[records.end]).unwrap();
    for n in records {
        batch.push(time(n), &[n; 10]).unwrap();
        batch.push(time(n) + 1, b"").unwrap();
    }
    batch
}

fn time(record: u8) -> u64 {
    100 + 2 * u64::from(record)
}

fn content(records: Range<u8>) -> Vec<u8> {
    records.flat_map(|n| [n; 10]).collect()
}

fn at(offset: u64) -> StreamPosition {
    StreamPosition {
        stream: STREAM,
        offset,
    }
}

fn tail_id() -> TailId {
    TailId {
        vault: VAULT,
        source: "web1/data".parse().unwrap(),
        generation: 0,
    }
}

struct Fixture {
    cluster: Cluster,
    repo: Repo,
    store: DirStore,
    pages: u8,
    _dir: tempfile::TempDir,
}

impl Fixture {
    /// Creates a store with one journal page for each range of record numbers.
    async fn new(entries: Vec<Range<u8>>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut this = Self {
            cluster: Cluster::new(),
            repo: Repo::new(),
            store: DirStore::create(&dir.path().join("store"), StoreId([1; 16])).unwrap(),
            pages: 0,
            _dir: dir,
        };
        let key = this.cluster.key_object(&this.repo.keys, VAULT, 1);
        this.store.put(&ObjectName::key(&VAULT, 1), key).await.unwrap();
        for records in entries {
            let batch = batch(records);
            this.add_page(&batch.range().entry_name(), batch.encode_entry().unwrap())
                .await;
        }
        this
    }

    async fn add_page(&mut self, name: &str, content: Vec<u8>) {
        self.pages += 1;
        let (page, path) = (SnapshotId([self.pages; 16]), format!("/{name}"));
        let bytes = self.repo.root(page, &[(path.as_str(), file(content))]);
        let mut root = Root::open(&bytes, &self.repo.keys).unwrap();
        (root.clear.is_journal, root.clear.sequence) = (true, u64::from(self.pages));
        let bytes = root.encode(&self.repo.keys, &self.repo.signer).unwrap();
        self.repo.put_packs(&self.store).await;
        self.repo.packs.clear();
        self.store
            .put(&ObjectName::root(&VAULT, &page), bytes.into())
            .await
            .unwrap();
    }

    /// One frame per record.
    fn frames(&self, records: Range<u8>) -> Vec<Frame> {
        let mut codec = FrameCodec::new(Arc::clone(&self.repo.keys), &tail_id().source, 0).unwrap();
        records.map(|n| codec.seal(&batch(n..n + 1)).unwrap()).collect()
    }

    fn write_tail(&self, frames: &[Frame]) -> PathBuf {
        let dir = self.store.path().join(TAIL_DIR);
        std::fs::create_dir_all(&dir).unwrap();
        let path = dir.join(tail_id().file_name());
        std::fs::write(&path, encode_tail(&tail_id(), frames)).unwrap();
        path
    }

    async fn open_repository(&self) -> OfflineRepository {
        OfflineRepository::open(Arc::new(self.store.clone()), &self.cluster.kit)
            .await
            .unwrap()
    }

    async fn reader(&self) -> StreamReader {
        self.open_repository().await.streams(&tail_id()).await.unwrap()
    }
}

/// Reads the bytes up to the end or the first error.
async fn drain(records: &mut StreamRecords) -> (Vec<u8>, Option<StreamError>) {
    let mut bytes = Vec::new();
    loop {
        match records.next().await {
            Ok(Some(batch)) => bytes.extend(batch.records().flat_map(|record| record.bytes)),
            Ok(None) => return (bytes, None),
            Err(RestoreError::Stream(error)) => return (bytes, Some(error)),
            Err(error) => panic!("{error}"),
        }
    }
}

#[tokio::test]
async fn overlapping_entries_and_frames_yield_every_byte_once() {
    let fixture = Fixture::new(vec![0..4, 2..6, 3..5, 6..9]).await;
    fixture.write_tail(&[fixture.frames(7..12), fixture.frames(10..14)].concat());
    assert!(fixture.store.strays(10).await.unwrap().is_empty());
    let (reader, all) = (fixture.reader().await, content(0..14));
    assert_eq!(reader.spans(), [batch(0..14).range()]);
    assert_eq!(reader.first_time(&reader.spans()[0]).await.unwrap(), time(0));
    assert_eq!(reader.last_cursor().await.unwrap(), Some(vec![14]));
    assert_eq!(reader.tail_warning(), None);
    assert!(reader.verify(true).await.unwrap().is_empty());

    let (mut records, mut merged) = (reader.read(at(0)), Batch::new(STREAM, 0));
    while let Some(next) = records.next().await.unwrap() {
        merged.append(&next).unwrap();
    }
    assert_eq!(merged, batch(0..14));

    // Read 100 random ranges, scaled to the stream's 140 bytes and to its 14 records.
    for pair in noise(1, 200).chunks(2) {
        let (low, high) = (pair[0].min(pair[1]), pair[0].max(pair[1]));
        let (start, end) = (usize::from(low) * 140 / 255, usize::from(high) * 140 / 255);
        let mut records = reader.read(at(start as u64)).until_offset(end as u64);
        assert_eq!(drain(&mut records).await, (all[start..end].to_vec(), None));
        let (first, last) = (low / 19, high / 19);
        let mut records = reader.read_times(STREAM, time(first), time(last));
        assert_eq!(drain(&mut records).await, (content(first..last + 1), None));
    }
    let beyond = drain(&mut reader.read(at(141))).await;
    assert_eq!(beyond.1, Some(StreamError::NotStored(at(141))));
}

#[tokio::test]
async fn a_gap_is_an_error_only_where_it_matters() {
    let fixture = Fixture::new(vec![0..3, 5..9]).await;
    let reader = fixture.reader().await;
    let gap = StreamGap {
        stream: STREAM,
        start: 30,
        end: 50,
        after: time(2) + 1,
    };
    assert_eq!(reader.gaps(), [gap]);
    let mut records = reader.read(at(0));
    assert_eq!(
        drain(&mut records).await,
        (content(0..3), Some(StreamError::Gap(gap)))
    );
    assert_eq!(drain(&mut records).await, (content(5..9), None));
    assert_eq!(
        drain(&mut reader.read(at(0)).until_offset(30)).await,
        (content(0..3), None)
    );
    for (from, to, expected) in [
        (0, 2, (content(0..3), None)),
        (2, 3, (content(2..3), Some(StreamError::Gap(gap)))),
        (4, 8, (Vec::new(), Some(StreamError::Gap(gap)))),
        (6, 8, (content(6..9), None)),
    ] {
        let mut records = reader.read_times(STREAM, time(from), time(to));
        assert_eq!(drain(&mut records).await, expected, "{from} to {to}");
    }
    assert_eq!(*reader.tail_state(), TailState::Absent);
    assert!(reader.tail_warning().unwrap().contains("no journal tail"));
}

#[tokio::test]
async fn damaged_tail_is_not_mistaken_for_the_end() {
    let fixture = Fixture::new(vec![0..1, 1..2]).await;
    let mut frames = fixture.frames(2..5);
    let path = fixture.write_tail(&frames);
    let mut bytes = std::fs::read(&path).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    std::fs::write(&path, bytes).unwrap();
    let reader = fixture.reader().await;
    let (read, error) = drain(&mut reader.read(at(0))).await;
    assert_eq!(read, content(0..4));
    assert!(matches!(error, Some(StreamError::TailDamaged(_))), "{error:?}");
    assert_eq!(
        drain(&mut reader.read(at(0)).until_time(time(3))).await,
        (content(0..4), None)
    );
    assert_eq!(reader.verify(false).await.unwrap().len(), 1);

    // The checksums are valid, but the frame is not authentic.
    *frames[1].sealed.last_mut().unwrap() ^= 1;
    fixture.write_tail(&frames);
    let reader = fixture.reader().await;
    let mut records = reader.read(at(0));
    let (read, error) = drain(&mut records).await;
    assert_eq!(read, content(0..3));
    assert!(matches!(error, Some(StreamError::Damaged { .. })), "{error:?}");
    assert_eq!(reader.verify(false).await.unwrap(), [error.unwrap()]);
    records.skip_unreadable();
    assert!(matches!(drain(&mut records).await.1, Some(StreamError::Gap(_))));
    assert_eq!(drain(&mut records).await, (content(4..5), None));
}

#[tokio::test]
async fn an_entry_under_another_name_is_rejected() {
    let mut fixture = Fixture::new(Vec::new()).await;
    fixture
        .add_page(
            &batch(0..2).range().entry_name(),
            batch(2..4).encode_entry().unwrap(),
        )
        .await;
    let reader = fixture.reader().await;
    let (read, error) = drain(&mut reader.read(at(0))).await;
    assert!(read.is_empty());
    assert_eq!(reader.verify(true).await.unwrap(), [error.unwrap()]);
}

#[tokio::test]
async fn frames_that_move_into_a_page_after_opening_are_found() {
    let mut fixture = Fixture::new(Vec::new()).await;
    fixture.write_tail(&fixture.frames(0..3));
    let mut repository = fixture.open_repository().await;
    assert_eq!(repository.journals(), [tail_id()]);
    fixture
        .add_page(
            &batch(0..3).range().entry_name(),
            batch(0..3).encode_entry().unwrap(),
        )
        .await;
    fixture.write_tail(&[]);
    let reader = repository.streams(&tail_id()).await.unwrap();
    assert_eq!(drain(&mut reader.read(at(0))).await, (content(0..3), None));
}

#[tokio::test]
async fn expired_data_is_reported() {
    let fixture = Fixture::new(vec![5..7, 7..9]).await;
    let journal: Journal = fixture.reader().await.journal().clone();
    assert!(journal.files().is_empty());
    let expired = ExpiredRanges {
        before: at(50),
        until: time(4) + 1,
    };
    let reader = journal
        .with_tail(Arc::new(StreamTail::default()), Some(expired))
        .streams();
    let error = Some(StreamError::Expired(expired.until));
    assert_eq!(drain(&mut reader.read(at(49))).await.1, error);
    let mut records = reader.read_times(STREAM, 0, time(8));
    assert_eq!(drain(&mut records).await, (Vec::new(), error));
    assert_eq!(drain(&mut records).await, (content(5..9), None));
}

const PAGES: u8 = 40;

/// Pages that are numbered from 1. After the first, a page is returned only once four later ones were requested, so a
/// serial reader never receives it.
struct OverlappingRoots {
    pages: Vec<Snapshot>,
    lost: Option<u8>,
    last_requested: watch::Sender<u8>,
}

#[async_trait::async_trait]
impl JournalRoots for OverlappingRoots {
    async fn root(&self, page: SnapshotId) -> crate::Result<Root> {
        let number = page.0[0];
        self.last_requested.send_modify(|last| *last = number.max(*last));
        let awaited = if number == 1 { 1 } else { PAGES.min(number + 4) };
        let mut requests = self.last_requested.subscribe();
        let requested = requests.wait_for(|last| *last >= awaited);
        let has_overlapped = tokio::time::timeout(Duration::from_secs(60), requested)
            .await
            .is_ok();
        assert!(has_overlapped, "page {number} was requested alone");
        if self.lost == Some(number) {
            return Err(RestoreError::NoSuchSnapshot(page));
        }
        Ok(page_root(&self.pages, number))
    }
}

fn page_root(pages: &[Snapshot], number: u8) -> Root {
    let mut root = pages[usize::from(number) - 1].root().clone();
    root.clear.is_journal = true;
    root
}

async fn overlapping_reader(chunk_len: usize, lost: Option<u8>) -> (StreamReader, Arc<Counts>) {
    let roots = |pages| OverlappingRoots {
        pages,
        lost,
        last_requested: watch::Sender::new(0),
    };
    paged_reader(PAGES, chunk_len, roots).await
}

/// A stream in which page `n` has record `n`.
async fn paged_reader<R: JournalRoots + 'static>(
    page_count: u8,
    chunk_len: usize,
    roots_of: impl FnOnce(Vec<Snapshot>) -> R,
) -> (StreamReader, Arc<Counts>) {
    let mut repo = Repo::new();
    repo.chunk_len = chunk_len;
    let mut roots = Vec::new();
    let mut files = BTreeMap::new();
    for number in 1..=page_count {
        let records = batch(number..number + 1);
        let name = records.range().entry_name();
        let entry = records.encode_entry().unwrap();
        let listed = JournalFile {
            len: entry.len() as u64,
            page: SnapshotId([number; 16]),
            kept_at: 0,
        };
        let path = format!("/{name}");
        roots.push(repo.root(listed.page, &[(path.as_str(), file(entry))]));
        files.insert(name, listed);
    }
    let (pages, counts) = open_counted(&repo, &roots).await;
    let reader = pages[0].reader().clone();
    let journal = Journal::new(tail_id().source, files, Arc::new(roots_of(pages)), reader);
    (journal.streams(), counts)
}

#[tokio::test(flavor = "multi_thread")]
async fn entries_are_fetched_concurrently_and_once() {
    // With chunks of one byte, each entry has a file node.
    for (chunk_len, requests_per_entry) in [(1 << 20, 1), (1, 2)] {
        let (reader, counts) = overlapping_reader(chunk_len, None).await;
        reader.read(at(10)).next().await.unwrap().unwrap();
        assert_eq!(counts.requests.swap(0, Relaxed), requests_per_entry);
        assert_eq!(
            drain(&mut reader.read(at(10))).await,
            (content(1..PAGES + 1), None)
        );
        assert_eq!(
            counts.requests.load(Relaxed),
            usize::from(PAGES) * requests_per_entry
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_page_is_reported_only_when_reading_reaches_it() {
    let (reader, _) = overlapping_reader(1 << 20, Some(20)).await;
    let mut records = reader.read(at(10));
    for number in 1..20 {
        let next = records.next().await.unwrap().unwrap();
        assert_eq!(next.range(), batch(number..number + 1).range());
    }
    for _ in 0..2 {
        assert!(matches!(
            records.next().await,
            Err(RestoreError::NoSuchSnapshot(_))
        ));
    }
    records.skip_unreadable();
    assert!(matches!(drain(&mut records).await.1, Some(StreamError::Gap(_))));
    assert_eq!(drain(&mut records).await, (content(21..PAGES + 1), None));
}

/// Pages whose summary is their number, except that page 7 has none and page 60 is lost.
struct SummarizedRoots {
    pages: Vec<Snapshot>,
    requested: Arc<Mutex<Vec<u8>>>,
}

#[async_trait::async_trait]
impl JournalRoots for SummarizedRoots {
    async fn root(&self, page: SnapshotId) -> crate::Result<Root> {
        let number = page.0[0];
        if number == 60 {
            return Err(RestoreError::NoSuchSnapshot(page));
        }
        self.requested.lock().push(number);
        let mut root = page_root(&self.pages, number);
        root.sealed.trees[0].entry.tree_attributes().summary = (number != 7).then(|| vec![number]);
        Ok(root)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn entries_that_are_skipped_by_their_summary_are_not_fetched() {
    let requested = Arc::new(Mutex::new(Vec::new()));
    let roots = |pages| SummarizedRoots {
        pages,
        requested: Arc::clone(&requested),
    };
    let (reader, counts) = paged_reader(80, 1 << 20, roots).await;
    let mut records = reader
        .read(at(10))
        .only_entries(|_, summary| summary[0].is_multiple_of(25));
    for number in [7, 25, 50] {
        assert_eq!(records.next().await.unwrap(), Some(batch(number..number + 1)));
    }
    assert!(matches!(
        records.next().await,
        Err(RestoreError::NoSuchSnapshot(_))
    ));
    records.skip_unreadable();
    assert!(matches!(drain(&mut records).await.1, Some(StreamError::Gap(_))));
    assert_eq!(drain(&mut records).await, (content(75..76), None));
    assert_eq!(counts.requests.load(Relaxed), 4);
    assert_eq!(requested.lock().len(), 79);
}

/// Counts serial requests. A request belongs to the round after the last one that the reader has waited for.
#[derive(Default)]
struct Rounds {
    awaited: usize,
    by_page: BTreeMap<u8, usize>,
}

struct CountedRoots {
    pages: Vec<Snapshot>,
    rounds: Arc<Mutex<Rounds>>,
}

#[async_trait::async_trait]
impl JournalRoots for CountedRoots {
    async fn root(&self, page: SnapshotId) -> crate::Result<Root> {
        let mut rounds = self.rounds.lock();
        let round = rounds.awaited + 1;
        rounds.by_page.insert(page.0[0], round);
        Ok(page_root(&self.pages, page.0[0]))
    }
}

#[tokio::test]
async fn a_log_takes_few_serial_requests() {
    assert_scales(8, async |page_count| {
        let page_count = page_count as u8;
        let rounds = Arc::new(Mutex::new(Rounds::default()));
        let roots = |pages| CountedRoots {
            pages,
            rounds: Arc::clone(&rounds),
        };
        let (reader, _) = paged_reader(page_count, 1 << 20, roots).await;
        let mut records = reader.read_times(STREAM, 0, u64::MAX);
        for number in 1..=page_count {
            let next = records.next().await.unwrap().unwrap();
            assert_eq!(next.range(), batch(number..number + 1).range());
            // The runtime has one thread, so this lets the fetches that were started send their requests.
            tokio::task::yield_now().await;
            let mut rounds = rounds.lock();
            rounds.awaited = rounds.awaited.max(rounds.by_page[&number]);
        }
        rounds.lock().awaited
    })
    .await;
}
