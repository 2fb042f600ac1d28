//! Adds the snapshots and journal pages of a takeover to the catalog. Sources are imported concurrently, and the roots of
//! each in order.

use super::{GenuineRoot, History, REASONS_MAX, StoredRoot, TakeoverRun};
use crate::{
    catalog::{
        Actor, Command, NewPage, level,
        model::{Snapshot, SnapshotState},
    },
    error::{Error, Result},
    storage::{gc::unknown::has_record, objects::reads_at_once},
};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, future::try_join_all, stream};
use holdfast_core::limits;
use holdfast_repo::RootClear;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Number of roots of one source whose content is checked concurrently.
const CHECKS_AT_ONCE: usize = 4;

impl TakeoverRun<'_> {
    /// Imports the roots whose content is complete.
    pub(super) async fn import_roots(&mut self, histories: &[&History<'_>]) -> Result<()> {
        let (this, count) = (&*self, &AtomicUsize::new(0));
        let imports: Vec<_> = histories
            .iter()
            .map(|history| this.import_history(history, count).boxed())
            .collect();
        // Each source has several reads in flight.
        let imports = stream::iter(imports).buffer_unordered(reads_at_once(&*self.gc.store) / 2);
        let mut reasons: Vec<String> = imports.try_concat().await?;
        reasons.sort();
        reasons.into_iter().for_each(|reason| self.report_skipped(reason));
        Ok(())
    }

    /// Returns the reasons why roots were skipped. `count` is the number of roots that all sources have processed.
    async fn import_history(&self, history: &History<'_>, count: &AtomicUsize) -> Result<Vec<String>> {
        let (view, mut new_roots, mut reasons) = (self.gc.catalog.view(), Vec::new(), Vec::new());
        for (stored, genuine) in history {
            if !has_record(&view, stored.root.snapshot)? {
                new_roots.push((stored, *genuine));
            }
        }
        count.fetch_add(history.len() - new_roots.len(), Ordering::Relaxed);
        // The last root that is known to be complete.
        let mut parent = None;
        for batch in new_roots.chunks(CHECKS_AT_ONCE) {
            let (as_of_index, mut checks, mut previous) = (view.applied_index(), Vec::new(), parent);
            for (stored, _) in batch {
                checks.push(self.is_complete(&stored.root, previous.replace(&stored.root)));
            }
            let mut is_complete = true;
            for ((stored, genuine), result) in batch.iter().zip(try_join_all(checks).await?) {
                let root = &stored.root;
                // The check assumed that the previous root is complete.
                is_complete = if is_complete {
                    result
                } else {
                    self.is_complete(root, parent).await?
                };
                let reason = if is_complete {
                    parent = Some(root);
                    self.import_root(stored, genuine, as_of_index).await?
                } else {
                    Some(format!(
                        "the store lacks some content of {}@{}",
                        root.source, root.snapshot
                    ))
                };
                match reason {
                    Some(reason) if reasons.len() >= REASONS_MAX => {
                        tracing::warn!(reason, "the takeover skipped an item")
                    }
                    reason => reasons.extend(reason),
                }
            }
            let (done, total) = (
                count.fetch_add(batch.len(), Ordering::Relaxed) + batch.len(),
                self.takeover.roots.len(),
            );
            self.gc
                .report_progress(format!("checked {done} of {total} snapshots and pages"));
        }
        Ok(reasons)
    }

    async fn is_complete(&self, root: &RootClear, parent: Option<&RootClear>) -> Result<bool> {
        let shared = parent
            .filter(|parent| parent.vault == root.vault)
            .map(|parent| &parent.links);
        self.gc.is_complete(root, shared).await
    }

    /// Returns the catalog's refusal, if any.
    async fn import_root(
        &self,
        stored: &StoredRoot,
        genuine: &GenuineRoot,
        as_of_index: u64,
    ) -> Result<Option<String>> {
        let root = &stored.root;
        let command = if root.is_journal {
            let page = NewPage {
                id: root.snapshot,
                number: root.sequence,
                root_hash: stored.hash,
                root_len: stored.len,
                previous: root.previous,
                files: genuine.files.clone(),
            };
            Command::TakeOverPage {
                source: root.source.clone(),
                vault: root.vault,
                at: root.finished_at,
                page,
            }
        } else {
            Command::TakeBackSnapshot {
                as_of_index,
                snapshot: Box::new(self.snapshot_record(stored)?),
            }
        };
        match self.gc.catalog.propose(Actor::System, None, command).await {
            Err(Error::Refused(refusal)) => Ok(Some(refusal.text)),
            outcome => outcome.map(|_| None),
        }
    }

    /// Builds a snapshot record from its root and, if it matches, the old catalog's record. The old catalog's counted
    /// time is not comparable with this one's, so hold and undo periods start again.
    fn snapshot_record(&self, stored: &StoredRoot) -> Result<Snapshot> {
        let from_root = self.gc.snapshot_from_root(stored)?;
        let is_same = |old: &&&Snapshot| {
            (old.root_hash, old.root_len, old.vault, &old.source, old.sequence)
                == (
                    from_root.root_hash,
                    from_root.root_len,
                    from_root.vault,
                    &from_root.source,
                    from_root.sequence,
                )
        };
        let now = self.gc.catalog.both_clocks()?;
        let mut record = match self.snapshots.get(&from_root.id).filter(is_same) {
            Some(old) => Snapshot {
                finished_counted: 0,
                committed_index: 0,
                held_at: old.held_at.map(|_| now),
                ..(*old).clone()
            },
            None if self.takeover.copy.deleted.binary_search(&from_root.id).is_ok() => Snapshot {
                state: SnapshotState::Deleted,
                is_on_change: true,
                ..from_root
            },
            None => from_root,
        };
        // The snapshot is usable without this time, so a cluster at a lower level need not refuse it.
        if level::in_force(&self.gc.catalog.view())? < level::STATE_TIMES {
            record.state_at = None;
        }
        if record.state == SnapshotState::Deleted {
            (record.deleted_at, record.deleted_counted) = (now.date, now.counted);
            record.undo_until = now.date.saturating_add(limits::UNDO_PERIOD_MS);
        }
        Ok(record)
    }
}
