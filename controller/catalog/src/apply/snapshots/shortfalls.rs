//! Records missed deadlines, failed backups and lost files until they are resolved. A source's `Shortfall` record holds
//! these problems.

use crate::{
    apply::{Context, Outcome},
    command::Reply,
    keys,
    kv::Read,
    model::{Deadline, FileCount, Loss, Session, Shortfall},
    query::Queries,
};
use holdfast_core::{SourceRef, limits};
use holdfast_policy::lost_most;

/// Modifies the `Shortfall` record of a source. An empty record is not stored.
pub(crate) fn update<R: Read, T>(
    cx: &mut Context<'_, '_, R>,
    source: &SourceRef,
    change: impl FnOnce(&mut Shortfall) -> T,
) -> Outcome<T> {
    let before = cx.txn.shortfall(source)?;
    let mut shortfall = before.clone();
    let result = change(&mut shortfall);
    if shortfall == before {
        return Ok(result);
    }
    if shortfall == Shortfall::default() {
        cx.txn.delete(keys::shortfall(source));
    } else {
        cx.txn.put(keys::shortfall(source), &shortfall)?;
    }
    Ok(result)
}

/// Records a backup deadline that can no longer be postponed. Only a newer restorable snapshot clears it.
pub(crate) fn record_deadline<R: Read>(
    cx: &mut Context<'_, '_, R>,
    source: &SourceRef,
    deadline: Deadline,
) -> Outcome {
    if cx.txn.source(source)?.is_some() {
        update(cx, source, |shortfall| shortfall.deadline = Some(deadline))?;
    }
    Ok(Reply::Done)
}

/// Adds the losses that a new snapshot reports, and removes those whose files have returned.
pub(super) fn update_losses<R: Read>(
    cx: &mut Context<'_, '_, R>,
    session: &Session,
    counts: &[FileCount],
) -> Outcome<()> {
    let since = cx.now;
    update(cx, &session.source, |Shortfall { losses, .. }| {
        for count in counts {
            if !count.is_lost {
                // A loss remains while most of the files that the path once had are still missing.
                losses.retain(|loss| loss.path != count.path || lost_most(loss.files, count.files));
            } else if losses.len() < limits::FILE_COUNTS_MAX
                && losses.iter().all(|loss| loss.path != count.path)
            {
                losses.push(Loss {
                    path: count.path.clone(),
                    files: count.files,
                    since,
                    last_copy: session.parent,
                });
            }
        }
    })
}
