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
    /// The job finished, but part of its work could not be done.
    pub const PARTIAL: &str = "partial";
    pub const FAILED: &str = "failed";
    /// The agent was lost, and the job cannot safely be restarted automatically.
    pub const INTERRUPTED: &str = "interrupted";
    pub const CANCELLED: &str = "cancelled";
}

/// The states of a group run, which is one backup of every source in a group. Only the states that clients act on are
/// listed.
pub mod group_run_state {
    pub const RUNNING: &str = "running";
    /// Every source of the group was backed up, and the run can be restored.
    pub const GOOD: &str = "good";
    /// The run can be restored, but a source's data is in doubt, for example after an anomaly or a failed test restore.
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
