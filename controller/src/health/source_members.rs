//! Reports the nodes of a replicated PostgreSQL cluster on which protection would not continue after a failover.

use super::{Concern, Health, Report, kinds};
use crate::{
    catalog::{CatalogView, model::Source},
    error::Result,
    scheduling::{Observed, members_of},
};
use holdfast_core::UnixMillis;
use holdfast_proto::{node_role, v1::SourceMember};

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
        let observe = |member: &SourceMember| {
            let agent = source.agents().find(|agent| agent.as_str() == member.name);
            agent
                .map(|agent| Observed::of(name, agent, &*self.fleet))
                .unwrap_or_default()
        };
        // A follower that has failed reports that itself.
        let unreported =
            |member: &&SourceMember| !member.problem.is_empty() && observe(member).failure.is_none();
        for member in members.iter().filter(unreported) {
            let key = format!("member {name} {}", member.name);
            let text = format!("{} is not ready for a failover: {}", member.name, member.problem);
            report.concerns.push(Concern {
                // A standby may be meant only for reading, and an offline agent has its own alert.
                is_quiet: !member.is_member || member.role == node_role::OFFLINE,
                ..Concern::new(kinds::node_not_ready(name), key, name.to_string(), text)
                    .with_remedy(&member.remedy)
            });
        }
        Ok(())
    }
}
