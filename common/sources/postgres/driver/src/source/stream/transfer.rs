//! Decides which WAL to request from the server. Streaming starts at the journal's end, follows the server's timeline
//! history, and skips WAL that the server has removed.
//!
//! WAL is requested in *legs*, one for each timeline on the way to the server's current position. The ID of the
//! journal's stream is the timeline's number, and an offset in the stream is an LSN.

use super::{
    archiver::archive_from_stream,
    listing::{find_archived, last_archived},
    member::Succession,
    reader::Reader,
    receiver::Receiver,
    store::{Destination, EndReason, Overlap, Progress, WalStore, diverged},
    temporary_slot::TemporarySlot,
    unlogged::UnloggedTables,
    wal_files::WalFiles,
};
use crate::{
    config::ServerSettings,
    source::{
        connection::{ReplicationConnection, failure, unavailable},
        wal::is_spooled,
    },
};
use holdfast_core::{
    ErrorKind, Fault, Result, SourceRef, StreamId, StreamPosition, UnixMillis, limits::JOURNAL_NAMES_ASKED,
};
use holdfast_engine::{
    follow::{FollowerContext, Gap},
    journal::{ArchivedFile, Resume, StreamWriter},
};
use holdfast_postgres::{
    BranchRecord, Lineage, Lsn, Segment, SegmentSize, ServerIdentity, StreamStart, TimelineHistory,
    TimelineId, UNARCHIVED_SEGMENTS_MAX, WalFile, WalWatch, streamed_leg,
};
use parking_lot::Mutex;
use std::{io::Cursor, path::PathBuf, time::Duration};

/// Number of attempts to use a busy slot, and the pause between them.
const SLOT_BUSY_ATTEMPTS: usize = 20;
const SLOT_BUSY_PAUSE: Duration = Duration::from_millis(250);
/// The files with unencrypted WAL that an agent of version 0.4.0 leaves if it is killed.
const LEFTOVER_FILES: [&str; 2] = ["segment", "segment.odd"];

/// A WAL transfer from a primary with a valid slot into an open journal.
pub(super) struct Transfer<'a> {
    pub context: &'a FollowerContext,
    pub settings: &'a ServerSettings,
    pub slot: &'a str,
    pub is_synchronous: bool,
    /// The slot retains the WAL from here on.
    pub slot_start: Lsn,
    /// Set if another connection holds the slot.
    pub temporary_slot: Option<TemporarySlot>,
    pub writer: StreamWriter,
    /// Where the journal ends, or `None` if it has no WAL.
    pub resume: Option<Resume>,
    pub identity: ServerIdentity,
    pub history: TimelineHistory,
    /// The journal's record of its timelines when the transfer began.
    pub lineage: Lineage,
    /// Set if this server has started the journal's generation.
    pub succession: Option<Succession>,
    pub segment_size: SegmentSize,
    /// The server's `pg_wal`, if the agent can see it.
    pub wal_dir: Option<PathBuf>,
    pub watch: &'a Mutex<WalWatch>,
    pub unlogged: &'a UnloggedTables,
    /// Set if the WAL of the current timeline is read from the server's files.
    pub files: Option<WalFiles>,
}

impl Transfer<'_> {
    /// Streams until an error occurs.
    pub async fn run(&self, mut connection: ReplicationConnection) -> Result<()> {
        for name in LEFTOVER_FILES {
            let _ = std::fs::remove_file(self.context.dir.join(name));
        }
        let (mut from, overlap) = self.start_position()?;
        self.check_current_segment(&mut connection).await?;
        self.record_inheritance().await?;
        let discarded = self.discarded_timeline().await?;
        // Without a usable cursor, a rollback within the segment would go unnoticed. A backup does not depend on that WAL.
        if overlap.is_some_and(|overlap| overlap.digest.is_none()) {
            self.context.request_backup();
        }
        let mut progress = Progress {
            overlap,
            confirmed: Lsn::ZERO,
            slot_start: self.slot_start,
            server_end: self.identity.position,
            complete_at: self.resume.as_ref().map(|resume| resume.time),
        };
        let destination = Destination {
            context: self.context,
            writer: &self.writer,
            is_synchronous: self.is_synchronous,
            slot: self.slot,
            temporary_slot: self.temporary_slot.as_ref(),
            wal_dir: self.wal_dir.as_deref(),
            watch: self.watch,
            unlogged: self.unlogged,
        };
        let (mut timeline, mut busy_attempts) = (TimelineId::FIRST, 0);
        loop {
            let leg = streamed_leg(&self.history, from, self.segment_size);
            if leg.timeline != timeline {
                timeline = leg.timeline;
                self.archive_histories(&mut connection, timeline, discarded)
                    .await?;
            }
            tracing::info!(source = %self.context.source, %timeline, %from, "streaming WAL");
            let store = WalStore::new(destination, &mut progress, leg, self.segment_at(from))?;
            let reason = match self.files.as_ref().filter(|_| leg.to.is_none()) {
                Some(files) => {
                    Reader::new(store, files, self.settings, connection)
                        .await
                        .run()
                        .await
                }
                None => Receiver::new(store, connection).run().await,
            };
            match reason? {
                EndReason::ResumeAt(next) => (from, busy_attempts) = (next, 0),
                EndReason::Removed(segment_start) => {
                    from = self.skip_removed(self.segment_at(segment_start)).await?;
                    progress.overlap = None;
                }
                EndReason::SlotBusy if busy_attempts < SLOT_BUSY_ATTEMPTS => {
                    // The refused command has not advanced the slot.
                    progress.slot_start = self.slot_start;
                    busy_attempts += 1;
                    tokio::time::sleep(SLOT_BUSY_PAUSE).await;
                }
                EndReason::SlotBusy => {
                    let message = format!(
                        "another connection uses the slot {}; see pg_replication_slots",
                        self.slot
                    );
                    return Err(unavailable(message));
                }
            }
            connection = self.reconnect(progress.server_end).await?;
        }
    }

    /// Makes the transfer continue without a hole. A journal has no stream if files have replaced all of its records, or
    /// if its WAL was pushed. It then ends with its last segment.
    pub async fn complete_journal(&mut self) -> Result<()> {
        if self.resume.is_some() {
            return self.archive_backlog().await;
        }
        // The server's current segment and its successors may have been pushed just now.
        let current = self.segment_at(self.identity.position);
        let is_earlier = |segment: Segment| segment.timeline() != current.timeline() || segment < current;
        let last = last_archived(self.context, TimelineId::FIRST, self.segment_size, is_earlier).await?;
        self.resume = last.and_then(|(segment, time)| {
            let position = StreamPosition {
                stream: StreamId(segment.timeline().get().into()),
                offset: segment.end()?.0,
            };
            Some(Resume {
                position,
                time,
                has_wrong_date: false,
                cursor: Vec::new(),
            })
        });
        Ok(())
    }

    /// Archives the finished segments that an earlier run has left only in the stream.
    async fn archive_backlog(&self) -> Result<()> {
        let Some(resume) = &self.resume else { return Ok(()) };
        let Some(timeline) = timeline_of(resume.position) else {
            return Ok(());
        };
        let unfinished = self.segment_size.number_at(Lsn(resume.position.offset));
        let numbers = unfinished.saturating_sub(UNARCHIVED_SEGMENTS_MAX)..unfinished;
        let mut segments =
            Vec::from_iter(numbers.filter_map(|number| Segment::new(timeline, number, self.segment_size)));
        let names = Vec::from_iter(segments.iter().copied().map(WalFile::Segment));
        let found = find_archived(self.context, &names).await?;
        segments.retain(|segment| !found.contains_key(&segment.to_string()));
        for segment in segments {
            match archive_from_stream(self.context, &self.writer, segment).await {
                // Damaged data must not stop the protection of all later commits.
                Err(error) if matches!(error.kind, ErrorKind::Corrupt | ErrorKind::NotFound) => {
                    tracing::error!(source = %self.context.source, file = %segment, %error, "cannot read streamed WAL; requesting a backup");
                    self.context.request_backup();
                    self.context.report_gap(Gap {
                        from: self.last_write_before(segment).await?.unwrap_or(resume.time),
                        to: self.context.now(),
                        reason: format!("the streamed WAL of segment {segment} is damaged, so replay cannot pass that segment"),
                    });
                }
                archived => archived?,
            }
        }
        Ok(())
    }

    /// The time of the last write to the segment before `segment`, if that one is archived.
    async fn last_write_before(&self, segment: Segment) -> Result<Option<UnixMillis>> {
        let previous = self.segment_at(Lsn(segment.start().0.saturating_sub(1)));
        let found = find_archived(self.context, &[WalFile::Segment(previous)]).await?;
        Ok(found.into_values().find(|time| *time > 0))
    }

    /// Records what a new generation inherits, and requests its first backup.
    async fn record_inheritance(&self) -> Result<()> {
        let Some(succession) = self.succession.filter(|_| self.lineage.inheritance().is_none()) else {
            return Ok(());
        };
        self.context.request_backup();
        let record = self.record(succession.inheritance.name()).await?;
        self.writer.archive(vec![record]).await
    }

    /// The timeline that was streamed last, if the journal has WAL of it that the server's history does not include.
    async fn discarded_timeline(&self) -> Result<Option<TimelineId>> {
        let server = self.identity;
        let streamed = self.resume.as_ref().map(|resume| resume.position);
        let streamed = streamed.and_then(|position| Some((timeline_of(position)?, Lsn(position.offset))));
        let recorded = self.lineage.newest().map(|(record, _)| record.timeline);
        let last = recorded.max(streamed.map(|(timeline, _)| timeline));
        let Some(last) = last.filter(|last| *last < server.timeline) else {
            return Ok(None);
        };
        // Finished segments replace the stream's records, so the timeline can end with a file.
        let archived = last_archived(self.context, last, self.segment_size, |segment| {
            segment.timeline() == last
        })
        .await?;
        let ends = [
            streamed
                .filter(|(timeline, _)| *timeline == last)
                .map(|(_, end)| end),
            archived.and_then(|(segment, _)| segment.end()),
        ];
        let start = |end| StreamStart::find((last, end), &self.history, server.position, self.segment_size);
        let is_discarded =
            (ends.into_iter().flatten().map(start)).any(|start| matches!(start, StreamStart::Forks(_)));
        Ok(is_discarded.then_some(last))
    }

    /// Returns the start of the first segment to request, and the part of that segment that the journal already has.
    fn start_position(&self) -> Result<(Lsn, Option<Overlap>)> {
        let (source, server) = (&self.context.source, self.identity);
        let Some(resume) = &self.resume else {
            let first = self
                .succession
                .map_or(self.slot_start, |succession| succession.inheritance.fork);
            return Ok((self.segment_at(first).start(), None));
        };
        let timeline = timeline_of(resume.position)
            .ok_or_else(|| failure(ErrorKind::Corrupt, "the journal's stream is not a timeline"))?;
        let end = Lsn(resume.position.offset);
        let is_boundary = self.segment_size.offset_at(end) == 0;
        match StreamStart::find((timeline, end), &self.history, server.position, self.segment_size) {
            // The journal ends at a segment boundary, and the slot is at the same position. That shows that this
            // server sent the last segment, so it is not requested again; the server may have removed it since.
            StreamStart::Continues(_) if is_boundary && self.slot_start == end => Ok((end, None)),
            StreamStart::Continues(from) => {
                // An overlap is needed only if the journal ends inside a segment of the same timeline. A finished
                // segment is compared when it is archived, and on a new timeline the segment is a new file.
                let overlaps = !is_boundary && self.segment_at(from).timeline() == timeline;
                let digest = resume.cursor.as_slice().try_into().ok();
                if is_boundary || overlaps {
                    Ok((from, overlaps.then_some(Overlap { end, digest })))
                } else {
                    Ok((self.with_comparison(from), None))
                }
            }
            // The server may have continued a timeline on which the journal has stopped earlier.
            StreamStart::Forks(from) => {
                let shared = self.lineage.divergence(&self.history).unwrap_or(from);
                Ok((
                    self.with_comparison(self.segment_at(from.min(shared)).start()),
                    None,
                ))
            }
            StreamStart::RolledBack => {
                let detail = format!(
                    "the server's WAL ends at {}, but the journal reaches {end}",
                    server.position
                );
                Err(diverged(source, &detail))
            }
            StreamStart::Superseded => Err(superseded(source, server.timeline)),
        }
    }

    /// Moves the start of a new timeline's transfer back by a segment, which is compared with the journal. That reveals an
    /// ancestor that has the number and the fork of a stored timeline, but other WAL.
    fn with_comparison(&self, from: Lsn) -> Lsn {
        let previous = self.segment_at(Lsn(from.0.saturating_sub(1)));
        match self.lineage.branch(previous.timeline()) {
            Some(_) => previous.start(),
            None => from,
        }
    }

    /// Refuses a server that is still writing a segment which the journal already has in full. Such a server was rolled
    /// back or cloned.
    async fn check_current_segment(&self, connection: &mut ReplicationConnection) -> Result<()> {
        let current = self.segment_at(self.identity.position);
        let is_archived = !find_archived(self.context, &[WalFile::Segment(current)])
            .await?
            .is_empty();
        // Query the position again, because the server may have finished and pushed the segment in the meantime.
        if is_archived && current.holds(connection.identify().await?.position) {
            let detail = format!("the server is still writing {current}, but the journal reaches beyond it");
            return Err(diverged(&self.context.source, &detail));
        }
        Ok(())
    }

    /// Returns the position at which to continue after the server has removed a segment. Reports a gap if the archive
    /// lacks the segment too.
    async fn skip_removed(&self, removed: Segment) -> Result<Lsn> {
        let removed_start = removed.start();
        // Continue at the slot's first segment. If the slot is not past the removed segment, continue at the end of its
        // timeline: a restored server may have no segments of earlier timelines, regardless of the slot's position.
        let slot_segment_start = self.segment_at(self.slot_start).start();
        let next_available = if slot_segment_start > removed_start {
            Some(slot_segment_start)
        } else {
            streamed_leg(&self.history, removed_start, self.segment_size).to
        };
        let Some(next_available) = next_available else {
            return Err(unavailable(format!(
                "the server has no segment {removed}, although the slot retains it"
            )));
        };
        let stored_at = self.resume.as_ref().map(|resume| resume.time);
        let Some(stored_at) = stored_at.or(self.succession.map(|succession| succession.forked_at)) else {
            return Ok(next_available);
        };
        // The journal ends with this segment, which was requested only for comparison. Nothing is missing.
        if let Some(resume) = &self.resume
            && removed.end() == Some(Lsn(resume.position.offset))
            && resume.position.stream.0 == u64::from(removed.timeline().get())
        {
            return Ok(Lsn(resume.position.offset));
        }
        // Check the spool before the journal, because files move from the spool to the journal.
        let is_spooled = is_spooled(
            &self.context.state,
            &self.context.source,
            WalFile::Segment(removed),
        );
        let first_unarchived = self
            .first_unarchived_segment(removed_start, next_available)
            .await?;
        // The archive has the removed segment, so continue at the first segment that it lacks.
        if first_unarchived > removed_start {
            return Ok(first_unarchived);
        }
        if is_spooled {
            return Err(unavailable(format!("waiting for the spool to upload {removed}")));
        }
        self.context.request_backup();
        self.context.report_gap(Gap {
            from: stored_at,
            to: self.context.now(),
            reason: format!(
                "the server removed WAL segment {removed} before it was stored; streaming resumed at {}",
                self.segment_at(next_available)
            ),
        });
        Ok(next_available)
    }

    /// The start of the first segment in `from..to` that is not archived, or `to`.
    async fn first_unarchived_segment(&self, from: Lsn, to: Lsn) -> Result<Lsn> {
        let mut segments = self.segment_size.segments_between(TimelineId::FIRST, from, to);
        loop {
            let batch = segments.by_ref().take(JOURNAL_NAMES_ASKED);
            let batch: Vec<Segment> = batch.map(|segment| self.segment_at(segment.start())).collect();
            if batch.is_empty() {
                return Ok(to);
            }
            let names: Vec<WalFile> = batch.iter().copied().map(WalFile::Segment).collect();
            let found = find_archived(self.context, &names).await?;
            if let Some(missing) = batch
                .iter()
                .find(|segment| !found.contains_key(&segment.to_string()))
            {
                return Ok(missing.start());
            }
        }
    }

    /// Archives the records and history files of a timeline and its ancestors, oldest first. PostgreSQL recovery needs those
    /// files to follow the timeline. The timeline's own file is always submitted, so that a different timeline with the same
    /// number is detected.
    async fn archive_histories(
        &self,
        connection: &mut ReplicationConnection,
        timeline: TimelineId,
        discarded: Option<TimelineId>,
    ) -> Result<()> {
        for record in
            BranchRecord::of(&self.history, discarded).take_while(|record| record.timeline <= timeline)
        {
            let is_recorded = self.lineage.branch(record.timeline).is_some();
            if is_recorded && record.timeline < timeline {
                continue;
            }
            // The history comes first, so that a record is not stored beside another history file of its number.
            match connection.history_file(record.timeline).await {
                Ok(content) => {
                    let file = self
                        .small_file(WalFile::History(record.timeline).to_string(), content)
                        .await?;
                    self.writer.archive(vec![file]).await?;
                }
                Err(error) if error.kind == ErrorKind::NotFound => tracing::warn!(
                    source = %self.context.source, timeline = %record.timeline,
                    "the server has no history file for this timeline; push it if a copy exists"
                ),
                Err(error) => return Err(error),
            }
            if !is_recorded {
                if record.discarded.is_some() {
                    self.context.request_backup();
                }
                self.writer
                    .archive(vec![self.record(record.name()).await?])
                    .await?;
            }
        }
        Ok(())
    }

    /// The file of a record, which contains the name of this member.
    async fn record(&self, name: String) -> Result<ArchivedFile> {
        let member = &self.context.state.membership.name;
        self.small_file(name, format!("{member}\n").into()).await
    }

    async fn small_file(&self, name: String, content: Vec<u8>) -> Result<ArchivedFile> {
        let incoming = self
            .writer
            .incoming_file(&self.context.dir, content.len() as u64)?;
        Ok(ArchivedFile {
            name,
            content: incoming.read_from(Cursor::new(content)).await?,
            written_at: self.context.now(),
            covers: None,
        })
    }

    /// Opens a new connection. Fails if the server's cluster or timeline has changed, or its WAL now ends before
    /// `server_end`.
    async fn reconnect(&self, server_end: Lsn) -> Result<ReplicationConnection> {
        let mut connection = ReplicationConnection::connect(self.settings, self.slot).await?;
        let (current, original) = (connection.identify().await?, self.identity);
        if (current.system_id, current.timeline) != (original.system_id, original.timeline)
            || current.position < server_end
        {
            return Err(unavailable("the server changed between two connections"));
        }
        Ok(connection)
    }

    /// The server's segment that contains `lsn`.
    fn segment_at(&self, lsn: Lsn) -> Segment {
        // Segment boundaries are the same on every timeline, so any timeline serves to find the start.
        let start = self.segment_size.segment_at(TimelineId::FIRST, lsn).start();
        let timeline = streamed_leg(&self.history, start, self.segment_size).timeline;
        self.segment_size.segment_at(timeline, lsn)
    }
}

fn timeline_of(position: StreamPosition) -> Option<TimelineId> {
    TimelineId::new(u32::try_from(position.stream.0).ok()?)
}

/// The error for a former primary.
pub(super) fn superseded(source: &SourceRef, timeline: TimelineId) -> Fault {
    failure(
        ErrorKind::Conflict,
        format!(
            "the server is a primary on timeline {timeline}, but the journal continues on a later one. Stop it if it is a \
             former primary; if it is the correct server, run `holdfastctl journal reset {source}`"
        ),
    )
}
