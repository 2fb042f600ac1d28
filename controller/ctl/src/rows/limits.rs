//! The JSON and text form of the resource limits in effect for a job.

use crate::output::{bytes, count_of};
use holdfast_client::row;
use holdfast_proto::v1;
use serde::Serialize;
use std::fmt;

row! {
    /// The limits as the job's agent read them back after applying them. `null` means unlimited.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize)]
    pub(super) struct LimitsRow {
        bandwidth: Option<u64>,
        read_rate: Option<u64>,
        /// Number of worker threads from which the following values were read; 0 if none is running.
        threads: u32,
        nice: i32,
        cpu_weight: u32,
        /// `null` if no class was requested, in which case the job inherits the agent's.
        io_class: Option<String>,
        io_priority: Option<u32> = (io_class == "best-effort").then_some(io_priority),
        /// The limits that could not be applied, with the reasons.
        pub(super) warnings: Vec<String>,
    }
    from v1::LimitsInForce { io_priority, asked: _ }
}

impl fmt::Display for LimitsRow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut parts = Vec::new();
        parts.extend(self.bandwidth.map(|rate| format!("send {}/s", bytes(rate))));
        parts.extend(self.read_rate.map(|rate| format!("read {}/s", bytes(rate))));
        if self.threads > 0 {
            parts.push(format!("nice {}", self.nice));
            parts.extend(self.io_class.as_ref().map(|class| format!("io {class}")));
        }
        if !self.warnings.is_empty() {
            parts.push(count_of(self.warnings.len(), "warning"));
        }
        f.write_str(if parts.is_empty() { "-" } else { "" })?;
        f.write_str(&parts.join(", "))
    }
}
