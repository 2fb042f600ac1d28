//! Backup policies: schedules, retention, snapshot selection and anomaly detection.
//!
//! All decisions are pure functions. The crate reads no clock or catalog, and never waits.

#![forbid(unsafe_code)]

mod adaptive;
mod anomaly;
pub mod consistency;
mod duration;
mod error;
mod extra_backups;
mod file_loss;
mod frequency;
mod group;
pub mod host_recovery;
pub mod items;
mod local_time;
mod policy;
mod priority;
mod recovery_time;
mod restore_step;
mod retention;
mod schedule;
mod scrub;
pub mod selection;
mod slow_backups;
mod store;
mod strength;
pub mod succession;
mod surge;
#[cfg(test)]
mod testing;
mod timetable;
mod window;
mod wording;

pub use adaptive::{Adaptive, Bounds, Interval, Sample};
pub use anomaly::{
    Anomaly, Assessment, Backup, DENSITY_PERCENT, DataKind, History, Measures, Tally, Unit, Zeroed,
};
pub use duration::{format_duration, millis};
pub use error::PolicyError;
pub use extra_backups::{ExtraOutcome, ExtraRun, WalVolume, max_replay_under_load};
pub use file_loss::{FileCountBaseline, lost_most, most_bytes_remain};
pub use frequency::is_as_frequent;
pub use group::GroupDocument;
pub use policy::{Keep, OnUnavailable, Policy, STANDARD};
pub use priority::{Priority, admit};
pub use recovery_time::{Estimate, MEASURABLE_BYTES, Timing};
pub use restore_step::{ExistingObjects, IfSuspect, RecoveryPoint, Replay, RestoreStep};
pub use retention::{Reason, RetentionCandidate, Rules, recent_extras, retention_reasons};
pub use schedule::{Due, Schedule, ScheduleError};
pub use scrub::ScrubSchedule;
pub use slow_backups::SlowBackups;
pub use store::{STORED_CREDENTIALS, StoreDocument};
pub use strength::{keeps_required_sites, keeps_schedule, retains_as_much};
pub use surge::ChangeBaseline;
pub use timetable::{Missed, Progress, Run, Timetable};
pub use wording::describe_schedule;
