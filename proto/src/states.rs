//! The states that messages carry as text. They are not enums, because a newer peer may send a state that this version
//! does not know, and it must still be displayed.

use crate::v1::JobResult;

/// The states of a job.
pub mod job_state {
    pub const QUEUED: &str = "queued";
    /// The job was offered to its agent, which has not claimed it yet.
    pub const OFFERED: &str = "offered";
    pub const RUNNING: &str = "running";
    pub const SUCCEEDED: &str = "succeeded";
    pub const PARTIAL: &str = "partial";
    pub const FAILED: &str = "failed";
    /// The agent was lost, and the job cannot safely be restarted automatically.
    pub const INTERRUPTED: &str = "interrupted";
    pub const CANCELLED: &str = "cancelled";
}

/// The states of a group's run that clients act on.
pub mod group_run_state {
    pub const RUNNING: &str = "running";
    pub const GOOD: &str = "good";
    /// The run is good, but a member's data is in doubt, for example after an anomaly or a failed test restore.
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
