//! Decides which member leads, and when it must give up the leadership.

mod candidacy;
mod clocks;
mod election;
mod log_disk;
mod outage;
mod rollback;
mod skew;
mod space;
mod supervisor;
mod tenure;
