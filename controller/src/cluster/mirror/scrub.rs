//! Rereads a daily share of a follower's store. While the member is active, a duty does that.

use crate::{
    cluster::member::LocalMember,
    duty::CATCH_UP_TIME,
    error::Result,
    storage::{
        objects::Content,
        scrub::{LastDayFile, Share},
    },
};
use holdfast_policy::ScrubSchedule;
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The pause after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
const DAY_MS: u64 = 24 * 3600 * 1000;
const OVERDUE: &str = "the scrub of its store is overdue";

/// Scrubs the store whenever this member is a follower, and reports a scrub that is overdue.
pub(crate) async fn keep_scrubbed(member: Arc<LocalMember>) {
    let (file, schedule) = (
        LastDayFile::new(&member.config.data_dir),
        member.config.scrub_schedule(),
    );
    if schedule.cycle_days().is_none() {
        // A scrub that is turned on again starts with that day's share.
        if let Err(error) = file.remove().await {
            tracing::warn!(%error, "cannot remove the position of the scrub");
        }
        return;
    }
    let scrub = async {
        loop {
            match read_next_share(&member, schedule, &file).await {
                Ok(true) => {}
                Ok(false) => sleep(POLL_INTERVAL).await,
                Err(error) => {
                    tracing::warn!(%error, "cannot scrub the store; will retry");
                    sleep(RETRY_INTERVAL).await;
                }
            }
        }
    };
    // A separate loop also notices a read that never finishes.
    let watch = async {
        let mut on_time_at = Instant::now();
        loop {
            sleep(POLL_INTERVAL).await;
            let deadline = file
                .read()
                .await
                .unwrap_or(Some(0))
                .and_then(|day| schedule.deadline(day));
            if !is_responsible(&member) || deadline.is_none_or(|at| member.catalog.now() <= at) {
                on_time_at = Instant::now();
            }
            let is_overdue = on_time_at.elapsed() > CATCH_UP_TIME;
            member.set_problem(OVERDUE, is_overdue.then_some("check its disk and its log"));
        }
    };
    tokio::join!(scrub, watch);
}

fn is_responsible(member: &LocalMember) -> bool {
    !member.is_active() && !member.copy.uses_bucket().unwrap_or(true)
}

/// Reads the next share, and repairs its damaged objects. Returns whether a share was finished.
async fn read_next_share(member: &LocalMember, schedule: ScrubSchedule, file: &LastDayFile) -> Result<bool> {
    let (copy, now) = (&member.copy, member.catalog.now());
    let state = copy.state.lock().clone();
    if !is_responsible(member) || !state.is_verified || state.missing > 0 {
        return Ok(false);
    }
    let Some(last_day) = file.read().await? else {
        return file.write(now / DAY_MS).await.map(|()| false);
    };
    let Some(share) = Share::next(&copy.view, schedule, last_day, now, |_| true).await? else {
        return Ok(false);
    };
    let mut damaged = Vec::new();
    for object in share.remaining {
        if !is_responsible(member) {
            return Ok(false);
        }
        let started = Instant::now();
        if matches!(object.read(&*copy.store).await?, Content::Damaged(_)) {
            damaged.push(object);
        }
        // Leave the disk to mirrored writes for half of the time.
        sleep(started.elapsed()).await;
    }
    if !damaged.is_empty() {
        copy.unrepaired.lock().await.extend(damaged);
        copy.scan(|_| false).await?;
    }
    file.write(share.last_day).await.map(|()| true)
}
