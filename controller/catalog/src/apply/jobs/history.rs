//! Removes old job and session records. They are rarely needed, and with hourly backups they would make up most of the
//! catalog.

use crate::{
    apply::{Context, Outcome, storage::gc::GC_BATCH},
    keys,
    kv::{Read, decode},
    model::{Job, Session, SessionState},
    query::Queries as _,
};
use holdfast_core::{JobId, UnixMillis};

/// How long finished jobs and sessions are retained.
const RETENTION_MS: u64 = 90 * 24 * 3600 * 1000;

/// Removes up to one batch each of expired jobs and sessions. The leader proposes this once an hour. Does nothing while
/// a clock leap is recorded, because the date may be wrong.
pub(crate) fn prune<R: Read>(cx: &mut Context<'_, '_, R>) -> Outcome<()> {
    if cx.txn.clock_leap()?.is_some() {
        return Ok(());
    }
    remove_expired(cx, cx.now).map(drop)
}

/// Removes up to one batch each of the jobs and sessions that had expired at the time `at`, and returns their number.
pub(crate) fn remove_expired<R: Read>(cx: &mut Context<'_, '_, R>, at: UnixMillis) -> Outcome<u64> {
    let Some(cutoff) = at.checked_sub(RETENTION_MS) else {
        return Ok(0);
    };
    let mut count = 0;
    // IDs begin with their creation time, and job keys sort newest first, so start the scan at the cutoff.
    let cutoff_key = keys::job(JobId(last_id_of(cutoff)));
    for (key, value) in cx.txn.page(&[keys::JOB], Some(&cutoff_key), GC_BATCH)? {
        let job: Job = decode(&value)?;
        if job.state.is_over() && job.finished_at < cutoff {
            cx.txn.delete(key);
            count += 1;
        }
    }
    // Session keys sort oldest first.
    for (key, value) in cx.txn.page(&[keys::SESSION], None, GC_BATCH)? {
        let session: Session = decode(&value)?;
        if session.state != SessionState::Open && session.ended_at < cutoff {
            cx.txn.delete(key);
            count += 1;
        }
    }
    Ok(count)
}

/// Returns the largest ID that can be generated in the millisecond `time`.
fn last_id_of(time: UnixMillis) -> [u8; 16] {
    let mut id = [0xff; 16];
    // An ID is a ULID, which starts with a 48-bit timestamp.
    id[..6].copy_from_slice(&time.to_be_bytes()[2..]);
    id
}
