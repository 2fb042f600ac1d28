//! Chooses the base snapshot of a PostgreSQL restore, and the WAL to replay after it.
//!
//! The *base* is the snapshot from which replay starts, and the *recovery target* is the point at which it stops. WAL
//! is read from the source's journal and from its stream tail, the newest WAL that only the controllers hold. WAL in an
//! agent's *spool* is not uploaded yet, and so cannot be replayed.

use super::{
    RecoveryOptions,
    archive::{self, Archive},
    expired::ExpiredWal,
};
use crate::{
    Notices,
    address::{Address, At},
    cluster::Cluster,
    data::Opener,
    format,
    latest::{self, Purpose},
    rows::SnapshotRow,
    streams::journal_files,
};
use holdfast_core::{
    Generation, Result, SourceRef, UnixMillis,
    fault::{conflict, invalid, not_found},
};
use holdfast_driver_postgres::restore::{
    Backup, PostgresError, RecoverTo, Recovery, RecoveryTarget, TimelineHistory, find_recovery_path, followed,
};
use holdfast_restore::{
    GrpcJournalRoots, Journal, Snapshot,
    latest::selection::{
        Measure, Rule,
        planner::{self, Request},
    },
};
use std::sync::Arc;

/// Maximum number of skipped snapshots of other timelines that a warning lists.
const SKIPPED_LISTED_MAX: usize = 5;
/// Maximum number of earlier snapshots that are examined when the newest one was taken on a standby.
const COMPARED_MAX: usize = 32;

/// The chosen snapshot and, for PostgreSQL, the target up to which WAL is replayed.
pub struct Chosen {
    pub snapshot: Snapshot,
    /// `None` recovers to the end of the backup.
    pub recover_to: Option<RecoverTo>,
    /// Describes the spools that may hold WAL that is not archived yet.
    pub open_tail: Option<String>,
}

/// Chooses the snapshot for an address and a recovery target.
///
/// `is_full_restore` means that the whole PostgreSQL cluster is restored, rather than files from it. `deletes` means
/// that files missing from the snapshot will be removed, so the snapshot must be complete.
pub async fn choose(
    cluster: &Cluster,
    address: &Address,
    is_full_restore: bool,
    deletes: bool,
    options: &RecoveryOptions,
) -> Result<Chosen> {
    choose_to(
        Purpose::Restore,
        cluster,
        address,
        is_full_restore,
        deletes,
        options,
    )
    .await
}

/// Like [`choose`], for any purpose.
pub async fn choose_to(
    purpose: Purpose,
    cluster: &Cluster,
    address: &Address,
    is_full_restore: bool,
    deletes: bool,
    options: &RecoveryOptions,
) -> Result<Chosen> {
    let opener = Opener::new(cluster).await?;
    // List the available WAL. A restore of single files replays none.
    let (archive, later) = if is_full_restore {
        let (archive, later) = archive::select(cluster, address, options).await?;
        (Some(archive), later)
    } else {
        (None, Vec::new())
    };
    let pending_spools = archive.as_ref().and_then(|archive| archive.listing.open_tail());
    let expired = (archive.as_ref()).and_then(|archive| ExpiredWal::of(&archive.listing));
    let archive = archive.filter(|archive| !archive.is_empty());
    let has_wal = archive.is_some();

    // Determine the recovery target. Without one, only a snapshot is restored.
    let target = match options.target()? {
        Some(target) => Some(target),
        None => match target_of_address(address, has_wal || pending_spools.is_some())? {
            Some(target) => Some(target),
            // If WAL is archived, run PostgreSQL recovery even to the end of the backup, because it switches to a new
            // timeline. On the old timeline, the server would archive WAL under names that already exist.
            None => options
                .implied_target()
                .or(has_wal.then_some(RecoveryTarget::Immediate)),
        },
    };
    let Some(target) = target else {
        let row = cluster.resolve_to(purpose, address, deletes).await?;
        return Ok(Chosen {
            snapshot: opener.open(&row).await?,
            recover_to: None,
            open_tail: None,
        });
    };
    if let Some(spools) = &pending_spools
        && target != RecoveryTarget::Immediate
    {
        check_unarchived_wal(&cluster.notices, &address.source, spools, &target, options)?;
    }
    let Some(archive) = archive else {
        return Err(not_found(format!("no WAL of {} is archived, so nothing after a backup can be recovered", address.source),
        )
        .with_hint(format!(
            "omit the recovery target, such as --latest, to restore a snapshot as it is; if this is a PostgreSQL \
             source, set archive_command to: holdfast-agent wal push --source {} %p",
            address.source.source
        )));
    };

    // Select the base. The journal is opened with the keys of that snapshot.
    let recovery = options.recovery(target)?;
    let journal_for = |snapshot: &Snapshot| {
        let open = |archive: &Archive| {
            let roots =
                GrpcJournalRoots::new(cluster.connection.clone(), Arc::clone(snapshot.reader().keys()));
            let (files, reader) = (
                journal_files(archive.listing.files.clone()),
                snapshot.reader().clone(),
            );
            Journal::new(address.source.clone(), files, Arc::new(roots), reader)
                .with_tail(Arc::clone(&archive.tail), None)
        };
        open(&archive).with_successors(later.iter().map(open))
    };
    let generation = archive.generation;
    let (snapshot, journal) = select_base(
        cluster,
        &opener,
        address,
        purpose,
        &recovery,
        generation,
        journal_for,
    )
    .await?;
    let recover_to = RecoverTo { recovery, journal };
    if let Some(expired) = expired {
        expired.check(&address.source, &snapshot, &recover_to).await?;
    }

    // A target time after the last archived transaction replays all available WAL, so it is checked like `Latest`.
    // Errors in finding the recovery path are ignored here, because the restore itself reports them.
    if let Some(spools) = &pending_spools
        && matches!(recover_to.recovery.target, RecoveryTarget::Time(_))
        && !options.accept_loss
        && let Some(backup) = Backup::find(&snapshot).await?
        && find_recovery_path(&recover_to, &backup)
            .await
            .is_ok_and(|recovery_path| recovery_path.is_open_ended)
    {
        check_unarchived_wal(
            &cluster.notices,
            &address.source,
            spools,
            &RecoveryTarget::Latest,
            options,
        )?;
    }
    Ok(Chosen {
        snapshot,
        recover_to: Some(recover_to),
        open_tail: pending_spools,
    })
}

/// Refuses to recover to the end of the WAL while a spool may hold more, unless the loss is accepted.
///
/// Other targets and standbys only get a note. The server itself reports a target that it does not reach, and a standby
/// gets the rest from its primary.
fn check_unarchived_wal(
    notices: &Notices,
    source: &SourceRef,
    spools: &str,
    target: &RecoveryTarget,
    options: &RecoveryOptions,
) -> Result<()> {
    if *target == RecoveryTarget::Latest && !options.standby && !options.accept_loss {
        return Err(conflict(format!("{source} may have WAL that is not archived yet: {spools}"),
        )
        .with_hint(
            format!(
                "start that agent and wait until it has uploaded its spool; to recover without that WAL, repeat \
                 the command with --accept-loss; if its disk is permanently lost: holdfastctl journal give-up \
                 {source} --agent AGENT"
            ),
        ));
    }
    notices.note(format!(
        "{source} may have WAL that is not archived yet: {spools}"
    ));
    Ok(())
}

/// The recovery target that an address implies; `None` for the end of a backup.
fn target_of_address(address: &Address, has_journal: bool) -> Result<Option<RecoveryTarget>> {
    Ok(match address.at {
        At::Latest if has_journal => Some(RecoveryTarget::Latest),
        At::Time(millis) if has_journal => {
            let at = holdfast_core::timestamp(millis).ok_or_else(|| invalid("the time is out of range"))?;
            Some(RecoveryTarget::Time(at))
        }
        _ => None,
    })
}

/// Returns the newest complete snapshot that ends before the target and is in the history of the target timeline.
/// Also returns the journal, opened with that snapshot's keys.
async fn select_base(
    cluster: &Cluster,
    opener: &Opener<'_>,
    address: &Address,
    purpose: Purpose,
    recovery: &Recovery,
    generation: Generation,
    journal_for: impl Fn(&Snapshot) -> Journal,
) -> Result<(Snapshot, Journal)> {
    if let At::Snapshot(_) = address.at {
        let snapshot = opener
            .open(&cluster.resolve_to(purpose, address, false).await?)
            .await?;
        let journal = journal_for(&snapshot);
        return Ok((snapshot, journal));
    }

    // List the snapshots of this journal generation that could be the base, newest first.
    let target = &recovery.target;
    let all = cluster.snapshots(Some(&address.source), false).await?;
    if let Some(newest) = all.first() {
        cluster
            .context
            .note_head(&address.source.to_string(), newest.sequence, &cluster.notices)?;
    }
    let of_generation = all
        .into_iter()
        .filter(|row| Generation::of_snapshot(row.sequence) == generation)
        .filter(|row| row.is_visible());
    let (before_target, after_target): (Vec<SnapshotRow>, Vec<SnapshotRow>) =
        of_generation.partition(|row| finished_in_time(row, address, target));
    // Restore point names need not be unique, and the server stops at the first match after the base snapshot. With
    // several bases, the user must therefore choose one.
    if matches!(target, RecoveryTarget::Name(_))
        && before_target.iter().filter(|row| latest::is_base(row)).count() > 1
        && address.at == At::Latest
    {
        return Err(invalid(
            "a restore point name can occur more than once in the WAL, so you must specify the backup that \
             precedes it",
        )
        .with_hint(format!(
            "holdfastctl get snapshots {0}; then restore {0}@SNAPSHOT or {0}@TIME with --name",
            address.source
        )));
    }
    // Replay leads to the same state from every base, so data loss in a snapshot is no reason to use an older one.
    // `Immediate` is the exception, because it replays nothing after the backup.
    let rule = Rule::complete(Measure::None).accepting_loss(*target != RecoveryTarget::Immediate);
    let mut facts = latest::facts(&before_target, purpose);

    // Plan again until the chosen base ends before the target and is in the history of the target timeline.
    let mut skipped = Vec::new();
    // The journal and the target timeline's history are loaded once, with the first candidate.
    let mut route: Option<(RecoverTo, Option<TimelineHistory>)> = None;
    while let [index, ref older @ ..] = planner::plan(&facts, Request::new(rule, None)).bases[..] {
        let row = &before_target[index];
        facts[index].is_excluded = true;
        let snapshot = opener.open(row).await?;
        let Some(backup) = Backup::find(&snapshot).await? else {
            continue;
        };
        if !precedes(&backup, target) {
            continue;
        }
        let (recover_to, history) = match &route {
            Some((recover_to, _)) if recover_to.discards(&backup) => continue,
            Some(route) => route,
            None => {
                let recover_to = RecoverTo {
                    recovery: recovery.clone(),
                    journal: journal_for(&snapshot),
                };
                if recover_to.discards(&backup) {
                    continue;
                }
                let history = followed(&recover_to, &backup).await?;
                &*route.insert((recover_to, history))
            }
        };
        if let Some(history) = history {
            // A backup outside this history would bring back changes that the timeline abandoned.
            if !backup.is_on(history) {
                skipped.push(format!(
                    "{} (timeline {}, {})",
                    row.id,
                    backup.manifest.timeline,
                    format::short_time(row.finished_millis)
                ));
                continue;
            }
        }
        // A gap after this base is worse than most flaws for which a newer one was skipped.
        let has_alternative = facts[..index]
            .iter()
            .any(|newer| !newer.is_excluded && newer.candidate.is_usable(rule));
        if has_alternative && !facts[index].candidate.gap && has_gap(recover_to, &backup).await {
            facts[index].is_excluded = false;
            facts[index..]
                .iter_mut()
                .for_each(|older| older.candidate.gap = true);
            continue;
        }
        if let Some(history) = history {
            warn_skipped(&cluster.notices, skipped, history);
        }
        let is_valid_base = |other: &Backup| {
            precedes(other, target)
                && !recover_to.discards(other)
                && match history {
                    Some(history) => other.is_on(history),
                    None => other.manifest.timeline == backup.manifest.timeline,
                }
        };
        let more_advanced = find_more_advanced_base(
            &cluster.notices,
            opener,
            &backup,
            &Vec::from_iter(older.iter().map(|index| &before_target[*index])),
            is_valid_base,
        )
        .await;
        let base = more_advanced.unwrap_or(snapshot);
        latest::explain_base(
            &before_target,
            base.root().clear.snapshot,
            rule,
            purpose,
            &cluster.notices,
        );
        return Ok((base, recover_to.journal.clone()));
    }
    if let Some((_, Some(history))) = &route {
        warn_skipped(&cluster.notices, skipped, history);
    }
    Err(no_base_fault(&address.source, &after_target))
}

/// Whether WAL is missing between a backup and the target. The restore itself reports any other problem.
async fn has_gap(recover_to: &RecoverTo, backup: &Backup) -> bool {
    let path = find_recovery_path(recover_to, backup).await;
    path.is_err_and(|error| matches!(error.downcast(), Some(PostgresError::WalMissing { .. })))
}

/// The error for a target that no snapshot precedes. It names the earliest usable snapshot in `after_target`, if any.
fn no_base_fault(source: &SourceRef, after_target: &[SnapshotRow]) -> holdfast_core::Fault {
    let usable = after_target.iter().filter(|row| latest::is_base(row));
    let earliest_finish = usable.map(|row| row.finished_millis).min();
    let about_earliest = match earliest_finish.and_then(format::time) {
        Some(at) => format!("; the first snapshot after the target finished at {at}"),
        None => String::new(),
    };
    not_found(format!(
        "no complete snapshot of {source} finished before the target on the selected timeline{about_earliest}"
    ))
    .with_hint(format!("holdfastctl get snapshots {source}"))
}

/// Whether the backup ends before an LSN or transaction ID target. Always true for other targets; see
/// `finished_in_time` for times.
fn precedes(backup: &Backup, target: &RecoveryTarget) -> bool {
    match target {
        RecoveryTarget::Lsn(lsn) => backup.manifest.stop_lsn <= *lsn,
        // Users usually give only the lower 32 bits of a transaction ID, which are all that the server uses; see
        // `is_unassigned`.
        RecoveryTarget::Xid(xid) => backup.next_xid().is_none_or(|next| is_unassigned(next, *xid)),
        _ => true,
    }
}

/// Finds an earlier snapshot that reaches further in the WAL than `newest`. One can exist only if `newest` was taken on
/// a standby, which may lag by hours, so the search stops at the first snapshot of a primary. An unreadable snapshot is
/// skipped with a warning.
async fn find_more_advanced_base(
    notices: &Notices,
    opener: &Opener<'_>,
    newest: &Backup,
    earlier: &[&SnapshotRow],
    is_valid_base: impl Fn(&Backup) -> bool,
) -> Option<Snapshot> {
    let mut best = None;
    let mut best_lsn = newest.manifest.stop_lsn;
    let mut may_lag = newest.is_of_standby;
    for row in earlier.iter().take(COMPARED_MAX) {
        if !may_lag {
            break;
        }
        let read = async {
            let snapshot = opener.open(row).await?;
            let backup = Backup::find(&snapshot).await?;
            Ok::<_, holdfast_core::Fault>((snapshot, backup))
        };
        match read.await {
            Ok((snapshot, Some(backup))) if is_valid_base(&backup) => {
                may_lag = backup.is_of_standby;
                if backup.manifest.stop_lsn > best_lsn {
                    (best, best_lsn) = (Some(snapshot), backup.manifest.stop_lsn);
                }
            }
            Ok(_) => {}
            Err(fault) => notices.warn(format!(
                "skipping unreadable snapshot {}, which may contain newer data than the standby's backup: {}",
                row.id, fault.message
            )),
        }
    }
    best
}

/// Warns about newer snapshots that were skipped because they are not in the target timeline's `history`.
fn warn_skipped(notices: &Notices, mut snapshots: Vec<String>, history: &TimelineHistory) {
    if snapshots.len() > SKIPPED_LISTED_MAX {
        let more = snapshots.split_off(SKIPPED_LISTED_MAX).len();
        snapshots.push(format!("and {more} more"));
    }
    if !snapshots.is_empty() {
        notices.warn(format!(
            "skipping newer snapshots that are not in the history of timeline {}: {}; use --timeline to \
             choose another timeline",
            history.timeline(),
            snapshots.join(", ")
        ));
    }
}

/// Whether a snapshot had finished by the requested time, which may be given in the target or in the address.
fn finished_in_time(row: &SnapshotRow, address: &Address, target: &RecoveryTarget) -> bool {
    let by_target = match target {
        RecoveryTarget::Time(time) => {
            UnixMillis::try_from(time.as_millisecond()).is_ok_and(|time| row.finished_millis <= time)
        }
        _ => true,
    };
    let by_address = match address.at {
        At::Time(time) => row.finished_millis <= time,
        _ => true,
    };
    by_target && by_address
}

/// Whether `xid` was not yet assigned when `next` was the next transaction ID. If `xid` includes an epoch, all 64 bits
/// are compared. Otherwise the comparison is modulo 2^32, as in PostgreSQL.
fn is_unassigned(next: u64, xid: u64) -> bool {
    if xid > u64::from(u32::MAX) {
        next <= xid
    } else {
        (xid as u32).wrapping_sub(next as u32) < 1 << 31
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transaction_ids_are_compared_as_in_postgres() {
        let wrap = 1 << 32;
        for (next, xid, expected) in [
            (700, 700, true),
            (700, 699, false),
            (wrap + 5, 4_294_967_000, false),
            (wrap - 100, 7, true),
            (wrap + 5, wrap + 4, false),
            (wrap + 5, wrap + 6, true),
        ] {
            assert_eq!(is_unassigned(next, xid), expected, "{next} {xid}");
        }
    }
}
