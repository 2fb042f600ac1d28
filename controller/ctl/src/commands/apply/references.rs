//! Checks the references between sources of one kind.

use super::{json, sources};
use crate::{cluster::Cluster, document::Document};
use holdfast_core::{Result, fault::invalid};
use holdfast_kind::document::Sources;
use serde_json::Value;

/// Refuses documents after which the sources of a kind would be inconsistent.
pub(super) async fn check(cluster: &Cluster, documents: &[Document]) -> Result<()> {
    for kind in holdfast_specs::all() {
        let Some(check) = kind.document.check_references else {
            continue;
        };
        let settings = |document: Value| document.get(kind.name).cloned();
        let mut applied = Sources::new();
        for document in documents {
            if let Document::Source(source) = document {
                applied.extend(settings(json(document)?).map(|settings| (source.name.clone(), settings)));
            }
        }
        if applied.is_empty() {
            continue;
        }
        let existing: Sources = (sources(cluster).await?.into_iter())
            .filter_map(|row| {
                Some((
                    row.name,
                    settings(serde_json::from_str(&row.document_text).ok()?)?,
                ))
            })
            .collect();
        check(&existing, &applied).map_err(|(message, hint)| invalid(message).with_hint(hint))?;
    }
    Ok(())
}
