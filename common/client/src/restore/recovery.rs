//! Where a restored PostgreSQL cluster recovers to: which snapshot it begins with, and the WAL after it.

use super::RecoveryOptions;
use crate::{
    Notices,
    address::{Address, At},
    cluster::Cluster,
    data::Opener,
    error::{Result, fault, invalid, lift},
    format,
    latest::{self, Purpose},
    rows::SnapshotRow,
    streams::{Pages, journal_files},
};
use holdfast_core::{ErrorKind, SourceRef, UnixMillis};
use holdfast_restore::{
    Journal, Snapshot,
    latest::selection::{Measure, Rule},
    postgres::{Backup, Generation, RecoverTo, Recovery, RecoveryTarget, TimelineHistory, followed, way},
};
use std::sync::Arc;

/// Snapshots of other timelines that a warning names.
const PASSED_OVER_NAMED: usize = 5;
/// Earlier snapshots that a standby's is compared with.
const COMPARED_MAX: usize = 32;

/// A snapshot, and where its cluster recovers to.
pub struct Chosen {
    pub snapshot: Snapshot,
    /// None: the end of the backup.
    pub recover_to: Option<RecoverTo>,
    /// Where WAL may wait that is not archived, in words.
    pub open_tail: Option<String>,
}

/// Chooses the snapshot that an address and a target mean together.
/// `is_whole`: the cluster, and not files of it. `deletes`: what the snapshot lacks is to be removed, so that it must know
/// everything.
pub async fn choose(
    cluster: &Cluster,
    address: &Address,
    is_whole: bool,
    deletes: bool,
    args: &RecoveryOptions,
) -> Result<Chosen> {
    choose_to(Purpose::Restore, cluster, address, is_whole, deletes, args).await
}

/// Like [`choose`], for any purpose.
pub async fn choose_to(
    purpose: Purpose,
    cluster: &Cluster,
    address: &Address,
    is_whole: bool,
    deletes: bool,
    args: &RecoveryOptions,
) -> Result<Chosen> {
    let opener = Opener::new(cluster).await?;
    let archive = if is_whole {
        Some(super::archive::journal(cluster, address, args.target()?.as_ref()).await?)
    } else {
        None
    };
    let (journal, generation, stream_tail) = match archive {
        Some((journal, generation, tail)) => (Some(journal), Some(generation), Arc::new(tail)),
        None => (None, None, Arc::default()),
    };
    let open_tail = journal.as_ref().and_then(crate::journal::Journal::open_tail);
    let journal = journal.map(|journal| journal.files).unwrap_or_default();
    let has_wal = !journal.is_empty() || !stream_tail.frames.is_empty();
    let target = match args.target()? {
        Some(target) => Some(target),
        None => match meant(address, has_wal || open_tail.is_some())? {
            Some(target) => Some(target),
            // As a recovery it ends on a timeline of its own: on the old one, what the server archives would have names that are taken.
            None => args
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
    if let Some(tail) = open_tail.as_ref().filter(|_| target != RecoveryTarget::Immediate) {
        check_tail(&cluster.notices, &address.source, tail, &target, args)?;
    }
    if !has_wal {
        return Err(fault(
            ErrorKind::NotFound,
            format!("no WAL of {} is archived, so nothing after a backup can be recovered", address.source),
        )
        .with_hint(format!(
            "omit the target to restore to the end of a backup; for a PostgreSQL source, set archive_command to: \
             holdfast-agent wal push --source {} %p",
            address.source.source
        )));
    }
    let recovery = args.recovery(target)?;
    let files = journal_files(journal);
    let journal_by = |snapshot: &Snapshot| {
        let roots = Pages {
            connection: cluster.connection.clone(),
            keys: Arc::clone(snapshot.reader().keys()),
        };
        let reader = snapshot.reader().clone();
        Journal::new(address.source.clone(), files.clone(), Arc::new(roots), reader)
            .with_tail(Arc::clone(&stream_tail), None)
    };
    let (snapshot, journal) = begin_with(
        cluster,
        &opener,
        (address, purpose),
        &recovery,
        generation,
        journal_by,
    )
    .await?;
    let to = RecoverTo { recovery, journal };
    // A time behind the last archived transaction means all WAL that there is. Other errors are for the restore to report.
    if let (Some(tail), RecoveryTarget::Time(_), false) = (&open_tail, &to.recovery.target, args.accept_loss)
        && let Some(backup) = Backup::find(&snapshot).await.map_err(lift)?
        && way(&to, &backup).await.is_ok_and(|way| way.is_open_ended)
    {
        check_tail(
            &cluster.notices,
            &address.source,
            tail,
            &RecoveryTarget::Latest,
            args,
        )?;
    }
    Ok(Chosen {
        snapshot,
        recover_to: Some(to),
        open_tail,
    })
}

/// All WAL that there is can only be recovered to when it is known that there is no more. Every other target is looked for by
/// the server itself, which says when it does not find it; and a standby goes on to what its primary has.
fn check_tail(
    notices: &Notices,
    source: &SourceRef,
    tail: &str,
    target: &RecoveryTarget,
    asked: &RecoveryOptions,
) -> Result<()> {
    if *target == RecoveryTarget::Latest && !asked.standby && !asked.accept_loss {
        return Err(fault(
            ErrorKind::Conflict,
            format!("{source} may have WAL that is not archived yet: {tail}"),
        )
        .with_hint(
            format!(
                "start that agent and wait until it has uploaded its spool; to recover without that WAL, repeat \
                 the command with --accept-loss; if its disk is permanently lost: holdfastctl journal give-up \
                 {source} --agent AGENT"
            ),
        ));
    }
    notices.note(format!("{source} may have WAL that is not archived yet: {tail}"));
    Ok(())
}

/// What an address means by itself; none where it is the end of a backup.
fn meant(address: &Address, has_journal: bool) -> Result<Option<RecoveryTarget>> {
    Ok(match address.at {
        At::Latest if has_journal => Some(RecoveryTarget::Latest),
        At::Time(millis) if has_journal => {
            let at = i64::try_from(millis)
                .ok()
                .and_then(|millis| jiff::Timestamp::from_millisecond(millis).ok());
            Some(RecoveryTarget::Time(
                at.ok_or_else(|| invalid("the time is out of range"))?,
            ))
        }
        _ => None,
    })
}

/// The newest whole snapshot that ends before the target, on the timeline that is followed; and the journal, read with its keys.
async fn begin_with(
    cluster: &Cluster,
    opener: &Opener<'_>,
    (address, purpose): (&Address, Purpose),
    recovery: &Recovery,
    generation: Option<Generation>,
    journal_by: impl Fn(&Snapshot) -> Journal,
) -> Result<(Snapshot, Journal)> {
    if let At::Snapshot(_) = address.at {
        let snapshot = opener
            .open(&cluster.resolve_to(purpose, address, false).await?)
            .await?;
        let journal = journal_by(&snapshot);
        return Ok((snapshot, journal));
    }
    let target = &recovery.target;
    let all = cluster.snapshots(Some(&address.source), false).await?;
    if let Some(newest) = all.first() {
        cluster
            .context
            .note_head(&address.source.to_string(), newest.sequence, &cluster.notices)?;
    }
    let all = all
        .into_iter()
        .filter(|row| Some(Generation::of_snapshot(row.sequence)) == generation)
        .filter(|row| row.state == "visible");
    let (whole, later): (Vec<SnapshotRow>, Vec<SnapshotRow>) =
        all.partition(|row| ended_by(row, address, target));
    // Names need not be unique, and servers stop at the first: which one is meant, the backup before it says.
    if matches!(target, RecoveryTarget::Name(_))
        && whole.iter().filter(|row| latest::is_base(row)).count() > 1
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
    // Replay leads to the same state from every base, so an anomaly is no reason to use an older one.
    let rule = Rule::complete(Measure::None).accepting_loss(*target != RecoveryTarget::Immediate);
    let whole = latest::bases(&whole, rule, purpose, &cluster.notices);
    let mut passed_over = Vec::new();
    let mut chosen: Option<(Journal, Option<TimelineHistory>)> = None;
    for (at, row) in whole.iter().enumerate() {
        let snapshot = opener.open(row).await?;
        let Some(backup) = Backup::find(&snapshot).await.map_err(lift)? else {
            continue;
        };
        if !precedes(&backup, target) {
            continue;
        }
        let (journal, history) = match &chosen {
            Some(chosen) => chosen,
            None => {
                let to = RecoverTo {
                    recovery: recovery.clone(),
                    journal: journal_by(&snapshot),
                };
                let history = followed(&to, &backup).await.map_err(lift)?;
                chosen.insert((to.journal, history))
            }
        };
        if let Some(history) = history {
            // What the timeline left behind would come back with a backup beside it.
            if !backup.is_on(history) {
                passed_over.push(format!(
                    "{} (timeline {}, {})",
                    row.id,
                    backup.manifest.timeline,
                    format::short_time(row.finished_millis)
                ));
                continue;
            }
            warn_passed_over(&cluster.notices, passed_over, history);
        }
        let fits = |other: &Backup| {
            precedes(other, target)
                && history
                    .as_ref()
                    .map_or(other.manifest.timeline == backup.manifest.timeline, |history| {
                        other.is_on(history)
                    })
        };
        let further = further_than(&cluster.notices, opener, &backup, &whole[at + 1..], fits).await;
        return Ok((further.unwrap_or(snapshot), journal.clone()));
    }
    if let Some((_, Some(history))) = &chosen {
        warn_passed_over(&cluster.notices, passed_over, history);
    }
    let first = later
        .iter()
        .filter(|row| latest::is_base(row))
        .map(|row| row.finished_millis)
        .min();
    let first = first.and_then(format::time);
    let first = first.map_or_else(String::new, |at| {
        format!("; the first snapshot after the target finished at {at}")
    });
    Err(fault(
        ErrorKind::NotFound,
        format!(
            "no complete snapshot of {} finished before the target on the selected timeline{first}",
            address.source
        ),
    )
    .with_hint(format!("holdfastctl get snapshots {}", address.source)))
}

fn precedes(backup: &Backup, target: &RecoveryTarget) -> bool {
    match target {
        RecoveryTarget::Lsn(lsn) => backup.manifest.stop_lsn <= *lsn,
        // Servers use the lower half, and so do people.
        RecoveryTarget::Xid(xid) => backup.next_xid().is_none_or(|next| is_before(next, *xid)),
        _ => true,
    }
}

/// An earlier snapshot that goes further in the WAL than that of a standby, which may lag by hours. An unreadable one is skipped with a warning.
async fn further_than(
    notices: &Notices,
    opener: &Opener<'_>,
    newest: &Backup,
    earlier: &[SnapshotRow],
    fits: impl Fn(&Backup) -> bool,
) -> Option<Snapshot> {
    let (mut best, mut reached, mut may_lag) = (None, newest.manifest.stop_lsn, newest.is_of_standby);
    for row in earlier.iter().take(COMPARED_MAX) {
        if !may_lag {
            break;
        }
        let read = async {
            let snapshot = opener.open(row).await?;
            let backup = Backup::find(&snapshot).await.map_err(lift)?;
            Ok::<_, holdfast_net::Fault>((snapshot, backup))
        };
        match read.await {
            Ok((snapshot, Some(backup))) if fits(&backup) => {
                may_lag = backup.is_of_standby;
                if backup.manifest.stop_lsn > reached {
                    (best, reached) = (Some(snapshot), backup.manifest.stop_lsn);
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

fn warn_passed_over(notices: &Notices, mut snapshots: Vec<String>, followed: &TimelineHistory) {
    if snapshots.len() > PASSED_OVER_NAMED {
        let more = snapshots.split_off(PASSED_OVER_NAMED).len();
        snapshots.push(format!("and {more} more"));
    }
    if !snapshots.is_empty() {
        notices.warn(format!(
            "skipping newer snapshots that are not in the history of timeline {}: {}; use --timeline to \
             choose another timeline",
            followed.timeline(),
            snapshots.join(", ")
        ));
    }
}

/// Whether a snapshot was complete by the time that is asked for, as the target or beside it.
fn ended_by(row: &SnapshotRow, address: &Address, target: &RecoveryTarget) -> bool {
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

/// Whether `next` was not given out yet when `xid` was. With its epoch by all bits; without, as servers compare: half of all
/// numbers are behind one.
fn is_before(next: u64, xid: u64) -> bool {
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
    fn transactions_are_compared_as_servers_do() {
        let wrap = 1 << 32;
        for (next, xid, expected) in [
            (700, 700, true),
            (700, 699, false),
            (wrap + 5, 4_294_967_000, false),
            (wrap - 100, 7, true),
            (wrap + 5, wrap + 4, false),
            (wrap + 5, wrap + 6, true),
        ] {
            assert_eq!(is_before(next, xid), expected, "{next} {xid}");
        }
    }
}
