//! Ends the transactions of a scan, and reports what the committed ones did.

use super::{AccidentScan, State};
use crate::wal::body::{
    ABORT, ABORT_PREPARED, Body, COMMIT, COMMIT_PREPARED, FileId, OPERATION_MASK, Reader, TransactionEnd,
};
use crate::{
    events::{
        accident::{Damage, Summary},
        burst::Shape,
        catalog::{Change, SHARED},
        classify::{Transaction, dropped_database},
        commit::{Commit, LARGE_PART_ROWS},
        incident::{Incident, Unresolved},
        mark::mark_of,
        rows::SystemTable,
        selection::Selection,
        steps::Steps,
        tracker::{Selected, Tracker},
        versions::Written,
    },
    wal::records::Record,
};
use holdfast_core::UnixMillis;
use holdfast_job::wal::{Mark, TimelineId};
use std::{collections::BTreeMap, ops::RangeInclusive};

/// The prefix of the logical message with which an undo identifies its transaction.
const UNDO_PREFIX: &[u8] = b"holdfast.undo\0";
/// A small table whose rows are all changed more often than this is a queue or a cache. Further reports would displace
/// real accidents.
const SMALL_TABLE_REPORTS_MAX: u32 = 100;

impl AccidentScan {
    /// Also reports the transactions that did no damage, if they committed in this period.
    pub fn report_all(&mut self, period: RangeInclusive<UnixMillis>) {
        self.state.exhaustive = Some(period);
    }

    /// Collects the incident of this commit from that commit on, or only that commit. Call this before the first segment.
    pub fn track(&mut self, commit: Mark, is_single: bool) {
        self.state.tracker = Some(Tracker::of_event(commit, is_single));
    }

    /// Like [`Self::track`], for any selection.
    pub fn select(&mut self, selection: Selection) {
        let steps = Steps::by_row(&selection.skipped_tables);
        self.state.tracker = Some(Tracker::new(selection, steps));
    }

    /// Returns the transactions that committed since the last call, and the incidents that have ended. The newest
    /// transactions are withheld until [`Self::finish`].
    pub fn take_summaries(&mut self) -> Vec<Summary> {
        std::mem::take(&mut self.state.summaries)
    }

    /// Returns the marker and the commit time of each undo since the last call.
    pub fn take_undos(&mut self) -> Vec<(String, UnixMillis)> {
        std::mem::take(&mut self.state.undos)
    }

    /// Whether an incident that had begun at this time may still be in progress.
    pub fn is_within_incident(&self, begun_at: UnixMillis) -> bool {
        let waiting = self.state.lookahead.oldest().map(|commit| commit.at);
        let now = waiting.or(self.state.last_commit_at).unwrap_or(0);
        waiting.is_some_and(|at| at <= begun_at) || self.state.groups.is_active(begun_at, now)
    }

    /// Ends the open incidents. Call this after the last segment.
    pub fn finish(&mut self) {
        self.state.report_waiting(true);
        self.state.groups.close(|_| true);
        self.state.report_groups();
    }

    /// Returns the incident that [`Self::track`] selected. Call this after [`Self::finish`].
    pub fn take_incident(&mut self, timeline: TimelineId, system_id: u64) -> Result<Incident, Unresolved> {
        Ok(self.take_selected(timeline, system_id)?.incident)
    }

    /// Like [`Self::take_incident`], for [`Self::select`].
    pub fn take_selected(&mut self, timeline: TimelineId, system_id: u64) -> Result<Selected, Unresolved> {
        let tracker = self.state.tracker.take().ok_or(Unresolved::NotFound)?;
        tracker.finish(timeline, system_id)
    }
}

/// The content of a logical message, if an undo wrote it.
pub(super) fn undo_marker(record: &Record) -> Option<String> {
    // The database is followed by the flag, padding, and the lengths of the prefix and of the content.
    let mut message = Reader::at(record.data()?, 4);
    let is_transactional = message.u8()? != 0;
    let content = message.0.get(19..)?.strip_prefix(UNDO_PREFIX)?;
    let content = str::from_utf8(content).ok()?;
    (is_transactional && content.starts_with("pg-")).then(|| content.into())
}

impl State {
    pub(super) fn end_transaction(&mut self, record: &Record, info: u8, body: &Body<'_>) -> Option<()> {
        let is_commit = match info & OPERATION_MASK {
            COMMIT | COMMIT_PREPARED => true,
            ABORT | ABORT_PREPARED => false,
            _ => return Some(()),
        };
        let end = TransactionEnd::parse(info, body.main, self.version)?;
        let xid = end.prepared_xid.or(record.xid())?;
        let at = UnixMillis::try_from(record.time_at(0)? / 1000).unwrap_or(0);
        let mut commit = Commit::new(mark_of(record), xid, at);
        let transaction = self.take_transaction(&mut commit, &end.children);
        if is_commit {
            self.last_commit_at = Some(at);
            self.commit(transaction, commit);
        } else {
            for row in transaction.dropped_databases() {
                self.abandon_drop(row.oid, xid, at);
            }
            for (file, _) in transaction
                .counts
                .iter()
                .filter(|(_, rows)| rows.deleted != rows.inserted)
            {
                self.catalog
                    .database(file.database)
                    .forget_counted_rows(file.number);
            }
        }
        for file in end.deleted_files {
            if let Some(database) = self.catalog.databases.get_mut(&file.database) {
                database.blocks.remove(&file.number);
                database.heaps.remove(&file.number);
                database.forget_counted_rows(file.number);
            }
        }
        Some(())
    }

    /// Removes the state of a transaction and its subtransactions. Their writes and their marker are moved to `commit`.
    fn take_transaction(&mut self, commit: &mut Commit, children: &[u32]) -> Transaction {
        const LAST_FILE: FileId = FileId {
            database: u32::MAX,
            number: u32::MAX,
            tablespace: u32::MAX,
        };
        let (mut transaction, mut changes) = (Transaction::default(), Vec::new());
        let mut written = BTreeMap::<u32, Written>::new();
        for xid in std::iter::once(commit.xid).chain(children.iter().copied()) {
            let files = (xid, FileId::default())..=(xid, LAST_FILE);
            for ((_, file), counts) in self.counts.extract_if(files.clone(), |_, _| true) {
                transaction.counts.entry(file).or_default().add(counts);
            }
            for ((_, file), part) in self.written.extract_if(files, |_, _| true) {
                if file.database != SHARED {
                    written.entry(file.number).or_default().merge(&part);
                }
            }
            changes.extend(self.changes.extract_if((xid, 0)..=(xid, u64::MAX), |_, _| true));
            if let Some(marker) = self.open_undos.remove(&xid) {
                commit.undo_marker = Some(marker);
            }
        }
        commit.written = written;
        changes.sort_by_key(|((_, sequence), _)| *sequence);
        transaction.changes = changes.into_iter().map(|(_, change)| change).collect();
        transaction
    }

    /// Reports a `DROP DATABASE` that began but did not commit. It leaves the database unusable.
    pub(super) fn abandon_drop(&mut self, oid: u32, xid: u32, at: UnixMillis) {
        if let Some(stop) = self.drop_starts.remove(&oid) {
            let mut commit = Commit::new(stop, xid, at);
            (commit.database, commit.drops_database) = (oid, true);
            commit.lost = vec![dropped_database(
                &self.catalog,
                oid,
                self.catalog.database_name(oid),
            )];
            self.name_database(&mut commit);
            self.enqueue(commit);
        }
    }

    fn commit(&mut self, transaction: Transaction, mut commit: Commit) {
        let changed_tables = commit.describe(&transaction, &self.catalog);
        let xid = commit.xid;
        let is_early = |(oldest, next): (u32, u32)| xid.wrapping_sub(oldest) < next.wrapping_sub(oldest);
        commit.is_early = self.early_xids.is_some_and(is_early);
        if commit.mark.lsn >= *self.backup.end() && commit.is_early {
            self.early_commits.push((xid, commit.at));
        }
        for row in transaction.dropped_databases() {
            (commit.database, commit.drops_database) = (row.oid, true);
            match self.drop_starts.remove(&row.oid) {
                Some(start) => commit.mark = commit.mark.min(start),
                // This only cleans up after an interrupted command. A restore to before it would have no usable database.
                None if row.is_invalid_database() => commit.lost.clear(),
                None => {}
            }
            self.catalog.databases.remove(&row.oid);
        }
        self.name_database(&mut commit);
        for (database, change) in transaction.changes {
            if let Change::Added(row) = &change
                && row.table() == SystemTable::Database
            {
                self.catalog.finish_copy(row.oid, self.version);
            }
            self.catalog.database(database).apply(change);
        }
        commit.add_new_names(changed_tables, &self.catalog);
        self.enqueue(commit);
    }

    fn name_database(&mut self, commit: &mut Commit) {
        if self.tracker.is_some() {
            let row = self
                .catalog
                .database(SHARED)
                .row(SystemTable::Database, commit.database);
            commit.database_name = row.and_then(|row| String::from_utf8(row.name.to_vec()).ok());
        }
    }

    fn enqueue(&mut self, commit: Commit) {
        // Before the end of the backup, names may be from a later state, and no server can stop.
        if commit.mark.lsn >= *self.backup.end() {
            self.lookahead.push(commit);
            self.report_waiting(false);
        }
    }

    pub(super) fn report_waiting(&mut self, is_final: bool) {
        while let Some((commit, shape)) = self.lookahead.pop(is_final) {
            self.report(&commit, shape.as_ref());
        }
    }

    fn report(&mut self, commit: &Commit, shape: Option<&Shape>) {
        let group = self.groups.add(commit, shape);
        self.report_groups();
        if let Some(tracker) = &mut self.tracker {
            tracker.observe(commit, group);
        }
        let mut damage = commit.damage(self.threshold);
        if let Some(markers) = &commit.undo_marker {
            self.undos
                .extend(markers.lines().map(|marker| (marker.into(), commit.at)));
            damage.clear();
        } else if self.is_routine(commit, &damage) {
            damage.clear();
        }
        if damage.is_empty()
            && !self
                .exhaustive
                .as_ref()
                .is_some_and(|period| period.contains(&commit.at))
        {
            return;
        }
        let lesser = commit.lesser(&damage);
        if !damage.is_empty() || !lesser.is_empty() {
            self.summaries.push(Summary {
                stop: commit.mark,
                xid: commit.xid,
                at: commit.at,
                ended_at: commit.at,
                transactions: 1,
                incident: group.unwrap_or(commit.mark),
                damage,
                lesser,
            });
        }
    }

    /// Whether the damage only affects small tables, and was reported too often.
    fn is_routine(&mut self, commit: &Commit, damage: &[Damage]) -> bool {
        let is_small =
            commit.lost.is_empty() && damage.iter().all(|found| found.rows < Some(LARGE_PART_ROWS));
        let Some(first) = damage.first().filter(|_| is_small && self.threshold.is_none()) else {
            return false;
        };
        let reports = self.small_tables.entry(first.name.clone()).or_default();
        *reports = reports.saturating_add(1);
        *reports > SMALL_TABLE_REPORTS_MAX
    }

    fn report_groups(&mut self) {
        for group in self.groups.take_closed() {
            if let Some(tracker) = &mut self.tracker {
                tracker.close(&group);
            }
            self.summaries.extend(group.summary(self.threshold));
        }
    }
}
