//! Retention of archived PostgreSQL WAL: which files have expired, and which base backups the recovery window needs.
//!
//! The *recovery window* is the period within which a policy guarantees point-in-time recovery. A WAL segment's name
//! consists of a timeline ID and a *position*. Both are fixed-width hexadecimal, so they are compared as strings.

mod ranges;

use super::{RetentionDecision, age, deletion_suspension, is_base, is_usable, journal_snapshots};
use crate::{
    anomalies::holds_journal,
    catalog::{
        Queries,
        apply::GC_BATCH,
        model::{JournalFile, Now, Snapshot, Source, segment_of},
        paged,
    },
    error::Result,
    policies::CompiledPolicy,
};
use holdfast_core::Generation;
use std::{cmp::Ordering, collections::BTreeMap};

/// WAL received within this time is always retained, because a running backup may need it.
const RECENT_MS: u64 = 2 * 24 * 3600 * 1000;
/// WAL is retained this much longer than the policy specifies. A restore reads WAL last, and may target the oldest time
/// in the window.
const RESTORE_MARGIN_MS: u64 = 2 * 24 * 3600 * 1000;
/// How long, beyond the window, a timeline may receive no WAL and still count as the production timeline. Longer than a
/// quiet weekend.
const TIMELINE_IDLE_MAX_MS: u64 = 3 * 24 * 3600 * 1000;
/// Offset of the position in a segment name, after the timeline ID. Positions continue from one timeline to the next.
const POSITION_OFFSET: usize = 8;

/// A batch of journal files to delete, small enough for one Raft log entry.
pub struct JournalExpiry {
    /// The generation of the journal that contains the files.
    pub generation: Generation,
    pub files: Vec<String>,
    /// Hash of the catalog state that the batch is based on; see `Queries::history_hash`.
    pub history: [u8; 32],
}

/// Returns the next batch of WAL files to delete; `None` while all must be retained.
pub fn expired_wal(
    view: &impl Queries,
    source: &Source,
    policy: &CompiledPolicy,
    now: Now,
) -> Result<Option<JournalExpiry>> {
    let Some(mut expiry) = unneeded_wal(view, source, policy, now, GC_BATCH)? else {
        return Ok(None);
    };
    // With no expired files left, delete streamed WAL that an archived segment has replaced.
    if expiry.files.is_empty() && expiry.generation == source.generation() {
        let size = ranges::segment_size(view, source)?;
        expiry.files = ranges::superseded(view, source, size, now, GC_BATCH)?;
    }
    Ok(Some(expiry))
}

/// Returns up to `max` files of one journal generation that the policy does not retain; `None` while all must be
/// retained.
pub(super) fn unneeded_wal(
    view: &impl Queries,
    source: &Source,
    policy: &CompiledPolicy,
    now: Now,
    max: usize,
) -> Result<Option<JournalExpiry>> {
    let name = &source.source;
    if source.journal.is_none() || source.open_session.is_some() || policy.policy.keep.is_none() {
        return Ok(None);
    }
    let history = view.history_hash(name)?;
    let mut snapshots = journal_snapshots(view, name)?;
    if deletion_suspension(view, &snapshots)?.is_some() || holds_journal(view, name)? {
        return Ok(None);
    }
    let window = policy.recovery_window_ms()?;
    let recent_ms = window.map_or(RECENT_MS, |window| {
        window.saturating_add(RESTORE_MARGIN_MS).max(RECENT_MS)
    });
    let is_recent = |at: u64| now.date.saturating_sub(at) < recent_ms;
    // Journals from before a reset expire as a whole.
    for closed in view.closed_journals(name)? {
        let generation = closed.journal.generation();
        if !is_recent(closed.closed_at)
            && !is_closed_journal_needed(generation, &snapshots, window.unwrap_or(u64::MAX))
        {
            let files = paged(|after, limit| view.journal_files(name, generation, after, limit)).take(max);
            let files = files
                .map(|file| file.map(|file| file.name))
                .collect::<Result<_>>()?;
            return Ok(Some(JournalExpiry {
                generation,
                files,
                history,
            }));
        }
    }

    // In the current journal, a file expires if it is neither recent nor needed.
    let generation = source.generation();
    snapshots.retain(|snapshot| Generation::of_snapshot(snapshot.sequence) == generation);
    let timelines = archived_timelines(view, source, is_recent)?;
    let needed = NeededWal::of(&snapshots, window.unwrap_or(u64::MAX), &timelines);
    // The WAL of a deleted host expires once its last snapshot is gone and its retention period is over.
    let has_expired = snapshots.is_empty()
        && view
            .retirement(name)?
            .is_some_and(|retirement| retirement.is_over(now));
    if needed.is_none() && !has_expired {
        return Ok(None);
    }
    let size = ranges::segment_size(view, source)?;
    let mut files = Vec::new();
    for file in current_files(view, source) {
        let file = file?;
        let is_needed = |needed: &NeededWal| ranges::is_needed(needed, &file.name, size);
        if !is_recent(file.at) && !needed.as_ref().is_some_and(is_needed) {
            files.push(file.name);
        }
        if files.len() >= max {
            break;
        }
    }
    Ok(Some(JournalExpiry {
        generation,
        files,
        history,
    }))
}

/// Whether a closed journal, that is, a generation from before a reset, must be retained: it still has a snapshot, and
/// the snapshots of later generations do not cover the whole window yet.
fn is_closed_journal_needed(closed: Generation, newest_first: &[Snapshot], window: u64) -> bool {
    let generation = |snapshot: &Snapshot| Generation::of_snapshot(snapshot.sequence);
    let mut later = newest_first
        .iter()
        .filter(|snapshot| is_usable(snapshot) && generation(snapshot) > closed);
    let is_covered = later
        .next()
        .is_some_and(|newest| later.any(|base| spans_window(base, newest, window)));
    !is_covered && newest_first.iter().any(|snapshot| generation(snapshot) == closed)
}

/// Retains the base backups needed to recover to any time in the window, unless another rule already retains them. In
/// each journal generation, the base is the newest backup from before the window, or else the first backup. The backup
/// that will become the next base is retained too.
pub(super) fn keep_bases(newest_first: &mut [RetentionDecision], window: u64) {
    let mut usable: Vec<&mut RetentionDecision> = newest_first
        .iter_mut()
        .filter(|decision| is_base(&decision.snapshot))
        .collect();
    let Some(newest) = usable.first().map(|decision| decision.snapshot.clone()) else {
        return;
    };
    let is_old = |decision: &RetentionDecision| age(&decision.snapshot, &newest) >= window;
    let generation = |decision: &RetentionDecision| Generation::of_snapshot(decision.snapshot.sequence);
    for journal in usable.chunk_by_mut(|a, b| generation(a) == generation(b)) {
        let base = journal
            .iter()
            .position(|decision| is_old(decision))
            .unwrap_or(journal.len() - 1);
        let next = journal[..base]
            .iter()
            .rposition(|decision| age(&journal[base].snapshot, &decision.snapshot) >= window);
        // If a rule already retains the base or an older backup, nothing is added: WAL is retained from the newest
        // remaining backup before the window onwards.
        if journal[base..].iter().all(|decision| decision.stays.is_empty()) {
            for index in [Some(base), next].into_iter().flatten() {
                journal[index]
                    .stays
                    .push("base backup for the recovery window".into());
            }
        }
        if is_old(journal[base]) {
            return;
        }
    }
}

/// Whether `base` is older than `newest` by at least the window plus the restore margin; see `age`.
fn spans_window(base: &Snapshot, newest: &Snapshot, window: u64) -> bool {
    age(base, newest) >= window.saturating_add(RESTORE_MARGIN_MS)
}

/// The files of a source's current journal, sorted by name.
fn current_files(view: &impl Queries, source: &Source) -> impl Iterator<Item = Result<JournalFile>> {
    paged(move |after, limit| view.journal_files(&source.source, source.generation(), after, limit))
}

/// Returns the timeline and position of a segment, partial segment or backup label; `None` for a timeline history file.
fn timeline_and_position(file: &str) -> Option<(&str, &str)> {
    segment_of(file)?.split_at_checked(POSITION_OFFSET)
}

/// Summary of the archived WAL of one timeline.
struct Timeline {
    /// The first archived position.
    first_position: String,
    /// Whether a file was received recently.
    has_recent_wal: bool,
    /// When the last file was received.
    last_at: u64,
}

type Timelines = BTreeMap<String, Timeline>;

fn archived_timelines(
    view: &impl Queries,
    source: &Source,
    is_recent: impl Fn(u64) -> bool,
) -> Result<Timelines> {
    let mut timelines: Timelines = BTreeMap::new();
    let size = ranges::segment_size(view, source)?;
    for file in current_files(view, source) {
        let file = file?;
        let streamed = ranges::segments(&file.name, size).map(|(_, last)| last.to_string());
        if let Some((timeline, position)) = timeline_and_position(streamed.as_deref().unwrap_or(&file.name)) {
            let summary = timelines.entry(timeline.to_owned()).or_insert_with(|| Timeline {
                first_position: position.to_owned(),
                has_recent_wal: false,
                last_at: 0,
            });
            summary.has_recent_wal |= is_recent(file.at);
            summary.last_at = summary.last_at.max(file.at);
            if position < summary.first_position.as_str() {
                position.clone_into(&mut summary.first_position);
            }
        }
    }
    Ok(timelines)
}

fn timeline_of(snapshot: &Snapshot) -> Option<&str> {
    Some(timeline_and_position(&snapshot.wal.as_ref()?.last)?.0)
}

/// Returns the timelines that received WAL recently, in ascending order. Any of them may be the production timeline,
/// because the backups may come from a standby that was promoted for a test, or from an old primary that came back. A
/// window of `u64::MAX` means that there is no window.
fn active_timelines<'t>(timelines: &'t Timelines, newest: &Snapshot, window: u64) -> Vec<&'t str> {
    let since = newest.started_at.saturating_sub(
        window
            .checked_add(TIMELINE_IDLE_MAX_MS)
            .unwrap_or(TIMELINE_IDLE_MAX_MS),
    );
    let written = timelines.iter().filter(|(_, summary)| summary.last_at >= since);
    written.map(|(name, _)| name.as_str()).collect()
}

/// Retains the best base backup for each timeline that received WAL recently. That WAL is useless without one.
pub(super) fn keep_live_timelines(
    view: &impl Queries,
    source: &Source,
    newest_first: &mut [RetentionDecision],
    window: u64,
) -> Result<()> {
    let mut usable: Vec<&mut RetentionDecision> = newest_first
        .iter_mut()
        .filter(|decision| {
            is_usable(&decision.snapshot)
                && Generation::of_snapshot(decision.snapshot.sequence) == source.generation()
        })
        .collect();
    let Some(newest) = usable.first().map(|decision| decision.snapshot.clone()) else {
        return Ok(());
    };
    // Fast path: usually the journal need not be read.
    if usable.iter().all(|decision| !decision.stays.is_empty()) {
        return Ok(());
    }
    // `has_recent_wal` is not used here, so no file needs to count as recent.
    let timelines = archived_timelines(view, source, |_| false)?;
    for timeline in active_timelines(&timelines, &newest, window) {
        let base = base_of(
            usable.iter().map(|decision| &decision.snapshot),
            timeline,
            &timelines[timeline].first_position,
        );
        if let Some(base) = base
            .map(|index| &mut usable[index])
            .filter(|base| base.stays.is_empty())
        {
            base.stays
                .push("best base backup for a timeline that recently received WAL".into());
        }
    }
    Ok(())
}

/// Returns the index of the best base backup for a timeline: the one that ends furthest along it, or else the last to
/// end before the timeline begins. Failing both, it picks the oldest backup of an earlier timeline, which may still end
/// before the fork.
fn base_of<'s>(
    newest_first: impl Iterator<Item = &'s Snapshot>,
    timeline: &str,
    first_position: &str,
) -> Option<usize> {
    // The index of each backup, with the timeline and position of its last segment.
    let ends = newest_first
        .enumerate()
        .filter_map(|(index, snapshot)| Some((index, timeline_and_position(&snapshot.wal.as_ref()?.last)?)));
    let ends: Vec<_> = ends
        .filter(|(_, (end_timeline, _))| *end_timeline <= timeline)
        .collect();
    let candidates = ends.iter().rev().filter(|(_, (end_timeline, end_position))| {
        *end_timeline == timeline || *end_position < first_position
    });
    candidates
        .max_by_key(|(_, end)| *end)
        .or(ends.last())
        .map(|(index, _)| *index)
}

/// The WAL that the snapshots and the recovery window need.
struct NeededWal {
    /// The lowest timeline that is needed.
    first_timeline: String,
    /// All WAL of `first_timeline` from this position onwards is needed.
    first_position: String,
    /// The highest timeline that is needed. Controllers cannot read history files, so any timeline between
    /// `first_timeline` and this one may be its ancestor, and is needed in full.
    last_timeline: String,
    /// The first and last segment of each snapshot. The WAL in these ranges is needed too.
    ranges: Vec<(String, String)>,
}

impl NeededWal {
    /// Returns `None` if the needed WAL cannot be determined, in which case all WAL is retained.
    fn of(newest_first: &[Snapshot], window: u64, timelines: &Timelines) -> Option<Self> {
        let mut ranges = Vec::with_capacity(newest_first.len());
        for snapshot in newest_first {
            let wal = snapshot.wal.as_ref()?;
            ranges.push((wal.first.clone(), wal.last.clone()));
        }
        let newest = newest_first.iter().find(|snapshot| is_usable(snapshot))?;
        // Find the base backup for the oldest time in the window. If none is old enough, all backups count.
        let mut base = newest_first
            .iter()
            .position(|snapshot| is_base(snapshot) && spans_window(snapshot, newest, window));
        // Find the highest timeline that may still be in use. Inactivity alone does not end a timeline, because its
        // server may be idle or lost. A later backup must also have passed the timeline's start position.
        let (_, newest_end) = timeline_and_position(&newest.wal.as_ref()?.last)?;
        let highest_in_use = timelines.iter().rev().find(|(_, summary)| {
            summary.has_recent_wal
                || summary.last_at >= newest.started_at
                || summary.first_position.as_str() >= newest_end
        });
        // The lowest active timeline, if it is below that of the newest backup. It may be the production timeline.
        let lower_active = active_timelines(timelines, newest, window)
            .first()
            .copied()
            .filter(|name| Some(*name) < timeline_of(newest));
        // Move the base to older backups until it can reach every needed timeline.
        loop {
            let index = base.unwrap_or(newest_first.len() - 1);
            let (_, base_last_segment) = &ranges[index];
            let (base_timeline, base_end) = timeline_and_position(base_last_segment)?;
            // The needed WAL extends over the base and all later backups.
            let since_base = &ranges[..=index];
            let first_segment = since_base.iter().map(|(first, _)| first.as_str()).min()?;
            let (mut first_timeline, mut first_position) = timeline_and_position(first_segment)?;
            let last_segment = since_base.iter().map(|(_, last)| last.as_str()).max()?;
            let (mut last_timeline, _) = timeline_and_position(last_segment)?;
            if let Some((in_use, _)) = highest_in_use {
                last_timeline = last_timeline.max(in_use.as_str());
            }
            // A backup of a promoted standby cannot reach an earlier timeline on which backups or WAL continued. The
            // empty position sorts before all others, so it includes that whole timeline.
            if let Some(active) = lower_active
                && active < first_timeline
            {
                (first_timeline, first_position) = (active, "");
            }
            // After a point-in-time recovery, a later timeline begins before the end of the base. Only an older backup
            // can reach that timeline.
            let forks_before_base_end = |(name, summary): (&String, &Timeline)| {
                name.as_str() > base_timeline
                    && name.as_str() <= last_timeline
                    && summary.first_position.as_str() <= base_end
            };
            let needs_older_base =
                first_timeline < base_timeline || timelines.iter().any(forks_before_base_end);
            match newest_first.iter().skip(index + 1).position(is_base) {
                Some(offset) if needs_older_base => base = Some(index + 1 + offset),
                _ => {
                    return Some(Self {
                        first_timeline: first_timeline.to_owned(),
                        first_position: first_position.to_owned(),
                        last_timeline: last_timeline.to_owned(),
                        ranges,
                    });
                }
            }
        }
    }

    /// Whether the journal file with this name is needed.
    fn contains(&self, file: &str) -> bool {
        // Timeline history files are small, and every later timeline needs them.
        let Some((timeline, position)) = timeline_and_position(file) else {
            return true;
        };
        let is_in_window = match timeline.cmp(self.first_timeline.as_str()) {
            Ordering::Less => false,
            Ordering::Equal => position >= self.first_position.as_str(),
            Ordering::Greater => timeline <= self.last_timeline.as_str(),
        };
        let segment = segment_of(file).unwrap_or_default();
        let mut ranges = self.ranges.iter();
        is_in_window || ranges.any(|(first, last)| first.as_str() <= segment && segment <= last.as_str())
    }
}

#[cfg(test)]
mod tests;
