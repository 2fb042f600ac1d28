//! Reports the nodes of a replicated PostgreSQL cluster on which protection would not continue after a failover.

use super::{Concern, Health, Report, kinds};
use crate::{
    catalog::{CatalogView, model::Source},
    error::Result,
    scheduling::{Observed, members_of},
};
use holdfast_core::UnixMillis;
use holdfast_proto::node_role;

impl Health {
    pub(super) fn check_source_members(
        &self,
        view: &CatalogView,
        source: &Source,
        now: UnixMillis,
        report: &mut Report,
    ) -> Result<()> {
        let (name, members) = (&source.source, members_of(view, source, &*self.fleet, now)?);
        if members.len() < 2 {
            return Ok(());
        }
        let primary = members.iter().find(|member| member.role == node_role::PRIMARY);
        // Standbys show which of two primaries is the real one.
        let lone_primary = primary.filter(|primary| primary.node.iter().all(|node| node.standbys.is_empty()));
        for member in members.iter().filter(|member| !member.problem.is_empty()) {
            let concern = |text: String| {
                let key = format!("member {name} {}", member.name);
                Concern::new(kinds::node_not_ready(name), key, name.to_string(), text)
                    .with_remedy(&member.remedy)
            };
            let agent = source.agents().find(|agent| agent.as_str() == member.name);
            let is_reported =
                agent.is_some_and(|agent| Observed::of(name, agent, &*self.fleet).failure.is_some());
            if let Some(primary) = lone_primary.filter(|_| member.role == node_role::COPY) {
                let text = format!(
                    "{0} and {1} are both primaries, and only {0} is backed up",
                    primary.name, member.name
                );
                report.concerns.push(concern(text).broken());
            } else if !is_reported {
                report.concerns.push(Concern {
                    // A standby may be meant only for reading, and an offline agent has its own alert.
                    is_quiet: !member.is_member || member.role == node_role::OFFLINE,
                    ..concern(format!(
                        "{} is not ready for a failover: {}",
                        member.name, member.problem
                    ))
                });
            }
        }
        Ok(())
    }
}
