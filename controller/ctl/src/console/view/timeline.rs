//! Lays out the timeline chart of a source: its snapshots, archived WAL, recoverable periods, gaps and accidents on one
//! time axis.
//!
//! A snapshot is drawn as a *mark* and a period as a *band*. Positions and widths are percentages of the axis.

use super::{
    chart::{Axis, Tick},
    events::Item,
};
use crate::rows::{JournalFileRow, SnapshotRow};
use holdfast_core::{Result, SnapshotId, UnixMillis, fault::invalid};
use holdfast_driver_postgres::restore::contents;
use serde::Serialize;
use std::collections::BTreeSet;

/// Maximum number of snapshots drawn. The axis begins at the oldest of them.
const MARKS_MAX: usize = 500;
/// A WAL segment's name has this many hexadecimal digits.
const SEGMENT_NAME_LEN: usize = 24;

/// The first and last time of a period.
type Period = (UnixMillis, UnixMillis);

/// The periods that a source's journal covers.
#[derive(Default)]
pub(in crate::console) struct Archive {
    /// The periods of consecutive WAL segments. `None` if the journal holds a stream other than PostgreSQL's WAL.
    pub(in crate::console) wal: Option<Vec<Period>>,
    /// The periods that the stream covers, for source kinds other than PostgreSQL.
    pub(in crate::console) streamed: Vec<Period>,
    pub(in crate::console) gaps: Vec<Period>,
}

#[derive(Serialize)]
pub(in crate::console) struct Timeline {
    ticks: Vec<Tick>,
    now_x: f64,
    marks: Vec<Mark>,
    /// Number of snapshots that are too old to be drawn.
    omitted: usize,
    archived: Vec<Band>,
    recoverable: Vec<Band>,
    gaps: Vec<Band>,
    events: Vec<EventMark>,
}

#[derive(Serialize)]
struct EventMark {
    x: f64,
    at: UnixMillis,
    title: String,
    target: String,
}

#[derive(Serialize)]
struct Mark {
    x: f64,
    id: SnapshotId,
    at: UnixMillis,
    partial: bool,
}

#[derive(Serialize)]
struct Band {
    x: f64,
    width: f64,
    from: UnixMillis,
    to: UnixMillis,
}

impl Timeline {
    /// Lays out the timeline. `snapshots` are ordered newest first. `until` is the latest time to which, according to
    /// the controller, the source can be recovered from its newest complete snapshot.
    pub(in crate::console) fn new<'e>(
        snapshots: &[SnapshotRow],
        archive: &Archive,
        events: impl Iterator<Item = &'e Item>,
        until: Option<UnixMillis>,
        now: UnixMillis,
    ) -> Self {
        let drawn = &snapshots[..snapshots.len().min(MARKS_MAX)];
        let times = || drawn.iter().map(|snapshot| snapshot.finished_millis);
        let first_period = archive.streamed.first().map(|(from, _)| *from);
        let axis = Axis::new(
            times().min().or(first_period).unwrap_or(now),
            times().fold(now, u64::max),
        );
        let band = |(from, to): Period| Band {
            x: axis.x(from),
            // At least 0.3% wide, so that a short period is visible.
            width: (axis.x(to) - axis.x(from)).max(0.3),
            from,
            to,
        };
        // WAL replay covers the period up to `until` from every complete snapshot after which no segment is missing.
        let unbroken_from = archive.wal.iter().flatten().map(|(from, _)| *from).max();
        let mut complete = snapshots.iter().filter(|snapshot| !snapshot.partial);
        let newest = complete.next();
        let oldest =
            complete.rfind(|snapshot| unbroken_from.is_some_and(|from| from <= snapshot.finished_millis));
        let replay_period = match (oldest.or(newest), until) {
            (Some(base), Some(until)) if archive.wal.is_some() && base.finished_millis <= until => {
                Some((base.finished_millis, until))
            }
            _ => None,
        };
        // Periods that end before the start of the axis are omitted.
        let bands = |periods: &[Period]| -> Vec<Band> {
            periods
                .iter()
                .copied()
                .filter(|(_, to)| axis.x(*to) > 0.0)
                .map(band)
                .collect()
        };
        let marks = drawn.iter().rev().map(|snapshot| Mark {
            x: axis.x(snapshot.finished_millis),
            id: snapshot.id,
            at: snapshot.finished_millis,
            partial: snapshot.partial,
        });
        let events = events.map(|event| EventMark {
            x: axis.x(event.at),
            at: event.at,
            title: event
                .lines
                .first()
                .map(|line| line[..2].join(" "))
                .unwrap_or_default(),
            target: event.target.clone(),
        });
        Self {
            events: events.collect(),
            ticks: axis.ticks(),
            now_x: axis.x(now),
            marks: marks.collect(),
            omitted: snapshots.len() - drawn.len(),
            archived: bands(archive.wal.as_deref().unwrap_or_default()),
            recoverable: replay_period
                .map(band)
                .into_iter()
                .chain(bands(&archive.streamed))
                .collect(),
            gaps: bands(&archive.gaps),
        }
    }
}

/// The periods in which consecutive WAL segments were archived. `files` are ordered by name.
pub(in crate::console) fn archived_periods(files: &[JournalFileRow]) -> Result<Vec<Period>> {
    let names = files.iter().map(|file| (file.name.as_str(), file.bytes));
    // Pass no list of deleted segments, so that segments deleted by retention interrupt a period like any other gap.
    let timelines = contents(names, std::iter::empty()).map_err(invalid)?;
    // The segment names at which a period must end: the first of each PostgreSQL timeline and of each gap.
    let mut breaks = BTreeSet::new();
    for timeline in timelines {
        breaks.extend(timeline.ends.map(|(first, _)| first.to_string()));
        breaks.extend(timeline.gaps.iter().map(|(first, _)| first.to_string()));
    }
    let mut periods: Vec<Period> = Vec::new();
    for file in files.iter().filter(|file| file.name.len() == SEGMENT_NAME_LEN) {
        let mut is_after_break = false;
        while breaks.first().is_some_and(|first| *first <= file.name) {
            is_after_break = breaks.pop_first().is_some();
        }
        // `kept_millis` is the time at which the segment was archived.
        match periods.last_mut() {
            Some((_, to)) if !is_after_break => *to = file.kept_millis.max(*to),
            _ => periods.push((file.kept_millis, file.kept_millis)),
        }
    }
    Ok(periods)
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_proto::v1;

    #[test]
    fn a_gap_or_a_new_timeline_ends_a_period() {
        let files = [(1, 1), (1, 2), (1, 4), (1, 5), (2, 6)].map(|(timeline, number)| {
            let file = v1::JournalFile {
                name: format!("{timeline:08X}{number:016X}"),
                len: 16 << 20,
                page: vec![1; 16].into(),
                kept_at: number,
                ..v1::JournalFile::default()
            };
            file.try_into().unwrap()
        });
        assert_eq!(archived_periods(&files).unwrap(), [(1, 2), (4, 5), (6, 6)]);
    }
}
