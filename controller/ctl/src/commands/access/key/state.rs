//! Whether an agent uses its vault's current key, and what to do if it does not.

use crate::{output::columns, rows::AgentRow};
use holdfast_net::sealed::FIRST_EPOCH;
use serde::Serialize;

/// The state of an agent's key, in order of increasing urgency.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum State {
    Current,
    /// The agent will receive the key when it connects.
    Offline,
    /// The agent is connected, but has not confirmed the key.
    Unconfirmed,
    /// The key has not been encrypted to the agent.
    NotSent,
    /// The agent uses a key that the cluster does not have.
    UnknownKey,
}

#[derive(Serialize)]
pub(super) struct KeyRow {
    vault: String,
    vault_epoch: u32,
    agent: String,
    /// The epoch that the agent uses; `None` if the agent has not reported it.
    agent_epoch: Option<u32>,
    pub(super) state: State,
}

impl KeyRow {
    pub(super) fn new(vault: &str, vault_epoch: u32, agent: &AgentRow) -> Self {
        let keys = &agent.keys;
        let agent_epoch = match keys.epoch {
            // Controllers record an agent's epoch only after the first rotation.
            0 => (vault_epoch == FIRST_EPOCH).then_some(FIRST_EPOCH),
            epoch => Some(epoch),
        };
        let state = if keys.has_conflict || keys.epoch > vault_epoch {
            State::UnknownKey
        } else if agent_epoch == Some(vault_epoch) {
            State::Current
        } else if keys.granted_epoch < vault_epoch {
            State::NotSent
        } else if agent.connected {
            State::Unconfirmed
        } else {
            State::Offline
        };
        Self {
            vault: vault.to_owned(),
            vault_epoch,
            agent: agent.name.clone(),
            agent_epoch,
            state,
        }
    }

    pub(super) fn remedy(&self) -> String {
        let (agent, vault) = (&self.agent, &self.vault);
        match self.state {
            State::Current => String::new(),
            State::Offline => format!("start agent {agent}; it receives the key when it connects"),
            State::Unconfirmed => {
                format!("check the log of agent {agent}, and upgrade it if its version lacks key rotation")
            }
            State::NotSent => {
                format!(
                    "when agent {agent} has connected at least once, run: holdfastctl key distribute {vault}"
                )
            }
            State::UnknownKey => format!(
                "the cluster lacks the key of agent {agent} and rejects its uploads; restore the key with \
                 `holdfastctl key distribute {vault}` or `holdfastctl takeover`, or join the agent again"
            ),
        }
    }
}

columns! {
    row: KeyRow, list = "KeyStatusList", name = row.agent;
    let state = match row.state {
        State::Current => "current",
        State::Offline => "offline",
        State::Unconfirmed => "unconfirmed",
        State::NotSent => "not-sent",
        State::UnknownKey => "unknown-key",
    };

    "VAULT" => row.vault,
    "VAULT EPOCH" => row.vault_epoch,
    "AGENT" => row.agent,
    "AGENT EPOCH" => row.agent_epoch.map_or_else(|| "-".into(), |epoch| epoch.to_string()),
    "STATE" => state,
}
