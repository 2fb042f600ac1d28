//! Finds and assembles a WAL segment that was streamed but is not finished. Nothing is cached, because the segment may
//! grow at any time.
//!
//! The newest streamed WAL is in the *stream tail*, which the controllers hold. Older streamed WAL is in *range
//! entries*: journal files that each hold a range of the stream.

use crate::restore::WalJournal as _;
use holdfast_core::{ErrorKind, RANGE_ENTRY_PREFIX, Result, SnapshotId, SourceRef, StreamId, fault};
use holdfast_engine::{journal::wire, remote::data_client, state::State};
use holdfast_net::{client::Connection, status::from_status};
use holdfast_postgres::{Lsn, Segment, SegmentSize, StreamedSegment, StreamedWal, TimelineId, WalFile};
use holdfast_proto::v1::{self, BrowseJournalRequest, FindJournalRequest};
use holdfast_restore::{
    ChunkReader, GrpcJournalRoots, GrpcSource, Journal, JournalFile, TailState, read_tail,
};
use std::{collections::BTreeMap, sync::Arc};

/// Maximum number of range entries listed for one timeline; more than a year's worth.
const ENTRIES_MAX: usize = 300_000;

/// The result of looking up a segment that was not archived a moment ago.
pub(super) enum Lookup {
    /// The journal has no part of the segment.
    Absent,
    /// The segment has been finished in the meantime.
    Finished(v1::JournalFile),
    /// The streamed beginning of the segment, and the journal that contains it.
    Streamed(Box<Journal>, StreamedSegment),
}

/// Reads the streamed WAL of one source from the controllers.
pub(crate) struct Streams<'a> {
    pub state: &'a State,
    /// Connections to the controllers; never empty.
    pub connections: Vec<Connection>,
    pub source: &'a SourceRef,
}

impl Streams<'_> {
    /// Looks for a segment in the stream of its timeline.
    ///
    /// # Errors
    /// `Corrupt` if WAL is missing or damaged and the result would end WAL replay early, unless `accept_loss` is set.
    pub(super) async fn find(&self, name: &str, accept_loss: bool) -> Result<Lookup> {
        let Ok(timeline) = Segment::parse(name, SegmentSize::MIN).map(Segment::timeline) else {
            return Ok(Lookup::Absent);
        };
        let journal = self.journal(timeline).await?;
        let (wal, streams) = (journal.streamed_wal(), journal.streams());
        let tail_damage = match streams.tail_state() {
            TailState::Damaged(_) => streams.tail_warning(),
            _ => None,
        };
        // List after reading the stream tail, so that a finished segment whose frames were trimmed is not missed.
        let later_files = self.browse(&name_just_before(name)).await?.files;
        if let Some(finished) = later_files.iter().find(|file| file.name == name) {
            return Ok(Lookup::Finished(finished.clone()));
        }
        if wal.is_empty() && tail_damage.is_none() {
            return Ok(Lookup::Absent);
        }
        let size = match journal.streamed_segment_size(timeline).await? {
            Some(size) => Some(size),
            None => later_files.iter().find_map(segment_of).map(Segment::size),
        };
        let segment = size.and_then(|size| Segment::parse(name, size).ok());
        let streamed = segment.and_then(|segment| wal.segment(segment));
        // Whether a later segment of the same timeline is archived.
        let has_later_segment = |segment: Segment| {
            let mut finished = later_files.iter().filter_map(segment_of);
            finished.any(|other| other.timeline() == timeline && other > segment)
        };
        // An incomplete or missing segment is normal at the end of the WAL. If later WAL exists, it is a gap.
        let problem = match (segment, streamed) {
            (_, Some(streamed)) if streamed.is_whole() => None,
            (_, Some(streamed))
                if stream_continues_past(&wal, timeline, streamed.end)
                    || has_later_segment(streamed.segment) =>
            {
                Some(missing_wal_message(name, streamed.end))
            }
            (Some(segment), None)
                if stream_continues_past(&wal, timeline, segment.start())
                    && self.has_previous_segment(&wal, segment).await? =>
            {
                Some(missing_wal_message(name, segment.start()))
            }
            _ => tail_damage,
        };
        if let Some(problem) = problem
            && !accept_loss
        {
            let message = format!(
                "{problem}. Recover from a later snapshot, or pass --accept-loss to `wal fetch` to end the \
                 recovery there"
            );
            return Err(fault::server(ErrorKind::Corrupt, "fetch WAL", message));
        }
        // A new timeline's stream repeats its parent's bytes. Until it has passed the fork, the parent's segment holds
        // more WAL.
        let fork = journal.timeline_start(timeline).await?;
        Ok(match streamed {
            Some(streamed) if fork.is_none_or(|fork| streamed.end >= fork) => {
                Lookup::Streamed(Box::new(journal), streamed)
            }
            _ => Lookup::Absent,
        })
    }

    /// Whether any WAL was streamed into the journal.
    pub async fn has_streamed_wal(&self) -> Result<bool> {
        let tail = read_tail(self.connection()?, self.source, None).await?;
        Ok(!tail.frames.is_empty() || !self.browse(RANGE_ENTRY_PREFIX).await?.files.is_empty())
    }

    /// Opens a journal that contains the stream tail and one timeline's range entries and history file.
    pub async fn journal(&self, timeline: TimelineId) -> Result<Journal> {
        let tail = read_tail(self.connection()?, self.source, None).await?;
        let mut listed = self.range_entries(timeline).await?;
        if timeline != TimelineId::FIRST {
            listed.extend(self.find_file(WalFile::History(timeline)).await?);
        }
        let mut files = BTreeMap::new();
        for file in listed {
            let page = SnapshotId::try_from(&file.page[..]).map_err(fault::invalid)?;
            let journal_file = JournalFile {
                len: file.len,
                page,
                kept_at: file.kept_at,
            };
            files.insert(file.name, journal_file);
        }
        let keys = &self.state.keys_for(self.source);
        let blobs = GrpcSource::new(self.connections.clone(), keys.vault())?;
        let roots = GrpcJournalRoots::new(self.connection()?, Arc::clone(keys));
        let reader = ChunkReader::new(Arc::new(blobs), Arc::clone(keys));
        Ok(Journal::new(self.source.clone(), files, Arc::new(roots), reader).with_tail(Arc::new(tail), None))
    }

    /// Lists the range entries of a timeline.
    async fn range_entries(&self, timeline: TimelineId) -> Result<Vec<v1::JournalFile>> {
        let prefix = entry_prefix(StreamId(u64::from(timeline.get())));
        let (mut listed, mut after) = (Vec::new(), prefix.clone());
        loop {
            let listing = self.browse(&after).await?;
            let last = listing.files.last().map(|file| file.name.clone());
            listed.extend(
                listing
                    .files
                    .into_iter()
                    .filter(|file| file.name.starts_with(&prefix)),
            );
            match last.filter(|last| listing.more && last.starts_with(&prefix)) {
                Some(last) if listed.len() <= ENTRIES_MAX => after = last,
                Some(_) => {
                    return Err(fault::invalid(format!(
                        "timeline {timeline} of {} has more than {ENTRIES_MAX} range entries; set `keep` in its policy",
                        self.source
                    )));
                }
                None => return Ok(listed),
            }
        }
    }

    /// Whether the journal has the segment before `segment`. If it has not, `segment` is older than the journal and is
    /// part of a backup, so its absence is not a gap.
    async fn has_previous_segment(&self, wal: &StreamedWal, segment: Segment) -> Result<bool> {
        let Some(previous) = segment.size().segment_before(segment.timeline(), segment.start()) else {
            return Ok(false);
        };
        Ok(wal.segment(previous).is_some() || self.find_file(WalFile::Segment(previous)).await?.is_some())
    }

    async fn find_file(&self, name: WalFile) -> Result<Option<v1::JournalFile>> {
        let request = FindJournalRequest {
            source: Some(wire(self.source)),
            names: vec![name.to_string()],
            with_tails: false,
        };
        let response = data_client(self.connection()?).find_journal(request).await;
        Ok(response.map_err(from_status)?.into_inner().files.pop())
    }

    async fn browse(&self, after: &str) -> Result<v1::BrowseJournalResponse> {
        let request = BrowseJournalRequest {
            source: Some(wire(self.source)),
            after: after.to_owned(),
            generation: None,
        };
        let response = data_client(self.connection()?).browse_journal(request).await;
        Ok(response.map_err(from_status)?.into_inner())
    }

    fn connection(&self) -> Result<Connection> {
        let first = self.connections.first().cloned();
        first.ok_or_else(|| fault::internal("not connected"))
    }
}

/// Whether a timeline's stream is known to continue beyond a position.
fn stream_continues_past(wal: &StreamedWal, timeline: TimelineId, position: Lsn) -> bool {
    wal.end(timeline).is_some_and(|(end, _)| end > position)
}

fn missing_wal_message(name: &str, from: Lsn) -> String {
    format!("WAL from {from} in segment {name} is missing from the journal, although later WAL is stored")
}

/// Returns a name that sorts just before the segment `name`, so that a listing after it begins with that segment. The
/// last character is decremented, and `~` sorts after any suffix such as `.partial`.
fn name_just_before(name: &str) -> String {
    let mut before = name.to_owned();
    let last = before
        .pop()
        .and_then(|last| char::from_u32(u32::from(last).checked_sub(1)?));
    before.extend(last);
    before.push('~');
    before
}

/// The name prefix of a stream's range entries.
fn entry_prefix(stream: StreamId) -> String {
    format!("{RANGE_ENTRY_PREFIX}{:016x}.", stream.0)
}

fn segment_of(file: &v1::JournalFile) -> Option<Segment> {
    Segment::parse(&file.name, SegmentSize::new(file.len).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listings_begin_with_the_requested_names() {
        for (before, name) in [
            ("000000010000000000000009.partial", "00000001000000000000000A"),
            ("00000001000000000000000F.partial", "000000010000000000000010"),
        ] {
            let after = name_just_before(name);
            assert!(before < after.as_str() && after.as_str() < name, "{after}");
        }
        let range = holdfast_core::StreamRange {
            stream: StreamId(26),
            start: 1,
            end: 2,
            last_time: 3,
        };
        assert!(range.entry_name().starts_with(&entry_prefix(range.stream)));
    }
}
