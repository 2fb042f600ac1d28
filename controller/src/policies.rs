//! The catalog's policies in compiled form, and the time zone that they use by default.

use crate::{
    catalog::{
        Queries,
        model::{PolicyRecord, SourcePlan},
    },
    error::{Error, Result},
};
use holdfast_core::{Name, SourceRef, UnixMillis};
use holdfast_policy::{Policy, Priority, Rules, STANDARD, Schedule, Timetable};
use std::collections::BTreeMap;

/// The `created_at` placeholder that identifies the built-in policy, which no operator has applied.
const BUILT_IN: UnixMillis = 0;

/// A policy that has been parsed and validated.
#[derive(Debug, Clone)]
pub struct CompiledPolicy {
    pub record: PolicyRecord,
    /// The settings, parsed from the record's JSON document.
    pub policy: Policy,
    /// When backups start.
    pub timetable: Timetable,
}

impl CompiledPolicy {
    pub(crate) fn new(record: PolicyRecord) -> Result<Self> {
        let corrupt = |reason: String| Error::corrupt(format!("policy {}", record.name), reason);
        let policy = Policy::from_json(&record.document).map_err(|error| corrupt(error.to_string()))?;
        let timetable = policy
            .timetable(&record.time_zone)
            .map_err(|error| corrupt(error.to_string()))?;
        Ok(Self {
            record,
            policy,
            timetable,
        })
    }

    /// The schedule of test restores, or `None` if there is no usable one.
    pub fn tests(&self) -> Option<Schedule> {
        self.policy.tests(&self.record.time_zone).ok().flatten()
    }

    /// Why `test_restore` is unusable, if it is. An earlier release may have accepted it, and backups do not need it.
    pub(crate) fn tests_problem(&self) -> Option<String> {
        let error = self.policy.tests(&self.record.time_zone).err()?;
        Some(error.to_string())
    }

    /// The time from which the schedule of a source's tests counts: its last scheduled test, or when the policy was
    /// assigned or changed.
    pub(crate) fn tests_since(&self, plan: &SourcePlan) -> UnixMillis {
        plan.tested.max(plan.assigned_at).max(self.record.changed_at)
    }

    /// The retention rules, or `None` if the policy keeps everything.
    pub(crate) fn rules(&self) -> Result<Option<Rules>> {
        self.policy.rules().map_err(|error| self.corrupt(error))
    }

    /// The recovery window in milliseconds, or `None` if there is none.
    pub(crate) fn recovery_window_ms(&self) -> Result<Option<u64>> {
        let window = self.policy.recovery().map_err(|error| self.corrupt(error))?;
        Ok(window.map(|window| u64::try_from(window.as_millis()).unwrap_or(u64::MAX)))
    }

    fn corrupt(&self, error: impl ToString) -> Error {
        Error::corrupt(format!("policy {}", self.record.name), error.to_string())
    }
}

/// All policies by name, including the standard one.
#[derive(Debug, Default)]
pub struct Policies {
    usable: BTreeMap<Name, CompiledPolicy>,
    /// Unusable policies with the reason: a newer version wrote them, or their time zone no longer exists.
    broken: BTreeMap<Name, String>,
}

impl Policies {
    /// Reads all policies. An unusable policy has no effect, and no other policy is substituted for it.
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
        // An applied policy named `standard` replaces the built-in one.
        let needs_built_in = applied.iter().all(|record| record.name != standard.name);
        for record in applied.into_iter().chain(needs_built_in.then_some(standard)) {
            let name = record.name.clone();
            match CompiledPolicy::new(record) {
                Ok(compiled) => {
                    all.usable.insert(name, compiled);
                }
                Err(error) => {
                    all.broken.insert(name, error.to_string());
                }
            }
        }
        Ok(all)
    }

    /// The unusable policies, with the reasons.
    pub fn broken(&self) -> impl Iterator<Item = (&Name, &String)> {
        self.broken.iter()
    }

    /// The usable policy with this name.
    pub fn get(&self, name: &Name) -> Option<&CompiledPolicy> {
        self.usable.get(name)
    }

    /// The priority of a source; the default if it has no usable policy.
    pub(crate) fn priority(&self, view: &impl Queries, source: &SourceRef) -> Result<Priority> {
        // A source's "plan" is the record that assigns it a policy. It is unrelated to recovery plans.
        let policy = view.source_plan(source)?.and_then(|plan| self.get(&plan.policy));
        Ok(policy.map(|policy| policy.policy.priority).unwrap_or_default())
    }

    /// The usable policies, ordered by name.
    pub fn iter(&self) -> impl Iterator<Item = &CompiledPolicy> {
        self.usable.values()
    }
}

/// The name of this machine's time zone, or UTC if it has no name.
pub fn local_zone() -> String {
    let zone = jiff::tz::TimeZone::system();
    zone.iana_name().unwrap_or("UTC").to_owned()
}

/// The time zone for schedules that specify none: that of the controller that founded the cluster, or this machine's if
/// there is no member list.
pub(crate) fn default_zone(view: &impl Queries) -> Result<String> {
    Ok(view.roster()?.map_or_else(local_zone, |roster| roster.time_zone))
}
