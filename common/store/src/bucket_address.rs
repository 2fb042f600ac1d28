//! The address of a primary bucket, as the catalog and the controller's identity directory record it.

use holdfast_core::{ClusterId, StoreId};
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// Identifies a primary bucket. A copy in the controller's identity directory names the bucket to a new catalog.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketAddress {
    /// The ID in the bucket's marker.
    pub id: StoreId,
    /// `s3://BUCKET/PREFIX` or `azure://CONTAINER/PREFIX`.
    pub location: String,
    /// The credentials file, which has the same path on every controller.
    pub credentials: PathBuf,
    /// The lost cluster from which the operator has taken the bucket over.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaces: Option<ClusterId>,
}

impl BucketAddress {
    /// The name of the copy in the identity directory.
    pub const FILE: &'static str = "bucket.toml";
}
