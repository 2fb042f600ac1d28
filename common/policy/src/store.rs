//! The `Store` document, which describes a secondary store: its location, and when and how fast data is copied to it.

use crate::{
    duration,
    error::{PolicyError, invalid_setting},
    scrub::ScrubSchedule,
    window::Window,
};
use holdfast_core::{Name, Size, UnixMillis, parse_rate};
use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};
use std::ops::{Not, RangeInclusive};

/// The value of `credentials` for a bucket whose endpoint and keys are stored, encrypted, in the catalog.
pub const STORED_CREDENTIALS: &str = "stored";
/// Minimum bandwidth in bytes per second. At a lower rate, one pack would take hours.
const BANDWIDTH_MIN: u64 = 16 * 1024;
/// The accepted values of `lock_for`, in days. A shorter lock would lapse in a brief outage, and a longer one is
/// probably a typo.
const LOCK_DAYS: RangeInclusive<u64> = 1..=366;
/// The accepted values of a `lock_for` that is written in years, in days: up to seven years.
const LONG_LOCK_DAYS: RangeInclusive<u64> = 1..=2557;
const DAY_MS: u64 = 24 * 3600 * 1000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Kind {
    Store,
}

/// A document of kind Store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StoreDocument {
    kind: Kind,
    /// The store's name.
    pub name: Name,
    /// The site that the store belongs to. Policies refer to sites.
    pub site: Name,
    /// The store's path, bucket URL or SFTP URL, as seen from the controller's host.
    pub location: String,
    /// For a bucket or SSH server, the file on the controller's host that holds the keys, or `stored`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials: Option<String>,
    /// Whether the store is a removable disk, whose absence is not an error.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub removable: bool,
    /// Whether the store is kept in another building.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub offsite: bool,
    /// Whether snapshots in the store can be protected by S3 Object Lock or Azure immutability.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub object_lock: bool,
    /// How long objects are locked, such as 30d. Requires `object_lock`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    lock_for: Option<String>,
    /// How far the store may lag behind, such as 6h.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    max_lag: Option<String>,
    /// The kind of storage medium; see [`Self::is_other_medium`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    medium: Option<Name>,
    /// Maximum size of the stored data, such as 2TiB.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    capacity: Option<String>,
    /// Maximum copy rate while the store catches up, such as 20MiB/s.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    bandwidth: Option<String>,
    /// The time of day during which the store may catch up, such as 22:00-06:00.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    window: Option<String>,
    /// Whether all data is read back every month. By default, a bucket is read back every 90 days.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    scrub: Option<bool>,
    /// The period in which `scrub_share` of the data is read back, such as 90d. Implies `scrub`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    scrub_period: Option<String>,
    /// The share of the data that is read back in each period, such as 10%. Implies `scrub`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    scrub_share: Option<String>,
}

impl StoreDocument {
    /// Validates all settings.
    pub fn check(&self) -> Result<(), PolicyError> {
        self.check_location()?;
        ScrubSchedule::parse(self.scrub_period.as_deref(), self.scrub_share.as_deref())?;
        if self.scrub == Some(false) && self.has_scrub_schedule() {
            return Err(invalid_setting(
                "scrub",
                "false",
                "contradicts `scrub_period` and `scrub_share`",
            ));
        }
        for (name, text, is_valid, why) in [
            (
                "max_lag",
                &self.max_lag,
                self.max_lag_ms().is_some(),
                "is not a valid duration, such as 6h or 15d",
            ),
            (
                "lock_for",
                &self.lock_for,
                self.object_lock,
                "needs `object_lock: true`",
            ),
            (
                "lock_for",
                &self.lock_for,
                self.lock_period().is_some(),
                "is not a valid duration from 1d to 366d, or from 1y to 7y",
            ),
            (
                "capacity",
                &self.capacity,
                self.capacity().is_some(),
                "is not a valid size, such as 500GiB or 2TiB",
            ),
            (
                "bandwidth",
                &self.bandwidth,
                self.bandwidth().is_some(),
                "is not a valid rate of at least 16KiB/s, such as 20MiB/s",
            ),
            (
                "window",
                &self.window,
                self.window().is_some(),
                "is not a valid time window, such as 22:00-06:00",
            ),
        ] {
            if let Some(text) = text
                && !is_valid
            {
                return Err(invalid_setting(name, text, why));
            }
        }
        Ok(())
    }

    fn check_location(&self) -> Result<(), PolicyError> {
        // The location is not quoted, because it may contain a password.
        let rest = self
            .location
            .strip_prefix("sftp://")
            .filter(|rest| rest.contains('@'));
        let authority = rest.and_then(|rest| rest.split('/').next()).unwrap_or_default();
        let user = authority.rsplit_once('@').map_or(authority, |(user, _)| user);
        if user.contains(':') {
            return Err(invalid_setting(
                "location",
                "sftp://…",
                "must not contain a password; use an SSH key",
            ));
        }
        let is_bucket = ["s3://", "azure://"]
            .iter()
            .any(|scheme| self.location.starts_with(scheme));
        let is_remote = is_bucket || self.is_sftp();
        let why = match &self.credentials {
            _ if self.location.contains(char::is_control) || !(is_remote || self.is_directory()) => {
                "must be /PATH, s3://BUCKET/PREFIX, azure://CONTAINER/PREFIX or sftp://USER@HOST/PATH"
            }
            _ if self.object_lock && !is_bucket => {
                "does not support `object_lock`, which requires S3 or Azure"
            }
            _ if is_remote && self.removable => "cannot be `removable`",
            None if !is_remote => return Ok(()),
            Some(_) if !is_remote => "does not use `credentials`",
            Some(file) if file.starts_with('/') || file == STORED_CREDENTIALS => return Ok(()),
            _ => {
                "needs `credentials`: the absolute path of a file on the controller's host; or use `holdfastctl store add`"
            }
        };
        Err(invalid_setting("location", &self.location, why))
    }

    /// Whether the bucket's credentials are stored in the catalog.
    pub fn has_stored_credentials(&self) -> bool {
        self.credentials.as_deref() == Some(STORED_CREDENTIALS)
    }

    /// Whether the location is a file system path.
    pub fn is_directory(&self) -> bool {
        self.location.starts_with('/')
    }

    /// Whether the location is on an SSH server.
    pub fn is_sftp(&self) -> bool {
        self.location.starts_with("sftp://")
    }

    /// Whether the store is a directory, on this host or on an SSH server.
    fn is_on_disk(&self) -> bool {
        self.is_directory() || self.is_sftp()
    }

    /// Whether the store uses a different medium from the primary store, which counts as a `disk`.
    pub fn is_other_medium(&self) -> bool {
        match &self.medium {
            Some(medium) => medium.as_str() != "disk",
            None => self.removable || !self.is_on_disk(),
        }
    }

    /// Whether the store's data is read back periodically.
    pub fn is_scrubbed(&self) -> bool {
        self.scrub_schedule().cycle_days().is_some()
    }

    /// Whether the store is scrubbed as a disk is, or as its settings specify.
    pub fn has_chosen_scrub(&self) -> bool {
        self.scrub
            .unwrap_or(self.is_on_disk() || self.has_scrub_schedule())
    }

    /// Whether `scrub_period` or `scrub_share` is set.
    pub fn has_scrub_schedule(&self) -> bool {
        self.scrub_period.is_some() || self.scrub_share.is_some()
    }

    /// When the store's data is read back.
    pub fn scrub_schedule(&self) -> ScrubSchedule {
        if self.scrub == Some(false) {
            return ScrubSchedule::OFF;
        }
        if !self.has_chosen_scrub() {
            return ScrubSchedule::OF_BUCKET;
        }
        ScrubSchedule::parse(self.scrub_period.as_deref(), self.scrub_share.as_deref()).unwrap_or_default()
    }

    /// How long objects in the store are locked, in milliseconds.
    pub fn lock_period(&self) -> Option<u64> {
        let text = self.lock_for.as_deref()?;
        let accepted = if duration::has_years(text) {
            LONG_LOCK_DAYS
        } else {
            LOCK_DAYS
        };
        duration::millis(text).filter(|period| accepted.contains(&(period / DAY_MS)))
    }

    /// How far this store may lag behind, regardless of the other stores of its site.
    pub fn max_lag_ms(&self) -> Option<u64> {
        duration::millis(self.max_lag.as_deref()?)
    }

    /// Maximum number of bytes to store.
    pub fn capacity(&self) -> Option<u64> {
        parse_size(self.capacity.as_deref()?)
    }

    /// Maximum rate in bytes per second while the store catches up.
    pub fn bandwidth(&self) -> Option<u64> {
        parse_rate(self.bandwidth.as_deref()?)
            .ok()
            .filter(|rate| *rate >= BANDWIDTH_MIN)
    }

    /// Whether the store's window allows it to catch up at time `at`, in the time zone `zone`.
    pub fn is_open(&self, at: UnixMillis, zone: &str) -> bool {
        self.window()
            .is_none_or(|window| window.next_open(at, &TimeZone::get(zone).unwrap_or(TimeZone::UTC)) <= at)
    }

    /// Whether the store catches up and is scrubbed only during a part of the day.
    pub fn has_window(&self) -> bool {
        self.window.is_some()
    }

    fn window(&self) -> Option<Window> {
        Window::parse(self.window.as_deref()?)
    }
}

fn parse_size(text: &str) -> Option<u64> {
    text.parse().ok().map(|Size(bytes)| bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn document_with(key: &str, value: &str) -> StoreDocument {
        let mut json = serde_json::json!({"kind": "Store", "name": "a", "site": "b", "location": "/c"});
        json[key] = value.into();
        serde_json::from_value(json).unwrap()
    }

    #[test]
    fn wrong_settings_are_named() {
        for (key, good, bad) in [
            ("location", "/mnt/nas", "mnt/nas"),
            ("max_lag", "15d", "long"),
            ("capacity", "2TiB", "much"),
            ("bandwidth", "20MiB/s", "0"),
            ("window", "22:00-06:00", "night"),
        ] {
            document_with(key, good).check().unwrap();
            assert!(
                document_with(key, bad)
                    .check()
                    .unwrap_err()
                    .to_string()
                    .starts_with(key)
            );
        }
    }

    #[test]
    fn a_lock_beyond_one_year_must_be_written_in_years() {
        for (text, days) in [
            ("366d", Some(366)),
            ("1y", Some(365)),
            ("2y 6months", Some(913)),
            ("7 years", Some(2556)),
            ("3000d", None),
            ("367d", None),
            ("8y", None),
        ] {
            let store = document_with("lock_for", text);
            assert_eq!(store.lock_period().map(|period| period / DAY_MS), days, "{text}");
        }
    }

    #[test]
    fn a_password_in_an_sftp_location_is_not_quoted() {
        for (location, has_password) in [
            ("sftp://u:hush@nas/a", true),
            ("sftp://u:hush/1@nas/a", true),
            ("sftp://u@domain:hush@nas/a@b", true),
            ("sftp://u@domain:hush@nas/a", true),
            ("sftp://u@domain@nas:22/a@b", false),
            ("sftp://u@domain@nas:22/a", false),
        ] {
            let error = document_with("location", location)
                .check()
                .unwrap_err()
                .to_string();
            assert_eq!(error.contains("password"), has_password, "{error}");
            assert!(!error.contains("hush"), "{error}");
        }
    }

    #[test]
    fn a_window_follows_the_wall_clock() {
        // The time checked is 21:00 UTC on 11 January 1970, which is 22:00 in Berlin.
        let (store, hour) = (document_with("window", "22:00-06:00"), 3_600_000);
        assert!(store.is_open((240 + 21) * hour, "Europe/Berlin"));
        assert!(!store.is_open((240 + 21) * hour, "UTC"));
    }
}
