//! Chooses the snapshot of a member that has no WAL or stream to replay.

use super::member::{Member, RunSnapshot, duration_text, period_of};
use crate::{
    address::{Address, At},
    cluster::Cluster,
    output::count_of,
    rows::SnapshotRow,
};
use holdfast_client::{
    data::Opener,
    latest::{self, Completeness},
    restore::refuse_rollback,
};
use holdfast_core::{Result, UnixMillis};
use holdfast_kind::snapshots::Content;
use holdfast_policy::selection::coverage::{Period, Turnover, later_snapshot};
use holdfast_repo::EntryKind;
use holdfast_restore::{Difference, Snapshot, TreeEntry, compare};
use parking_lot::Mutex;
use std::{ops::ControlFlow, sync::Arc};

/// What a member's snapshots contain.
pub(super) async fn content_of(member: &RunSnapshot) -> Result<Content> {
    // A user without keys can restore nothing but files.
    let Some(snapshot) = &member.opened else {
        return Ok(Content::Files);
    };
    if let Some(kind) = snapshot.root().sealed.source_kind() {
        return Ok(holdfast_specs::snapshots(kind.as_str()).content);
    }
    let backup = holdfast_driver_postgres::restore::Backup::find(snapshot).await;
    Ok(backup?.map_or(Content::Files, |_| Content::Postgres))
}

/// Chooses the snapshot that best represents `at`. `overwrites` means that the restore replaces existing data.
pub(super) async fn choose(
    cluster: &Cluster,
    member: &RunSnapshot,
    content: Content,
    at: UnixMillis,
    overwrites: bool,
) -> Result<Member> {
    let source = &member.row.source;
    let address = Address::new(source.clone(), At::Time(at));
    let all = cluster.snapshots(Some(source), false).await?;
    let latest::Choice {
        snapshot: earlier,
        note,
    } = cluster
        .choose_latest(&address, Completeness::Required, &all)
        .await?;
    let mut reason = "last good snapshot before the target".to_owned();
    if matches!(content, Content::Files | Content::Repositories) {
        let consequence = format!(
            "{source} may lack the changes of the last {} before the target",
            duration_text(period_of(&earlier).offset(at).unsigned_abs())
        );
        let warning = match find_later(&all, at) {
            None => {
                reason += "; no complete one follows";
                format!(
                    "{consequence}; if its data is intact, run `holdfastctl backup run {source} --wait` first"
                )
            }
            Some(later) => {
                let turnover = match content {
                    Content::Files => turnover(cluster, &earlier, later, member.opened.is_some()).await?,
                    _ => Turnover::default(),
                };
                let Some(objection) = objection(&earlier, later, turnover) else {
                    return Ok(accept_later(cluster, &earlier, later, turnover, at));
                };
                reason += &format!("; the next one {objection}");
                format!(
                    "{consequence}; they may be in {source}@{}, which {objection}",
                    later.id
                )
            }
        };
        cluster.notices.warn(warning);
    }
    if overwrites {
        refuse_rollback(cluster, &address, earlier.id).await?;
    }
    if let Some(note) = note {
        cluster.notices.note(format!("{source}: using {note}"));
    }
    Ok(Member::of_snapshot(&earlier, reason))
}

/// The snapshot after `at` to consider. One whose backup is defective is skipped, because the next may be intact.
fn find_later(all: &[SnapshotRow], at: UnixMillis) -> Option<&SnapshotRow> {
    let has_failed_test = |row: &SnapshotRow| {
        row.last_test
            .as_ref()
            .is_some_and(|test| test.verdict == "failed")
    };
    let intact: Vec<&SnapshotRow> = all
        .iter()
        .filter(|row| latest::is_base(row) && !has_failed_test(row))
        .collect();
    let periods: Vec<Period> = intact.iter().map(|row| period_of(row)).collect();
    later_snapshot(&periods, at).map(|index| intact[index])
}

/// Why `later` must not be used, as the predicate of a sentence. Still later snapshots would have the same defect.
fn objection(earlier: &SnapshotRow, later: &SnapshotRow, turnover: Turnover) -> Option<String> {
    if let Some(anomaly) = &later.anomaly {
        Some(format!("is suspect: {anomaly}"))
    } else if later.findings.follows_anomaly && !earlier.findings.follows_anomaly {
        Some("follows an anomaly that has not been accepted".into())
    } else if turnover.has_lost_many() {
        Some(format!(
            "has lost {} of {}",
            turnover.removed,
            count_of(turnover.before, "file")
        ))
    } else {
        None
    }
}

/// Uses the later snapshot, and reports the files that it may lack.
fn accept_later(
    cluster: &Cluster,
    earlier: &SnapshotRow,
    later: &SnapshotRow,
    turnover: Turnover,
    at: UnixMillis,
) -> Member {
    let (source, period) = (&later.source, period_of(later));
    let mut reason = if period.covers(at) {
        "first complete snapshot after the target".to_owned()
    } else {
        cluster.notices.warn(format!(
            "{source} may lack the changes of the last {} before the target; if its data is intact, run `holdfastctl \
             backup run {source} --wait` first",
            duration_text(at.saturating_sub(period.earliest))
        ));
        "snapshot in progress at the target; no complete one follows".to_owned()
    };
    if turnover.removed > 0 {
        let files = count_of(turnover.removed, "file");
        reason += &format!("; lacks {files} of the earlier one");
        cluster.notices.warn(format!(
            "{source} lacks {files} that may still have existed at the target; see {source}@{}",
            earlier.id
        ));
    }
    Member::of_snapshot(later, reason)
}

/// Counts the files that were added and removed. Without keys or across vaults, only the net change is known.
async fn turnover(
    cluster: &Cluster,
    earlier: &SnapshotRow,
    later: &SnapshotRow,
    has_keys: bool,
) -> Result<Turnover> {
    if !has_keys || earlier.vault != later.vault {
        let counts = earlier.stats.zip(later.stats);
        return Ok(
            counts.map_or_else(Turnover::default, |(earlier, later)| Turnover {
                before: earlier.files,
                added: later.files.saturating_sub(earlier.files),
                removed: earlier.files.saturating_sub(later.files),
            }),
        );
    }
    let opener = Opener::shared(cluster);
    let (earlier, later) = (opener.open(earlier).await?, opener.open(later).await?);
    let counted = Arc::new(Mutex::new(Turnover {
        before: file_count(&earlier),
        ..Turnover::default()
    }));
    let counter = Arc::clone(&counted);
    let is_file = |found: &TreeEntry| matches!(found.entry.kind, EntryKind::File { .. });
    let count = move |difference: Difference| {
        match difference {
            Difference::Added(found) if is_file(&found) => counter.lock().added += 1,
            Difference::Removed(found) if is_file(&found) => counter.lock().removed += 1,
            _ => {}
        }
        ControlFlow::Continue(())
    };
    compare(&earlier, &later, count).await?;
    let turnover = *counted.lock();
    Ok(turnover)
}

fn file_count(snapshot: &Snapshot) -> u64 {
    let trees = snapshot.root().sealed.trees.iter();
    let counts = trees.map(|tree| match tree.entry.kind {
        EntryKind::Dir { files, .. } => files,
        EntryKind::File { .. } => 1,
        _ => 0,
    });
    counts.fold(0, u64::saturating_add)
}
