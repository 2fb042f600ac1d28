//! The `Policy` document, which specifies when sources are backed up and which snapshots are retained, and its
//! validation.

use crate::{
    adaptive::Adaptive,
    duration,
    error::{PolicyError, invalid_setting},
    priority::Priority,
    retention::Rules,
    schedule::{Schedule, ScheduleError},
    timetable::{Missed, Timetable},
    window::Window,
};
use holdfast_core::{Name, SourceRef};
use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Name of the default policy, used by sources that name no other.
pub const STANDARD: &str = "standard";
/// Maximum value of `spread`.
const SPREAD_MAX_MS: u64 = 24 * 3_600_000;
/// Maximum count in one retention rule: a century of days.
const COUNT_MAX: u32 = 36_500;
/// Default of `keep.at_least`, the minimum number of complete snapshots to retain.
pub(crate) const DEFAULT_AT_LEAST: u32 = 3;
/// Default of `max_lag`, the time by which a site may lag behind.
const DEFAULT_MAX_LAG_MS: u64 = 24 * 3_600_000;

/// The document's `kind` field.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Kind {
    /// The only accepted value.
    Policy,
}

/// A document of kind Policy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Policy {
    kind: Kind,
    /// The name by which sources refer to the policy.
    pub name: Name,
    /// When runs start: five cron fields, a name such as `@daily`, or `@every 6h`. Without it, no run is scheduled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<String>,
    /// Instead of a schedule: a run starts after each successful backup of this source.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run_after: Option<SourceRef>,
    /// Instead of a schedule: an interval that follows the change rate of each source.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub adaptive: Option<Adaptive>,
    /// The order in which backups start and are copied to secondary stores.
    #[serde(default, skip_serializing_if = "Priority::is_default")]
    pub priority: Priority,
    /// The time zone of the schedule, the window and the periods of `keep`, such as Europe/Berlin.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<String>,
    /// Runs of different sources are spread over this duration, so that they do not all start at once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spread: Option<String>,
    /// The time of day during which runs may start, such as 22:00-06:00.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub window: Option<String>,
    /// How to handle runs that were missed because the controller or the host was down.
    #[serde(default, skip_serializing_if = "Missed::is_run")]
    pub missed: Missed,
    /// The retention rules. Without them, all snapshots are retained.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep: Option<Keep>,
    /// The schedule on which a source's newest snapshot is test-restored in its agent's scratch directory. It has the
    /// syntax of `schedule`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub test_restore: Option<String>,
    /// The agent that runs automatic and scheduled test restores, instead of each source's own. It must have their keys.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub test_agent: Option<Name>,
    /// The channels that receive alerts. The default is all channels.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub notify: Option<Vec<Name>>,
    /// Sites that hold copies, in addition to the primary site.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sites: Vec<Name>,
    /// Sites that must have stored a backup or WAL before it is acknowledged to the agent. Not to be confused with
    /// `run_after`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub after: Vec<Name>,
    /// What to do while a site in `after` is unavailable.
    #[serde(default, skip_serializing_if = "OnUnavailable::is_wait")]
    pub on_unavailable: OnUnavailable,
    /// How far a site may lag behind before that is reported as a problem, such as 6h. The default is one day.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_lag: Option<String>,
    /// Whether anomaly detection is off, so that backups are not compared with earlier ones. Meant for caches and
    /// queues, which are often emptied.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ignore_anomalies: bool,
    /// Set by `backup pause`: the policy from which this one differs only in starting no backups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub paused_from: Option<Name>,
}

/// What to do while a site in `after` is unavailable.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OnUnavailable {
    /// Acknowledge nothing until the site is available again.
    #[default]
    Wait,
    /// Acknowledge backups without the site. This is recorded and reported.
    Degrade,
}

impl OnUnavailable {
    /// Whether this is `Wait`, the default.
    pub fn is_wait(&self) -> bool {
        *self == Self::Wait
    }
}

/// Retention rules. A snapshot is retained if any rule selects it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Keep {
    /// Retain this many of the newest snapshots.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub last: u32,
    /// Retain all snapshots that are no older than this, such as 7d.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub within: Option<String>,
    /// Retain the last snapshot of each of this many hours.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub hourly: u32,
    /// Retain the last snapshot of each of this many days.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub daily: u32,
    /// Retain the last snapshot of each of this many weeks.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub weekly: u32,
    /// Retain the last snapshot of each of this many months.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub monthly: u32,
    /// Retain the last snapshot of each of this many years.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub yearly: u32,
    /// Minimum number of complete snapshots to retain.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at_least: Option<u32>,
    /// For PostgreSQL sources, the point-in-time recovery window, such as 14d. Older WAL is deleted, except for the WAL
    /// that snapshots themselves need. Without it, WAL is retained as long as the oldest snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery: Option<String>,
    /// Whether the rules also apply to manually requested snapshots. Otherwise those are retained.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub manual: bool,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde gives a reference")]
fn is_zero(number: &u32) -> bool {
    *number == 0
}

impl Policy {
    /// The default policy, for sources that name no other.
    pub fn standard(name: Name) -> Self {
        Self {
            kind: Kind::Policy,
            name,
            run_after: None,
            adaptive: None,
            priority: Priority::default(),
            time_zone: None,
            window: None,
            missed: Missed::Run,
            notify: None,
            sites: Vec::new(),
            after: Vec::new(),
            on_unavailable: OnUnavailable::Wait,
            max_lag: None,
            ignore_anomalies: false,
            paused_from: None,
            test_restore: None,
            test_agent: None,
            schedule: Some("0 1 * * *".into()),
            spread: Some("2h".into()),
            keep: Some(Keep {
                daily: 14,
                weekly: 8,
                monthly: 12,
                recovery: Some("14d".into()),
                ..Keep::default()
            }),
        }
    }

    /// The same retention and copies under another name, without any backups.
    #[must_use]
    pub fn paused(&self, name: Name) -> Self {
        Self {
            name,
            paused_from: Some(self.name.clone()),
            schedule: None,
            run_after: None,
            adaptive: None,
            spread: None,
            window: None,
            ..self.clone()
        }
    }

    /// Serialises the policy as JSON for storage.
    pub fn to_json(&self) -> Result<String, serde_json::Error> {
        serde_json::to_string(self)
    }

    /// Parses a policy from JSON.
    pub fn from_json(text: &str) -> Result<Self, serde_json::Error> {
        serde_json::from_str(text)
    }

    /// Validates all settings.
    pub fn check(&self) -> Result<(), PolicyError> {
        // The fallback time zone is irrelevant here, because only the errors are used.
        self.timetable("UTC")?;
        if let (Some(predecessor), Some(_)) = (&self.run_after, &self.schedule) {
            return Err(invalid_setting(
                "run_after",
                &predecessor.to_string(),
                "cannot be combined with `schedule`; remove one of them",
            ));
        }
        self.check_adaptive()?;
        self.recovery()?;
        self.tests("UTC")?;
        self.check_sites()?;
        self.rules().map(|_| ())
    }

    /// Whether the policy starts backups at times of its own, by a schedule or an adaptive interval.
    pub fn is_scheduled(&self) -> bool {
        self.schedule.is_some() || self.adaptive.is_some()
    }

    fn check_adaptive(&self) -> Result<(), PolicyError> {
        let conflicting_settings = [
            ("schedule", self.schedule.clone()),
            ("run_after", self.run_after.as_ref().map(ToString::to_string)),
            ("spread", self.spread.clone()),
        ];
        let first_set = conflicting_settings
            .into_iter()
            .find_map(|(name, text)| Some((name, text?)));
        match first_set {
            Some((name, text)) if self.adaptive.is_some() => Err(invalid_setting(
                name,
                &text,
                "cannot be combined with `adaptive`; remove one of them",
            )),
            _ => Ok(()),
        }
    }

    fn check_sites(&self) -> Result<(), PolicyError> {
        if self.after.is_empty() && !self.on_unavailable.is_wait() {
            return Err(invalid_setting(
                "on_unavailable",
                "degrade",
                "has no effect without `after`",
            ));
        }
        match &self.max_lag {
            Some(text) if duration::millis(text).is_none() => Err(invalid_setting(
                "max_lag",
                text,
                "is not a valid duration, such as 30m, 6h or 8d",
            )),
            Some(text) if self.all_sites().next().is_none() => {
                Err(invalid_setting("max_lag", text, "has no effect without `sites`"))
            }
            _ => Ok(()),
        }
    }

    /// The sites listed in `sites` and in `after`.
    pub fn all_sites(&self) -> impl Iterator<Item = &Name> {
        self.sites.iter().chain(&self.after)
    }

    /// How far a site may lag behind, in milliseconds.
    pub fn max_lag_ms(&self) -> u64 {
        self.max_lag
            .as_deref()
            .and_then(duration::millis)
            .unwrap_or(DEFAULT_MAX_LAG_MS)
    }

    /// Builds the backup timetable. `zone` is used if the policy sets no time zone.
    pub fn timetable(&self, zone: &str) -> Result<Timetable, PolicyError> {
        let zone = self.time_zone.as_deref().unwrap_or(zone);
        let bounds = self.adaptive.as_ref().map(Adaptive::bounds).transpose()?;
        let schedule = match &self.schedule {
            Some(text) => Some(Schedule::parse(text, zone, 0)?),
            // An adaptive policy uses its longest interval until `Timetable::with_interval` sets the current one.
            None => bounds.map(|bounds| Schedule::every(bounds.max, 0)),
        };
        let spread = match &self.spread {
            Some(text) => duration::millis(text)
                .filter(|spread| *spread <= SPREAD_MAX_MS)
                .ok_or_else(|| {
                    invalid_setting(
                        "spread",
                        text,
                        "is not a valid duration of up to 24h, such as 30m or 2h",
                    )
                })?,
            None => 0,
        };
        let window = match &self.window {
            Some(text) => Some(Window::parse(text).ok_or_else(|| {
                invalid_setting("window", text, "is not a valid time window, such as 22:00-06:00")
            })?),
            None => None,
        };
        let zone = TimeZone::get(zone).map_err(|_| ScheduleError::Zone(zone.to_owned()))?;
        Ok(Timetable {
            schedule,
            bounds,
            zone,
            spread,
            window,
            missed: self.missed,
        })
    }

    /// Returns the test restore schedule, if there is one. `zone` is used if the policy sets no time zone.
    pub fn tests(&self, zone: &str) -> Result<Option<Schedule>, PolicyError> {
        let zone = self.time_zone.as_deref().unwrap_or(zone);
        let schedule = self
            .test_restore
            .as_deref()
            .map(|text| Schedule::parse(text, zone, 0));
        Ok(schedule.transpose()?)
    }

    /// Returns the length of the point-in-time recovery window, or `None` if `keep.recovery` is not set.
    pub fn recovery(&self) -> Result<Option<Duration>, PolicyError> {
        let recovery = self.keep.as_ref().and_then(|keep| keep.recovery.as_deref());
        let millis = recovery
            .map(|text| parse_age("keep.recovery", text))
            .transpose()?;
        Ok(millis.map(Duration::from_millis))
    }

    /// Returns the retention rules, or `None` if all snapshots are retained.
    pub fn rules(&self) -> Result<Option<Rules>, PolicyError> {
        let Some(keep) = &self.keep else { return Ok(None) };
        let within = match &keep.within {
            Some(text) => parse_age("keep.within", text)?,
            None => 0,
        };
        let Keep {
            last,
            within: _,
            hourly,
            daily,
            weekly,
            monthly,
            yearly,
            at_least,
            manual: _,
            recovery: _,
        } = *keep;
        let at_least = at_least.unwrap_or(DEFAULT_AT_LEAST);
        for (name, count) in [
            ("keep.last", last),
            ("keep.hourly", hourly),
            ("keep.daily", daily),
            ("keep.weekly", weekly),
            ("keep.monthly", monthly),
            ("keep.yearly", yearly),
            ("keep.at_least", at_least),
        ] {
            if count > COUNT_MAX {
                return Err(invalid_setting(
                    name,
                    &count.to_string(),
                    "is more than 36500; omit `keep` to retain all snapshots",
                ));
            }
        }
        let rules = Rules {
            last,
            within: Duration::from_millis(within),
            hourly,
            daily,
            weekly,
            monthly,
            yearly,
            at_least,
        };
        if rules.is_empty() {
            return Err(invalid_setting(
                "keep",
                "",
                "has no rule; add one such as `daily: 14`, or omit `keep` to retain all snapshots",
            ));
        }
        Ok(Some(rules))
    }
}

/// Parses a retention age into milliseconds. Units shorter than an hour are rejected, because `6m` means six months in
/// other programs.
fn parse_age(name: &'static str, text: &str) -> Result<u64, PolicyError> {
    match duration::millis(text) {
        Some(millis) if duration::has_only_long_units(text) => Ok(millis),
        Some(_) => Err(invalid_setting(
            name,
            text,
            "is in minutes or seconds; use hours, days or weeks, such as 36h, 7d or 26w",
        )),
        None => Err(invalid_setting(
            name,
            text,
            "is not a valid duration, such as 36h, 7d or 26w",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_policy_round_trips_through_json() {
        let standard = Policy::standard(STANDARD.parse().unwrap());
        standard.check().unwrap();
        assert_eq!(Policy::from_json(&standard.to_json().unwrap()).unwrap(), standard);
        let full = r#"{"kind":"Policy","name":"a","schedule":"@every 6h","time_zone":"Europe/Berlin","spread":"10m","window":"22:00-06:00","missed":"skip","keep":{"within":"7d","at_least":1,"manual":true},"notify":["ops"]}"#;
        let policy = Policy::from_json(full).unwrap();
        policy.check().unwrap();
        assert_eq!(policy.to_json().unwrap(), full);
    }

    #[test]
    fn errors_name_the_invalid_setting() {
        for (text, part) in [
            (r#"{"schedule":"0 25 * * *"}"#, "schedule:"),
            (r#"{"time_zone":"Berlin"}"#, "Europe/Berlin"),
            (r#"{"spread":"2 days"}"#, "spread:"),
            (r#"{"window":"22-6"}"#, "window:"),
            (
                r#"{"run_after":"db1/dump","schedule":"@daily"}"#,
                "cannot be combined",
            ),
            (r#"{"adaptive":{"min":"5s","max":"1h"}}"#, "adaptive.min:"),
            (r#"{"adaptive":{"min":"2h","max":"1h"}}"#, "shorter than `min`"),
            (
                r#"{"adaptive":{"min":"1h","max":"2h","target":"0"}}"#,
                "adaptive.target:",
            ),
            (
                r#"{"adaptive":{"min":"1h","max":"2h"},"schedule":"@daily"}"#,
                "cannot be combined",
            ),
            (r#"{"keep":{}}"#, "daily: 14"),
            (r#"{"keep":{"at_least":5}}"#, "no rule"),
            (r#"{"keep":{"within":"a week"}}"#, "keep.within:"),
            (r#"{"keep":{"within":"6m"}}"#, "minutes"),
            (r#"{"keep":{"daily":1,"recovery":"14"}}"#, "keep.recovery:"),
            (r#"{"keep":{"daily":99999}}"#, "keep.daily:"),
        ] {
            let text = text.replacen('{', r#"{"kind":"Policy","name":"a","#, 1);
            let error = Policy::from_json(&text).unwrap().check().unwrap_err().to_string();
            assert!(error.contains(part), "{text}: {error}");
        }
        assert!(Policy::from_json(r#"{"kind":"Policy","name":"a","shedule":"@daily"}"#).is_err());
    }
}
