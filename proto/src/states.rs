//! The states that messages carry as text. They are not enums, because a newer peer may send a state that this version
//! does not know, and it must still be displayed.

use crate::v1::JobResult;

/// The states of a job.
pub mod job_state {
    pub const QUEUED: &str = "queued";
    pub const OFFERED: &str = "offered";
    pub const RUNNING: &str = "running";
    pub const SUCCEEDED: &str = "succeeded";
    pub const PARTIAL: &str = "partial";
    pub const FAILED: &str = "failed";
    pub const INTERRUPTED: &str = "interrupted";
    pub const CANCELLED: &str = "cancelled";
}

/// The states of a group's run that clients act on.
pub mod group_run_state {
    pub const RUNNING: &str = "running";
    pub const GOOD: &str = "good";
    pub const SUSPECT: &str = "suspect";
    pub const CANCELLED: &str = "cancelled";
}

impl JobResult {
    pub fn has_succeeded(&self) -> bool {
        self.state == job_state::SUCCEEDED
    }

    pub fn has_failed(&self) -> bool {
        self.state == job_state::FAILED
    }
}
