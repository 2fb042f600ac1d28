//! Limits how many jobs run at once. Each class has its own slots, so that a restore never waits for a backup, nor a
//! backup for an automatic test.

use super::JobTable;
use holdfast_core::limits::AGENT_JOBS_MAX;
use holdfast_proto::v1::{
    JobOffer,
    job_offer::Work::{Backup, TestRestore},
};
use std::sync::atomic::Ordering;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Class {
    /// Restores, checks and the steps of recovery plans.
    Foreground,
    /// Backups, and the test restores that a user or a policy has requested.
    Background,
    AutomaticTest,
}

impl Class {
    pub fn of(offer: &JobOffer) -> Self {
        match &offer.work {
            Some(TestRestore(work)) if work.is_automatic => Self::AutomaticTest,
            Some(Backup(_) | TestRestore(_)) => Self::Background,
            _ => Self::Foreground,
        }
    }
}

/// Cancels the automatic test if `offer` is a requested one, because tests run one at a time.
pub(super) fn displace_automatic_test(table: &mut JobTable, offer: &JobOffer) {
    if !matches!(&offer.work, Some(TestRestore(work)) if !work.is_automatic) {
        return;
    }
    for (job, running) in &table.running {
        if running.class == Class::AutomaticTest {
            running.cancel.store(true, Ordering::Relaxed);
            table.cancelled.insert(*job);
        }
    }
}

/// The position of the first waiting offer that can be accepted.
pub(super) fn next_offer(table: &JobTable) -> Option<usize> {
    let has_free_slot = |class| {
        let running = table.running.values().map(|running| running.class);
        let jobs = running.chain(table.accepted.values().map(Class::of));
        !table.stopping && jobs.filter(|job| *job == class).count() < AGENT_JOBS_MAX
    };
    let mut waiting = table.waiting.iter();
    waiting.position(|(job, offer)| has_free_slot(Class::of(offer)) && !table.running.contains_key(job))
}
