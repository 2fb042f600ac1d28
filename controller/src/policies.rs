//! The catalog's policies in compiled form, and the time zone that they use by default.

use crate::{
    catalog::{Queries, model::PolicyRecord},
    error::{Error, Result},
};
use holdfast_core::{Name, SourceRef, UnixMillis};
use holdfast_policy::{Policy, Priority, STANDARD, Schedule, Timetable};
use std::collections::BTreeMap;

/// Who made a policy that nobody applied.
const BUILT_IN: UnixMillis = 0;

/// A policy that can be acted upon.
#[derive(Debug, Clone)]
pub struct Compiled {
    /// As it is kept.
    pub record: PolicyRecord,
    /// Its settings.
    pub policy: Policy,
    /// When runs begin.
    pub timetable: Timetable,
}

impl Compiled {
    pub(crate) fn new(record: PolicyRecord) -> Result<Self> {
        let wrong = |why: String| Error::corrupt(format!("policy {}", record.name), why);
        let policy = Policy::from_json(&record.document).map_err(|error| wrong(error.to_string()))?;
        let timetable = policy
            .timetable(&record.time_zone)
            .map_err(|error| wrong(error.to_string()))?;
        Ok(Self {
            record,
            policy,
            timetable,
        })
    }

    /// When backups are restored as a test; none when never.
    ///
    /// # Errors
    /// When it cannot be read.
    pub fn tests(&self) -> Result<Option<Schedule>> {
        let tests = self.policy.tests(&self.record.time_zone);
        tests.map_err(|error| Error::corrupt(format!("policy {}", self.record.name), error.to_string()))
    }

    /// Nobody applied it.
    #[must_use]
    pub fn is_built_in(&self) -> bool {
        self.record.created_at == BUILT_IN
    }
}

/// All policies by name, the standard among them.
#[derive(Debug, Default)]
pub struct Policies {
    good: BTreeMap<Name, Compiled>,
    /// What cannot be acted upon, and why: a newer version wrote it, or its time zone is gone.
    broken: BTreeMap<Name, String>,
}

impl Policies {
    /// Reads them. One that cannot be acted upon stands for nothing, and nothing takes its place.
    ///
    /// # Errors
    /// When the catalog cannot be read.
    pub fn read(view: &impl Queries) -> Result<Self> {
        let name: Name = STANDARD
            .parse()
            .map_err(|_| Error::Internal("the standard policy has no name".into()))?;
        let standard = PolicyRecord {
            name: name.clone(),
            document: Policy::standard(name)
                .to_json()
                .map_err(|error| Error::Internal(error.to_string()))?,
            time_zone: default_zone(view)?,
            created_at: BUILT_IN,
            changed_at: BUILT_IN,
            schedule_at: BUILT_IN,
        };
        let mut all = Self::default();
        let applied = view.policies()?;
        let built_in = applied.iter().all(|record| record.name != standard.name);
        for record in applied.into_iter().chain(built_in.then_some(standard)) {
            let name = record.name.clone();
            match Compiled::new(record) {
                Ok(compiled) => {
                    all.good.insert(name, compiled);
                }
                Err(error) => {
                    all.broken.insert(name, error.to_string());
                }
            }
        }
        Ok(all)
    }

    /// Those that cannot be acted upon, and why.
    pub fn broken(&self) -> impl Iterator<Item = (&Name, &String)> {
        self.broken.iter()
    }

    /// The policy of that name.
    #[must_use]
    pub fn get(&self, name: &Name) -> Option<&Compiled> {
        self.good.get(name)
    }

    /// The priority of a source; the default if it has no usable policy.
    pub(crate) fn priority(&self, view: &impl Queries, source: &SourceRef) -> Result<Priority> {
        let policy = view.source_plan(source)?.and_then(|plan| self.get(&plan.policy));
        Ok(policy.map(|policy| policy.policy.priority).unwrap_or_default())
    }

    /// All of them by name.
    pub fn iter(&self) -> impl Iterator<Item = &Compiled> {
        self.good.values()
    }
}

/// The time zone of this machine by name; UTC where it has none.
#[must_use]
pub fn local_zone() -> String {
    let zone = jiff::tz::TimeZone::system();
    zone.iana_name().unwrap_or("UTC").to_owned()
}

/// The time zone of schedules that name none: the founder's in a cluster, otherwise this machine's.
pub(crate) fn default_zone(view: &impl Queries) -> Result<String> {
    Ok(view.roster()?.map_or_else(local_zone, |roster| roster.time_zone))
}
