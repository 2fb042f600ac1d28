//! Jobs and sessions of long ago: nobody asks for them, and with a backup an hour they would be most of the catalog.

use crate::{
    apply::{Context, Outcome, storage::gc::GC_BATCH},
    keys,
    kv::{Read, decode},
    model::{Job, Session, SessionState},
    query::Queries as _,
};
use holdfast_core::{JobId, UnixMillis};

/// How long what became of a backup is known.
const KEPT_MS: u64 = 90 * 24 * 3600 * 1000;

/// Forgets the oldest, as many of each kind as one entry takes; a leader writes one an hour. Not by a date that may be wrong.
pub(crate) fn prune<R: Read>(cx: &mut Context<'_, '_, R>) -> Outcome<()> {
    if cx.txn.clock_leap()?.is_some() {
        return Ok(());
    }
    let Some(until) = cx.now.checked_sub(KEPT_MS) else {
        return Ok(());
    };
    // Ids begin with their time, and the newest are first.
    let newest = keys::job(JobId(last_id_of(until)));
    for (key, value) in cx.txn.page(&[keys::JOB], Some(&newest), GC_BATCH)? {
        let job: Job = decode(&value)?;
        if job.state.is_over() && job.finished_at < until {
            cx.txn.delete(key);
        }
    }
    // Here the oldest are.
    for (key, value) in cx.txn.page(&[keys::SESSION], None, GC_BATCH)? {
        let session: Session = decode(&value)?;
        if session.state != SessionState::Open && session.ended_at < until {
            cx.txn.delete(key);
        }
    }
    Ok(())
}

/// The largest id that is made in that millisecond.
fn last_id_of(time: UnixMillis) -> [u8; 16] {
    let mut id = [0xff; 16];
    id[..6].copy_from_slice(&time.to_be_bytes()[2..]);
    id
}
