//! A policy as people write it: when sources are backed up, and which of their snapshots stay.

use crate::{
    adaptive::Adaptive,
    duration,
    error::{PolicyError, setting},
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

/// Name of the policy that sources have unless they name another.
pub const STANDARD: &str = "standard";
/// Longest time over which runs are spread.
const SPREAD_MAX_MS: u64 = 24 * 3_600_000;
/// Most snapshots or periods of one rule: a century of days.
const COUNT_MAX: u32 = 36_500;
/// Whole snapshots that stay in any case, unless the policy says another number.
const AT_LEAST: u32 = 3;
/// How far a site may be behind, unless the policy says otherwise.
const MAX_LAG_MS: u64 = 24 * 3_600_000;

/// What a document says that it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Kind {
    /// This.
    Policy,
}

/// A document of kind Policy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Policy {
    kind: Kind,
    /// Its name, which sources give.
    pub name: Name,
    /// When runs begin: cron's five fields, `@daily` and so on, or `@every 6h`. Without it none begins by itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<String>,
    /// Instead of a schedule: runs begin when a backup of this source has ended well.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run_after: Option<SourceRef>,
    /// Instead of a schedule: an interval that follows the change rate of each source.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub adaptive: Option<Adaptive>,
    /// The order in which backups start and are copied to secondary stores.
    #[serde(default, skip_serializing_if = "Priority::is_default")]
    pub priority: Priority,
    /// Whose clock the schedule, the window and the days of `keep` follow, such as Europe/Berlin.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<String>,
    /// Runs of different sources are spread over this time, so that not all begin at once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spread: Option<String>,
    /// Hours in which runs may begin, such as 22:00-06:00.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub window: Option<String>,
    /// What becomes of runs that could not begin, since the controller or the host was off.
    #[serde(default, skip_serializing_if = "Missed::is_run")]
    pub missed: Missed,
    /// Which snapshots stay. Without it all do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep: Option<Keep>,
    /// When the newest backup of a source is restored as a test, in the scratch directory of its agent: a schedule as above.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub test_restore: Option<String>,
    /// Who is told of trouble: sections `[notify.NAME]` of controller.toml. Without it all of them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub notify: Option<Vec<Name>>,
    /// Sites that hold copies, beside the primary one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sites: Vec<Name>,
    /// Sites that have a backup, or WAL, before it is acknowledged.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub after: Vec<Name>,
    /// What happens while one of those is away.
    #[serde(default, skip_serializing_if = "OnUnavailable::is_wait")]
    pub on_unavailable: OnUnavailable,
    /// How far a site may be behind before that is a problem, such as 6h; a day without it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_lag: Option<String>,
    /// Backups are not compared with earlier ones. For caches and queues, which are often emptied.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ignore_anomalies: bool,
}

/// What happens while a site of `after` is away.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OnUnavailable {
    /// Nothing is acknowledged.
    #[default]
    Wait,
    /// Backups are acknowledged without it, which is recorded and told.
    Degrade,
}

impl OnUnavailable {
    /// Whether nothing is acknowledged.
    #[must_use]
    pub fn is_wait(&self) -> bool {
        *self == Self::Wait
    }
}

/// Which snapshots stay: all that one of the rules wants.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Keep {
    /// So many of the newest.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub last: u32,
    /// All that are no older than this, such as 7d.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub within: Option<String>,
    /// The last one of so many hours, days, weeks, months, years.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub hourly: u32,
    /// See `hourly`.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub daily: u32,
    /// See `hourly`.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub weekly: u32,
    /// See `hourly`.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub monthly: u32,
    /// See `hourly`.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub yearly: u32,
    /// Never fewer whole ones than this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at_least: Option<u32>,
    /// Of PostgreSQL sources: every moment of this time can be recovered, such as 14d. Older WAL goes, save what snapshots need
    /// themselves. Without it WAL stays as long as the oldest snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery: Option<String>,
    /// Snapshots that somebody asked for go by these rules too. Otherwise they stay.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub manual: bool,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde gives a reference")]
fn is_zero(number: &u32) -> bool {
    *number == 0
}

impl Policy {
    /// What sources have that name no other policy.
    #[must_use]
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
            test_restore: None,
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

    /// The settings as JSON, for those who keep them.
    ///
    /// # Errors
    /// Never for what was read from a document.
    pub fn to_json(&self) -> Result<String, serde_json::Error> {
        serde_json::to_string(self)
    }

    /// The same back.
    ///
    /// # Errors
    /// What is wrong with the text.
    pub fn from_json(text: &str) -> Result<Self, serde_json::Error> {
        serde_json::from_str(text)
    }

    /// Whether everything in it can be acted upon.
    ///
    /// # Errors
    /// What is wrong, in words for who wrote it.
    pub fn check(&self) -> Result<(), PolicyError> {
        self.timetable("UTC")?;
        if let (Some(first), Some(_)) = (&self.run_after, &self.schedule) {
            return Err(setting(
                "run_after",
                &first.to_string(),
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
    #[must_use]
    pub fn is_scheduled(&self) -> bool {
        self.schedule.is_some() || self.adaptive.is_some()
    }

    fn check_adaptive(&self) -> Result<(), PolicyError> {
        let others = [
            ("schedule", self.schedule.clone()),
            ("run_after", self.run_after.as_ref().map(ToString::to_string)),
            ("spread", self.spread.clone()),
        ];
        match others.into_iter().find_map(|(name, text)| Some((name, text?))) {
            Some((name, text)) if self.adaptive.is_some() => Err(setting(
                name,
                &text,
                "cannot be combined with `adaptive`; remove one of them",
            )),
            _ => Ok(()),
        }
    }

    fn check_sites(&self) -> Result<(), PolicyError> {
        if self.after.is_empty() && !self.on_unavailable.is_wait() {
            return Err(setting(
                "on_unavailable",
                "degrade",
                "has no effect without `after`",
            ));
        }
        match &self.max_lag {
            Some(text) if duration::millis(text).is_none() => Err(setting(
                "max_lag",
                text,
                "is not a valid duration, such as 30m, 6h or 8d",
            )),
            Some(text) if self.all_sites().next().is_none() => {
                Err(setting("max_lag", text, "has no effect without `sites`"))
            }
            _ => Ok(()),
        }
    }

    /// The sites of `sites` and of `after`.
    pub fn all_sites(&self) -> impl Iterator<Item = &Name> {
        self.sites.iter().chain(&self.after)
    }

    /// How far a site may be behind, in milliseconds.
    #[must_use]
    pub fn max_lag_ms(&self) -> u64 {
        self.max_lag
            .as_deref()
            .and_then(duration::millis)
            .unwrap_or(MAX_LAG_MS)
    }

    /// When runs begin, by the clock of the policy's time zone, or of that one where it has none.
    ///
    /// # Errors
    /// As of [`Self::check`].
    pub fn timetable(&self, zone: &str) -> Result<Timetable, PolicyError> {
        let zone = self.time_zone.as_deref().unwrap_or(zone);
        let bounds = self.adaptive.as_ref().map(Adaptive::bounds).transpose()?;
        let schedule = match &self.schedule {
            Some(text) => Some(Schedule::parse(text, zone, 0)?),
            None => bounds.map(|bounds| Schedule::every(bounds.max, 0)),
        };
        let spread = match &self.spread {
            Some(text) => duration::millis(text)
                .filter(|spread| *spread <= SPREAD_MAX_MS)
                .ok_or_else(|| {
                    setting(
                        "spread",
                        text,
                        "is not a valid duration of up to 24h, such as 30m or 2h",
                    )
                })?,
            None => 0,
        };
        let window =
            match &self.window {
                Some(text) => Some(Window::parse(text).ok_or_else(|| {
                    setting("window", text, "is not a valid time window, such as 22:00-06:00")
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

    /// When backups are restored as a test, by the clock of the policy's time zone, or of that one where it has none.
    ///
    /// # Errors
    /// As of [`Self::check`].
    pub fn tests(&self, zone: &str) -> Result<Option<Schedule>, PolicyError> {
        let zone = self.time_zone.as_deref().unwrap_or(zone);
        let schedule = self
            .test_restore
            .as_deref()
            .map(|text| Schedule::parse(text, zone, 0));
        Ok(schedule.transpose()?)
    }

    /// Over what time every moment can be recovered; none without such a rule.
    ///
    /// # Errors
    /// As of [`Self::check`].
    pub fn recovery(&self) -> Result<Option<Duration>, PolicyError> {
        let recovery = self.keep.as_ref().and_then(|keep| keep.recovery.as_deref());
        let millis = recovery.map(|text| age("keep.recovery", text)).transpose()?;
        Ok(millis.map(Duration::from_millis))
    }

    /// Which snapshots stay; none when all do.
    ///
    /// # Errors
    /// As of [`Self::check`].
    pub fn rules(&self) -> Result<Option<Rules>, PolicyError> {
        let Some(keep) = &self.keep else { return Ok(None) };
        let within = match &keep.within {
            Some(text) => age("keep.within", text)?,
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
        let at_least = at_least.unwrap_or(AT_LEAST);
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
                return Err(setting(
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
            return Err(setting(
                "keep",
                "",
                "has no rule; add one such as `daily: 14`, or omit `keep` to retain all snapshots",
            ));
        }
        Ok(Some(rules))
    }
}

/// An age in milliseconds. In other programs `6m` is half a year: what is below an hour is a mistake.
fn age(name: &'static str, text: &str) -> Result<u64, PolicyError> {
    match duration::millis(text) {
        Some(millis) if duration::has_only_long_units(text) => Ok(millis),
        Some(_) => Err(setting(
            name,
            text,
            "is in minutes or seconds; use hours, days or weeks, such as 36h, 7d or 26w",
        )),
        None => Err(setting(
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
    fn a_policy_comes_back_from_its_json_as_it_was() {
        let standard = Policy::standard(STANDARD.parse().unwrap());
        standard.check().unwrap();
        assert_eq!(Policy::from_json(&standard.to_json().unwrap()).unwrap(), standard);
        let full = r#"{"kind":"Policy","name":"a","schedule":"@every 6h","time_zone":"Europe/Berlin","spread":"10m","window":"22:00-06:00","missed":"skip","keep":{"within":"7d","at_least":1,"manual":true},"notify":["ops"]}"#;
        let policy = Policy::from_json(full).unwrap();
        policy.check().unwrap();
        assert_eq!(policy.to_json().unwrap(), full);
    }

    #[test]
    fn mistakes_name_the_setting() {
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
