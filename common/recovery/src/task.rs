//! The operations that a step of a recovery plan can perform, and the flattened tasks that a run executes.

use holdfast_core::{Name, SourceRef};
use holdfast_policy::{RestoreStep, host_recovery::Decisions};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, num::NonZeroU32, ops::Not};

const MINUTE_MS: u64 = 60_000;

/// Refers to a command or a check that is defined in the agent's `agent.toml`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NamedStep {
    /// The agent that runs it.
    pub agent: Name,
    /// The `NAME` of the `[action.NAME]` or `[check.NAME]` section.
    pub name: Name,
    /// Only for the command that begins the recovery of a host.
    #[serde(default, skip_serializing_if = "Decisions::is_empty")]
    pub decisions: Decisions,
}

/// Builds a PostgreSQL standby from the newest backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StandbyStep {
    /// The standby's host.
    pub agent: Name,
    /// The `NAME` of the `[standby.NAME]` section in the agent's `agent.toml`.
    pub name: Name,
    /// The source whose backup is used.
    pub source: SourceRef,
    /// The timeline to follow, if the archive has forked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeline: Option<NonZeroU32>,
}

/// Promotes a PostgreSQL standby.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PromoteStep {
    /// The standby's host.
    pub agent: Name,
    /// The `NAME` of the `[standby.NAME]` section in the agent's `agent.toml`.
    pub name: Name,
    /// Promote even if the old primary accepts writes, or archived commits are lost.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub force: bool,
}

/// Waits for `plan approve`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ApprovalStep {
    /// What the approver confirms.
    #[serde(default)]
    pub message: String,
}

/// Sends a message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NotifyStep {
    pub message: String,
    /// Channels of `controller.toml`; empty for all except ping channels.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub channels: Vec<Name>,
}

/// What a step does.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Operation {
    /// Runs `[action.NAME]`.
    Command(NamedStep),
    /// Runs `[check.NAME]` until it passes.
    Check(NamedStep),
    /// Builds a standby.
    Standby(StandbyStep),
    /// Promotes a standby.
    Promote(PromoteStep),
    /// Restores a source or a group.
    Restore(Box<RestoreStep>),
    /// Waits for a person.
    Approval(ApprovalStep),
    /// Sends a message.
    Notify(NotifyStep),
    /// Asks an agent whether it could run its steps. Occurs only when a plan is checked or dry-run.
    Preflight { agent: Name },
}

/// A step with its defaults applied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Task {
    /// Unique within the run.
    pub name: String,
    /// Stages run in ascending order, and the tasks of one stage run concurrently.
    pub stage: usize,
    pub operation: Operation,
    /// The timeout, applied first to waiting for the agent and then to the work itself.
    pub timeout_ms: u64,
    /// Whether the run continues if this task fails.
    pub optional: bool,
    /// What `plan undo` does if this task has run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub undo: Option<Box<Task>>,
}

impl Task {
    /// A required task with the default timeout and no undo step.
    pub fn new(name: String, stage: usize, operation: Operation) -> Self {
        Self {
            name,
            stage,
            timeout_ms: operation.default_timeout_ms(),
            optional: false,
            undo: None,
            operation,
        }
    }
}

impl Operation {
    /// Returns the operation's key in a plan document.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Command(_) => "command",
            Self::Check(_) => "check",
            Self::Standby(_) => "standby",
            Self::Promote(_) => "promote",
            Self::Restore(_) => "restore",
            Self::Approval(_) => "approval",
            Self::Notify(_) => "notify",
            Self::Preflight { .. } => "preflight",
        }
    }

    /// Returns the agents that perform the operation.
    pub fn agents(&self) -> BTreeSet<Name> {
        match self {
            Self::Command(NamedStep { agent, .. })
            | Self::Check(NamedStep { agent, .. })
            | Self::Standby(StandbyStep { agent, .. })
            | Self::Promote(PromoteStep { agent, .. })
            | Self::Preflight { agent } => [agent.clone()].into(),
            Self::Restore(step) => step
                .targets()
                .into_iter()
                .filter_map(|target| target.agent)
                .collect(),
            Self::Approval(_) | Self::Notify(_) => BTreeSet::new(),
        }
    }

    /// Whether it is safe to repeat without a person's decision.
    pub fn is_repeatable(&self) -> bool {
        matches!(
            self,
            Self::Check(_) | Self::Approval(_) | Self::Notify(_) | Self::Preflight { .. }
        )
    }

    /// Whether the operation recovers data, and so determines how much is lost.
    pub fn recovers_data(&self) -> bool {
        matches!(self, Self::Restore(_) | Self::Promote(_))
    }

    /// Whether the operation delivers a masked copy, which never takes the place of its source.
    pub fn is_masked_copy(&self) -> bool {
        matches!(self, Self::Restore(step) if step.masked)
    }

    /// Describes the operation in one imperative line.
    pub fn describe(&self) -> String {
        match self {
            Self::Command(step) => format!("run {} on {}", step.name, step.agent),
            Self::Check(step) => format!("check {} on {}", step.name, step.agent),
            Self::Standby(step) => format!(
                "build standby {} on {} from {}",
                step.name, step.agent, step.source
            ),
            Self::Promote(step) => format!("promote standby {} on {}", step.name, step.agent),
            Self::Restore(step) => {
                let targets: Vec<String> = step.targets().iter().map(describe_restore).collect();
                format!("restore {}", targets.join(", "))
            }
            Self::Approval(step) if step.message.is_empty() => "wait for approval".into(),
            Self::Approval(step) => format!("wait for approval: {}", step.message),
            Self::Notify(step) => format!("notify: {}", step.message),
            Self::Preflight { agent } => format!("check the prerequisites on {agent}"),
        }
    }

    fn default_timeout_ms(&self) -> u64 {
        match self {
            Self::Check(_) | Self::Notify(_) | Self::Preflight { .. } => 2 * MINUTE_MS,
            Self::Command(_) | Self::Promote(_) => 10 * MINUTE_MS,
            Self::Standby(_) | Self::Restore(_) | Self::Approval(_) => 24 * 60 * MINUTE_MS,
        }
    }
}

fn describe_restore(target: &RestoreStep) -> String {
    let source = target
        .source
        .as_ref()
        .map(ToString::to_string)
        .unwrap_or_default();
    let destination = target.to.as_deref().or(target.into.as_ref().map(Name::as_str));
    format!(
        "{source} to {}:{}{}",
        target.agent.as_ref().map_or("", Name::as_str),
        destination.unwrap_or_default(),
        if target.in_place { " in place" } else { "" }
    )
}
