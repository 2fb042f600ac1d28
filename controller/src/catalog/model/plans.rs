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
