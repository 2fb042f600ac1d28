//! Presents streamed WAL as segment files, padded with zeros. An archived complete segment always takes precedence over
//! streamed data.

use async_trait::async_trait;
use holdfast_core::{ErrorKind, SnapshotId, StreamPosition, UnixMillis, limits::PG_HISTORY_MAX};
use holdfast_job::wal::Lsn;
use holdfast_postgres::{
    SegmentSize, StreamedSegment, StreamedWal, TimelineHistory, TimelineId, WAL_HEADER_LEN, WalFile,
    WalHeader,
};
use holdfast_restore::{
    BlobOpener, DerivedFiles, Journal, JournalFile, RestoreError, Result, StreamError, StreamReader,
};
use std::{
    collections::BTreeMap,
    io::{self, Read as _, Write},
    sync::LazyLock,
};

/// The size of each write of padding.
const PADDING_WRITE_LEN: usize = 256 * 1024;

/// The files that [`Journal::with_streamed_segments`] added.
struct StreamedFiles {
    wal: StreamedWal,
    files: BTreeMap<String, StreamedFile>,
}

/// A file whose beginning comes from a stream.
#[derive(Debug, Clone, Copy)]
pub struct StreamedFile {
    pub streamed: StreamedSegment,
    /// Whether a promoted server also archived a `.partial` file of this segment. That file then supplies the bytes
    /// after the streamed ones.
    pub is_also_stored: bool,
}

impl DerivedFiles for StreamedFiles {
    fn written_at(&self, name: &str) -> Option<UnixMillis> {
        Some(self.files.get(name)?.streamed.complete_at)
    }

    fn write(
        &self,
        journal: &Journal,
        opener: &mut BlobOpener,
        name: &str,
        out: &mut dyn Write,
    ) -> Result<u64> {
        let file = self
            .files
            .get(name)
            .ok_or_else(|| RestoreError::NoSuchPath(name.into()))?;
        write_streamed(journal, opener, *file, out)
    }
}

/// The WAL in a journal's streams.
#[async_trait]
pub trait WalJournal: Sized {
    /// The WAL in the journal's streams.
    fn streamed_wal(&self) -> StreamedWal;

    /// Whether the journal has archived or streamed WAL.
    fn has_wal(&self) -> bool;

    /// The segment size according to a page header in a timeline's stream; none if the stream has no bytes.
    async fn streamed_segment_size(&self, timeline: TimelineId) -> Result<Option<SegmentSize>>;

    /// The position at which a timeline branched from its parent, or `None` if its history file is not in the journal.
    async fn timeline_start(&self, timeline: TimelineId) -> Result<Option<Lsn>>;

    /// Writes a streamed segment, padded with zeros.
    async fn write_segment(&self, streamed: StreamedSegment, out: impl Write + Send + 'static) -> Result<()>;

    /// Returns the journal with a virtual file for each streamed segment that is not archived in full. The file has the
    /// suffix `.partial`, unless the entire segment was streamed. Do not call this again on the result.
    fn with_streamed_segments(&self, size: SegmentSize) -> Self;

    /// The streamed WAL from which `with_streamed_segments` built its files. Empty before that call.
    fn added_wal(&self) -> &StreamedWal;

    /// Looks up a file that `with_streamed_segments` added.
    fn streamed_file(&self, name: &str) -> Option<StreamedFile>;
}

#[async_trait]
impl WalJournal for Journal {
    fn streamed_wal(&self) -> StreamedWal {
        StreamedWal::new(self.streams().spans().iter().copied())
    }

    fn has_wal(&self) -> bool {
        !self.files().is_empty()
            || self
                .streams()
                .ids()
                .into_iter()
                .any(|stream| stream.is_timeline())
    }

    async fn streamed_segment_size(&self, timeline: TimelineId) -> Result<Option<SegmentSize>> {
        let (streams, positions) = (self.streams(), self.streamed_wal().possible_headers(timeline));
        let find = move |opener: &mut BlobOpener| {
            let mut failure = None;
            for position in positions {
                match segment_size_at(opener, &streams, position) {
                    Ok(size) => return Ok(Some(size)),
                    Err(error) => failure = failure.or(Some(error)),
                }
            }
            failure.map_or(Ok(None), Err)
        };
        self.reader().blocking(find).await
    }

    async fn timeline_start(&self, timeline: TimelineId) -> Result<Option<Lsn>> {
        let (this, name) = (self.clone(), WalFile::History(timeline).to_string());
        if !self.files().contains_key(&name) {
            return Ok(None);
        }
        let read = move |opener: &mut BlobOpener| this.read(opener, &name, PG_HISTORY_MAX);
        let history = TimelineHistory::parse(timeline, &self.reader().blocking(read).await?)
            .map_err(|_| RestoreError::Protocol("an archived timeline history is invalid"))?;
        Ok(history.branches().last().map(|branch| branch.left_at))
    }

    async fn write_segment(
        &self,
        streamed: StreamedSegment,
        mut out: impl Write + Send + 'static,
    ) -> Result<()> {
        let this = self.clone();
        let file = StreamedFile {
            streamed,
            is_also_stored: false,
        };
        let write = move |opener: &mut BlobOpener| write_streamed(&this, opener, file, &mut out).map(drop);
        self.reader().blocking(write).await
    }

    fn with_streamed_segments(&self, size: SegmentSize) -> Self {
        let wal = self.streamed_wal();
        let mut files = self.files().clone();
        let mut added = BTreeMap::new();
        for streamed in wal.segments(size) {
            let segment_name = streamed.segment.to_string();
            if self.files().contains_key(&segment_name) {
                continue;
            }
            let name = if streamed.is_whole() {
                segment_name
            } else {
                WalFile::Partial(streamed.segment).to_string()
            };
            let is_also_stored = self.files().contains_key(&name);
            let file = files.entry(name.clone()).or_insert(JournalFile {
                len: u64::from(size.bytes()),
                // A placeholder, because no page lists a virtual file.
                page: SnapshotId([0; 16]),
                kept_at: 0,
            });
            file.kept_at = file.kept_at.max(streamed.complete_at);
            added.insert(
                name,
                StreamedFile {
                    streamed,
                    is_also_stored,
                },
            );
        }
        self.clone()
            .with_derived(files, StreamedFiles { wal, files: added })
    }

    fn added_wal(&self) -> &StreamedWal {
        static NONE: LazyLock<StreamedWal> = LazyLock::new(StreamedWal::default);
        self.derived::<StreamedFiles>()
            .map_or(&NONE, |streamed| &streamed.wal)
    }

    fn streamed_file(&self, name: &str) -> Option<StreamedFile> {
        self.derived::<StreamedFiles>()?.files.get(name).copied()
    }
}

/// Writes a streamed file and returns its length. Blocks the thread.
fn write_streamed(
    journal: &Journal,
    opener: &mut BlobOpener,
    StreamedFile {
        streamed,
        is_also_stored,
    }: StreamedFile,
    out: &mut dyn Write,
) -> Result<u64> {
    let segment = streamed.segment;
    let write_error = |source| RestoreError::io("write", segment.to_string(), source);
    let mut head = Vec::with_capacity(WAL_HEADER_LEN);
    read_exactly(
        opener,
        &journal.streams(),
        streamed.position(),
        streamed.end.0,
        |bytes| {
            head.extend(bytes.iter().take(WAL_HEADER_LEN - head.len()));
            out.write_all(bytes).map_err(write_error)
        },
    )?;
    let matches_segment = |header: WalHeader| {
        header.start == segment.start()
            && header.segment_len == segment.size().bytes()
            && header.timeline <= segment.timeline()
    };
    if !WalHeader::decode(&head).is_ok_and(matches_segment) {
        return Err(bad_header(streamed.position()));
    }
    if is_also_stored {
        let name = WalFile::Partial(segment).to_string();
        let mut rest = SkipWriter {
            remaining: streamed.filled(),
            out,
        };
        return journal.write_stored(opener, &name, &mut rest);
    }
    let len = u64::from(segment.size().bytes());
    let mut zeros =
        io::BufReader::with_capacity(PADDING_WRITE_LEN, io::repeat(0).take(len - streamed.filled()));
    io::copy(&mut zeros, out)
        .and_then(|_| out.flush())
        .map_err(write_error)?;
    Ok(len)
}

fn bad_header(position: StreamPosition) -> RestoreError {
    RestoreError::Refused {
        object: format!(
            "streamed WAL at {} on timeline {}",
            Lsn(position.offset),
            position.stream
        ),
        reason: "it does not begin with the header of its segment".into(),
        kind: ErrorKind::Corrupt,
    }
}

/// Passes a stream's bytes up to `end` to `take`, and fails if any are missing.
fn read_exactly(
    opener: &mut BlobOpener,
    streams: &StreamReader,
    mut position: StreamPosition,
    end: u64,
    mut take: impl FnMut(&[u8]) -> Result<()>,
) -> Result<()> {
    let mut records = streams.read(position).until_offset(end);
    while let Some(batch) = records.next_blocking(opener)? {
        for record in batch.records() {
            take(record.bytes)?;
            position.offset += record.bytes.len() as u64;
        }
    }
    if position.offset == end {
        Ok(())
    } else {
        Err(StreamError::NotStored(position).into())
    }
}

fn segment_size_at(
    opener: &mut BlobOpener,
    streams: &StreamReader,
    position: StreamPosition,
) -> Result<SegmentSize> {
    let (mut head, end) = (Vec::new(), position.offset.saturating_add(WAL_HEADER_LEN as u64));
    read_exactly(opener, streams, position, end, |bytes| {
        head.extend_from_slice(bytes);
        Ok(())
    })?;
    let header = WalHeader::decode(&head)
        .ok()
        .filter(|header| header.start.0 == position.offset);
    header
        .and_then(|header| SegmentSize::new(u64::from(header.segment_len)).ok())
        .ok_or_else(|| bad_header(position))
}

/// Discards the first bytes that are written to it.
struct SkipWriter<'s> {
    remaining: u64,
    out: &'s mut dyn Write,
}

impl Write for SkipWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let skipped = bytes
            .len()
            .min(usize::try_from(self.remaining).unwrap_or(usize::MAX));
        self.remaining -= skipped as u64;
        self.out.write_all(&bytes[skipped..])?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}
