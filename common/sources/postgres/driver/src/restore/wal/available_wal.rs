//! The WAL segments and timeline histories that are available from the archive and the backup together.
//!
//! A *partial* segment is one whose end is missing. It comes from an archived `.partial` file, from a stream, or from
//! the end of a standby's backup. A *stream* is WAL that an agent received continuously over a replication connection.

use crate::restore::{WalJournal as _, error::PostgresError};
use holdfast_core::limits::PG_HISTORY_MAX;
use holdfast_postgres::{
    ArchivedSegments, Lsn, Segment, SegmentSize, TargetTimeline, TimelineHistory, TimelineId, WalFile,
    WalPlan, partial_end,
};
use holdfast_restore::{BlobOpener, Result, read::journal::Journal};
use std::collections::{BTreeMap, BTreeSet};

/// The available WAL, excluding that of a cluster that is being replaced.
pub(super) struct AvailableWal {
    /// The complete segments.
    pub(super) segments: ArchivedSegments,
    /// The partial segments, each with the position up to which it is known to be valid.
    pub(super) partials: BTreeMap<Segment, Lsn>,
    /// The timeline histories.
    pub(super) histories: BTreeMap<TimelineId, TimelineHistory>,
    /// The entry of `partials` that comes from the backup itself.
    backup_partial: Option<Segment>,
    /// The `partials` that come from a stream.
    streamed_partials: BTreeSet<Segment>,
}

impl AvailableWal {
    /// Collects the archived WAL and the backup's own segments.
    pub(super) fn of(
        opener: &mut BlobOpener,
        journal: &Journal,
        size: SegmentSize,
        backup_segments: &[Segment],
    ) -> Result<Self> {
        let mut segments = ArchivedSegments::new(size);
        let (mut histories, mut partials) = (BTreeMap::new(), BTreeSet::new());
        for segment in backup_segments {
            segments.insert(*segment).map_err(PostgresError::Way)?;
        }
        for name in journal.files().keys() {
            match WalFile::parse(name, size) {
                Ok(WalFile::Segment(segment)) => {
                    segments.insert(segment).map_err(PostgresError::Way)?;
                }
                Ok(WalFile::Partial(segment)) => {
                    partials.insert(segment);
                }
                Ok(WalFile::History(timeline)) => {
                    let bytes = journal.read(opener, name, PG_HISTORY_MAX)?;
                    let history = TimelineHistory::parse(timeline, &bytes).map_err(PostgresError::Way)?;
                    histories.insert(timeline, history);
                }
                // Backup history files are only informational.
                Ok(WalFile::Backup { .. }) | Err(_) => {}
            }
        }

        // Determine how far each partial segment is valid, from its archived file, its stream, or both.
        let (mut partial_ends, mut streamed_partials) = (BTreeMap::new(), BTreeSet::new());
        for segment in partials {
            let streamed_file = journal.streamed_file(&WalFile::Partial(segment).to_string());
            let archived_end = streamed_file
                .is_none_or(|streamed_file| streamed_file.is_also_stored)
                .then(|| partial_end(segment, &histories));
            // A new timeline's stream begins with bytes copied from its parent. Until the stream has passed the fork,
            // the parent's segment has more WAL, so the streamed segment is ignored.
            let history = histories.get(&segment.timeline());
            let fork = history.and_then(|history| Some(history.branches().last()?.left_at));
            let streamed_end = streamed_file
                .map(|streamed_file| streamed_file.streamed.end)
                .filter(|streamed_end| Some(*streamed_end) >= fork);
            if streamed_end.is_some() {
                streamed_partials.insert(segment);
            }
            if let Some(end) = archived_end.max(streamed_end) {
                partial_ends.insert(segment, end);
            }
        }
        Ok(Self {
            partials: partial_ends,
            streamed_partials,
            segments,
            histories,
            backup_partial: None,
        })
    }

    /// The `recovery_target_timeline` that leads a server from the backup's timeline to the timeline `followed`.
    /// It is `latest` only if no history has a higher number.
    pub(super) fn target_timeline(
        &mut self,
        followed: TimelineId,
        backup_timeline: TimelineId,
    ) -> Result<TargetTimeline, PostgresError> {
        if followed > backup_timeline && !self.histories.contains_key(&followed) {
            return Err(PostgresError::NoHistory { timeline: followed });
        }
        // If the backup's timeline has no archived history, an empty one is enough, because replay starts on that
        // timeline.
        self.histories
            .entry(backup_timeline)
            .or_insert(TimelineHistory::root(backup_timeline));
        Ok(if self.histories.keys().any(|other| *other > followed) {
            TargetTimeline::Is(followed)
        } else {
            TargetTimeline::Latest
        })
    }

    /// Whether the archived history that recovery to `target` follows contradicts the backup's history: it uses the
    /// number of the backup's timeline for a different timeline.
    pub(super) fn conflicts_with(&self, backup_history: &TimelineHistory, target: TargetTimeline) -> bool {
        let followed = match target {
            TargetTimeline::Current => self.histories.get(&backup_history.timeline()),
            TargetTimeline::Is(timeline) => self.histories.get(&timeline),
            TargetTimeline::Latest => self.histories.values().next_back(),
        };
        followed.is_some_and(|followed| backup_history.conflicts_with(followed))
    }

    /// Adds the segment in which a standby's backup ends, unless the archive has more of it.
    pub(super) fn add_backup_partial(&mut self, segment: Segment, stop: Lsn) {
        if self.partials.get(&segment).is_none_or(|end| *end < stop) {
            self.partials.insert(segment, stop);
            self.backup_partial = Some(segment);
            self.streamed_partials.remove(&segment);
        }
    }

    /// The end of a partial segment that comes from a stream. `None` for any other segment, or if the complete one is
    /// available.
    pub(super) fn streamed_to(&self, segment: Segment) -> Option<Lsn> {
        if !self.streamed_partials.contains(&segment) || self.has(segment) {
            return None;
        }
        self.partials.get(&segment).copied()
    }

    /// Whether the complete segment is available.
    pub(super) fn has(&self, segment: Segment) -> bool {
        self.segments.contains(segment.timeline(), segment.number())
    }

    /// Whether a partial segment covers the first `len` bytes. `None` asks for the entire segment, which no partial
    /// covers.
    pub(super) fn has_part(&self, segment: Segment, len: Option<u32>) -> bool {
        let needed_end = len.and_then(|len| segment.start().checked_add(u64::from(len)));
        needed_end.is_some_and(|needed| self.partials.get(&segment).is_some_and(|end| *end >= needed))
    }

    /// The names of the archived files that replay needs, and of all timeline histories.
    pub(super) fn files(&self, needed: &BTreeSet<Segment>, plan: &WalPlan, journal: &Journal) -> Vec<String> {
        // Include all histories, even unrelated ones. A promoted server takes the next free timeline number, and must
        // not take one whose WAL is already archived.
        let histories = self.histories.keys().map(|timeline| WalFile::History(*timeline));
        // The partial segment in which replay ends, if any.
        let final_partial = plan.part.map(|part| part.segment);
        let segments = needed.iter().map(|segment| {
            // The record at a target position may end in the next segment. If only a stream has that segment, use its
            // partial file.
            let is_streamed_successor = final_partial.is_none()
                && plan.reaches.is_some_and(|last| last.number() < segment.number())
                && self.streamed_to(*segment).is_some();
            // Otherwise a partial file is used only if replay ends in it and neither the complete segment nor the
            // backup provides it.
            let needs_archived_partial = final_partial == Some(*segment)
                && !self.has(*segment)
                && self.backup_partial != final_partial;
            if is_streamed_successor || needs_archived_partial {
                WalFile::Partial(*segment)
            } else {
                WalFile::Segment(*segment)
            }
        });
        let names = histories.chain(segments).map(|file| file.to_string());
        names.filter(|name| journal.files().contains_key(name)).collect()
    }
}
