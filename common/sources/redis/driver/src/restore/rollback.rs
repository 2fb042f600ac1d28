//! Refuses the state of a server that a rollback has emptied, whether it comes from a snapshot or from a replay.

use super::{Options, backup::Backup};
use holdfast_core::exact_time;
use holdfast_job::event::EventId;
use holdfast_redis::RedisError;
use holdfast_restore::{Result, restorer::RestoreJob};

/// A replay mentions a rollback if its snapshot finished within this many milliseconds of it.
const NOTE_MS: u64 = 24 * 3_600_000;

/// Fails if the restored state lacks most keys because of a rollback, unless `options` accept that. Returns a note about
/// an accepted or a recent rollback.
pub(super) fn check(job: &mut RestoreJob<'_>, backup: &Backup, options: &Options) -> Result<Option<String>> {
    let replay = options.replay.unwrap_or_default();
    // A rollback ends a stream, so the state at a time can be emptied only if its base is.
    if replay.before.is_some() || (replay.until.is_some() && backup.manifest.emptied.is_none()) {
        return Ok(None);
    }
    let history = match &backup.increment {
        Some(increment) => increment.final_history(job)?,
        None => None,
    };
    // The replayed commands may bring the keys back.
    let emptied = match &history {
        Some(history) => history.emptied,
        None => backup.manifest.emptied,
    };
    let finished_at = job.snapshot.root().clear.finished_at;
    let recent = history
        .and_then(|history| history.rollback)
        .filter(|rollback| finished_at.saturating_sub(rollback.noticed_at) < NOTE_MS);
    let Some(rollback) = emptied.or(recent) else {
        return Ok(None);
    };
    let time = exact_time(rollback.noticed_at);
    let advice = format!(
        "use `holdfastctl restore {}` with --before {} to restore the state before that",
        job.snapshot.root().clear.source,
        EventId::Redis(rollback.position)
    );
    if emptied.is_some() && !options.accept_suspect {
        let message = format!(
            "the server returned without most of its keys at {time}, and the selected state lacks them; {advice}; to \
             restore the selected state, add --accept-loss, or set `if_suspect: newest` in a plan's step (for `host \
             recover`, add --accept-suspect)"
        );
        return Err(RedisError::conflict(message).into());
    }
    Ok(Some(format!(
        "the server was rolled back at {time}, so writes may be missing; {advice}"
    )))
}
