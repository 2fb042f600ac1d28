//! The JSON and table form of cluster members, vaults and audit records.

use super::VaultRow;
use crate::output::{Row, bytes, count_of, short_time};
use holdfast_client::row;
use holdfast_policy::format_duration;
use holdfast_proto::v1;
use serde::Serialize;

row! {
    /// A member of the cluster.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize)]
    pub(crate) struct MemberRow {
        node: u64,
        address: String,
        role: String = if is_async { "async".into() } else { role },
        version: String,
        name: String,
        state: String,
        lag_entries: u64,
        missing_bytes: u64,
        applied_index: u64,
        catalog_hash: String,
        log_sync_ms: u64,
        problems: Vec<String>,
        site: String,
        witness: bool = is_witness,
        lag_ms: Option<u64>,
        free_bytes: Option<u64> = (total_bytes > 0).then_some(free_bytes),
        total_bytes: Option<u64> = (total_bytes > 0).then_some(total_bytes),
        full_at: Option<String>,
        #[serde(skip)]
        full_millis: u64 = full_at,
        clock_offset_ms: Option<i64>,
    }
    from v1::Member { role, is_witness, is_async, free_bytes, total_bytes }
}

impl MemberRow {
    /// Formats the member's problems as lines of `cluster status`.
    pub(crate) fn warnings(&self) -> String {
        let line = |problem: &String| {
            format!(
                "warning    controller {}: {}\n",
                self.name,
                holdfast_core::escape(problem)
            )
        };
        self.problems.iter().map(line).collect()
    }

    /// Formats the member's line in `status`.
    pub(crate) fn line(&self, now: u64) -> String {
        let lag = match (self.state.as_str(), self.lag_ms) {
            (_, Some(lag @ 1..)) => format!("; {} behind", format_duration(lag)),
            ("catching-up", _) => format!(
                "; {} and {} behind",
                count_of(self.lag_entries, "catalog entry"),
                bytes(self.missing_bytes)
            ),
            _ => String::new(),
        };
        let space = self.free_bytes.zip(self.total_bytes);
        let space = space
            .map(|(free, total)| format!("; {} of {} free", bytes(free), bytes(total)))
            .unwrap_or_default();
        let full = match self.full_millis.saturating_sub(now) {
            0 => String::new(),
            time_left => format!("; full in {}", format_duration(time_left)),
        };
        format!(
            "member     {} {}: {}, {}{lag}{space}{full}\n",
            self.name, self.address, self.role, self.state
        )
    }
}

impl Row for MemberRow {
    const LIST: &'static str = "MemberList";
    const COLUMNS: &'static [&'static str] = &[
        "NODE", "ADDRESS", "ROLE", "VERSION", "NAME", "SITE", "STATE", "LAG", "TO COPY", "FREE", "LOG SYNC",
        "CLOCK",
    ];
    const NARROW: usize = 10;

    fn name(&self) -> String {
        self.node.to_string()
    }

    fn cells(&self) -> Vec<String> {
        vec![
            self.node.to_string(),
            self.address.clone(),
            self.role.clone(),
            self.version.clone(),
            self.name.clone(),
            self.site.clone(),
            self.state.clone(),
            self.lag_ms
                .filter(|lag| *lag > 0)
                .map_or_else(|| self.lag_entries.to_string(), format_duration),
            bytes(self.missing_bytes),
            super::or_dash(&self.free_bytes.map(bytes)),
            format!("{} ms", self.log_sync_ms),
            super::or_dash(&self.clock_offset_ms.map(|offset| format!("{offset:+} ms"))),
        ]
    }
}

impl Row for VaultRow {
    const LIST: &'static str = "VaultList";
    const COLUMNS: &'static [&'static str] = &["NAME", "ID"];
    const NARROW: usize = 2;

    fn name(&self) -> String {
        self.name.clone()
    }

    fn cells(&self) -> Vec<String> {
        vec![self.name.clone(), self.id.to_string()]
    }
}

row! {
    /// An audit record.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize)]
    pub(crate) struct AuditRow {
        sequence: u64,
        at: Option<String>,
        actor: String,
        action: String,
        object: String,
        outcome: String,
        hash: String,
        #[serde(skip)]
        at_millis: u64 = at,
    }
    from v1::AuditRecord
}

impl Row for AuditRow {
    const LIST: &'static str = "AuditList";
    const COLUMNS: &'static [&'static str] =
        &["SEQUENCE", "AT", "ACTOR", "ACTION", "OBJECT", "OUTCOME", "HASH"];
    const NARROW: usize = 6;

    fn name(&self) -> String {
        self.sequence.to_string()
    }

    fn cells(&self) -> Vec<String> {
        vec![
            self.sequence.to_string(),
            short_time(self.at_millis),
            self.actor.clone(),
            self.action.clone(),
            self.object.clone(),
            self.outcome.clone(),
            self.hash.clone(),
        ]
    }
}
