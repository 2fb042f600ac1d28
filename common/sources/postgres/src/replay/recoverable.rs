//! Until when a cluster could be recovered now, and why not further: the way from a snapshot to the end of the archived WAL.
//!
//! It needs no keys: only names and times of archived files, and what the server's agent reports.

use crate::{
    lsn::{Lsn, TimelineId},
    segment::{Segment, SegmentSize},
    streaming::streamed::{StreamedWal, segment_size_of},
    wal::history::TimelineHistory,
};
use holdfast_core::UnixMillis;
use std::{collections::BTreeMap, fmt};

/// A server that archives has sent something within this time after a backup.
const FIRST_FILE_MS: u64 = 10 * 60 * 1000;
/// Timelines that went on side by side are reported for at least this long after one of them has ended.
const SPLIT_MS: u64 = 24 * 3600 * 1000;

/// A file of the archive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ArchivedFile {
    /// Its name.
    pub name: String,
    /// Bytes.
    pub len: u64,
    /// When it arrived.
    pub at: UnixMillis,
    /// When its server last wrote to it, if that is known: long before it arrived, after a backlog.
    pub written_at: Option<UnixMillis>,
}

/// The snapshot that a recovery begins with.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BaseBackup {
    /// Name of the first segment that it holds itself.
    pub first: String,
    /// Name of the last one.
    pub last: String,
    /// Where in that one it is consistent; zero where that is not known.
    pub stop: Lsn,
    /// When it was complete.
    pub finished_at: UnixMillis,
}

/// What agents report of the running primary; the default when nothing is known.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServerState {
    /// `archive_mode` is off.
    pub is_archiving_off: bool,
    /// It is not the cluster that the snapshots are of.
    pub is_other_cluster: bool,
    /// The file that it archived last, unless that may wait in a spool.
    pub last_archived: Option<String>,
    /// The last segment in which `wal_level` became minimal.
    pub minimal_in: Option<String>,
    /// Histories of timelines. Without one, a timeline is taken to begin with its first archived segment.
    pub histories: Vec<TimelineHistory>,
}

/// What is known of an archive.
#[derive(Debug, Clone, Default)]
pub struct ArchiveState {
    /// Its files from the backup on at least, in any order.
    pub files: Vec<ArchivedFile>,
    /// When a file last arrived; none when it is empty.
    pub last_at: Option<UnixMillis>,
    /// A file that was refused because its name had another content, and when.
    pub refused: Option<(String, UnixMillis)>,
    /// The server that feeds it.
    pub server: ServerState,
    /// The WAL that was streamed, in range entries and in the tail.
    pub streamed: StreamedWal,
}

/// Why a recovery gets no further.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Limit {
    /// All archived WAL is reached: nothing is wrong.
    EndOfArchive,
    /// The archive is empty.
    NoArchive,
    /// The server archived once, and does no more.
    ArchivingOff,
    /// This segment is not archived, and the server has passed it.
    Gap(Segment),
    /// `wal_level` became minimal in this segment.
    MinimalWal(Segment),
    /// WAL was refused since then.
    Refused(UnixMillis),
    /// The server is another cluster now.
    OtherCluster,
    /// The timeline that is alive begins with this segment, and does not descend from the backup.
    Forked(Segment),
}

impl Limit {
    /// Its name for programs.
    #[must_use]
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
            Self::EndOfArchive => f.write_str("the archived WAL ends there"),
            Self::NoArchive => f.write_str("no WAL is archived"),
            Self::ArchivingOff => f.write_str("the server's archive_mode is off"),
            Self::Gap(segment) => write!(f, "WAL segment {segment} is missing from the archive"),
            Self::MinimalWal(segment) => write!(f, "wal_level was minimal in WAL segment {segment}"),
            Self::Refused(since) => write!(
                f,
                "WAL has been rejected since {}: it conflicts with the archived file of the same name, so the \
                 server was rolled back or a copy of it also archived",
                time(*since)
            ),
            Self::OtherCluster => {
                f.write_str("the server now runs a different cluster from the one that was backed up")
            }
            Self::Forked(segment) => write!(f, "no snapshot leads to timeline {}", segment.timeline()),
        }
    }
}

/// How far a recovery gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Recoverable {
    /// When the last segment that it reaches was last written to, or the backup ended. No later commit comes back.
    pub until: UnixMillis,
    /// Why not further.
    pub limit: Limit,
    /// Two timelines that both got WAL after they had parted, the older one first.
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
            time(self.until),
            self.limit
        )
    }
}

fn time(at: UnixMillis) -> jiff::Timestamp {
    jiff::Timestamp::from_second((at / 1000).cast_signed()).unwrap_or(jiff::Timestamp::MAX)
}

/// Follows the archive from a backup to its end. None when the backup's names are not those of segments.
#[must_use]
pub fn recoverable(backup: &BaseBackup, archive: &ArchiveState, now: UnixMillis) -> Option<Recoverable> {
    let timelines = Timelines::of(archive, backup);
    let parse = |name: &str| Segment::parse(name, timelines.size).ok();
    let (first, last) = (parse(&backup.first)?, parse(&backup.last)?);
    let alive = timelines.alive(last, backup.finished_at);
    let server = &archive.server;
    let on_way = |name: &str| {
        parse(name).filter(|segment| {
            segment.number() >= first.number()
                && timelines.writer(last.timeline(), alive, segment.number()) == segment.timeline()
        })
    };
    let minimal = server.minimal_in.as_deref().and_then(on_way);
    let refused = archive.refused.as_ref();
    let barriers = [
        refused.and_then(|(name, since)| Some((on_way(name)?.number(), Limit::Refused(*since)))),
        minimal.map(|segment| (segment.number(), Limit::MinimalWal(segment))),
        timelines
            .fork_before(last, backup.stop, alive)
            .map(|begin| (0, Limit::Forked(begin))),
    ];
    let barrier = barriers.into_iter().flatten().min_by_key(|(number, _)| *number);
    let passed = server
        .last_archived
        .as_deref()
        .and_then(on_way)
        .map(Segment::number);
    let stream_end = archive.streamed.end(alive);
    let streamed_to = stream_end.and_then(|(end, _)| end.checked_sub(1));
    let end = timelines
        .segments(alive)
        .next_back()
        .map(|(number, _)| number)
        .max(passed)
        .max(streamed_to.map(|last| timelines.size.number_at(last)));

    // A backup is complete only some time after its WAL ends.
    let own = (last.timeline(), last.number());
    let own = (timelines.written.get(&own)).filter(|_| !timelines.unfinished.contains_key(&own));
    let mut until = own.map_or(backup.finished_at, |at| backup.finished_at.min(*at));
    let mut number = last.number() + 1;
    let on_the_way = loop {
        if let Some((_, limit)) = barrier.filter(|(at, _)| *at <= number) {
            break Some(limit);
        }
        if end.is_none_or(|end| end < number) {
            break None;
        }
        let writer = timelines.writer(last.timeline(), alive, number);
        match timelines.written.get(&(writer, number)) {
            Some(at) => until = until.max(*at),
            None => break Segment::new(writer, number, timelines.size).map(Limit::Gap),
        }
        // Later WAL exists, so the rest of this segment is missing.
        if let Some(filled_to) = timelines.unfinished.get(&(writer, number))
            && (Some(number) < end || streamed_to >= Some(*filled_to))
        {
            break Segment::new(writer, number, timelines.size).map(Limit::Gap);
        }
        number += 1;
    };
    // Heartbeats extend the period while the server is idle.
    if let (None, Some((reached, at))) = (on_the_way, stream_end)
        && reached >= backup.stop
    {
        until = until.max(at);
    }
    let is_due = now.saturating_sub(backup.finished_at) > FIRST_FILE_MS;
    // A server whose file is refused sends no later one, whatever backups are taken meanwhile.
    let stuck = refused.filter(|(_, since)| archive.last_at <= Some(*since));
    // A promoted standby whose `archive_command` leads elsewhere: only the server tells of its timeline.
    let unseen =
        server.last_archived.as_deref().and_then(parse).filter(|segment| {
            segment.timeline() > alive && !timelines.periods.contains_key(&segment.timeline())
        });
    let limit = match (on_the_way, stuck) {
        _ if server.is_other_cluster => Limit::OtherCluster,
        _ if archive.last_at.is_none() && (is_due || server.is_archiving_off || on_the_way.is_some()) => {
            Limit::NoArchive
        }
        (_, Some((_, since))) => Limit::Refused(*since),
        (Some(limit), None) => limit,
        (None, None) if server.is_archiving_off => Limit::ArchivingOff,
        (None, None) => unseen.map_or(Limit::EndOfArchive, Limit::Gap),
    };
    let split = timelines.split(backup.finished_at.min(now.saturating_sub(SPLIT_MS)));
    Some(Recoverable { until, limit, split })
}

/// The segments of an archive, finished or streamed.
struct Timelines<'a> {
    size: SegmentSize,
    /// When each arrived, by timeline and number.
    arrivals: BTreeMap<(TimelineId, u64), UnixMillis>,
    /// When each was last written to, at the latest.
    written: BTreeMap<(TimelineId, u64), UnixMillis>,
    /// When the first and the last one of each timeline arrived.
    periods: BTreeMap<TimelineId, (UnixMillis, UnixMillis)>,
    /// Where the streamed bytes of each unfinished segment end.
    unfinished: BTreeMap<(TimelineId, u64), Lsn>,
    histories: &'a [TimelineHistory],
}

impl<'a> Timelines<'a> {
    fn of(archive: &'a ArchiveState, backup: &BaseBackup) -> Self {
        // Streamed positions need the real size, even before a segment is finished.
        let size = segment_size_of(&backup.last, backup.stop).filter(|_| !archive.streamed.is_empty());
        let mut this = Self {
            // Names of every size are read with the smallest.
            size: size.unwrap_or(SegmentSize::MIN),
            unfinished: BTreeMap::new(),
            arrivals: BTreeMap::new(),
            written: BTreeMap::new(),
            periods: BTreeMap::new(),
            histories: &archive.server.histories,
        };
        for file in &archive.files {
            let Ok(segment) = SegmentSize::new(file.len).and_then(|size| Segment::parse(&file.name, size))
            else {
                continue;
            };
            this.size = segment.size();
            this.add(
                segment,
                file.at,
                file.written_at.map_or(file.at, |at| at.min(file.at)),
            );
        }
        for streamed in archive.streamed.segments(this.size) {
            let key = (streamed.segment.timeline(), streamed.segment.number());
            if !this.arrivals.contains_key(&key) {
                this.add(streamed.segment, streamed.complete_at, streamed.complete_at);
                if !streamed.is_whole() {
                    this.unfinished.insert(key, streamed.end);
                }
            }
        }
        this
    }

    fn add(&mut self, segment: Segment, at: UnixMillis, written_at: UnixMillis) {
        let key = (segment.timeline(), segment.number());
        self.arrivals.insert(key, at);
        self.written.insert(key, written_at);
        let period = self.periods.entry(segment.timeline()).or_insert((at, at));
        *period = (period.0.min(at), period.1.max(at));
    }

    fn segments(&self, timeline: TimelineId) -> impl DoubleEndedIterator<Item = (u64, UnixMillis)> {
        let all = self.arrivals.range((timeline, 0)..=(timeline, u64::MAX));
        all.map(|((_, number), at)| (*number, *at))
    }

    fn history(&self, timeline: TimelineId) -> Option<&TimelineHistory> {
        self.histories
            .iter()
            .find(|history| history.timeline() == timeline)
    }

    /// Number of the segment in which a timeline began.
    fn begin(&self, timeline: TimelineId) -> u64 {
        match self
            .history(timeline)
            .and_then(|history| history.branches().last())
        {
            Some(parent) => self.size.number_at(parent.left_at),
            None => self.segments(timeline).next().map_or(0, |(number, _)| number),
        }
    }

    /// When `older` last got a segment from behind the beginning of `newer`.
    fn went_on(&self, older: TimelineId, newer: TimelineId) -> Option<UnixMillis> {
        let (number, at) = self.segments(older).next_back()?;
        (number > self.begin(newer)).then_some(at)
    }

    /// The newest timeline that no older one has outlived.
    fn alive(&self, backup: Segment, finished_at: UnixMillis) -> TimelineId {
        let is_outlived = |newer: TimelineId, last_at: UnixMillis| {
            let mut older = self.periods.range(backup.timeline()..newer);
            (finished_at > last_at && backup.number() > self.begin(newer))
                || older.any(|(older, _)| self.went_on(*older, newer) > Some(last_at))
        };
        let mut newest_first = self.periods.range(backup.timeline()..).rev();
        let alive = newest_first.find(|(timeline, period)| !is_outlived(**timeline, period.1));
        alive.map_or(backup.timeline(), |(timeline, _)| *timeline)
    }

    /// The first segment of `alive`, if the backup is not in its past.
    fn fork_before(&self, backup: Segment, stop: Lsn, alive: TimelineId) -> Option<Segment> {
        let begin = self.begin(alive);
        let descends = match self.history(alive) {
            _ if alive == backup.timeline() => true,
            Some(history) => {
                let left = history.switches().find(|switch| switch.left == backup.timeline());
                left.is_some_and(|switch| switch.at > backup.start() && switch.at >= stop)
            }
            None => begin >= backup.number(),
        };
        Segment::new(alive, begin, self.size).filter(|_| !descends)
    }

    /// The timeline under whose name a recovery from `from` along `alive` reads that segment.
    fn writer(&self, from: TimelineId, alive: TimelineId, number: u64) -> TimelineId {
        if from == alive || number >= self.begin(alive) {
            return alive;
        }
        if let Some(history) = self.history(alive) {
            return history.timeline_at(Lsn((number + 1) * u64::from(self.size.bytes()) - 1));
        }
        let mut between = self
            .periods
            .range(from..alive)
            .rev()
            .map(|(timeline, _)| *timeline);
        between
            .find(|timeline| self.arrivals.contains_key(&(*timeline, number)))
            .unwrap_or(from)
    }

    /// Two timelines that went on side by side, and both got WAL since that time.
    fn split(&self, since: UnixMillis) -> Option<(TimelineId, TimelineId)> {
        let mut recent = self.periods.iter().rev().filter(|(_, period)| period.1 >= since);
        recent.find_map(|(newer, period)| {
            let mut older = self.periods.range(..newer).map(|(older, _)| *older);
            let older = older.rfind(|older| self.went_on(*older, *newer) > Some(period.0.max(since)))?;
            Some((older, *newer))
        })
    }
}

#[cfg(test)]
mod tests;
