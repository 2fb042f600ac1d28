//! The JSON and table form of groups and their runs.

use super::{or_dash, source, text};
use crate::output::{columns, short_time, time};
use holdfast_client::row;
use holdfast_core::{JobId, Result, SnapshotId, SourceRef, fault::invalid};
use holdfast_policy::format_duration;
use holdfast_proto::{group_run_state, v1};
use serde::Serialize;

row! {
    /// A group of sources, as `get groups` lists it.
    #[derive(Debug, Clone, Serialize)]
    pub(crate) struct GroupRow {
        name: String,
        members: Vec<SourceRef> = members
            .into_iter()
            .map(|member| source(Some(member)))
            .collect::<Result<_>>()?,
        policy: Option<String>,
        max_spread_ms: u64,
        state: String,
        problems: Vec<String>,
        /// When the group's newest restorable run started.
        recovery_point: Option<String>,
        next_at: Option<String>,
        /// The number of the run in progress.
        running: Option<u64>,
        pub(crate) document: serde_json::Value = serde_json::from_str(&document).map_err(invalid)?,
        #[serde(skip)]
        recovery_millis: u64 = recovery_point,
        #[serde(skip)]
        next_millis: u64 = next_at,
    }
    try_from v1::Group { document, members }
}

columns! {
    row: GroupRow, list = "GroupList", name = row.name;
    let members = row.members.iter().map(ToString::to_string).collect::<Vec<_>>();

    "NAME" => row.name,
    "STATE" => row.state,
    "POLICY" => or_dash(&row.policy),
    "RECOVERY POINT" => short_time(row.recovery_millis),
    "NEXT RUN" => row.running.map_or_else(|| short_time(row.next_millis), |_| "running".into()),
    "MEMBERS" => members.join(", "),
    wide:
    "MAX SPREAD" => format_duration(row.max_spread_ms),
    "PROBLEMS" => or_dash(&text(row.problems.join("; "))),
}

row! {
    /// One backup of all members of a group.
    #[derive(Debug, Clone, Serialize)]
    pub(crate) struct GroupRunRow {
        pub(crate) group: String,
        pub(crate) number: u64,
        pub(crate) state: String,
        /// Why the state is not `good`.
        pub(crate) reason: Option<String>,
        /// `None` for a scheduled run.
        requested_by: Option<String>,
        created_at: Option<String>,
        /// When the run's first snapshot started.
        recovery_point: Option<String> = time(started_at),
        finished_at: Option<String>,
        spread_ms: u64 = finished_at.saturating_sub(started_at),
        pub(crate) members: Vec<RunMemberRow>,
        retained_by: Vec<String>,
        /// Whether the run will be deleted because no retention rule keeps it.
        expires: bool,
        #[serde(skip)]
        pub(crate) started_millis: u64 = started_at,
        #[serde(skip)]
        pub(crate) finished_millis: u64 = finished_at,
    }
    try_from v1::GroupRun { started_at }
}

row! {
    /// The result of one member source in a run.
    #[derive(Debug, Clone, Serialize)]
    pub(crate) struct RunMemberRow {
        pub(crate) source: SourceRef,
        pub(crate) job: Option<JobId>,
        pub(crate) snapshot: Option<SnapshotId>,
        pub(crate) error: Option<String>,
    }
    try_from v1::GroupRunMember
}

impl GroupRunRow {
    /// Whether `restore --group` accepts this run.
    pub(crate) fn is_restorable(&self) -> bool {
        matches!(
            self.state.as_str(),
            group_run_state::GOOD | group_run_state::SUSPECT
        )
    }

    /// Formats the run's name and state, and the reason if the state is not `good`.
    pub(crate) fn summary(&self) -> String {
        let reason = self.reason.as_ref().map(|reason| format!(": {reason}"));
        format!(
            "run {} of group {}: {}{}",
            self.number,
            self.group,
            self.state,
            reason.unwrap_or_default()
        )
    }
}

columns! {
    row: GroupRunRow, list = "GroupRunList", name = format!("{}/{}", row.group, row.number);
    let snapshots = row.members.iter();
    let snapshots =
        snapshots.filter_map(|member| Some(format!("{}@{}", member.source, member.snapshot?)));

    "GROUP" => row.group,
    "RUN" => row.number,
    "STATE" => row.state,
    "RECOVERY POINT" => short_time(row.started_millis),
    "SPREAD" => format_duration(row.spread_ms),
    "RETAINED BY" => if row.expires {
        "(expires)".into()
    } else {
        or_dash(&text(row.retained_by.join(", ")))
    },
    "REASON" => or_dash(&row.reason),
    wide:
    "SNAPSHOTS" => snapshots.collect::<Vec<_>>().join(" "),
}

impl GroupRow {
    /// The group's name, if its policy starts the backups of `source`.
    pub(crate) fn scheduling(&self, source: &SourceRef) -> Option<&str> {
        (self.policy.is_some() && self.members.contains(source)).then_some(&self.name)
    }
}
