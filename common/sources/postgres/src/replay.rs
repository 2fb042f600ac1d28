//! Recovery targets, and the WAL that is needed to reach them.

mod last_part;
mod live_timeline;
mod plan;
mod recoverable;
mod recovery;
mod target;
