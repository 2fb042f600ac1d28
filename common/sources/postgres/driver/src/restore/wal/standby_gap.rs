//! Compares a standby with the archive of its source, to find what its promotion would lose.
//!
//! The *gap* is the archived WAL that the standby has not received. The archive is the source's journal.

use super::source::WalSource;
use crate::restore::{DataDir, WalJournal as _};
use holdfast_core::UnixMillis;
use holdfast_postgres::{Lsn, Segment, SegmentSize, TimelineId, WalFile, WalSurvey};
use holdfast_restore::{BlobOpener, Result, read::journal::Journal};
use std::{collections::BTreeSet, path::PathBuf};

/// Maximum number of a timeline's segments that are searched for a commit, newest first. If none has a commit, the next
/// older segment is assumed to contain one.
const SEARCHED_MAX: usize = 32;

/// How much WAL a standby has.
#[derive(Debug, Clone)]
pub struct StandbyPosition {
    /// Its data directory.
    pub dir: PathBuf,
    /// The size of its WAL segments.
    pub segment_size: SegmentSize,
    /// The end of the WAL that it has received.
    pub received: Lsn,
    /// The time up to which it has replayed all commits, by the primary's clock.
    pub replayed_until: UnixMillis,
}

/// The archived WAL that a standby lacks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StandbyGap {
    /// The time of the last archived commit that the standby has not received.
    pub missing_until: Option<UnixMillis>,
    /// The ID of the timeline that a promotion would begin, if that ID is already in use: another server has archived
    /// a history file for it.
    pub taken_timeline: Option<TimelineId>,
    /// By how many milliseconds the primary's clock was ahead when it last archived.
    pub clock_lead: u64,
}

/// Compares a standby with the archive, reading only the segments that the standby may lack.
pub async fn standby_gap(journal: Journal, standby: StandbyPosition) -> Result<StandbyGap> {
    let journal = journal.with_streamed_segments(standby.segment_size);
    let reader = journal.reader().clone();
    reader
        .blocking(move |opener| compare(opener, &journal, &standby))
        .await
}

fn compare(opener: &mut BlobOpener, journal: &Journal, standby: &StandbyPosition) -> Result<StandbyGap> {
    let names = DataDir::open(&standby.dir)?.wal()?.names("")?;
    let local = WalFileSet::of(names.iter(), standby.segment_size);
    let archived = WalFileSet::of(journal.files().keys(), standby.segment_size);
    // Take the current timeline from the segment names, because the control file has a new timeline only after the next
    // restartpoint.
    let current_timeline = local.timelines().pop_last().unwrap_or(TimelineId::FIRST);
    // The timeline that a promotion would begin. PostgreSQL takes the first number for which it finds no history file.
    let next_timeline = (current_timeline.get()..u32::MAX)
        .filter_map(|number| TimelineId::new(number + 1))
        .find(|timeline| !local.histories.contains(timeline));
    let conflicting_timeline = next_timeline.filter(|timeline| archived.histories.contains(timeline));
    let wal = WalSource {
        journal,
        old_wal: None,
    };
    let mut missing_until = last_commit(opener, wal, &archived, current_timeline, standby.received)?;
    // The standby has no WAL of later timelines, so their commits are missing too if they are newer than its state.
    let later_timelines = archived
        .timelines()
        .into_iter()
        .filter(|timeline| *timeline > current_timeline);
    for timeline in later_timelines {
        let committed_at = last_commit(opener, wal, &archived, timeline, Lsn::ZERO)?;
        missing_until = missing_until.max(committed_at.filter(|at| *at > standby.replayed_until));
    }
    Ok(StandbyGap {
        missing_until,
        taken_timeline: conflicting_timeline,
        // The clock lead is optional, so an unreadable journal page counts as 0 and does not fail the comparison.
        clock_lead: last_archived_file(journal)
            .and_then(|name| journal.clock_lead(name).ok())
            .unwrap_or_default(),
    })
}

/// The name of the file with the latest archiving time (`kept_at`). Segments that were only streamed are ignored.
fn last_archived_file(journal: &Journal) -> Option<&String> {
    let archived_files = journal
        .files()
        .iter()
        .filter(|(name, _)| journal.streamed_file(name).is_none());
    archived_files
        .max_by_key(|(_, file)| file.kept_at)
        .map(|(name, _)| name)
}

/// The time of a timeline's last archived commit that begins at or after `from`.
fn last_commit(
    opener: &mut BlobOpener,
    wal: WalSource<'_>,
    archived: &WalFileSet,
    timeline: TimelineId,
    from: Lsn,
) -> Result<Option<UnixMillis>> {
    let newest_first = archived.segments.iter().rev().copied();
    let mut segments =
        newest_first.filter(|segment| segment.timeline() == timeline && segment.end() > Some(from));
    for searched in segments.by_ref().take(SEARCHED_MAX) {
        let mut survey = WalSurvey::replayed_from(from);
        // Also read the next segment, in which the last record may end.
        for segment in [searched].into_iter().chain(searched.next()) {
            survey.begin(segment);
            match wal.write(opener, segment, &mut survey) {
                // The segment is unreadable, and the standby lacks all of it. Assume that it has commits up to the time
                // when it was archived.
                Err(_) if segment.start() >= from => return Ok(wal.archived_or_modified_at(segment)),
                result => result?,
            }
        }
        if let Some((_, last)) = survey.commits() {
            return Ok(Some(last.at));
        }
    }
    // If the search stopped at its limit, assume that the next older segment has commits until it was archived.
    Ok(segments
        .next()
        .and_then(|segment| wal.archived_or_modified_at(segment)))
}

/// The segments and history files in an archive or in `pg_wal`.
#[derive(Default)]
struct WalFileSet {
    segments: BTreeSet<Segment>,
    histories: BTreeSet<TimelineId>,
}

impl WalFileSet {
    fn of<'n>(names: impl Iterator<Item = &'n String>, size: SegmentSize) -> Self {
        let mut files = Self::default();
        for name in names {
            match WalFile::parse(name, size) {
                Ok(WalFile::Segment(segment) | WalFile::Partial(segment)) => {
                    files.segments.insert(segment);
                }
                Ok(WalFile::History(timeline)) => {
                    files.histories.insert(timeline);
                }
                Ok(WalFile::Backup { .. }) | Err(_) => {}
            }
        }
        files
    }

    /// The timelines that have segments.
    fn timelines(&self) -> BTreeSet<TimelineId> {
        self.segments.iter().map(|segment| segment.timeline()).collect()
    }
}
