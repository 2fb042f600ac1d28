//! Reports the agents whose protocol is too old for some jobs.

use super::{Concern, kinds};
use crate::{
    catalog::{CatalogView, Queries as _, query::paged},
    error::Result,
    fleet::Fleet,
};
use holdfast_proto::protocol;

pub(super) fn agents(view: &CatalogView, fleet: &dyn Fleet) -> Result<Vec<Concern>> {
    let mut concerns = Vec::new();
    for agent in paged(|after, limit| view.agents(after, limit)) {
        let agent = agent?;
        let name = &agent.name;
        let refused = match fleet.protocol(name) {
            None | Some(protocol::CURRENT..) => continue,
            Some(0) => "backups or restores",
            Some(_) => "restores or tests",
        };
        let text = format!(
            "agent {name} has version {}, and runs no {refused} until it is upgraded",
            agent.version
        );
        concerns.push(Concern::new(
            kinds::agent_outdated(name),
            format!("outdated {name}"),
            "",
            text,
        ));
    }
    Ok(concerns)
}
