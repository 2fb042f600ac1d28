//! Detects snapshots of servers and exports that have lost most of their data. The catalog knows only their sizes.

use super::{Bounds, COMPARED_MAX, candidates, work::Kind};
use crate::{
    catalog::{
        Queries,
        model::{RunStats, Snapshot},
    },
    error::{Error, Result},
};
use holdfast_core::format_size;
use holdfast_policy::Known;

/// Smaller sizes are not compared. An empty Redis server also has about this much configuration for each file.
const OVERHEAD: u64 = 2048;

/// The newest snapshot that has not lost most of its data, or the newest one if `accept_loss` is set.
pub(super) fn select(
    mut newest_first: Vec<Snapshot>,
    kind: Kind,
    accept_loss: bool,
    warnings: &mut Vec<String>,
) -> Snapshot {
    let index = last_whole(&newest_first, kind);
    if index == 0 {
        return newest_first.swap_remove(0);
    }
    let problem = describe(&newest_first[0], &newest_first[index]);
    // Repacking can shrink a Git repository as much as a loss does.
    if accept_loss || kind == Kind::Git {
        warnings.push(format!("{problem}; the smaller snapshot is restored"));
        return newest_first.swap_remove(0);
    }
    warnings.push(format!(
        "{problem}, so the older snapshot is restored; if the data was deleted on purpose, set \
         `accept_loss: true` in the step"
    ));
    newest_first.swap_remove(index)
}

/// Warns about a member of a group's run. Another snapshot would not match the other members.
pub(super) fn warn(
    view: &impl Queries,
    snapshot: &Snapshot,
    kind: Kind,
    warnings: &mut Vec<String>,
) -> Result<()> {
    if matches!(kind, Kind::Files | Kind::Postgres) {
        return Ok(());
    }
    let bounds = Bounds {
        target: None,
        known_until: snapshot.finished_at,
    };
    let found = match candidates(view, &snapshot.source, bounds, COMPARED_MAX, &mut Vec::new()) {
        Err(Error::Refused(_)) => return Ok(()),
        found => found?,
    };
    let index = last_whole(&found, kind);
    if index > 0 {
        warnings.push(format!(
            "{}; to restore an earlier run of the group, use --at",
            describe(&found[0], &found[index])
        ));
    }
    Ok(())
}

fn last_whole(newest_first: &[Snapshot], kind: Kind) -> usize {
    let (mut known, mut whole) = (Known::default(), 0);
    for (index, snapshot) in newest_first.iter().enumerate().rev() {
        let stats = &snapshot.stats;
        let settings = if kind == Kind::Redis {
            stats.files.saturating_mul(OVERHEAD)
        } else {
            0
        };
        // A snapshot that was imported from a store has no counts.
        let size =
            (*stats != RunStats::default()).then(|| stats.bytes.saturating_sub(settings).max(OVERHEAD));
        if !known.note(snapshot.finished_at, size) {
            whole = index;
        }
    }
    whole
}

fn describe(smaller: &Snapshot, whole: &Snapshot) -> String {
    format!(
        "snapshot {} of {} has only {}, whereas the older snapshot {} has {}, which suggests that the source lost \
         its data",
        smaller.id,
        smaller.source,
        format_size(smaller.stats.bytes),
        whole.id,
        format_size(whole.stats.bytes)
    )
}
