//! Checks that the Kubernetes sources of several nodes refer to each other. A node leaves claims to the sources that it
//! names, so a wrong name would leave them without any backup.

use super::Settings;
use holdfast_core::SourceRef;
use holdfast_kind::document::Sources;
use serde::Deserialize as _;
use std::collections::BTreeMap;

/// Refuses documents after which a source would name one that does not back up the same claims.
pub(super) fn check(existing: &Sources, applied: &Sources) -> Result<(), (String, &'static str)> {
    let all: BTreeMap<_, _> = (existing.iter().chain(applied))
        .filter_map(|(name, settings)| Some((name.clone(), Settings::deserialize(settings).ok()?)))
        .collect();
    for (name, own) in &all {
        for other in
            other_sources(own).filter(|other| applied.contains_key(name) || applied.contains_key(other))
        {
            let problem = match all.get(other) {
                None => "is not a Kubernetes source",
                Some(theirs) if other == name || !other_sources(theirs).any(|back| back == name) => {
                    "does not name this source in its own `claims.other_nodes`"
                }
                Some(theirs) if selection(theirs) != selection(own) => {
                    "has other `namespaces`, `exclude_namespaces`, `selector` or `claims.exclude`"
                }
                Some(_) => continue,
            };
            let message = format!("source {name}: claims.other_nodes: {other} {problem}");
            return Err((message, "apply the sources of all nodes in one file"));
        }
    }
    Ok(())
}

fn other_sources(settings: &Settings) -> impl Iterator<Item = &SourceRef> {
    settings
        .claims
        .iter()
        .flat_map(|claims| claims.other_nodes.values())
}

/// The settings that select claims.
fn selection(settings: &Settings) -> impl PartialEq {
    let exclude = settings.claims.as_ref().map(|claims| &claims.exclude);
    (
        &settings.namespaces,
        &settings.exclude_namespaces,
        &settings.selector,
        exclude,
    )
}
