//! Finds mass deletions by comparing consecutive snapshots.

use super::{
    Damage, Event, EventKind, Findings,
    findings::{OVERDUE, as_omission, finished_at},
};
use crate::{
    Difference, Result, Snapshot, names,
    read::{ahead::NodesAhead, tree::compare_last},
    shown,
};
use holdfast_core::exact_time;
use holdfast_job::event::EventId;
use holdfast_repo::{EntryKind, Timestamp};
use parking_lot::Mutex;
use std::{collections::BTreeMap, ops::ControlFlow, sync::Arc};

/// By default, this many deleted files are a mass deletion.
const MASS_FILES: u64 = 100;
/// By default, this many files are also a mass deletion if they are at least half of the snapshot.
const SMALL_SOURCE_FILES: u64 = 10;
/// Maximum number of files that are remembered to recognise moves. Further moved files count as deleted.
const REMEMBERED_MAX: usize = 1_000_000;

/// Searches `snapshots`, which are sorted oldest first.
///
/// # Errors
/// If the snapshots cannot be fetched. Damaged ones are reported in the findings.
pub async fn scan_files(snapshots: &[Snapshot], mut findings: Findings) -> Result<Findings> {
    let query = findings.query;
    let (earlier, within) = query.split(snapshots);
    let compared = &snapshots[earlier.len().saturating_sub(1)..earlier.len() + within.len()];
    let mut nodes = NodesAhead::default();
    // The newest are compared first, in case the deadline is reached.
    for index in (1..compared.len()).rev() {
        let (before, after) = (&compared[index - 1], &compared[index]);
        let (from, to) = (finished_at(before), finished_at(after));
        if query.is_overdue() {
            findings.omit_period(finished_at(&compared[0]), Some(to), OVERDUE);
            break;
        }
        if before.root().clear.vault != after.root().clear.vault {
            findings.omit_period(from, Some(to), "the snapshots are in different vaults");
            continue;
        }
        let tally = Arc::new(Mutex::new(Tally::default()));
        let shared = Arc::clone(&tally);
        let visit = move |difference| {
            shared.lock().add(difference);
            ControlFlow::Continue(())
        };
        if let Err(error) = compare_last(&compared[..=index], &mut nodes, visit).await {
            findings.omit_period(from, Some(to), &as_omission(error)?);
            continue;
        }
        findings.cover(from, to);
        let damage = tally.lock().damage();
        let deleted = damage.count.unwrap_or(0);
        let is_mass = match query.threshold {
            Some(threshold) => deleted >= threshold.max(1),
            None => {
                deleted >= MASS_FILES || deleted >= SMALL_SOURCE_FILES.max(file_count(before).div_ceil(2))
            }
        };
        if is_mass {
            let later = &after.root().clear;
            let detail = format!(
                "present at {}, missing from snapshot {}{}",
                exact_time(from),
                later.snapshot,
                if later.partial { ", which is partial" } else { "" }
            );
            let id = EventId::Files(before.root().clear.snapshot);
            findings.add(Event::new(id, to, vec![damage], detail));
        }
    }
    Ok(findings)
}

fn file_count(snapshot: &Snapshot) -> u64 {
    let counts = snapshot
        .root()
        .sealed
        .trees
        .iter()
        .map(|tree| match tree.entry.kind {
            EntryKind::Dir { files, .. } => files,
            _ => 1,
        });
    counts.fold(0, u64::saturating_add)
}

/// Counts deleted files. A file was moved, not deleted, if one with its size and modification time was added.
#[derive(Default)]
struct Tally {
    /// The number of removed and of added files, by size and modification time.
    files: BTreeMap<(u64, Timestamp), (u64, u64)>,
    removed: u64,
    removed_bytes: u64,
    /// The deepest directory that contains all removed files.
    common_dir: Option<Vec<Vec<u8>>>,
}

impl Tally {
    fn add(&mut self, difference: Difference) {
        let (found, is_removed) = match difference {
            Difference::Removed(found) => (found, true),
            Difference::Added(found) => (found, false),
            Difference::Changed { .. } => return,
        };
        let EntryKind::File { size, .. } = found.entry.kind else {
            return;
        };
        let key = (size, found.entry.mtime);
        if self.files.len() < REMEMBERED_MAX || self.files.contains_key(&key) {
            let (removed, added) = self.files.entry(key).or_default();
            *(if is_removed { removed } else { added }) += 1;
        }
        if is_removed {
            self.removed += 1;
            self.removed_bytes = self.removed_bytes.saturating_add(size);
            let mut dir = names(&found.path);
            dir.pop();
            let common = self.common_dir.get_or_insert_with(|| dir.clone());
            common.truncate(common.iter().zip(&dir).take_while(|(a, b)| a == b).count());
        }
    }

    fn damage(&self) -> Damage {
        let (mut count, mut bytes) = (self.removed, self.removed_bytes);
        for ((size, _), (removed, added)) in &self.files {
            let moved = *removed.min(added);
            count -= moved;
            bytes = bytes.saturating_sub(size.saturating_mul(moved));
        }
        let dir = self.common_dir.as_deref().unwrap_or_default().join(&b'/');
        Damage {
            kind: EventKind::DeleteFiles,
            name: format!("/{}", shown(&dir)),
            count: Some(count),
            bytes: Some(bytes),
        }
    }
}
