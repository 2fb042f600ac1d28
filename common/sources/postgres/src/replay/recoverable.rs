//! Computes the latest time to which a PostgreSQL cluster can be recovered, and what limits it, by following the
//! archived WAL from a snapshot.
//!
//! No encryption keys are needed, only the names and times of archived files and the state that the server's agent
//! reports.
//!
//! The *live timeline* is the one that the server is currently writing. The *replay path* is the sequence of segments
//! that leads from the snapshot's backup to the end of the live timeline.

use crate::{
    replay::lineage::Lineage,
    segment::{Segment, SegmentSize},
    streaming::streamed::{StreamedWal, segment_size_of},
    wal::history::TimelineHistory,
};
use holdfast_core::UnixMillis;
use holdfast_job::wal::{Lsn, TimelineId};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

/// A server with working archiving sends its first file within this time after a backup.
const FIRST_FILE_TIMEOUT_MS: u64 = 10 * 60 * 1000;
/// Concurrent timelines are reported for at least this long after one of them has ended.
const SPLIT_REPORT_MS: u64 = 24 * 3600 * 1000;

/// A file in the WAL archive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ArchivedFile {
    /// The file name.
    pub name: String,
    /// The size in bytes.
    pub len: u64,
    /// When the file arrived in the archive.
    pub at: UnixMillis,
    /// When the server last wrote to the file, if known. After a backlog this is long before its arrival.
    pub written_at: Option<UnixMillis>,
}

/// The snapshot from which WAL replay starts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BaseBackup {
    /// Name of the first WAL segment contained in the snapshot.
    pub first: String,
    /// Name of the last WAL segment contained in the snapshot.
    pub last: String,
    /// The position in the last segment at which the backup is consistent, or zero if unknown.
    pub stop: Lsn,
    /// When the backup finished.
    pub finished_at: UnixMillis,
}

/// The state of the running primary, as reported by agents. The default means that nothing is known.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServerState {
    /// Whether `archive_mode` is off.
    pub is_archiving_off: bool,
    /// Whether the server runs a different PostgreSQL cluster from the one in the snapshots.
    pub is_other_cluster: bool,
    /// The last file that the server archived, or `None` if that file may still be in a spool.
    pub last_archived: Option<String>,
    /// The last segment in which `wal_level` became minimal.
    pub minimal_in: Option<String>,
    /// Timeline histories. A timeline without one is assumed to begin at its first archived segment.
    pub histories: Vec<TimelineHistory>,
}

/// The state of a WAL archive.
#[derive(Debug, Clone, Default)]
pub struct ArchiveState {
    /// The archived files, in any order. Includes at least all files since the backup.
    pub files: Vec<ArchivedFile>,
    /// When the last file arrived, or `None` if the archive is empty.
    pub last_at: Option<UnixMillis>,
    /// The name of a file that was rejected because it conflicts with an archived file, and the time of the rejection.
    pub refused: Option<(String, UnixMillis)>,
    /// The server that writes to the archive.
    pub server: ServerState,
    /// The streamed WAL, in range entries and in the stream tail.
    pub streamed: StreamedWal,
    /// The record of the streamed timelines.
    pub lineage: Lineage,
}

/// The reason why WAL replay cannot go further.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Limit {
    /// All archived WAL can be replayed. This is the healthy state.
    EndOfArchive,
    /// The archive is empty.
    NoArchive,
    /// The server used to archive WAL but has stopped.
    ArchivingOff,
    /// This segment is missing from the archive although the server has moved past it.
    Gap(Segment),
    /// `wal_level` became minimal in this segment.
    MinimalWal(Segment),
    /// WAL has been rejected since this time.
    Refused(UnixMillis),
    /// The server now runs a different cluster.
    OtherCluster,
    /// The live timeline begins at this segment and does not descend from the backup.
    Forked(Segment),
}

impl Limit {
    /// Returns the machine-readable name.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::EndOfArchive => "end-of-archive",
            Self::NoArchive => "no-archive",
            Self::ArchivingOff => "archiving-off",
            Self::Gap(_) => "gap",
            Self::MinimalWal(_) => "minimal-wal",
            Self::Refused(_) => "refused",
            Self::OtherCluster => "other-cluster",
            Self::Forked(_) => "forked",
        }
    }
}

impl fmt::Display for Limit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::EndOfArchive => f.write_str("no later WAL has been stored yet"),
            Self::NoArchive => f.write_str("no WAL is archived"),
            Self::ArchivingOff => f.write_str("the server's archive_mode is off"),
            Self::Gap(segment) => write!(f, "WAL segment {segment} is missing from the archive"),
            Self::MinimalWal(segment) => write!(f, "wal_level was minimal in WAL segment {segment}"),
            Self::Refused(since) => write!(
                f,
                "WAL has been rejected since {}: it conflicts with the archived file of the same name, so the \
                 server was rolled back or a copy of it also archived",
                to_timestamp(*since)
            ),
            Self::OtherCluster => {
                f.write_str("the server now runs a different cluster from the one that was backed up")
            }
            Self::Forked(segment) => write!(f, "no snapshot leads to timeline {}", segment.timeline()),
        }
    }
}

/// How far a PostgreSQL cluster can be recovered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Recoverable {
    /// When the last reachable segment was last written, or else when the backup ended. Later commits cannot be
    /// recovered.
    pub until: UnixMillis,
    /// Why recovery cannot go further.
    pub limit: Limit,
    /// The timeline that it follows.
    pub timeline: TimelineId,
    /// Two timelines that both received WAL after they diverged, the older one first.
    pub split: Option<(TimelineId, TimelineId)>,
}

impl fmt::Display for Recoverable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let only = if self.limit == Limit::EndOfArchive {
            ""
        } else {
            "only "
        };
        write!(
            f,
            "recoverable {only}until {}, because {}",
            to_timestamp(self.until),
            self.limit
        )
    }
}

fn to_timestamp(at: UnixMillis) -> jiff::Timestamp {
    jiff::Timestamp::from_second((at / 1000).cast_signed()).unwrap_or(jiff::Timestamp::MAX)
}

/// Follows the archive from `backup` to its end. Returns `None` if the backup's segment names are invalid.
pub fn recoverable(backup: &BaseBackup, archive: &ArchiveState, now: UnixMillis) -> Option<Recoverable> {
    let timelines = Timelines::new(archive, backup);
    let parse = |name: &str| Segment::parse(name, timelines.size).ok();
    let (backup_first, backup_last) = (parse(&backup.first)?, parse(&backup.last)?);
    let recorded = archive.lineage.branches().map(|(record, _)| record.timeline);
    let known = timelines.arrival_periods.keys().copied().chain(recorded);
    let known = BTreeSet::from_iter(known.chain([backup_last.timeline()]));
    let live = (archive.lineage.surviving(known.into_iter(), |_| false))
        .unwrap_or_else(|| timelines.live_timeline(backup_last, backup.finished_at));
    let server = &archive.server;
    // Parses a segment name, but only if replay from the backup along the live timeline reads that segment.
    let parse_on_path = |name: &str| {
        parse(name).filter(|segment| {
            segment.number() >= backup_first.number()
                && timelines.timeline_for_segment(backup_last.timeline(), live, segment.number())
                    == segment.timeline()
        })
    };

    // Step 1: find the first barrier on the replay path.
    let minimal_wal_segment = server.minimal_in.as_deref().and_then(parse_on_path);
    let refused = archive.refused.as_ref();
    // A barrier is the number of a segment that replay cannot enter even if it is archived, with the reason. A fork
    // before the end of the backup blocks every segment, so it gets number 0.
    let barriers = [
        refused.and_then(|(name, since)| Some((parse_on_path(name)?.number(), Limit::Refused(*since)))),
        minimal_wal_segment.map(|segment| (segment.number(), Limit::MinimalWal(segment))),
        timelines
            .fork_before(backup_last, backup.stop, live)
            .map(|segment| (0, Limit::Forked(segment))),
    ];
    let barrier = barriers.into_iter().flatten().min_by_key(|(number, _)| *number);

    // Step 2: find the highest segment number that is known to exist, from the archive, the server's report or the
    // stream.
    let last_archived = server
        .last_archived
        .as_deref()
        .and_then(parse_on_path)
        .map(Segment::number);
    let stream_end = archive.streamed.end(live);
    let last_streamed_byte = stream_end.and_then(|(end, _)| end.checked_sub(1));
    let last_known_number = timelines
        .segments(live)
        .next_back()
        .map(|(number, _)| number)
        .max(last_archived)
        .max(last_streamed_byte.map(|lsn| timelines.size.number_at(lsn)));

    // Step 3: follow the segments after the backup, and advance `until` with each one.
    let mut until = timelines.backup_end_time(backup_last, backup.finished_at);
    let mut number = backup_last.number() + 1;
    // `path_limit` is `None` if replay reaches the end of the known WAL.
    let path_limit = loop {
        if let Some((_, limit)) = barrier.filter(|(barrier_number, _)| *barrier_number <= number) {
            break Some(limit);
        }
        if last_known_number.is_none_or(|last_known| last_known < number) {
            break None;
        }
        let timeline = timelines.timeline_for_segment(backup_last.timeline(), live, number);
        match timelines.written.get(&(timeline, number)) {
            Some(written_at) => until = until.max(*written_at),
            None => break Segment::new(timeline, number, timelines.size).map(Limit::Gap),
        }
        // Only the first part of this segment was streamed. If later WAL exists, the rest of the segment is missing.
        if let Some(filled_to) = timelines.unfinished.get(&(timeline, number))
            && (Some(number) < last_known_number || last_streamed_byte >= Some(*filled_to))
        {
            break Segment::new(timeline, number, timelines.size).map(Limit::Gap);
        }
        number += 1;
    };
    // While the server is idle, the stream's heartbeats advance the recoverable time.
    if let (None, Some((end, heartbeat_at))) = (path_limit, stream_end)
        && end >= backup.stop
    {
        until = until.max(heartbeat_at);
    }

    // Step 4: choose the limit to report.
    let is_first_file_overdue = now.saturating_sub(backup.finished_at) > FIRST_FILE_TIMEOUT_MS;
    // A server whose file is rejected sends no later files, even if new backups are taken. A rejection therefore still
    // blocks the archive unless a file has arrived since.
    let blocking_rejection = refused.filter(|(_, since)| archive.last_at <= Some(*since));
    // A promoted standby whose `archive_command` points elsewhere sends no files, so its timeline is known only from
    // the server's report.
    let unknown_timeline_segment = server.last_archived.as_deref().and_then(parse).filter(|segment| {
        segment.timeline() > live && !timelines.arrival_periods.contains_key(&segment.timeline())
    });
    // If several limits apply, the first arm takes precedence.
    let limit = match (path_limit, blocking_rejection) {
        _ if server.is_other_cluster => Limit::OtherCluster,
        _ if archive.last_at.is_none()
            && (is_first_file_overdue || server.is_archiving_off || path_limit.is_some()) =>
        {
            Limit::NoArchive
        }
        (_, Some((_, since))) => Limit::Refused(*since),
        (Some(limit), None) => limit,
        (None, None) if server.is_archiving_off => Limit::ArchivingOff,
        (None, None) => unknown_timeline_segment.map_or(Limit::EndOfArchive, Limit::Gap),
    };
    let split = timelines.find_concurrent(backup.finished_at.min(now.saturating_sub(SPLIT_REPORT_MS)));
    Some(Recoverable {
        until,
        limit,
        timeline: live,
        split,
    })
}

/// When the first and the last segment of a timeline arrived.
struct ArrivalPeriod {
    first: UnixMillis,
    last: UnixMillis,
}

/// The finished and streamed segments of an archive, by timeline.
struct Timelines {
    size: SegmentSize,
    /// When each segment arrived, by timeline and segment number.
    arrivals: BTreeMap<(TimelineId, u64), UnixMillis>,
    /// An upper bound for when each segment was last written.
    written: BTreeMap<(TimelineId, u64), UnixMillis>,
    arrival_periods: BTreeMap<TimelineId, ArrivalPeriod>,
    /// Where the streamed bytes of each unfinished segment end.
    unfinished: BTreeMap<(TimelineId, u64), Lsn>,
    /// The recorded histories, followed by the reported ones.
    histories: Vec<TimelineHistory>,
}

impl Timelines {
    fn new(archive: &ArchiveState, backup: &BaseBackup) -> Self {
        // Streamed positions can be mapped to segments only with the real segment size. Derive it from the backup,
        // because no finished segment may be archived yet.
        let size = if archive.streamed.is_empty() {
            None
        } else {
            segment_size_of(&backup.last, backup.stop)
        };
        let mut timelines = Self {
            // The smallest size can parse the segment names of every size.
            size: size.unwrap_or(SegmentSize::MIN),
            unfinished: BTreeMap::new(),
            arrivals: BTreeMap::new(),
            written: BTreeMap::new(),
            arrival_periods: BTreeMap::new(),
            histories: (archive.lineage.branches())
                .filter_map(|(record, _)| archive.lineage.history(record.timeline))
                .chain(archive.server.histories.iter().cloned())
                .collect(),
        };
        for file in &archive.files {
            let Ok(segment) = SegmentSize::new(file.len).and_then(|size| Segment::parse(&file.name, size))
            else {
                continue;
            };
            timelines.size = segment.size();
            timelines.add(
                segment,
                file.at,
                file.written_at.map_or(file.at, |at| at.min(file.at)),
            );
        }
        for streamed in archive.streamed.segments(timelines.size) {
            let key = (streamed.segment.timeline(), streamed.segment.number());
            if !timelines.arrivals.contains_key(&key) {
                timelines.add(streamed.segment, streamed.complete_at, streamed.complete_at);
                if !streamed.is_whole() {
                    timelines.unfinished.insert(key, streamed.end);
                }
            }
        }
        timelines
    }

    fn add(&mut self, segment: Segment, at: UnixMillis, written_at: UnixMillis) {
        let key = (segment.timeline(), segment.number());
        self.arrivals.insert(key, at);
        self.written.insert(key, written_at);
        let period = self
            .arrival_periods
            .entry(segment.timeline())
            .or_insert(ArrivalPeriod { first: at, last: at });
        period.first = period.first.min(at);
        period.last = period.last.max(at);
    }

    /// Returns the time up to which a backup alone recovers. A backup finishes some time after its WAL ends, so this is
    /// the time at which its last segment was written, if that segment is complete and the time is earlier.
    fn backup_end_time(&self, backup_last: Segment, finished_at: UnixMillis) -> UnixMillis {
        let key = (backup_last.timeline(), backup_last.number());
        match self.written.get(&key) {
            Some(written_at) if !self.unfinished.contains_key(&key) => finished_at.min(*written_at),
            _ => finished_at,
        }
    }

    /// Returns the number and arrival time of each segment of `timeline`, in ascending order.
    fn segments(&self, timeline: TimelineId) -> impl DoubleEndedIterator<Item = (u64, UnixMillis)> {
        let all = self.arrivals.range((timeline, 0)..=(timeline, u64::MAX));
        all.map(|((_, number), at)| (*number, *at))
    }

    fn history(&self, timeline: TimelineId) -> Option<&TimelineHistory> {
        self.histories
            .iter()
            .find(|history| history.timeline() == timeline)
    }

    /// Returns the number of the segment in which `timeline` began.
    fn start_segment(&self, timeline: TimelineId) -> u64 {
        match self
            .history(timeline)
            .and_then(|history| history.branches().last())
        {
            Some(parent) => self.size.number_at(parent.left_at),
            None => self.segments(timeline).next().map_or(0, |(number, _)| number),
        }
    }

    /// Returns when the last segment of `older` arrived, if that segment comes after the start of `newer`.
    fn last_arrival_after_fork(&self, older: TimelineId, newer: TimelineId) -> Option<UnixMillis> {
        let (number, at) = self.segments(older).next_back()?;
        (number > self.start_segment(newer)).then_some(at)
    }

    /// For pushed WAL, returns the newest timeline that no older one has outlived. A timeline is outlived if, after its last segment
    /// arrived, an older timeline archived WAL or finished the backup beyond the fork. `backup` is the backup's last
    /// segment.
    fn live_timeline(&self, backup: Segment, finished_at: UnixMillis) -> TimelineId {
        let is_outlived = |newer: TimelineId, last_at: UnixMillis| {
            let mut older = self.arrival_periods.range(backup.timeline()..newer);
            (finished_at > last_at && backup.number() > self.start_segment(newer))
                || older.any(|(older, _)| self.last_arrival_after_fork(*older, newer) > Some(last_at))
        };
        let mut newest_first = self.arrival_periods.range(backup.timeline()..).rev();
        let live = newest_first.find(|(timeline, period)| !is_outlived(**timeline, period.last));
        live.map_or(backup.timeline(), |(timeline, _)| *timeline)
    }

    /// Returns the first segment of the `live` timeline, if that timeline does not descend from the backup. `backup` is
    /// the backup's last segment, and `stop` its end position.
    fn fork_before(&self, backup: Segment, stop: Lsn, live: TimelineId) -> Option<Segment> {
        let first_number = self.start_segment(live);
        let descends = match self.history(live) {
            _ if live == backup.timeline() => true,
            Some(history) => {
                let left = history.switches().find(|switch| switch.left == backup.timeline());
                left.is_some_and(|switch| switch.at > backup.start() && switch.at >= stop)
            }
            None => first_number >= backup.number(),
        };
        if descends {
            return None;
        }
        Segment::new(live, first_number, self.size)
    }

    /// Returns the timeline from which segment `number` is read when recovering from `from` along `live`.
    fn timeline_for_segment(&self, from: TimelineId, live: TimelineId, number: u64) -> TimelineId {
        if from == live || number >= self.start_segment(live) {
            return live;
        }
        if let Some(history) = self.history(live) {
            // A segment is read from the timeline that contains its last byte.
            return history.timeline_at(Lsn((number + 1) * u64::from(self.size.bytes()) - 1));
        }
        // Without a history, use the newest earlier timeline that has the segment.
        let mut between = self
            .arrival_periods
            .range(from..live)
            .rev()
            .map(|(timeline, _)| *timeline);
        between
            .find(|timeline| self.arrivals.contains_key(&(*timeline, number)))
            .unwrap_or(from)
    }

    /// Returns two timelines that ran concurrently and both received WAL after `since`.
    fn find_concurrent(&self, since: UnixMillis) -> Option<(TimelineId, TimelineId)> {
        let mut recent = self
            .arrival_periods
            .iter()
            .rev()
            .filter(|(_, period)| period.last >= since);
        recent.find_map(|(newer, period)| {
            let mut older = self.arrival_periods.range(..newer).map(|(older, _)| *older);
            let older = older.rfind(|older| {
                self.last_arrival_after_fork(*older, *newer) > Some(period.first.max(since))
            })?;
            Some((older, *newer))
        })
    }
}

#[cfg(test)]
mod tests;
