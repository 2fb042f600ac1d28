//! The warning about WAL that is in the journal but not on the server's timeline. It survives a restart of the agent.

use crate::error::{AgentError, Result};
use holdfast_core::UnixMillis;
use holdfast_net::durable;
use serde::{Deserialize, Serialize};
use std::path::Path;

const FILE: &str = "fork.json";
const FILE_MAX: usize = 4096;
/// How long the warning is shown; the same as for a gap.
const WARNING_LIFETIME_MS: u64 = 24 * 3600 * 1000;

/// The most recent timeline fork that abandoned WAL which was already stored.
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
        let bytes = serde_json::to_vec(self).map_err(|error| AgentError::Internal(error.to_string()))?;
        Ok(durable::write(&dir.join(FILE), &bytes, durable::PRIVATE_FILE)?)
    }

    /// Returns the warning, unless it has expired.
    pub fn warning(&self, now: UnixMillis) -> Option<String> {
        (now.saturating_sub(self.at) < WARNING_LIFETIME_MS).then(|| self.text.clone())
    }
}
