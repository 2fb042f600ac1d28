//! Applies policies to sources: when the next backup runs, and on which agent. Everything is computed
//! from the catalog on demand.

mod adaptive;
mod forecast;
mod group_forecast;
mod members;
mod nodes;

use crate::{
    catalog::{Queries, model::Source},
    error::Result,
    fleet::Fleet,
};
pub use forecast::{ScheduleForecast, forecast_schedule};
pub(crate) use forecast::{newest_restorable, waits_for_window};
pub use group_forecast::{group_obstacle, group_outlook, next_group_run};
use holdfast_core::Name;
pub(crate) use members::{backup_obstacle, better_agent, connected_agent, serving_agent};
pub(crate) use nodes::{Observed, members_of, second_primary};

/// Why a due backup has not started.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Wait {
    /// The agent's host is down or cannot reach the controller.
    #[error("agent {0} is not connected")]
    Away(Name),
    /// The previous backup, or a manual one, is still running.
    #[error("its backup is running")]
    Running,
    /// Two machines use the agent's identity.
    #[error("two hosts use the identity of agent {0}")]
    Double(Name),
    /// An exclusive garbage collection blocks backups.
    #[error("garbage collection is running")]
    Collecting,
    /// The limit of concurrent scheduled backups has been reached.
    #[error("the limit of {0} concurrent scheduled backups has been reached")]
    Queue(usize),
}

/// Whether all snapshots of a source are from an earlier host with its agent's name. The new host may still lack the data.
pub(crate) fn awaits_backup_of_rebuilt_host(view: &impl Queries, source: &Source) -> Result<bool> {
    let agent = view.agent(&source.source.agent)?;
    Ok(agent.is_some_and(|agent| agent.incarnation > 1 && (1..agent.joined_at).contains(&source.latest_at)))
}

/// Returns the agent that would back up the source now.
pub fn backup_agent(source: &Source, fleet: &dyn Fleet) -> std::result::Result<Name, Wait> {
    let Some(agent) = serving_agent(source, fleet) else {
        return Err(Wait::Away(source.source.agent.clone()));
    };
    if fleet.cloned_agents().contains(agent) {
        return Err(Wait::Double(agent.clone()));
    }
    Ok(agent.clone())
}
