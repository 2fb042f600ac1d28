//! Chooses the agent that runs a source's automatic or scheduled test restores.

use crate::{
    catalog::{CatalogView, Queries as _, model::Source},
    error::Result,
    fleet::Fleet,
    policies::CompiledPolicy,
};
use holdfast_core::Name;
use holdfast_proto::protocol;

/// Why no agent can start a test now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Obstacle {
    Scheduled,
    Offline,
    Outdated,
    NotEnabled,
    Pressure,
    /// The agent has another job, the cluster runs as many tests as it may, or the policy's window is closed.
    Queued,
    TestAgentOffline,
    TestAgentNotEnabled,
    TestAgentLacksKeys,
}

impl Obstacle {
    pub fn reason(self) -> &'static str {
        match self {
            Self::Scheduled => "waiting for the `test_restore` schedule of the policy",
            Self::Offline => "the agent is not connected",
            Self::Outdated => "the agent needs an upgrade",
            Self::NotEnabled => {
                "no test restore is scheduled; set `test_restores = \"automatic\"` in agent.toml"
            }
            Self::Pressure => "the host is too busy for an automatic test restore",
            Self::Queued => "an automatic test restore starts when the agent is idle",
            Self::TestAgentOffline => "the policy's `test_agent` is not connected",
            Self::TestAgentNotEnabled => {
                "the policy's `test_agent` lacks `test_restores = \"automatic\"` in agent.toml"
            }
            Self::TestAgentLacksKeys => "the policy's `test_agent` is not in the source's vault",
        }
    }

    /// What to do if it lasts; `None` if it is intended, or reported as another problem.
    pub fn remedy(self) -> Option<&'static str> {
        match self {
            Self::Scheduled | Self::Offline | Self::Outdated | Self::NotEnabled => None,
            Self::Pressure => Some(
                "set `test_agent` or a `test_restore` schedule in the policy, or raise `test_pressure_limit` in agent.toml",
            ),
            Self::Queued => Some("see `get jobs`, or set a `test_restore` schedule in the policy"),
            Self::TestAgentOffline | Self::TestAgentNotEnabled | Self::TestAgentLacksKeys => {
                Some("correct that, or set another `test_agent` in the policy")
            }
        }
    }
}

/// The connected agents that may test one source: the `test_agent` of its policy, or else its own.
pub(crate) struct Testers<'a> {
    agents: Vec<&'a Name>,
    /// Applies if `agents` is empty.
    absence: Obstacle,
    is_designated: bool,
    is_scheduled: bool,
    fleet: &'a dyn Fleet,
}

impl<'a> Testers<'a> {
    pub fn of(
        view: &CatalogView,
        source: &'a Source,
        policy: Option<&'a CompiledPolicy>,
        fleet: &'a dyn Fleet,
    ) -> Result<Self> {
        let designated = policy.and_then(|policy| policy.policy.test_agent.as_ref());
        let (mut agents, absence) = match designated {
            None => (source.agents().collect(), Obstacle::Offline),
            Some(agent) if has_keys(view, agent, source)? => (vec![agent], Obstacle::TestAgentOffline),
            Some(_) => (Vec::new(), Obstacle::TestAgentLacksKeys),
        };
        agents.retain(|agent| fleet.is_connected(agent));
        let absence = if agents.is_empty() {
            absence
        } else {
            Obstacle::Outdated
        };
        agents.retain(|agent| {
            fleet
                .protocol(agent)
                .is_none_or(|number| number >= protocol::CURRENT)
        });
        Ok(Self {
            agents,
            absence,
            is_designated: designated.is_some(),
            is_scheduled: policy.is_some_and(|policy| policy.policy.test_restore.is_some()),
            fleet,
        })
    }

    /// The agent for a test that the policy schedules.
    pub fn scheduled(&self) -> Option<&'a Name> {
        self.agents.first().copied()
    }

    /// The agent for an automatic test.
    pub fn automatic(&self) -> std::result::Result<&'a Name, Obstacle> {
        let mut enabled = self.agents.clone();
        enabled.retain(|agent| self.fleet.has_automatic_tests(agent));
        if self.agents.is_empty() {
            Err(self.absence)
        } else if self.is_scheduled {
            Err(Obstacle::Scheduled)
        } else if enabled.is_empty() && self.is_designated {
            Err(Obstacle::TestAgentNotEnabled)
        } else if enabled.is_empty() {
            Err(Obstacle::NotEnabled)
        } else {
            let idle = enabled
                .into_iter()
                .find(|agent| !self.fleet.is_under_pressure(agent));
            idle.ok_or(Obstacle::Pressure)
        }
    }
}

/// Whether an agent has the keys of a source's newest snapshot.
fn has_keys(view: &CatalogView, agent: &Name, source: &Source) -> Result<bool> {
    let snapshot = source.latest.map(|id| view.snapshot(id)).transpose()?.flatten();
    let both = view.agent(agent)?.zip(snapshot);
    Ok(both.is_some_and(|(agent, snapshot)| agent.vault_for(&source.source) == snapshot.vault))
}
