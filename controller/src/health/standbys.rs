//! The standbys that connected agents report, and warnings about those that do not replicate.

use super::{Concern, Report, kinds};
use crate::{
    catalog::{CatalogView, Queries as _, keys, model::Agent},
    error::Result,
    fleet::Fleet,
    scope::Scope,
};
use holdfast_core::{Name, SourceRef};
use holdfast_proto::v1::StandbyStatus;

/// Maximum number of standbys in one report.
const STANDBYS_MAX: usize = 1000;
const CHECK_SERVER: &str = "check the standby's server log and its section in agent.toml";
const STATES: [&str; 6] = [
    "streaming",
    "paused",
    "disconnected",
    "promoted",
    "down",
    "not-built",
];

pub(super) fn add(view: &CatalogView, fleet: &dyn Fleet, scope: &Scope, report: &mut Report) -> Result<()> {
    let agents: Vec<Agent> = view.all(&[keys::AGENT])?;
    for agent in agents.iter().filter(|agent| scope.has_vault(agent.vault)) {
        let reported = fleet.queues(&agent.name).map(|queues| queues.standbys);
        for standby in reported.unwrap_or_default() {
            // Validate the names that agents report, because they are printed in terminals.
            let (Ok(name), Ok(source)) = (standby.name.parse::<Name>(), standby.source.parse::<SourceRef>())
            else {
                continue;
            };
            if !STATES.contains(&standby.state.as_str()) || report.standbys.len() >= STANDBYS_MAX {
                continue;
            }
            let problem = match standby.state.as_str() {
                "disconnected" => Some(("it is not streaming from its primary", CHECK_SERVER)),
                "paused" => Some(("its WAL replay is paused, so it cannot be promoted", CHECK_SERVER)),
                "down" => Some(("its server does not respond to the agent", CHECK_SERVER)),
                "promoted" if standby.old_primary_runs => Some((
                    "it was promoted, but its old primary still accepts writes",
                    "stop one of the two servers, because their data is diverging",
                )),
                _ => None,
            };
            if let Some((problem, help)) = problem {
                let kind = match standby.state.as_str() {
                    "promoted" => kinds::standby_diverging(),
                    _ => kinds::standby_not_ready(),
                };
                let subject = format!("standby {}/{name}", agent.name);
                let mut concern = Concern::new(kind, subject.clone(), subject, problem).with_remedy(help);
                concern.source = scope.has_source(&source)?.then_some(source);
                report.concerns.push(concern);
            }
            report.standbys.push(StandbyStatus {
                agent: agent.name.to_string(),
                ..standby
            });
        }
    }
    Ok(())
}
