//! The JSON and table form of groups and their runs.

use super::{optional_id, or_dash, source, text};
use crate::{
    error::{Result, lift_display},
    output::{Row, short_time, time},
};
use holdfast_core::{JobId, SnapshotId, SourceRef};
use holdfast_net::Fault;
use holdfast_policy::format_duration;
use holdfast_proto::{group_run_state, v1};
use serde::Serialize;

/// A group of sources, as `get groups` lists it.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct GroupRow {
    name: String,
    members: Vec<SourceRef>,
    policy: Option<String>,
    max_spread_ms: u64,
    state: String,
    problems: Vec<String>,
    /// When the group's newest restorable run started.
    recovery_point: Option<String>,
    next_at: Option<String>,
    /// The number of the run in progress.
    running: Option<u64>,
    pub(crate) document: serde_json::Value,
    #[serde(skip)]
    recovery_millis: u64,
    #[serde(skip)]
    next_millis: u64,
}

impl TryFrom<v1::Group> for GroupRow {
    type Error = Fault;
    fn try_from(wire: v1::Group) -> Result<Self> {
        let members = wire.members.into_iter().map(|member| source(Some(member)));
        Ok(Self {
            name: wire.name,
            members: members.collect::<Result<_>>()?,
            policy: text(wire.policy),
            max_spread_ms: wire.max_spread_ms,
            state: wire.state,
            problems: wire.problems,
            recovery_point: time(wire.recovery_point),
            next_at: time(wire.next_at),
            running: (wire.running > 0).then_some(wire.running),
            document: serde_json::from_str(&wire.document).map_err(lift_display)?,
            recovery_millis: wire.recovery_point,
            next_millis: wire.next_at,
        })
    }
}

impl Row for GroupRow {
    const LIST: &'static str = "GroupList";
    const COLUMNS: &'static [&'static str] = &[
        "NAME",
        "STATE",
        "POLICY",
        "RECOVERY POINT",
        "NEXT RUN",
        "MEMBERS",
        "MAX SPREAD",
        "PROBLEMS",
    ];
    const NARROW: usize = 6;

    fn name(&self) -> String {
        self.name.clone()
    }

    fn cells(&self) -> Vec<String> {
        let members: Vec<String> = self.members.iter().map(ToString::to_string).collect();
        vec![
            self.name.clone(),
            self.state.clone(),
            or_dash(&self.policy),
            short_time(self.recovery_millis),
            self.running
                .map_or_else(|| short_time(self.next_millis), |_| "running".into()),
            members.join(", "),
            format_duration(self.max_spread_ms),
            or_dash(&text(self.problems.join("; "))),
        ]
    }
}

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
    recovery_point: Option<String>,
    finished_at: Option<String>,
    spread_ms: u64,
    pub(crate) members: Vec<RunMemberRow>,
    retained_by: Vec<String>,
    /// Whether the run will be deleted because no retention rule keeps it.
    expires: bool,
    #[serde(skip)]
    pub(crate) started_millis: u64,
    #[serde(skip)]
    pub(crate) finished_millis: u64,
}

/// The result of one member source in a run.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct RunMemberRow {
    pub(crate) source: SourceRef,
    pub(crate) job: Option<JobId>,
    pub(crate) snapshot: Option<SnapshotId>,
    pub(crate) error: Option<String>,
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

impl TryFrom<v1::GroupRun> for GroupRunRow {
    type Error = Fault;
    fn try_from(wire: v1::GroupRun) -> Result<Self> {
        let mut members = Vec::new();
        for member in wire.members {
            members.push(RunMemberRow {
                source: source(member.source)?,
                job: optional_id(&member.job)?,
                snapshot: optional_id(&member.snapshot)?,
                error: text(member.error),
            });
        }
        Ok(Self {
            group: wire.group,
            number: wire.number,
            state: wire.state,
            reason: text(wire.reason),
            requested_by: text(wire.requested_by),
            created_at: time(wire.created_at),
            recovery_point: time(wire.started_at),
            finished_at: time(wire.finished_at),
            spread_ms: wire.finished_at.saturating_sub(wire.started_at),
            members,
            retained_by: wire.retained_by,
            expires: wire.expires,
            started_millis: wire.started_at,
            finished_millis: wire.finished_at,
        })
    }
}

impl Row for GroupRunRow {
    const LIST: &'static str = "GroupRunList";
    const COLUMNS: &'static [&'static str] = &[
        "GROUP",
        "RUN",
        "STATE",
        "RECOVERY POINT",
        "SPREAD",
        "RETAINED BY",
        "REASON",
        "SNAPSHOTS",
    ];
    const NARROW: usize = 7;

    fn name(&self) -> String {
        format!("{}/{}", self.group, self.number)
    }

    fn cells(&self) -> Vec<String> {
        let snapshots = self.members.iter();
        let snapshots =
            snapshots.filter_map(|member| Some(format!("{}@{}", member.source, member.snapshot?)));
        vec![
            self.group.clone(),
            self.number.to_string(),
            self.state.clone(),
            short_time(self.started_millis),
            format_duration(self.spread_ms),
            if self.expires {
                "(expires)".into()
            } else {
                or_dash(&text(self.retained_by.join(", ")))
            },
            or_dash(&self.reason),
            snapshots.collect::<Vec<_>>().join(" "),
        ]
    }
}
