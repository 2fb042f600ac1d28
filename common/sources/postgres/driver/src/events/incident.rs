//! Collects the transactions of one incident, for an undo.

use super::{Wal, backup_on};
use crate::restore::Backup;
use holdfast_core::{UnixMillis, exact_time};
use holdfast_job::{event::EventId, wal::Mark};
use holdfast_postgres::{
    AccidentScan, Edge, Incident, Selected, Selection, TimelineHistory, TimelineId, Unresolved,
};
use holdfast_restore::{
    BlobOpener, Journal, Result, Snapshot,
    events::{Findings, Query, Undos, findings::finished_at},
};

/// An incident may be incomplete if no WAL was stored this long after its last transaction.
const SETTLED_MS: u64 = 10_000;

/// Scans the WAL from a snapshot to the end of `timeline`, and returns the incident of a commit from that commit on, or
/// only that commit. Returns `None` if a recovery to the commit cannot start from the snapshot.
pub async fn find_incident(
    journal: &Journal,
    snapshot: &Snapshot,
    timeline: TimelineId,
    commit: Mark,
    is_single: bool,
) -> Result<Option<Result<Incident, Unresolved>>> {
    let mut selection = Selection::default();
    *(if is_single {
        &mut selection.included
    } else {
        &mut selection.events
    }) = vec![commit];
    let select = |scan: &mut AccidentScan, selection: Selection| {
        selection
            .events
            .iter()
            .chain(&selection.included)
            .for_each(|commit| scan.track(*commit, selection.events.is_empty()));
    };
    let found = find(journal, snapshot, Some(timeline), selection, select).await?;
    Ok(found.map(|found| Ok(found?.selected.incident)))
}

/// The result of [`find_selection`].
pub struct Found {
    /// The transactions. Their `undone_at` is set if any part of the selection was undone before.
    pub selected: Selected,
    /// The selection without those parts; `None` if nothing remains.
    pub remaining: Option<Selection>,
    /// The tables that the last undo of any of those parts skipped.
    pub skipped_before: Vec<String>,
    /// The number of those undos. It omits those of version 0.3.0, which did not list their transactions.
    pub undo_count: usize,
    /// What an undo records in the WAL.
    pub markers: Vec<String>,
    /// The backup in the snapshot.
    pub backup: Backup,
    history: TimelineHistory,
}

impl Found {
    /// The ID of a commit.
    pub fn id_of(&self, commit: Mark) -> EventId {
        EventId::Postgres(self.history.timeline_at(commit.lsn), commit)
    }

    /// Looks up the parts of the selection among the listed incidents and undos.
    fn compare_with(&mut self, findings: &Findings, selection: &Selection) {
        let (entries, listing) = (findings.incidents(), &findings.listing);
        let (mut remaining, undos) = (selection.clone(), &listing.undos);
        for commit in selection.events.iter().chain(&selection.included) {
            let (id, is_single) = (self.id_of(*commit), !selection.events.contains(commit));
            let entry = entries
                .iter()
                .find(|entry| entry.event.id == id || entry.members.contains(&id));
            let incident = &mut self.selected.incident;
            incident.is_recurring |= entry.is_some_and(|entry| entry.job.is_some());
            let transactions = if is_single { 1 } else { incident.transactions };
            // An undo by version 0.3.0 has recorded only its event.
            let is_exact = undos.lists_commits_of(id)
                || entry.is_some_and(|entry| undos.lists_commits_of(entry.event.id));
            if let Some(at) = listing
                .undone_at(id, transactions)
                .or(entry.and_then(|entry| entry.undone_at))
                .filter(|_| !is_exact)
            {
                incident.undone_at = Some(at);
                remaining.events.retain(|other| other != commit);
                remaining.included.retain(|other| other != commit);
            }
            if let Some(entry) = entry.filter(|entry| entry.event.id != id && !is_single) {
                incident.notes.push(format!(
                    "the incident began earlier; its ID is {}",
                    entry.event.id
                ));
            }
        }
        let covered = self.selected.covered.iter().map(|commit| self.id_of(*commit));
        for id in Vec::from_iter(
            covered.filter(|id| listing.undone_at(*id, 0).is_some() && !undos.lists_commits_of(*id)),
        ) {
            self.selected.incident.notes.push(format!(
                "an earlier version has undone {id}, so its rows that were deleted since come back"
            ));
        }
        let Selected {
            commits,
            incident,
            left_out,
            ..
        } = &mut self.selected;
        remaining
            .undone
            .extend(commits.iter().filter(|commit| undos.commits.contains_key(commit)));
        incident.undone_at = incident.undone_at.or(commits
            .iter()
            .find_map(|commit| undos.commits.get(commit).copied()));
        left_out.retain(|others| {
            others
                .transactions
                .iter()
                .any(|(commit, _)| !undos.commits.contains_key(&commit.lsn))
        });
        let times = std::collections::BTreeSet::from_iter(
            commits.iter().filter_map(|commit| undos.commits.get(commit)),
        );
        self.undo_count = times.len();
        self.skipped_before = undos
            .skipped
            .iter()
            .filter(|(_, at)| times.contains(at))
            .map(|(table, _)| table.clone())
            .collect();
        let has_rest = remaining.undone.len() < commits.len() && remaining.edges().next().is_some();
        self.remaining = has_rest.then_some(remaining);

        let selected = &self.selected;
        let incidents = selection
            .events
            .iter()
            .chain(&selected.covered)
            .map(|commit| self.id_of(*commit));
        let singles = selection
            .included
            .iter()
            .filter(|commit| selected.commits.binary_search(&commit.lsn).is_ok())
            .map(|commit| self.id_of(*commit));
        self.markers = Undos::markers(
            &selected.commits,
            &Vec::from_iter(incidents),
            selected.decided_until,
            &Vec::from_iter(singles),
        );
    }
}

/// Like [`find_incident`], for any selection. Without a timeline, the one with the newest WAL is followed.
pub async fn find_selection(
    journal: &Journal,
    snapshot: &Snapshot,
    timeline: Option<TimelineId>,
    selection: Selection,
) -> Result<Option<Result<Found, Unresolved>>> {
    find(journal, snapshot, timeline, selection, AccidentScan::select).await
}

async fn find(
    journal: &Journal,
    snapshot: &Snapshot,
    timeline: Option<TimelineId>,
    mut selection: Selection,
    select: fn(&mut AccidentScan, Selection),
) -> Result<Option<Result<Found, Unresolved>>> {
    let precedes = |backup: &Backup| {
        selection.edges().all(|edge| match edge {
            Edge::Commit(commit) => backup.manifest.stop_lsn <= commit.lsn,
            Edge::Time(time) => finished_at(snapshot) <= time,
        })
    };
    let manifest = match Backup::find(snapshot).await {
        Ok(Some(backup)) if precedes(&backup) => backup.manifest,
        Ok(_) => return Ok(None),
        Err(error) => return super::as_omission(error).map(|_| None),
    };
    let wal = Wal::open(journal, manifest.wal_segment_size).await?;
    let current = wal.ends.iter().max_by_key(|(_, (_, stored_at))| *stored_at);
    let timeline = timeline
        .or(current.map(|(timeline, _)| *timeline))
        .unwrap_or(manifest.timeline);
    let history = wal.history(timeline);
    let Some(backup) = backup_on(snapshot, &history).await? else {
        return Ok(None);
    };
    let snapshot = snapshot.clone();
    let find = move |opener: &mut BlobOpener| {
        let mut findings = Findings::new(Query {
            since: 0,
            until: UnixMillis::MAX,
            threshold: None,
            deadline: None,
        });
        let mut scan = |history: &TimelineHistory, selection: Selection| {
            wal.scan(
                opener,
                &snapshot,
                &backup,
                history,
                |scan| select(scan, selection),
                &mut findings,
            )
        };
        let mut run = scan(&history, selection.clone())?;
        if let Ok(Selected { singles, .. }) = &run.incident
            && !singles.is_empty()
        {
            selection.events.retain(|event| !singles.contains(event));
            selection.included.extend(singles);
            run = scan(&history, selection.clone())?;
        }
        let mut selected = match run.incident {
            Ok(selected) => selected,
            // The snapshot itself is damaged.
            Err(_) if run.position == backup.manifest.start_lsn => return Ok(None),
            Err(unresolved) => return Ok(Some(Err(unresolved))),
        };
        // After a failover, an undo and the later work are on a later timeline.
        let (incident, last_commit) = (&mut selected.incident, selected.edges.1.0.lsn);
        let mut timelines = wal.ends.keys().rev().map(|newer| wal.history(*newer));
        let newest = timelines.find(|newer| newer.holds(history.timeline_at(last_commit), last_commit));
        let newest = newest.filter(|newer| newer.timeline() > timeline);
        let mut has_gap = run.failure.is_some();
        if let Some(newer) = &newest {
            let mut same = selection.clone();
            same.end = Some(selected.edges.1.0);
            let continued = scan(newer, same)?;
            has_gap = continued.failure.is_some() || continued.incident.is_err();
            for (name, work) in continued.incident.map(|found| found.later).unwrap_or_default() {
                selected.later.entry(name).or_default().append(work);
            }
        }
        for work in selected.later.values_mut() {
            work.has_gap |= has_gap;
        }
        let followed = newest.map_or(timeline, |newer| newer.timeline());
        let known_until = wal.ends.get(&followed).map_or(0, |(_, at)| *at).max(run.time);
        if let Some(failure) = run.failure {
            incident.notes.push(format!(
                "the rest of the incident, or an undo of it, is not known after {}: {failure}",
                exact_time(run.time)
            ));
        } else if matches!(selection.range, Some((_, Edge::Time(end))) if end > known_until) {
            incident.notes.push(format!(
                "the stored WAL ends within the range, at {}",
                exact_time(known_until)
            ));
        } else if incident.transactions > 1 && known_until < incident.ended_at.saturating_add(SETTLED_MS) {
            incident
                .notes
                .push("the stored WAL ends within seconds of the incident; if that has continued, repeat this command later".into());
        }
        let mut found = Found {
            selected,
            remaining: None,
            undo_count: 0,
            skipped_before: Vec::new(),
            markers: Vec::new(),
            backup,
            history,
        };
        found.compare_with(&findings, &selection);
        Ok(Some(Ok(found)))
    };
    journal.reader().blocking(find).await
}
