//! Summarises a WAL archive by timeline, including its gaps, so that an operator can check that it is complete.

use crate::{
    archive::gaps::{ArchivedSegments, SegmentRun},
    error::PgError,
    segment::{Segment, SegmentSize},
    wal::file_name::WalFile,
};
use holdfast_job::wal::TimelineId;
use std::collections::BTreeMap;

/// The archived files of one timeline.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TimelineContents {
    /// The timeline.
    pub timeline: TimelineId,
    /// The first and the last segment, or `None` if the timeline has no complete segment.
    pub ends: Option<(Segment, Segment)>,
    /// The number of archived segments.
    pub segments: u64,
    /// The first and last segment of each gap.
    pub gaps: Vec<(Segment, Segment)>,
    /// The ranges within `ends` that were deleted because they are no longer needed.
    pub deleted: Vec<(Segment, Segment)>,
    /// Whether the timeline's history file is archived. Timeline 1 has none.
    pub has_history: bool,
    /// The `.partial` segment, if the timeline ended in the middle of a segment.
    pub partial: Option<Segment>,
}

/// Summarises archived files, given by name and length, per timeline. Names that PostgreSQL does not archive are
/// ignored. `deleted` gives the first and last name of each deliberately deleted range, which is not reported as a gap.
pub fn contents<'a>(
    files: impl Iterator<Item = (&'a str, u64)> + Clone,
    deleted: impl Iterator<Item = (&'a str, &'a str)>,
) -> Result<Vec<TimelineContents>, PgError> {
    // All segments of a PostgreSQL cluster have the same size, so any segment's length gives it.
    let size = files.clone().find_map(|(name, len)| {
        let size = SegmentSize::new(len).ok()?;
        Segment::parse(name, size).is_ok().then_some(size)
    });
    let size = size.unwrap_or(SegmentSize::MIN);
    let mut segments = ArchivedSegments::new(size);
    let mut timelines: BTreeMap<TimelineId, TimelineContents> = BTreeMap::new();
    for (name, _) in files {
        let Ok(file) = WalFile::parse(name, size) else {
            continue;
        };
        let timeline = file.timeline();
        let contents = timelines.entry(timeline).or_insert(TimelineContents {
            timeline,
            ends: None,
            segments: 0,
            gaps: Vec::new(),
            deleted: Vec::new(),
            has_history: false,
            partial: None,
        });
        match file {
            WalFile::Segment(segment) => segments.insert(segment)?,
            WalFile::Partial(segment) => contents.partial = Some(segment),
            WalFile::History(_) => contents.has_history = true,
            WalFile::Backup { .. } => {}
        }
    }
    let ends = |run: SegmentRun| {
        let segment = |number| Segment::new(run.timeline, number, size);
        segment(run.first).zip(segment(run.last))
    };
    for run in segments.runs() {
        if let (Some(contents), Some((first, last))) = (timelines.get_mut(&run.timeline), ends(run)) {
            contents.segments += run.last - run.first + 1;
            contents.ends = Some((contents.ends.map_or(first, |(first, _)| first), last));
        }
    }
    let number = |name| {
        Segment::parse(name, size)
            .ok()
            .map(|parsed| (parsed.timeline(), parsed.number()))
    };
    let deleted: BTreeMap<TimelineId, SegmentRun> = deleted
        .filter_map(|(first, last)| {
            let ((timeline, first), (_, last)) = number(first).zip(number(last))?;
            Some((timeline, SegmentRun::new(timeline, first..=last)))
        })
        .collect();
    for gap in segments.gaps() {
        let Some(contents) = timelines.get_mut(&gap.timeline) else {
            continue;
        };
        let [before, within_deleted, after] = split_gap(gap, deleted.get(&gap.timeline));
        contents
            .gaps
            .extend([before, after].into_iter().flatten().filter_map(ends));
        contents.deleted.extend(within_deleted.and_then(ends));
    }
    Ok(timelines.into_values().collect())
}

/// Splits a gap into the parts before, within and after the deleted range.
fn split_gap(gap: SegmentRun, deleted: Option<&SegmentRun>) -> [Option<SegmentRun>; 3] {
    let Some(deleted) = deleted.filter(|run| run.first <= gap.last && gap.first <= run.last) else {
        return [Some(gap), None, None];
    };
    let run = |first, last| (first <= last).then_some(SegmentRun::new(gap.timeline, first..=last));
    let before = deleted.first.checked_sub(1).and_then(|last| run(gap.first, last));
    let within_deleted = run(gap.first.max(deleted.first), gap.last.min(deleted.last));
    let after = deleted.last.checked_add(1).and_then(|first| run(first, gap.last));
    [before, within_deleted, after]
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn summaries(files: &[(&str, u64)]) -> Vec<String> {
        let name = |segment: Segment| segment.to_string();
        let line = |entry: TimelineContents| {
            let ends = entry.ends.map(|(first, last)| (name(first), name(last)));
            let gaps: Vec<_> = entry
                .gaps
                .iter()
                .map(|(first, last)| format!("{first}-{last}"))
                .collect();
            format!(
                "{} {ends:?} {} [{}] {} {:?}",
                entry.timeline.get(),
                entry.segments,
                gaps.join(" "),
                entry.has_history,
                entry.partial.map(name)
            )
        };
        contents(files.iter().copied(), std::iter::empty())
            .unwrap()
            .into_iter()
            .map(line)
            .collect()
    }

    #[test]
    fn gaps_are_named_for_each_timeline() {
        let found = summaries(&[
            ("000000010000000000000003", 16 * MIB),
            ("000000010000000000000001", 16 * MIB),
            ("0000000100000000000000FF", 16 * MIB),
            ("000000010000000100000000.partial", 16 * MIB),
            ("00000002.history", 40),
            ("000000020000000100000000", 16 * MIB),
            ("000000020000000100000001", 16 * MIB),
            ("000000020000000100000001.00000028.backup", 300),
            ("00000003.history", 80),
            ("postgresql.conf", 5),
        ]);
        assert_eq!(
            found,
            [
                "1 Some((\"000000010000000000000001\", \"0000000100000000000000FF\")) 3 \
                 [000000010000000000000002-000000010000000000000002 \
                 000000010000000000000004-0000000100000000000000FE] false Some(\"000000010000000100000000\")",
                "2 Some((\"000000020000000100000000\", \"000000020000000100000001\")) 2 [] true None",
                "3 None 0 [] true None",
            ]
        );
    }

    #[test]
    fn deleted_segments_are_not_reported_as_gaps() {
        let files = ["000000010000000000000003", "00000001000000000000000A"].map(|name| (name, 16 * MIB));
        let gaps_and_deleted = |first, last| {
            let found = contents(files.into_iter(), [(first, last)].into_iter()).unwrap();
            let text = |gaps: &[(Segment, Segment)]| {
                let ends =
                    |(first, last): &(Segment, Segment)| format!("{}-{}", first.number(), last.number());
                gaps.iter().map(ends).collect::<Vec<_>>().join(" ")
            };
            (text(&found[0].gaps), text(&found[0].deleted))
        };
        let names = [
            "000000010000000000000001",
            "000000010000000000000006",
            "00000001000000000000000C",
        ];
        let pair = |gaps: &str, deleted: &str| (gaps.to_owned(), deleted.to_owned());
        assert_eq!(gaps_and_deleted(names[0], names[2]), pair("", "4-9"));
        assert_eq!(gaps_and_deleted(names[0], names[1]), pair("7-9", "4-6"));
        assert_eq!(gaps_and_deleted(names[1], names[1]), pair("4-5 7-9", "6-6"));
        assert_eq!(gaps_and_deleted(names[2], names[2]), pair("4-9", ""));
    }

    #[test]
    fn gap_detection_uses_the_archives_segment_size() {
        // With 64 MiB segments, 3F is the last segment of its 4 GiB range, and 00 of the next range follows it.
        let found = summaries(&[
            ("00000001000000000000003F", 64 * MIB),
            ("000000010000000100000000", 64 * MIB),
        ]);
        assert!(found[0].contains(" 2 [] "), "{found:?}");
        assert_eq!(summaries(&[]), [""; 0]);
    }
}
