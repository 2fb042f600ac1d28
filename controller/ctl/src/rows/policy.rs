//! The JSON and table form of policies, backup schedules, retention decisions and background tasks.

use super::or_dash;
use crate::{
    error::lift_display,
    output::{Row, count_of, short_time, time},
};
use holdfast_client::row;
use holdfast_core::{SnapshotId, SourceRef};
use holdfast_proto::v1;
use serde::Serialize;

row! {
    /// A policy, as `get policies` lists it.
    #[derive(Debug, Clone, PartialEq, Serialize)]
    pub(crate) struct PolicyRow {
        pub(crate) name: String,
        /// Number of sources that use the policy.
        sources: u64,
        time_zone: String,
        /// Whether the policy is predefined and has never been applied by a user.
        pub(crate) built_in: bool = changed_at == 0,
        changed_at: Option<String>,
        document: serde_json::Value = serde_json::from_str(&document).map_err(lift_display)?,
        #[serde(skip)]
        pub(crate) document_text: String = document,
    }
    try_from v1::Policy { document }
}

impl PolicyRow {
    fn setting(&self, name: &str) -> String {
        match self.document.get(name) {
            None => "-".into(),
            Some(serde_json::Value::String(text)) => text.clone(),
            Some(serde_json::Value::Object(rules)) => {
                let rules = rules.iter().map(|(name, value)| format!("{name} {value}"));
                rules.collect::<Vec<_>>().join(", ").replace('"', "")
            }
            Some(other) => other.to_string(),
        }
    }
}

impl Row for PolicyRow {
    const LIST: &'static str = "PolicyList";
    const COLUMNS: &'static [&'static str] = &["NAME", "SOURCES", "SCHEDULE", "KEEP", "TIME ZONE", "CHANGED"];
    const NARROW: usize = 5;

    fn name(&self) -> String {
        self.name.clone()
    }

    fn cells(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            self.sources.to_string(),
            match self.document.get("adaptive") {
                Some(_) => format!("adaptive: {}", self.setting("adaptive")),
                None => self.setting("schedule"),
            },
            self.setting("keep"),
            self.time_zone.clone(),
            self.changed_at.clone().unwrap_or_else(|| "built in".into()),
        ]
    }
}

row! {
    /// The upcoming backups of a source.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize)]
    pub(crate) struct ScheduleRow {
        source: SourceRef,
        /// `None` if the source has no policy.
        policy: Option<String>,
        time_zone: Option<String>,
        /// The start times of the next runs.
        next: Vec<String> = next.iter().copied().filter_map(time).collect(),
        /// Why the next run has not started although it is due.
        waits_for: Option<String>,
        /// Number of failed attempts of the last scheduled run.
        failures: u32,
        /// Whether the next run is a retry of the last one.
        is_retry: bool,
        /// The time of the last complete backup.
        whole_at: Option<String>,
        /// The time at which the source becomes overdue without a newer complete backup.
        overdue_at: Option<String>,
        priority: Option<String>,
        /// The current interval of an adaptive policy.
        interval_seconds: Option<u64> = (interval_ms > 0).then_some(interval_ms / 1000),
        /// A description of the current interval and its cause.
        interval_reason: Option<String>,
        #[serde(skip)]
        next_millis: u64 = next.first().copied().unwrap_or_default(),
        #[serde(skip)]
        last_complete_millis: u64 = whole_at,
    }
    try_from v1::ScheduledSource { next, interval_ms }
}

impl Row for ScheduleRow {
    const LIST: &'static str = "ScheduleList";
    const COLUMNS: &'static [&'static str] =
        &["SOURCE", "POLICY", "LAST COMPLETE", "NEXT", "STATE", "PRIORITY"];
    const NARROW: usize = 5;

    fn name(&self) -> String {
        self.source.to_string()
    }

    fn cells(&self) -> Vec<String> {
        let state = match (&self.policy, &self.waits_for) {
            (None, _) => "no policy; not backed up automatically".into(),
            (_, Some(reason)) => format!("waiting: {reason}"),
            _ if self.is_retry => format!("failed {}; retry scheduled", count_of(self.failures, "time")),
            _ if self.next.is_empty() => "no schedule".into(),
            _ => "scheduled".into(),
        };
        let state = match &self.interval_reason {
            Some(interval) => format!("{state}; {interval}"),
            None => state,
        };
        vec![
            self.source.to_string(),
            or_dash(&self.policy),
            short_time(self.last_complete_millis),
            short_time(self.next_millis),
            state,
            or_dash(&self.priority),
        ]
    }
}

row! {
    /// A policy's retention decision for one snapshot.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize)]
    pub(crate) struct RetentionRow {
        pub(crate) snapshot: SnapshotId,
        sequence: u64,
        finished_at: Option<String>,
        partial: bool,
        /// Whether retention would delete the snapshot now.
        pub(crate) goes: bool = stays.is_empty(),
        /// The reasons why the snapshot is retained.
        stays: Vec<String>,
        #[serde(skip)]
        finished_millis: u64 = finished_at,
    }
    try_from v1::PlannedSnapshot
}

impl Row for RetentionRow {
    const LIST: &'static str = "RetentionPlan";
    const COLUMNS: &'static [&'static str] = &["SNAPSHOT", "FINISHED", "PLAN", "REASON"];
    const NARROW: usize = 4;

    fn name(&self) -> String {
        self.snapshot.to_string()
    }

    fn cells(&self) -> Vec<String> {
        let (plan, reason) = if self.goes {
            ("delete", "no retention rule applies".into())
        } else {
            ("keep", self.stays.join(", "))
        };
        vec![
            self.snapshot.to_string(),
            short_time(self.finished_millis),
            plan.into(),
            reason,
        ]
    }
}

row! {
    /// A background task of the leader.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize)]
    pub(crate) struct TaskRow {
        name: String,
        /// When the task last checked for work.
        checked_at: Option<String> = time(stepped_at),
        /// When the task last did any work, since the controller started.
        done_at: Option<String>,
        /// A description of the work done at `done_at`.
        done: Option<String>,
        /// Why the last attempt failed.
        error: Option<String>,
        #[serde(skip)]
        done_millis: u64 = done_at,
    }
    from v1::Task { stepped_at }
}

impl Row for TaskRow {
    const LIST: &'static str = "TaskList";
    const COLUMNS: &'static [&'static str] = &["NAME", "STATE", "LAST RUN", "RESULT"];
    const NARROW: usize = 4;

    fn name(&self) -> String {
        self.name.clone()
    }

    fn cells(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            self.error
                .as_ref()
                .map_or_else(|| "ok".into(), |error| format!("failed: {error}")),
            short_time(self.done_millis),
            or_dash(&self.done),
        ]
    }
}
