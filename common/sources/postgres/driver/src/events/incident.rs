//! Collects the transactions of one incident, for an undo.

use super::{Wal, backup_on};
use crate::restore::Backup;
use holdfast_core::UnixMillis;
use holdfast_postgres::{Incident, Mark, TimelineId, Unresolved};
use holdfast_restore_core::{
    BlobOpener, Journal, Result, Snapshot,
    events::{EventId, Findings, Query},
    exact_time,
};

/// An incident may be incomplete if no WAL was stored this long after its last transaction.
const SETTLED_MS: u64 = 10_000;

/// Scans the WAL from a snapshot to the end of `timeline`, and returns the incident of a commit from that commit on, or
/// only that commit. Returns `None` if a recovery to the commit cannot start from the snapshot.
///
/// # Errors
/// If the WAL cannot be fetched.
pub async fn find_incident(
    journal: &Journal,
    snapshot: &Snapshot,
    timeline: TimelineId,
    commit: Mark,
    is_single: bool,
) -> Result<Option<Result<Incident, Unresolved>>> {
    let manifest = match Backup::find(snapshot).await {
        Ok(Some(backup)) if backup.manifest.stop_lsn <= commit.lsn => backup.manifest,
        Ok(_) => return Ok(None),
        Err(error) => return super::as_omission(error).map(|_| None),
    };
    let wal = Wal::open(journal, manifest.wal_segment_size).await?;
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
        let run = wal.scan(
            opener,
            &snapshot,
            &backup,
            &history,
            Some((commit, is_single)),
            &mut findings,
        )?;
        let mut incident = match run.incident {
            Ok(incident) => incident,
            // The snapshot itself is damaged.
            Err(_) if run.position == backup.manifest.start_lsn => return Ok(None),
            Err(unresolved) => return Ok(Some(Err(unresolved))),
        };
        let id = EventId::Postgres(history.timeline_at(commit.lsn), commit);
        // After a failover, an undo is on a later timeline.
        let last_commit = incident.steps.last().map_or(commit.lsn, |step| step.last);
        let mut timelines = wal.ends.keys().rev().map(|newer| wal.history(*newer));
        let newest = timelines.find(|newer| newer.holds(history.timeline_at(last_commit), last_commit));
        let newest = newest.filter(|newer| newer.timeline() > timeline);
        if let Some(newer) = &newest {
            wal.scan(opener, &snapshot, &backup, newer, None, &mut findings)?;
        }
        let entries = findings.incidents();
        let entry = entries
            .iter()
            .find(|entry| entry.event.id == id || entry.members.contains(&id));
        incident.is_recurring = entry.is_some_and(|entry| entry.job.is_some());
        incident.undone_at = findings
            .listing
            .undone_at(id, incident.transactions)
            .or(entry.and_then(|entry| entry.undone_at));
        if let Some(entry) = entry.filter(|entry| entry.event.id != id && !is_single) {
            incident.notes.push(format!(
                "the incident began earlier; its ID is {}",
                entry.event.id
            ));
        }
        let followed = newest.map_or(timeline, |newer| newer.timeline());
        let stored_at = wal.ends.get(&followed).map_or(0, |(_, at)| *at);
        if let Some(failure) = run.failure {
            incident.notes.push(format!(
                "the rest of the incident, or an undo of it, is not known after {}: {failure}",
                exact_time(run.time)
            ));
        } else if incident.transactions > 1
            && stored_at.max(run.time) < incident.ended_at.saturating_add(SETTLED_MS)
        {
            incident
                .notes
                .push("the stored WAL ends right after the incident, which may have continued".into());
        }
        Ok(Some(Ok(incident)))
    };
    journal.reader().blocking(find).await
}
