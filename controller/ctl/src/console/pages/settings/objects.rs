//! The objects that the console edits, as the catalog has them now.

use crate::{
    cluster::Cluster,
    commands::{apply, stores},
};
use holdfast_core::{Result, fault::invalid};
use serde::{Deserialize, Serialize};
use serde_json::Value as Json;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Kind {
    Source,
    Policy,
    Store,
}

impl Kind {
    /// The `kind` of a document.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Source => "Source",
            Self::Policy => "Policy",
            Self::Store => "Store",
        }
    }
}

/// An existing object.
#[derive(Deserialize)]
pub(super) struct Object {
    pub(super) name: String,
    pub(super) document: Json,
    /// A source's policy, which its document may omit.
    pub(super) policy: Option<String>,
}

impl Object {
    /// Differs after every edit that changes the object.
    pub(super) fn version(&self) -> String {
        blake3::hash(format!("{} {:?}", self.document, self.policy).as_bytes()).to_string()
    }
}

pub(super) async fn list(cluster: &Cluster, kind: Kind) -> Result<Vec<Object>> {
    let rows = match kind {
        Kind::Source => serde_json::to_value(apply::sources(cluster).await?),
        Kind::Policy => serde_json::to_value(apply::policies(cluster).await?),
        Kind::Store => serde_json::to_value(stores::list(cluster).await?),
    };
    rows.and_then(serde_json::from_value).map_err(invalid)
}

pub(super) async fn find(cluster: &Cluster, kind: Kind, name: &str) -> Result<Option<Object>> {
    Ok(list(cluster, kind)
        .await?
        .into_iter()
        .find(|object| object.name == name))
}
