//! Concerns about data or changes that a source does not back up, although its user may expect it to.

use super::{Concern, kinds};
use crate::{
    catalog::{CatalogView, discovery::DiscoveryQueries as _, model::Source},
    error::Result,
    linked_data::uncovered_targets,
    scheduling::awaits_backup_of_rebuilt_host,
};
use holdfast_core::escape;

pub(super) fn add_concerns(view: &CatalogView, source: &Source, concerns: &mut Vec<Concern>) -> Result<()> {
    let (name, agent) = (&source.source, &source.source.agent);
    let mut add = |kind: super::Kind, key: String, text: String| {
        let remedy = kind.next_step().to_owned();
        concerns.push(Concern::new(kind, key, name.to_string(), text).with_remedy(remedy));
    };
    for item in uncovered_targets(view, source)? {
        let (key, target) = (item.key(), &item.location);
        if !view.ignored_items(agent)?.contains(&key) {
            add(
                kinds::linked_data(agent, target, format!("{agent}:{key}")),
                escape(&format!("link {name} {target}")),
                escape(&format!(
                    "no source covers {target}, which is {}",
                    item.description
                )),
            );
        }
    }
    if source.on_change().is_some() && awaits_backup_of_rebuilt_host(view, source)? {
        add(
            kinds::on_change_paused(name),
            format!("rebuilt {name}"),
            "its host was replaced, so changes start no backup until it has been backed up once".into(),
        );
    }
    Ok(())
}
