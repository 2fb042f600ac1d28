//! What an administrator's context knows about the recovery kit.

use super::{Context, FILE_MAX};
use holdfast_core::{Result, fault::invalid};
use holdfast_net::durable;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

const FILE: &str = "kit.json";

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct KitRecord {
    /// Where the kit was written when the cluster was created.
    pub original: Option<PathBuf>,
    /// Whether a copy from elsewhere was presented.
    pub is_confirmed: bool,
}

impl Context {
    /// A missing or damaged record confirms nothing.
    pub fn kit_record(&self) -> KitRecord {
        let bytes = durable::read(&self.dir.join(FILE), FILE_MAX).unwrap_or_default();
        serde_json::from_slice(&bytes).unwrap_or_default()
    }

    pub fn save_kit_record(&self, record: &KitRecord) -> Result<()> {
        let bytes = serde_json::to_vec(record).map_err(invalid)?;
        Ok(durable::write(
            &self.dir.join(FILE),
            &bytes,
            durable::PRIVATE_FILE,
        )?)
    }
}
