//! The JSON and table form of secondary stores, and of compliance with the 3-2-1-1-0 backup rule.

use crate::output::{bytes, columns};
use holdfast_client::row;
use holdfast_policy::format_duration;
use holdfast_proto::v1;
use serde::Serialize;
use std::collections::BTreeMap;

row! {
    /// A secondary store.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize)]
    pub(crate) struct StoreRow {
        name: String,
        site: String,
        location: String,
        state: String,
        error: Option<String>,
        missing_objects: u64,
        missing_bytes: u64,
        lag_seconds: u64 = lag_ms.div_ceil(1000),
        deletions_waiting: u64,
        locked_until: Option<String>,
        /// `None` for a bucket, and while the store is offline.
        free_bytes: Option<u64> = (total_bytes > 0).then_some(free_bytes),
        total_bytes: Option<u64> = (total_bytes > 0).then_some(total_bytes),
        full_at: Option<String>,
        findings: Vec<String>,
        old_version_bytes: u64,
        /// The settings that accompany the keys of a bucket or an SSH server, without secrets.
        pub(crate) settings: BTreeMap<String, String> = settings.into_iter().collect(),
        pub(crate) document: serde_json::Value = serde_json::from_str(&document).unwrap_or_default(),
    }
    from v1::CopyStatus { document, settings, lag_ms, free_bytes, total_bytes, id: _ }
}

impl StoreRow {
    pub(crate) fn is_healthy(&self) -> bool {
        matches!(self.state.as_str(), "ok" | "scrubbing")
    }

    /// Formats the store's line in `status`.
    pub(crate) fn line(&self) -> String {
        let lag = match self.missing_objects {
            0 => String::new(),
            _ => format!("; {} behind, {} to copy", self.lag(), bytes(self.missing_bytes)),
        };
        let lock = self
            .locked_until
            .as_ref()
            .map(|until| format!("; locked until {until}"))
            .unwrap_or_default();
        let space = self
            .free_bytes
            .zip(self.total_bytes)
            .map(|(free, total)| format!("; {} of {} free", bytes(free), bytes(total)))
            .unwrap_or_default();
        let full = self
            .full_at
            .as_ref()
            .map(|at| format!("; full on {}", at.split('T').next().unwrap_or(at)))
            .unwrap_or_default();
        format!(
            "copy       {} {} ({}): {}{lag}{lock}{space}{full}{}\n",
            self.site,
            self.location,
            self.name,
            self.state,
            old_versions(self.old_version_bytes)
        )
    }

    fn lag(&self) -> String {
        format_duration(self.lag_seconds.saturating_mul(1000))
    }
}

/// Formats the space that a bucket's old versions hold, for a store's line in `status`.
pub(crate) fn old_versions(size: u64) -> String {
    match size {
        0 => String::new(),
        _ => format!("; old versions hold {}", bytes(size)),
    }
}

columns! {
    row: StoreRow, list = "StoreList", name = row.name;

    "NAME" => row.name,
    "SITE" => row.site,
    "STATE" => row.state,
    "LAG" => row.lag(),
    "MISSING" => bytes(row.missing_bytes),
    "LOCATION" => row.location,
    wide:
    "ERROR" => row.error.clone().unwrap_or_default(),
    "FREE" => row.free_bytes.map(bytes).unwrap_or_default(),
    "FULL AT" => row.full_at.clone().unwrap_or_default(),
    "FINDINGS" => row.findings.join("; "),
}

/// Which parts of the 3-2-1-1-0 backup rule all sources meet.
#[derive(Debug, Serialize)]
pub(crate) struct Rule {
    met: Vec<String>,
    not_met: Vec<String>,
    next_step: Option<String>,
    /// For each part that is not met, a description of what is missing.
    #[serde(skip)]
    shortfalls: Vec<String>,
}

impl From<Vec<v1::RulePart>> for Rule {
    fn from(parts: Vec<v1::RulePart>) -> Self {
        let named = |is_met| {
            parts
                .iter()
                .filter(|part| part.is_met == is_met)
                .map(|part| part.part.clone())
                .collect()
        };
        Self {
            met: named(true),
            not_met: named(false),
            shortfalls: parts
                .iter()
                .filter(|part| !part.is_met)
                .map(|part| part.shortfall.clone())
                .collect(),
            next_step: parts
                .iter()
                .find(|part| !part.is_met)
                .map(|part| part.next_step.clone()),
        }
    }
}

impl Rule {
    /// Formats the rule's lines in `status`.
    pub(crate) fn lines(&self) -> String {
        match &self.next_step {
            Some(_) => format!(
                "3-2-1-1-0  rule not met; missing: {}\n",
                self.shortfalls.join(", ")
            ),
            None if self.met.is_empty() => String::new(),
            None => "3-2-1-1-0  rule met\n".into(),
        }
    }
}
