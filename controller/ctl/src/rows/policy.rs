//! The JSON and table form of policies, backup schedules, retention decisions and background tasks.

use super::or_dash;
use crate::output::{columns, count_of, short_time, time};
use holdfast_client::row;
use holdfast_core::{SnapshotId, SourceRef, fault::invalid, now, unix_millis};
use holdfast_policy::Policy;
use holdfast_proto::v1;
use serde::Serialize;

row! {
    /// A policy, as `get policies` lists it.
    #[derive(Debug, Clone, PartialEq, Serialize)]
    pub(crate) struct PolicyRow {
        pub(crate) name: String,
        /// Number of sources that use the policy.
        sources: u64,
        pub(crate) time_zone: String,
        /// Whether the policy is predefined and has never been applied by a user.
        pub(crate) built_in: bool = changed_at == 0,
        changed_at: Option<String>,
        document: serde_json::Value = serde_json::from_str(&document).map_err(invalid)?,
        #[serde(skip)]
        pub(crate) document_text: String = document,
    }
    try_from v1::Policy { document }
}

impl PolicyRow {
    /// The parsed document; `None` if this version cannot read it.
    pub(crate) fn policy(&self) -> Option<Policy> {
        Policy::from_json(&self.document_text).ok()
    }

    /// When the policy starts backups, in words.
    pub(crate) fn schedule_in_words(&self) -> String {
        match self.policy() {
            Some(policy) => policy.describe_schedule(&self.time_zone),
            None => self.setting("schedule"),
        }
    }

    /// The schedule's next start, without a source's delay within the spread.
    pub(crate) fn next_start(&self) -> Option<u64> {
        self.policy()?.next_start(&self.time_zone, unix_millis(now()))
    }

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

columns! {
    row: PolicyRow, list = "PolicyList", name = row.name;

    "NAME" => row.name,
    "SOURCES" => row.sources,
    "SCHEDULE" => row.schedule_in_words(),
    "NEXT" => short_time(row.next_start().unwrap_or_default()),
    "KEEP" => row.setting("keep"),
    wide:
    "TIME ZONE" => row.time_zone,
    "CHANGED" => row.changed_at.clone().unwrap_or_else(|| "built in".into()),
}

row! {
    /// The upcoming backups of a source.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize)]
    pub(crate) struct ScheduleRow {
        pub(crate) source: SourceRef,
        /// `None` if the source has no policy.
        pub(crate) policy: Option<String>,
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
        pub(crate) next_millis: u64 = next.first().copied().unwrap_or_default(),
        #[serde(skip)]
        last_complete_millis: u64 = whole_at,
        /// The policy's schedule in words, which only the table shows.
        #[serde(skip)]
        pub(crate) in_words: Option<String> = None,
    }
    try_from v1::ScheduledSource { next, interval_ms }
}

columns! {
    row: ScheduleRow, list = "ScheduleList", name = row.source;
    let state = match (&row.policy, &row.waits_for) {
        (None, _) => "no policy; not backed up automatically".into(),
        (_, Some(reason)) => format!("waiting: {reason}"),
        _ if row.is_retry => format!("failed {}; retry scheduled", count_of(row.failures, "time")),
        _ if row.next.is_empty() => "no schedule".into(),
        _ => "scheduled".into(),
    };
    let state = match &row.interval_reason {
        Some(interval) => format!("{state}; {interval}"),
        None => state,
    };

    "SOURCE" => row.source,
    "POLICY" => or_dash(&row.policy),
    "LAST COMPLETE" => short_time(row.last_complete_millis),
    "NEXT" => short_time(row.next_millis),
    "STATE" => state,
    "SCHEDULE" => or_dash(&row.in_words),
    wide:
    "PRIORITY" => or_dash(&row.priority),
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
        pub(crate) stays: Vec<String>,
        #[serde(skip)]
        finished_millis: u64 = finished_at,
    }
    try_from v1::PlannedSnapshot
}

columns! {
    row: RetentionRow, list = "RetentionPlan", name = row.snapshot;
    let (plan, reason) = if row.goes {
        ("delete", "no retention rule applies".into())
    } else {
        ("keep", row.stays.join(", "))
    };

    "SNAPSHOT" => row.snapshot,
    "FINISHED" => short_time(row.finished_millis),
    "PLAN" => plan,
    "REASON" => reason,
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

columns! {
    row: TaskRow, list = "TaskList", name = row.name;

    "NAME" => row.name,
    "STATE" => row.error.as_ref().map_or_else(|| "ok".into(), |error| format!("failed: {error}")),
    "LAST RUN" => short_time(row.done_millis),
    "RESULT" => or_dash(&row.done),
}
