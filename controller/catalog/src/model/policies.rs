//! Policies, and what became of the runs that they plan.

use super::Now;
use holdfast_core::{Name, UnixMillis};
use holdfast_policy::Usual;
use serde::{Deserialize, Serialize};

/// A policy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyRecord {
    /// Its name.
    pub name: Name,
    /// Its settings, as JSON; see `holdfast_policy::Policy`.
    pub document: String,
    /// The time zone of the controller that took it, for where it names none.
    pub time_zone: String,
    /// When it was first applied.
    pub created_at: UnixMillis,
    /// When it last changed.
    pub changed_at: UnixMillis,
    /// When its schedule did: runs that were planned before count for nothing.
    #[serde(default)]
    pub schedule_at: UnixMillis,
}

/// By which policy a source is backed up. A record of its own: programs that do not know it leave it alone when they write the source.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourcePlan {
    /// The policy.
    pub policy: Name,
    /// When the source got it.
    pub assigned_at: UnixMillis,
    /// For when its last run was planned; in the beginning, when the source got the policy.
    pub planned: UnixMillis,
    /// How often that run has failed.
    pub failures: u32,
    /// When it last did; 0 = it has not.
    pub failed_at: UnixMillis,
    /// Why; empty when the last run did not fail.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub error: String,
    /// Files of the last backup that had not lost most of them, and since when they are missing; see `holdfast_policy::Known`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_since: Option<UnixMillis>,
    /// From when to when backups that had lost most files were meant to be so.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub meant: Option<(UnixMillis, UnixMillis)>,
    /// How much of it is new in each run.
    #[serde(default)]
    pub usual: Usual,
    /// For when its last test restore was planned; 0 = none was.
    #[serde(default)]
    pub tested: UnixMillis,
    /// When a run last saved it, but for what could not be read; 0 = never since the source has a policy.
    #[serde(default)]
    pub saved_at: UnixMillis,
    /// When a run last saved everything, whoever asked for it; 0 = never since the source has a policy.
    pub whole_at: UnixMillis,
}

/// What a source's document says of its policy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum PolicyChange {
    /// Nothing, and nothing changes: of entries from before there were policies.
    #[default]
    Keep,
    /// Nothing: a new source gets the standard, another one keeps what it has.
    Standard,
    /// That it has none.
    None,
    /// Which.
    Is(Name),
}

impl PolicyChange {
    /// Whether nothing changes.
    #[must_use]
    pub fn is_keep(&self) -> bool {
        *self == Self::Keep
    }
}

/// How long what policies took of a deleted host is kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retirement {
    /// When that was decided.
    pub at: Now,
    /// Until when; 0 = for ever.
    pub until: UnixMillis,
}

impl Retirement {
    /// Whether that time has passed, by the date and by the count.
    #[must_use]
    pub fn is_over(self, now: Now) -> bool {
        self.until != 0 && now.since(self.at) >= self.until.saturating_sub(self.at.date)
    }
}

/// Free room of the stores, day by day.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Room {
    /// When, and how many bytes could be written then; oldest first.
    pub days: Vec<(UnixMillis, u64)>,
}

impl Room {
    /// Daily samples that a forecast needs.
    const SAMPLES_MIN: usize = 7;
    /// No forecast is made if the newest sample is older than this.
    const SAMPLE_AGE_MAX_MS: u64 = 7 * 24 * 3600 * 1000;

    /// In how many milliseconds `free` bytes are used up at the sampled rate; none if the store is not growing or the rate
    /// is unknown. The rate does not depend on `free`, so this also serves for other disks that receive the same data.
    #[must_use]
    pub fn time_to_fill(&self, free: u64, now: UnixMillis) -> Option<u64> {
        let ((first_at, first_free), (last_at, last_free)) = (*self.days.first()?, *self.days.last()?);
        if self.days.len() < Self::SAMPLES_MIN || now.saturating_sub(last_at) > Self::SAMPLE_AGE_MAX_MS {
            return None;
        }
        let (elapsed, used) = (last_at.checked_sub(first_at)?, first_free.checked_sub(last_free)?);
        let left = (u128::from(free) * u128::from(elapsed)).checked_div(u128::from(used))?;
        Some(u64::try_from(left).unwrap_or(u64::MAX))
    }
}

/// Something that people were told of, so that they are told once, and again when it is over.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Told {
    /// Names it.
    pub key: String,
    /// What has it.
    pub subject: String,
    /// What was wrong.
    pub text: String,
    /// Since when.
    pub since: UnixMillis,
    /// Over which channels; when there are none left, the record goes.
    pub channels: Vec<Name>,
}

/// How far all stored data was read again.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scrub {
    /// Where this round goes on, as a page token of the list of packs; empty at its beginning.
    #[serde(with = "serde_bytes")]
    pub after: Vec<u8>,
    /// When it began.
    pub began_at: UnixMillis,
    /// Packs that it has read.
    pub done: u64,
    /// When the last whole round ended; 0 = none has.
    pub finished_at: UnixMillis,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_forecast_uses_only_the_sampled_growth() {
        const DAY: u64 = 24 * 3600 * 1000;
        let history = |days: u64, per_day: u64| Room {
            days: (0..days).map(|day| (day * DAY, 1000 - day * per_day)).collect(),
        };
        assert_eq!(history(7, 10).time_to_fill(200, 6 * DAY), Some(20 * DAY));
        assert_eq!(
            history(7, 0).time_to_fill(200, 6 * DAY),
            None,
            "a reserve is not growth"
        );
        assert_eq!(history(6, 10).time_to_fill(200, 6 * DAY), None);
        assert_eq!(history(7, 10).time_to_fill(200, 30 * DAY), None);
    }
}
