//! Limits how many jobs run at once. Backups and test restores have their own slots, so that a restore never waits for them.

use super::JobTable;
use holdfast_core::limits::AGENT_JOBS_MAX;
use holdfast_proto::v1::{
    JobOffer,
    job_offer::Work::{Backup, SourceTestRestore, TestRestore},
};

/// Whether a job uses the slots for backups and test restores.
pub(super) fn is_background(offer: &JobOffer) -> bool {
    matches!(
        offer.work,
        Some(Backup(_) | TestRestore(_) | SourceTestRestore(_))
    )
}

/// The position of the first waiting offer that can be accepted.
pub(super) fn next_offer(table: &JobTable) -> Option<usize> {
    // Indexed by `is_background`, because the two classes of jobs have separate slots.
    let has_free_slot = [false, true].map(|background| {
        let running = table.running.values().map(|running| running.is_background);
        let jobs = running.chain(table.accepted.values().map(is_background));
        !table.stopping && jobs.filter(|job| *job == background).count() < AGENT_JOBS_MAX
    });
    let mut waiting = table.waiting.iter();
    waiting.position(|(job, offer)| {
        has_free_slot[usize::from(is_background(offer))] && !table.running.contains_key(job)
    })
}
