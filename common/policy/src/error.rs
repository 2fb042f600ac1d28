//! The errors of an invalid policy.

use crate::schedule::ScheduleError;

/// An invalid setting in a policy, group or store document. The message says how to correct it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PolicyError {
    /// A schedule or time zone is invalid.
    #[error("schedule: {0}")]
    Schedule(#[from] ScheduleError),
    /// Any other setting is invalid.
    #[error("{setting}: {text:?} {why}")]
    Setting {
        /// The setting's name.
        setting: &'static str,
        /// Its value, as written.
        text: String,
        /// Why the value is invalid, and what is expected.
        why: &'static str,
    },
}

pub(crate) fn invalid_setting(setting: &'static str, text: &str, why: &'static str) -> PolicyError {
    PolicyError::Setting {
        setting,
        text: text.to_owned(),
        why,
    }
}
