//! Jobs that execute a step of a recovery plan. They refer only to named sections of `agent.toml`.

use super::{JobOutcome, JobWork};
use holdfast_core::{Code, Name, SnapshotId, SourceRef, UnixMillis};
use holdfast_policy::host_recovery::Decisions;
use serde::{Deserialize, Serialize};
use std::num::NonZeroU32;

/// The source name of jobs that have no source.
const PLACEHOLDER_SOURCE: &str = "recovery-plan";

/// An action and the conditions under which it runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActionSpec {
    pub action: Action,
    /// The recovery plan's name if the job belongs to a drill. The agent then refuses the sections of `agent.toml` that
    /// are meant for production.
    pub drill: Option<Name>,
    /// The step's timeout. With 0, the agent uses its default.
    pub timeout_ms: u64,
}

/// What an agent does for a recovery plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// Runs a command.
    Command {
        /// The section `[action.NAME]`.
        name: Name,
        /// Set for the command that begins the recovery of a host.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        recovery: Option<HostRecovery>,
    },
    /// Repeats a check until it passes or the timeout expires.
    Check {
        /// The section `[check.NAME]`.
        name: Name,
    },
    /// Restores a PostgreSQL backup as a streaming standby and starts it.
    BuildStandby {
        /// The section `[standby.NAME]`.
        name: Name,
        /// A snapshot of the job's source.
        snapshot: SnapshotId,
        /// The timeline to follow instead of the latest.
        #[serde(default)]
        timeline: Option<NonZeroU32>,
    },
    /// Promotes a standby.
    Promote {
        /// The section `[standby.NAME]`.
        name: Name,
        /// Promote even if the old primary may accept writes.
        force: bool,
    },
    /// Reports the missing prerequisites of the given steps as findings. Changes nothing.
    Preflight {
        /// The steps that would run on the job's agent, in order.
        steps: Vec<Requirement>,
    },
}

/// What an agent needs to prepare its host for the recovery of a lost one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostRecovery {
    /// The snapshots that the later steps restore. The newest inventory among them describes the lost host.
    pub snapshots: Vec<SnapshotId>,
    pub decisions: Decisions,
}

/// The job that one step of a plan would run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Requirement {
    /// The step's name, which labels its findings.
    pub step: String,
    /// An action or a restore. Other kinds are ignored.
    pub work: JobWork,
}

impl ActionSpec {
    /// The value of `Job::source` for actions that have no source. It ties the job to the agent's vault.
    pub fn source(agent: &Name) -> SourceRef {
        SourceRef {
            agent: agent.clone(),
            // The constant is a valid name, so the fallback is never used.
            source: PLACEHOLDER_SOURCE.parse().unwrap_or_else(|_| agent.clone()),
        }
    }
}

impl Action {
    /// Whether the action may be repeated automatically after an interruption.
    pub fn is_repeatable(&self) -> bool {
        matches!(self, Self::Check { .. } | Self::Preflight { .. })
    }

    /// The snapshot that the action reads.
    pub fn snapshot(&self) -> Option<SnapshotId> {
        match self {
            Self::BuildStandby { snapshot, .. } => Some(*snapshot),
            _ => None,
        }
    }
}

impl std::fmt::Display for Action {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Command { name, .. } => write!(f, "command {name}"),
            Self::Check { name } => write!(f, "check {name}"),
            Self::BuildStandby { name, .. } => write!(f, "build standby {name}"),
            Self::Promote { name, force: false } => write!(f, "promote {name}"),
            Self::Promote { name, force: true } => write!(f, "promote {name} (forced)"),
            Self::Preflight { .. } => f.write_str("preflight"),
        }
    }
}

impl JobOutcome {
    /// The agent's one-line description of a successful action.
    pub fn summary(&self) -> Option<&str> {
        let result = self
            .findings
            .iter()
            .find(|finding| finding.code() == Code::Result)?;
        Some(&result.why)
    }

    /// The time up to which a promoted or recovered PostgreSQL server is known to have replayed all commits.
    pub fn recovery_point(&self) -> Option<UnixMillis> {
        let recovered = self.cluster.as_ref()?.server.as_ref()?.recovered.as_ref()?;
        Some(recovered.last_commit_at).filter(|at| *at > 0)
    }
}
