//! The options of a job that delivers a masked copy. The rules, the key and the target are settings of the agent.

use crate::restore::JobRecovery;
use serde::{Deserialize, Serialize};

/// An agent that cannot mask refuses these options.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MaskedCopy<Replay> {
    pub masked: PhysicalRecovery,
    /// How far the stream after a dump is replayed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replay: Option<Replay>,
}

/// Whether the options of a job are a [`MaskedCopy`]. Other fields are ignored, so that every version agrees.
pub fn is_masked_copy(options: &str) -> bool {
    serde_json::from_str::<serde_json::Value>(options).is_ok_and(|options| options.get("masked").is_some())
}

/// How far a physical backup is recovered.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PhysicalRecovery {
    /// Defaults to the end of the backup.
    pub recovery: Option<JobRecovery>,
    pub accept_loss: bool,
}
