//! Recovery targets, and the WAL that is needed to reach them.

pub(crate) mod last_part;
pub(crate) mod lineage;
pub(crate) mod live_timeline;
pub(crate) mod plan;
pub(crate) mod recoverable;
pub(crate) mod recovery;
pub(crate) mod target;
