//! Adds the snapshots and journal pages of a merge to the catalog, and updates the snapshots that it already has.

use super::{GenuineRoot, Merge, REASONS_MAX, backup::Backup};
use crate::{
    catalog::{
        Actor, Command, MergeChange, NewPage, Queries as _,
        merges::{DIFFERENCES_MAX, Difference},
        model::{Now, RunStats, Snapshot, SnapshotState, Version},
    },
    error::{Error, Result},
    storage::{
        gc::unknown::has_record,
        objects::{Content, Object},
    },
};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use holdfast_core::{JobId, SnapshotId, SourceRef, UnixMillis, limits};
use holdfast_repo::RootClear;
use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicUsize, Ordering},
};

/// Number of snapshots or pages in one catalog command. A record can list a hundred long paths.
const ROOTS_PER_COMMAND: usize = 16;
/// Number of sources that are imported concurrently, so that their log entries share a sync.
const SOURCES_AT_ONCE: usize = 8;

/// The roots of each source that the catalog lacks: snapshots, then pages, each in sequence order.
pub(super) type Histories<'t> = BTreeMap<SourceRef, Vec<StoredRoot<'t>>>;

/// The fields of a verified root object that its record needs.
pub(super) struct StoredRoot<'t> {
    pub genuine: &'t GenuineRoot,
    pub sequence: u64,
    pub is_journal: bool,
    len: u64,
    previous: [u8; 32],
    started_at: UnixMillis,
    finished_at: UnixMillis,
    partial: bool,
}

impl<'t> StoredRoot<'t> {
    pub fn new(genuine: &'t GenuineRoot, root: &RootClear, len: usize) -> Self {
        Self {
            genuine,
            sequence: root.sequence,
            is_journal: root.is_journal,
            len: len as u64,
            previous: root.previous,
            started_at: root.started_at,
            finished_at: root.finished_at,
            partial: root.partial,
        }
    }

    fn page(&self) -> (UnixMillis, NewPage) {
        let page = NewPage {
            id: self.genuine.id,
            number: self.sequence,
            root_hash: self.genuine.hash,
            root_len: self.len,
            previous: self.previous,
            files: self.genuine.files.clone(),
        };
        (self.finished_at, page)
    }

    /// Builds a snapshot record from the root alone.
    fn snapshot(&self, source: &SourceRef) -> Snapshot {
        Snapshot {
            id: self.genuine.id,
            source: source.clone(),
            vault: self.genuine.vault,
            sequence: self.sequence,
            root_hash: self.genuine.hash,
            root_len: self.len,
            prev_root_hash: (self.previous != [0; 32]).then_some(self.previous),
            started_at: self.started_at,
            finished_at: self.finished_at,
            // Only the agent knew the statistics.
            stats: RunStats::default(),
            partial: self.partial,
            state: SnapshotState::Visible,
            deleted_at: 0,
            undo_until: 0,
            hold: String::new(),
            hold_until: 0,
            held_at: None,
            // Only the other catalog knew who requested the snapshot and whether it was held. To be safe, this flag
            // exempts the snapshot from the retention rules.
            is_brought_back: true,
            policy: None,
            label: None,
            is_on_change: false,
            finished_counted: 0,
            committed_index: 0,
            deleted_counted: 0,
            job: JobId([0; 16]),
            problems: Vec::new(),
            left_out: Vec::new(),
            unused_excludes: Vec::new(),
            wal: None,
            position: None,
            last_test: None,
            anomaly: None,
            is_assessed: false,
            used_at: None,
            full_read: 0,
            state_at: None,
            is_extra: false,
            merged_from: Some(Version::default()),
            listed_below: 0,
        }
    }
}

impl Backup<'_> {
    /// What the backup records about this snapshot, if anything. The other catalog's counted time is not comparable
    /// with this one's, so hold and undo periods start again.
    fn record_of(&self, snapshot: &Snapshot, now: Now) -> Option<Snapshot> {
        let is_listed = |ids: &[SnapshotId]| ids.binary_search(&snapshot.id).is_ok();
        let mut record = match self.snapshots.get(&snapshot.id) {
            Some(old) if old.has_same_root(snapshot) => Snapshot {
                finished_counted: 0,
                committed_index: 0,
                held_at: old.held_at.map(|_| now),
                used_at: None,
                ..(*old).clone()
            },
            None if is_listed(&self.copy.deleted) || is_listed(&self.copy.forgotten) => Snapshot {
                state: SnapshotState::Deleted,
                is_on_change: snapshot.is_on_change || is_listed(&self.copy.deleted),
                hold: String::new(),
                hold_until: 0,
                held_at: None,
                ..snapshot.clone()
            },
            _ => return None,
        };
        record.merged_from = Some(self.version);
        if record.state == SnapshotState::Deleted {
            record.deleted_at = now.date;
            record.deleted_counted = now.counted;
            record.undo_until = now.date.saturating_add(limits::UNDO_PERIOD_MS);
        }
        Some(record)
    }
}

impl Merge<'_> {
    /// Imports the roots that the catalog still lacks.
    pub(super) async fn import_roots(
        &mut self,
        backup: &Backup<'_>,
        histories: Vec<(&SourceRef, &Vec<StoredRoot<'_>>)>,
    ) -> Result<()> {
        let count = AtomicUsize::new(0);
        let imports: Vec<_> = histories
            .into_iter()
            .map(|(source, history)| self.import_history(backup, source, history, &count).boxed())
            .collect();
        let imports = stream::iter(imports).buffer_unordered(SOURCES_AT_ONCE);
        let mut reasons: Vec<String> = imports.try_concat().await?;
        reasons.sort();
        reasons.into_iter().for_each(|reason| self.report_skipped(reason));
        Ok(())
    }

    /// Returns the reasons why roots were refused. `count` is the number of roots that all sources have processed.
    async fn import_history(
        &self,
        backup: &Backup<'_>,
        source: &SourceRef,
        history: &[StoredRoot<'_>],
        count: &AtomicUsize,
    ) -> Result<Vec<String>> {
        let mut reasons = Vec::new();
        let is_alike = |a: &StoredRoot<'_>, b: &StoredRoot<'_>| {
            (a.is_journal, a.genuine.vault) == (b.is_journal, b.genuine.vault)
        };
        let runs: Vec<_> = history.chunk_by(is_alike).collect();
        for run in runs {
            for batch in run.chunks(ROOTS_PER_COMMAND) {
                if self.add(backup, source, batch).await?.is_some() {
                    // One refused root must not keep the others out.
                    for single in batch.chunks(1) {
                        reasons.extend(self.add(backup, source, single).await?);
                    }
                    reasons.truncate(REASONS_MAX);
                }
                let done = count.fetch_add(batch.len(), Ordering::Relaxed) + batch.len();
                let total = self.takeover.roots.len();
                self.gc
                    .report_progress(format!("imported {done} of {total} snapshots and pages"));
            }
        }
        Ok(reasons)
    }

    /// Adds snapshots, or pages of one vault. Returns the catalog's refusal, if any.
    async fn add(
        &self,
        backup: &Backup<'_>,
        source: &SourceRef,
        roots: &[StoredRoot<'_>],
    ) -> Result<Option<String>> {
        let now = self.gc.catalog.both_clocks()?;
        let record = |root: &StoredRoot<'_>| {
            let from_root = root.snapshot(source);
            backup.record_of(&from_root, now).unwrap_or(from_root)
        };
        let change = match roots.first() {
            Some(first) if first.is_journal => MergeChange::AddPages {
                source: source.clone(),
                vault: first.genuine.vault,
                pages: roots.iter().map(StoredRoot::page).collect(),
            },
            _ => MergeChange::AddSnapshots {
                source: source.clone(),
                snapshots: roots.iter().map(record).collect(),
                lacks_roots: false,
            },
        };
        match self.change(change).await {
            Err(Error::Refused(refusal)) => Ok(Some(refusal.text)),
            outcome => outcome.map(|()| None),
        }
    }

    /// Makes the snapshots importable that this catalog has removed, without knowing of their holds.
    pub(super) async fn revive_held_snapshots(&mut self) -> Result<()> {
        let view = self.gc.catalog.view();
        let now = self.gc.catalog.both_clocks()?;
        let takeover = self.takeover;
        let backup = Backup::new(&view, &takeover.copy)?;
        // A later catalog that never merged this backup did not know of its holds either.
        let was_unknown =
            backup.is_newest || (!backup.continues_newest && backup.version > backup.merges.settled);
        for root in &takeover.roots {
            let is_held = backup.snapshots.get(&root.id).is_some_and(|old| old.is_held(now));
            if is_held && was_unknown && view.root_forgotten_at(root.id)?.is_some() {
                let change = MergeChange::Revive {
                    vault: root.vault,
                    snapshot: root.id,
                };
                self.propose(Command::Merge(change)).await?;
            }
        }
        Ok(())
    }

    /// Imports the backup's snapshots whose root objects are lost, as damaged. Another store may still have them, and
    /// their holds and data must last until it is connected.
    pub(super) async fn import_missing_snapshots(&mut self, backup: &Backup<'_>) -> Result<()> {
        // Backups of format 1 have no date, and still list deleted snapshots.
        if backup.copy.written_at == 0 {
            return Ok(());
        }
        let view = self.gc.catalog.view();
        let now = self.gc.catalog.both_clocks()?;
        for old in backup.copy.snapshots.iter().rev() {
            let is_wanted = old.state == SnapshotState::Visible
                && !has_record(&view, old.id)?
                && view.root_forgotten_at(old.id)?.is_none()
                && view.source(&old.source)?.is_some()
                && view.vault(old.vault)?.is_some();
            // A root that is stored but was not verified must not enter the catalog as intact.
            if is_wanted && let Content::Damaged(_) = Object::from(old.clone()).read(&*self.gc.store).await? {
                let change = MergeChange::AddSnapshots {
                    source: old.source.clone(),
                    snapshots: Vec::from_iter(backup.record_of(old, now)),
                    lacks_roots: true,
                };
                self.propose_as(Actor::System, Command::Merge(change)).await?;
            }
        }
        Ok(())
    }

    /// Applies the backup's holds and deletions to the snapshots that the catalog has. Returns the holds of either
    /// catalog that the result may lack.
    pub(super) async fn update_known_snapshots(&mut self, backup: &Backup<'_>) -> Result<Vec<Difference>> {
        let view = self.gc.catalog.view();
        let now = self.gc.catalog.both_clocks()?;
        let copy = backup.copy;
        let listed = copy.snapshots.iter().map(|record| &record.id);
        let mut changes: BTreeMap<SourceRef, Vec<Snapshot>> = BTreeMap::new();
        let mut holds = Vec::new();
        for id in listed.chain(&copy.deleted).chain(&copy.forgotten) {
            let Some(known) = view.snapshot(*id)? else {
                // This catalog has removed the snapshot.
                if view.root_forgotten_at(*id)?.is_some() {
                    let record = backup
                        .snapshots
                        .get(id)
                        .and_then(|old| backup.record_of(old, now));
                    holds.extend(record.and_then(|record| hold_of(&record, 0, now)));
                }
                continue;
            };
            let Some(incoming) = backup.record_of(&known, now) else {
                continue;
            };
            let combined = backup.merges.combine(&known, &incoming, now);
            let hold_end = combined.as_ref().unwrap_or(&known).hold_end(now);
            holds.extend(hold_of(&known, hold_end, now).or(hold_of(&incoming, hold_end, now)));
            holds.truncate(DIFFERENCES_MAX);
            if hold_end > known.hold_end(now) && self.report.holds.len() < DIFFERENCES_MAX {
                self.report.holds.push(format!("{}@{id}", known.source));
            }
            if combined.is_some() {
                changes.entry(known.source).or_default().push(incoming);
            }
        }
        self.announce(backup, &holds).await?;
        for (source, snapshots) in changes {
            for batch in snapshots.chunks(ROOTS_PER_COMMAND) {
                let change = MergeChange::UpdateSnapshots {
                    source: source.clone(),
                    snapshots: batch.to_vec(),
                };
                self.change(change).await?;
            }
        }
        Ok(holds)
    }
}

/// The snapshot's hold, if it lasts beyond `end`.
fn hold_of(snapshot: &Snapshot, end: UnixMillis, now: Now) -> Option<Difference> {
    let until = snapshot.hold_end(now);
    (until > end).then(|| Difference::Hold {
        source: snapshot.source.clone(),
        snapshot: snapshot.id,
        reason: snapshot.hold.clone(),
        until,
    })
}
