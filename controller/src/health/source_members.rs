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
        let primary = members.iter().find(|member| observe(member).is_streaming);
        for member in members.iter().filter(|member| !member.problem.is_empty()) {
            let concern = |text: String| {
                let key = format!("member {name} {}", member.name);
                Concern::new(kinds::node_not_ready(name), key, name.to_string(), text)
                    .with_remedy(&member.remedy)
            };
            let is_reported = observe(member).failure.is_some();
            let is_rival = |primary: &&SourceMember| match member.role.as_str() {
                node_role::PRIMARY => is_reported,
                // Standbys show that the streamed primary is the real one.
                node_role::COPY => primary.node.iter().all(|node| node.standbys.is_empty()),
                _ => false,
            };
            if let Some(primary) = primary.filter(is_rival) {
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
