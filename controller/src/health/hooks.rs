//! Hook sections in `agent.toml` that match no source. After a misspelling, backups run without their hooks.

use super::{Concern, kinds};
use crate::{
    catalog::{CatalogView, Queries as _},
    error::Result,
    fleet::Fleet,
};
use holdfast_core::SourceRef;

pub(super) fn unused(view: &CatalogView, fleet: &dyn Fleet) -> Result<Vec<Concern>> {
    let mut concerns = Vec::new();
    for (agent, section) in fleet.hooks() {
        let (full_name, header) = if section.contains('/') {
            (section.clone(), format!("[hooks.{section:?}]"))
        } else {
            (format!("{agent}/{section}"), format!("[hooks.{section}]"))
        };
        let Ok(name) = full_name.parse::<SourceRef>() else {
            continue;
        };
        if view
            .source(&name)?
            .is_some_and(|source| source.is_served_by(&agent))
        {
            continue;
        }
        let text = format!("{header} in agent.toml matches no source of this host, so its hooks never run");
        let concern = Concern::new(
            kinds::hooks_unused(&agent),
            format!("hooks {agent} {section}"),
            format!("agent {agent}"),
            text,
        );
        concerns.push(concern.with_remedy("rename or remove the section, then reload the agent"));
    }
    Ok(concerns)
}
