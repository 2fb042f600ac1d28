//! What policies want of each source: the next run, and which snapshots stay. Read from the catalog whenever it is asked.

mod adaptive;
mod forecast;
mod group_forecast;
mod members;

use crate::{
    catalog::{Queries, model::Source},
    fleet::Fleet,
};
pub use forecast::{Outlook, outlook};
pub(crate) use forecast::{newest_restorable, waits_for_window};
pub use group_forecast::{GroupOutlook, group_obstacle, group_outlook, next_group_run};
use holdfast_core::Name;
pub(crate) use members::{better_agent, connected_agent, serving_agent};


/// Why a run that is due does not begin.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Wait {
    /// The host is off, or cannot reach the controller.
    #[error("agent {0} is not connected")]
    Away(Name),
    /// Its last run, or one that somebody asked for, goes on.
    #[error("its backup is running")]
    Running,
    /// Two machines say that they are the host.
    #[error("two hosts use the identity of agent {0}")]
    Double(Name),
    /// The collector needs a moment without backups.
    #[error("garbage collection is running")]
    Collecting,
    /// Others are first.
    #[error("the limit of {0} concurrent scheduled backups has been reached")]
    Queue(usize),
}

/// Who would back the source up now.
///
/// # Errors
/// Why nobody can.
pub fn who(source: &Source, fleet: &dyn Fleet) -> std::result::Result<Name, Wait> {
    let Some(agent) = serving_agent(source, fleet) else {
        return Err(Wait::Away(source.source.agent.clone()));
    };
    if fleet.doubles().contains(agent) {
        return Err(Wait::Double(agent.clone()));
    }
    Ok(agent.clone())
}
