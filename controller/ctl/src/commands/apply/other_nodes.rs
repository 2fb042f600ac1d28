//! Checks that the Kubernetes sources of several nodes refer to each other. A node leaves claims to the sources that it
//! names, so a wrong name would leave them without any backup.

use super::{json, sources};
use crate::{
    cluster::Cluster,
    document::Document,
    effects::Coverage,
    error::{Result, invalid},
};
use holdfast_core::SourceRef;
use holdfast_kubernetes::{KIND, Settings};
use serde_json::Value;
use std::collections::BTreeMap;

/// Refuses documents after which a source would name one that does not back up the same claims.
pub(super) async fn check(cluster: &Cluster, documents: &[Document]) -> Result<()> {
    let mut applied = BTreeMap::new();
    for document in documents {
        if let Document::Source(source) = document {
            applied.extend(settings(&json(document)?).map(|settings| (source.name.clone(), settings)));
        }
    }
    if applied.is_empty() {
        return Ok(());
    }
    let existing = sources(cluster).await?.into_iter().filter_map(|row| {
        Some((
            row.name,
            settings(&serde_json::from_str(&row.document_text).ok()?)?,
        ))
    });
    let all: BTreeMap<_, _> = existing.chain(applied.clone()).collect();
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
            return Err(
                invalid(format!("source {name}: claims.other_nodes: {other} {problem}"))
                    .with_hint("apply the sources of all nodes in one file"),
            );
        }
    }
    Ok(())
}

fn settings(document: &Value) -> Option<Settings> {
    let coverage = Coverage::of(document).filter(|coverage| coverage.kind == KIND)?;
    serde_json::from_value(coverage.settings.clone()).ok()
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
