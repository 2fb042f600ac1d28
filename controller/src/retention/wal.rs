//! Which archived WAL a source's policy does not want any more.

mod ranges;

use super::{Fate, why_nothing_goes};
use crate::{
    anomalies::holds_journal,
    catalog::{
        Queries,
        apply::GC_BATCH,
        model::{JournalFile, Now, Snapshot, SnapshotState, Source, segment_of},
    },
    error::{Error, Result},
    policies::Compiled,
};
use holdfast_core::{SourceRef, limits};
use holdfast_postgres::Generation;
use std::{cmp::Ordering, collections::BTreeMap};

/// What came within this time stays, whatever the snapshots say: a backup may run that needs it.
const RECENT_MS: u64 = 2 * 24 * 3600 * 1000;
/// How much longer than the policy says WAL stays: a restore reads it last, and may have begun at the oldest moment.
const RESTORE_MS: u64 = 2 * 24 * 3600 * 1000;
/// How long a timeline may be silent, beyond the window, and still be production's. Longer than a quiet weekend.
const SILENT_MS: u64 = 3 * 24 * 3600 * 1000;
/// Where the position begins in a segment's name, behind the timeline: positions go on from one timeline to the next.
const POSITION_AT: usize = 8;

/// Files of WAL that can go: as many as one entry takes.
pub struct WalPlan {
    /// The journal that has them.
    pub generation: Generation,
    /// Their names.
    pub files: Vec<String>,
    /// The state that it was made from; see `Queries::history_hash`.
    pub history: [u8; 32],
}

/// Makes the plan; none while everything has to stay.
///
/// # Errors
/// When the catalog cannot be read.
pub fn wal(view: &impl Queries, source: &Source, policy: &Compiled, now: Now) -> Result<Option<WalPlan>> {
    let name = &source.source;
    if source.journal.is_none() || source.open_session.is_some() || policy.policy.keep.is_none() {
        return Ok(None);
    }
    let history = view.history_hash(name)?;
    let mut snapshots: Vec<Snapshot> = Vec::new();
    let mut after = None;
    loop {
        // Deleted ones too: they may be brought back, and their moments with them.
        let page = view.snapshots_of(name, after.as_deref(), limits::LIST_PAGE)?;
        snapshots.extend(page.items);
        after = page.next;
        if after.is_none() {
            break;
        }
    }
    if why_nothing_goes(view, &snapshots)?.is_some() || holds_journal(view, name)? {
        return Ok(None);
    }
    let window = policy
        .policy
        .recovery()
        .map_err(|error| Error::corrupt(format!("policy {}", policy.record.name), error.to_string()))?;
    let window = window.map(|window| u64::try_from(window.as_millis()).unwrap_or(u64::MAX));
    let recent = window.map_or(RECENT_MS, |window| {
        window.saturating_add(RESTORE_MS).max(RECENT_MS)
    });
    let is_recent = |at: u64| now.date.saturating_sub(at) < recent;
    for closed in view.closed_journals(name)? {
        let generation = closed.journal.generation();
        if !is_recent(closed.closed_at) && !is_needed(generation, &snapshots, window.unwrap_or(u64::MAX)) {
            let files = view.journal_files(name, generation, None, GC_BATCH)?.items;
            let files = files.into_iter().map(|file| file.name).collect();
            return Ok(Some(WalPlan {
                generation,
                files,
                history,
            }));
        }
    }
    let generation = source.generation();
    snapshots.retain(|snapshot| Generation::of_snapshot(snapshot.sequence) == generation);
    let timelines = archived_timelines(view, source, is_recent)?;
    let needed = Needed::of(&snapshots, window.unwrap_or(u64::MAX), &timelines);
    // The WAL of a deleted host follows its last snapshot.
    let has_expired = snapshots.is_empty() && view.retirement(name)?.is_some_and(|kept| kept.is_over(now));
    if needed.is_none() && !has_expired {
        return Ok(None);
    }
    let size = ranges::segment_size(view, source)?;
    let mut files = Vec::new();
    each_file(view, name, generation, |file| {
        let is_needed = |needed: &Needed| ranges::is_needed(needed, &file.name, size);
        if !is_recent(file.at) && !needed.as_ref().is_some_and(is_needed) {
            files.push(file.name);
        }
        files.len() < GC_BATCH
    })?;
    if files.is_empty() {
        files = ranges::superseded(view, source, size, now, GC_BATCH)?;
    }
    Ok(Some(WalPlan {
        generation,
        files,
        history,
    }))
}

/// Whether a closed journal has a snapshot, and later generations do not cover the whole window yet.
fn is_needed(closed: Generation, newest_first: &[Snapshot], window: u64) -> bool {
    let generation = |snapshot: &Snapshot| Generation::of_snapshot(snapshot.sequence);
    let mut later = newest_first
        .iter()
        .filter(|snapshot| is_good(snapshot) && generation(snapshot) > closed);
    let is_covered = later
        .next()
        .is_some_and(|newest| later.any(|base| spans(base, newest, window)));
    !is_covered && newest_first.iter().any(|snapshot| generation(snapshot) == closed)
}

/// Keeps the snapshots that recovery to every moment of the window begins with, where no other rule does: in each journal one from before
/// the window or else the first, and the one that will follow it there.
pub(super) fn keep_bases(newest_first: &mut [Fate], window: u64) {
    let mut good: Vec<&mut Fate> = newest_first
        .iter_mut()
        .filter(|fate| is_good(&fate.snapshot))
        .collect();
    let Some(newest) = good.first().map(|fate| fate.snapshot.clone()) else {
        return;
    };
    let is_old = |fate: &Fate| age(&fate.snapshot, &newest) >= window;
    let generation = |fate: &Fate| Generation::of_snapshot(fate.snapshot.sequence);
    for journal in good.chunk_by_mut(|a, b| generation(a) == generation(b)) {
        let base = journal
            .iter()
            .position(|fate| is_old(fate))
            .unwrap_or(journal.len() - 1);
        let next = journal[..base]
            .iter()
            .rposition(|fate| age(&journal[base].snapshot, &fate.snapshot) >= window);
        // WAL stays from the newest old one on, whichever rule keeps that.
        if journal[base..].iter().all(|fate| fate.stays.is_empty()) {
            for at in [Some(base), next].into_iter().flatten() {
                journal[at]
                    .stays
                    .push("base backup for the recovery window".into());
            }
        }
        if is_old(journal[base]) {
            return;
        }
    }
}

fn is_good(snapshot: &Snapshot) -> bool {
    snapshot.state == SnapshotState::Visible && !snapshot.partial
}

/// Whether the window fits between two snapshots, by both clocks.
fn spans(base: &Snapshot, newest: &Snapshot, window: u64) -> bool {
    age(base, newest) >= window.saturating_add(RESTORE_MS)
}

fn age(base: &Snapshot, newest: &Snapshot) -> u64 {
    let by_date = newest.finished_at.saturating_sub(base.finished_at);
    by_date.min(newest.finished_counted.saturating_sub(base.finished_counted))
}

fn each_file(
    view: &impl Queries,
    source: &SourceRef,
    generation: Generation,
    mut look: impl FnMut(JournalFile) -> bool,
) -> Result<()> {
    let mut after = None;
    loop {
        let page = view.journal_files(source, generation, after.as_deref(), limits::LIST_PAGE)?;
        for file in page.items {
            if !look(file) {
                return Ok(());
            }
        }
        after = page.next;
        if after.is_none() {
            return Ok(());
        }
    }
}

/// Timeline and position of a segment, or of a part or label of one; none of a timeline's history.
fn place(file: &str) -> Option<(&str, &str)> {
    segment_of(file)?.split_at_checked(POSITION_AT)
}

/// What is archived of a timeline.
struct Timeline {
    /// The first position.
    begin: String,
    /// Something came lately.
    is_alive: bool,
    /// When its last file came.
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
    each_file(view, &source.source, source.generation(), |file| {
        let streamed = ranges::segments(&file.name, size).map(|(_, last)| last.to_string());
        if let Some((timeline, position)) = place(streamed.as_deref().unwrap_or(&file.name)) {
            let known = timelines.entry(timeline.to_owned()).or_insert_with(|| Timeline {
                begin: position.to_owned(),
                is_alive: false,
                last_at: 0,
            });
            known.is_alive |= is_recent(file.at);
            known.last_at = known.last_at.max(file.at);
            if position < known.begin.as_str() {
                position.clone_into(&mut known.begin);
            }
        }
        true
    })?;
    Ok(timelines)
}

fn timeline_of(snapshot: &Snapshot) -> Option<&str> {
    Some(place(&snapshot.wal.as_ref()?.last)?.0)
}

/// Timelines that still got WAL lately, in order. Any may be production's, and the backups those of a standby that was promoted for
/// a test, or of an old primary that came back. A window of `u64::MAX` stands for none.
fn still_written<'t>(timelines: &'t Timelines, newest: &Snapshot, window: u64) -> Vec<&'t str> {
    let since = newest
        .started_at
        .saturating_sub(window.checked_add(SILENT_MS).unwrap_or(SILENT_MS));
    let written = timelines.iter().filter(|(_, known)| known.last_at >= since);
    written.map(|(name, _)| name.as_str()).collect()
}

/// Keeps the last snapshot that leads to each such timeline: without it that WAL is of no use.
pub(super) fn keep_live_timelines(
    view: &impl Queries,
    source: &Source,
    newest_first: &mut [Fate],
    window: u64,
) -> Result<()> {
    let mut good: Vec<&mut Fate> = newest_first
        .iter_mut()
        .filter(|fate| {
            is_good(&fate.snapshot) && Generation::of_snapshot(fate.snapshot.sequence) == source.generation()
        })
        .collect();
    let Some(newest) = good.first().map(|fate| fate.snapshot.clone()) else {
        return Ok(());
    };
    // As a rule the journal need not be read.
    if good.iter().all(|fate| !fate.stays.is_empty()) {
        return Ok(());
    }
    let timelines = archived_timelines(view, source, |_| false)?;
    for timeline in still_written(&timelines, &newest, window) {
        let base = base_of(
            good.iter().map(|fate| &fate.snapshot),
            timeline,
            &timelines[timeline].begin,
        );
        if let Some(base) = base.map(|at| &mut good[at]).filter(|base| base.stays.is_empty()) {
            base.stays
                .push("best base backup for a timeline that recently received WAL".into());
        }
    }
    Ok(())
}

/// Which snapshot goes furthest on a timeline, or else ends last before it begins. Failing both, the oldest of an earlier timeline
/// may still end before the fork.
fn base_of<'s>(
    newest_first: impl Iterator<Item = &'s Snapshot>,
    timeline: &str,
    begin: &str,
) -> Option<usize> {
    let ends = newest_first
        .enumerate()
        .filter_map(|(at, snapshot)| Some((at, place(&snapshot.wal.as_ref()?.last)?)));
    let ends: Vec<_> = ends.filter(|(_, end)| end.0 <= timeline).collect();
    let leading = ends
        .iter()
        .rev()
        .filter(|(_, end)| end.0 == timeline || end.1 < begin);
    leading
        .max_by_key(|(_, end)| *end)
        .or(ends.last())
        .map(|(at, _)| *at)
}

/// What snapshots and the time that can be recovered need.
struct Needed {
    /// Of this timeline all from a position on.
    from: (String, String),
    /// Later ones, up to this one. Controllers cannot read histories, so each may be an ancestor of it.
    last_timeline: String,
    /// And what is between these, for each snapshot.
    ranges: Vec<(String, String)>,
}

impl Needed {
    /// None where something of it is not known: then all stays.
    fn of(newest_first: &[Snapshot], window: u64, timelines: &Timelines) -> Option<Self> {
        let mut ranges = Vec::with_capacity(newest_first.len());
        for snapshot in newest_first {
            let wal = snapshot.wal.as_ref()?;
            ranges.push((wal.first.clone(), wal.last.clone()));
        }
        let newest = newest_first.iter().find(|snapshot| is_good(snapshot))?;
        // The one from which the oldest moment of the window is reached; without such a one all that there are.
        let mut base = newest_first
            .iter()
            .position(|snapshot| is_good(snapshot) && spans(snapshot, newest, window));
        // Silence alone does not end a timeline: its server may be idle or lost. A backup must have passed it since.
        let (_, reached) = place(&newest.wal.as_ref()?.last)?;
        let current = timelines.iter().rev().find(|(_, known)| {
            known.is_alive || known.last_at >= newest.started_at || known.begin.as_str() >= reached
        });
        let earlier = still_written(timelines, newest, window)
            .first()
            .copied()
            .filter(|name| Some(*name) < timeline_of(newest));
        let (from, last_timeline) = loop {
            let at = base.unwrap_or(newest_first.len() - 1);
            let (timeline, last) = place(&ranges[at].1)?;
            let since = &ranges[..=at];
            let lowest = place(since.iter().map(|range| range.0.as_str()).min()?)?;
            let (highest, _) = place(since.iter().map(|range| range.1.as_str()).max()?)?;
            let highest = current.map_or(highest, |(name, _)| highest.max(name.as_str()));
            // After a recovery to an older moment a later timeline begins before this snapshot's end: an older one leads there.
            let is_before = |(later, known): (&String, &Timeline)| {
                later.as_str() > timeline && later.as_str() <= highest && known.begin.as_str() <= last
            };
            // Nor does a snapshot of a promoted standby lead to the earlier timeline on which backups, or WAL, went on.
            let lowest = earlier
                .filter(|earlier| *earlier < lowest.0)
                .map_or(lowest, |earlier| (earlier, ""));
            let is_aside = lowest.0 < timeline || timelines.iter().any(is_before);
            let older = newest_first.iter().skip(at + 1).position(is_good);
            match older.filter(|_| is_aside) {
                Some(older) => base = Some(at + 1 + older),
                None => break ((lowest.0.to_owned(), lowest.1.to_owned()), highest.to_owned()),
            }
        };
        Some(Self {
            from,
            last_timeline,
            ranges,
        })
    }

    fn has(&self, file: &str) -> bool {
        // Histories of timelines are small, and needed by each later one.
        let Some((timeline, position)) = place(file) else {
            return true;
        };
        let is_reached = match timeline.cmp(self.from.0.as_str()) {
            Ordering::Less => false,
            Ordering::Equal => position >= self.from.1.as_str(),
            Ordering::Greater => timeline <= self.last_timeline.as_str(),
        };
        let segment = segment_of(file).unwrap_or_default();
        let mut ranges = self.ranges.iter();
        is_reached || ranges.any(|(first, last)| first.as_str() <= segment && segment <= last.as_str())
    }
}

#[cfg(test)]
mod tests;
