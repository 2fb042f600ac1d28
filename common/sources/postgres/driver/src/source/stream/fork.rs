//! The warning about a timeline fork: the journal has WAL that is not part of the server's current timeline. The
//! warning is saved to a file, so that it survives a restart of the agent.

use holdfast_core::{Result, UnixMillis, fault};
use holdfast_net::durable;
use serde::{Deserialize, Serialize};
use std::path::Path;

const FILE: &str = "fork.json";
const FILE_MAX: usize = 4096;
/// How long the warning is shown. Warnings about gaps last equally long.
const WARNING_LIFETIME_MS: u64 = 24 * 3600 * 1000;

/// The most recent timeline fork that left already stored WAL outside the server's history.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Fork {
    /// When the agent detected the fork.
    pub at: UnixMillis,
    pub text: String,
}

impl Fork {
    /// The fork that was saved in `dir`, if any.
    pub fn load(dir: &Path) -> Option<Self> {
        serde_json::from_slice(&durable::read(&dir.join(FILE), FILE_MAX).ok()?).ok()
    }

    pub fn save(&self, dir: &Path) -> Result<()> {
        let bytes = serde_json::to_vec(self).map_err(fault::internal)?;
        Ok(durable::write(&dir.join(FILE), &bytes, durable::PRIVATE_FILE)?)
    }

    /// Returns the warning, unless it has expired.
    pub fn warning(&self, now: UnixMillis) -> Option<String> {
        (now.saturating_sub(self.at) < WARNING_LIFETIME_MS).then(|| self.text.clone())
    }
}
