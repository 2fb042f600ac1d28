//! The JSON and table form of cluster members, vaults and audit records.

use super::VaultRow;
use crate::output::{bytes, columns, count_of, short_time};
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

columns! {
    row: MemberRow, list = "MemberList", name = row.node;

    "NODE" => row.node,
    "ADDRESS" => row.address,
    "ROLE" => row.role,
    "VERSION" => row.version,
    "NAME" => row.name,
    "SITE" => row.site,
    "STATE" => row.state,
    "LAG" => row.lag_ms.filter(|lag| *lag > 0).map_or_else(|| row.lag_entries.to_string(), format_duration),
    "TO COPY" => bytes(row.missing_bytes),
    "FREE" => super::or_dash(&row.free_bytes.map(bytes)),
    wide:
    "LOG SYNC" => format!("{} ms", row.log_sync_ms),
    "CLOCK" => super::or_dash(&row.clock_offset_ms.map(|offset| format!("{offset:+} ms"))),
}

columns! {
    row: VaultRow, list = "VaultList", name = row.name;

    "NAME" => row.name,
    "ID" => row.id,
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

columns! {
    row: AuditRow, list = "AuditList", name = row.sequence;

    "SEQUENCE" => row.sequence,
    "AT" => short_time(row.at_millis),
    "ACTOR" => row.actor,
    "ACTION" => row.action,
    "OBJECT" => row.object,
    "OUTCOME" => row.outcome,
    wide:
    "HASH" => row.hash,
}
