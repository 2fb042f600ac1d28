//! Alerts for settings that an agent could not apply when it reloaded `agent.toml`. Such a setting puts each of the
//! agent's sources at risk.

use super::{Concern, kinds};
use crate::{catalog::model::Source, fleet::Fleet};
use holdfast_core::Name;

pub(super) fn unapplied(source: &Source, fleet: &dyn Fleet) -> Vec<Concern> {
    let name = &source.source;
    let agent_concern = |agent: &Name| {
        let problems = fleet.queues(agent)?.unapplied;
        let key = format!("reload {name} {agent}");
        let text = format!("on {agent}, {}", problems.join("; "));
        (!problems.is_empty())
            .then(|| Concern::new(kinds::settings_unapplied(agent), key, name.to_string(), text).broken())
    };
    source.agents().filter_map(agent_concern).collect()
}
