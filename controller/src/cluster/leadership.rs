//! Decides which member leads, and when it must give up the leadership.

pub(super) mod candidacy;
pub(super) mod clocks;
pub(super) mod election;
pub(super) mod log_disk;
pub(super) mod outage;
pub(super) mod rollback;
pub(super) mod skew;
pub(super) mod space;
pub(super) mod supervisor;
pub(super) mod tenure;
