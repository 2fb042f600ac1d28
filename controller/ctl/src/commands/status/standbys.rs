//! The PostgreSQL standbys in the output of `status`.

use crate::output::{bytes, time};
use holdfast_policy::format_duration;
use holdfast_proto::v1;
use serde::Serialize;

/// A standby in its stable JSON form.
#[derive(Debug, Serialize)]
pub(super) struct Standby {
    agent: String,
    name: String,
    source: String,
    state: String,
    lag_bytes: Option<u64>,
    lag_ms: Option<u64>,
    last_commit_at: Option<String>,
}

impl From<v1::StandbyStatus> for Standby {
    fn from(wire: v1::StandbyStatus) -> Self {
        Self {
            agent: wire.agent,
            name: wire.name,
            source: wire.source,
            state: wire.state,
            lag_bytes: wire.lag_bytes,
            lag_ms: wire.lag_ms,
            last_commit_at: time(wire.last_commit_at),
        }
    }
}

impl Standby {
    /// Formats the standby's line of the text output.
    pub(super) fn line(&self) -> String {
        let lag = match (self.lag_bytes, self.lag_ms) {
            (Some(0), _) => ", no lag".into(),
            (Some(behind), Some(millis)) => format!(", lag {} ({})", format_duration(millis), bytes(behind)),
            (Some(behind), None) => format!(", lag {}", bytes(behind)),
            (None, Some(millis)) => format!(", last replayed commit {} ago", format_duration(millis)),
            (None, None) => String::new(),
        };
        let Self {
            agent,
            name,
            source,
            state,
            ..
        } = self;
        format!("standby    {agent}/{name} of {source}: {state}{lag}\n")
    }
}
