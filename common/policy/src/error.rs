//! The errors of an invalid policy.

use crate::schedule::ScheduleError;

/// What is wrong with a policy, and what helps.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PolicyError {
    /// Its schedule.
    #[error("schedule: {0}")]
    Schedule(#[from] ScheduleError),
    /// Another setting.
    #[error("{setting}: {text:?} {why}")]
    Setting {
        /// Which one.
        setting: &'static str,
        /// As it was written.
        text: String,
        /// What it should be.
        why: &'static str,
    },
}

pub(crate) fn setting(setting: &'static str, text: &str, why: &'static str) -> PolicyError {
    PolicyError::Setting {
        setting,
        text: text.to_owned(),
        why,
    }
}
