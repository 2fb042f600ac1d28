//! The JSON and table form of sources.

use super::{TestSummaryRow, optional_id, or_dash, source, text};
use crate::{
    error::Result,
    output::{columns, short_time, time},
};
use holdfast_core::{JobId, SnapshotId, SourceRef};
use holdfast_net::Fault;
use holdfast_proto::v1;
use serde::Serialize;

/// A source, as `get sources` lists it.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct SourceRow {
    pub(crate) name: SourceRef,
    /// For example `files`, `postgres` or `redis`.
    pub(crate) kind: String,
    /// Agents other than the source's own that back it up and archive its journal.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    members: Vec<String>,
    /// The name of the source's policy.
    pub(crate) policy: Option<String>,
    /// Set if the host was deleted: the time at which the snapshots that the source's policy created expire.
    #[serde(skip_serializing_if = "Option::is_none")]
    kept_until: Option<String>,
    snapshots: u64,
    pub(crate) latest_snapshot: Option<SnapshotId>,
    latest_at: Option<String>,
    running_job: Option<JobId>,
    created_at: Option<String>,
    changed_at: Option<String>,
    /// The archived change log, if the source has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    journal: Option<Journal>,
    /// The most recent test restore of the source that reached a verdict.
    #[serde(skip_serializing_if = "Option::is_none")]
    last_test: Option<TestSummaryRow>,
    document: serde_json::Value,
    #[serde(skip)]
    pub(crate) document_text: String,
    #[serde(skip)]
    latest_millis: u64,
    /// Whether the source has only a stream and no snapshots.
    #[serde(skip)]
    pub(crate) is_journal_only: bool,
    /// Whether an agent streams the source's changes continuously.
    #[serde(skip)]
    pub(crate) is_followed: bool,
}

/// A summary of a source's journal.
#[derive(Debug, Clone, PartialEq, Serialize)]
struct Journal {
    /// The system identifier of the PostgreSQL cluster that the journal belongs to.
    system_id: String,
    files: u64,
    bytes: u64,
    last_file: String,
    last_at: Option<String>,
    /// Number of files whose name was already archived with different content.
    divergent: u64,
    /// Whether an agent is currently archiving into the journal.
    open: bool,
    /// Agents whose spools may hold files that are not yet in the journal. `describe journal` queries them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    spooled_at: Vec<String>,
}

impl From<v1::Journal> for Journal {
    fn from(wire: v1::Journal) -> Self {
        let v1::Journal {
            system_id,
            pages: _,
            files,
            bytes,
            last_file,
            last_at,
            divergent,
            is_open,
            spooled_at,
        } = wire;
        Self {
            system_id: system_id.to_string(),
            files,
            bytes,
            last_file,
            last_at: time(last_at),
            divergent,
            open: is_open,
            spooled_at,
        }
    }
}

impl SourceRow {
    /// Whether anything was ever archived in the source's journal.
    pub(crate) fn has_journal(&self) -> bool {
        self.journal.is_some()
    }
}

impl TryFrom<v1::Source> for SourceRow {
    type Error = Fault;
    fn try_from(wire: v1::Source) -> Result<Self> {
        let v1::Source {
            r#ref,
            document,
            files: _,
            postgres,
            spec,
            created_at,
            changed_at,
            latest_snapshot,
            latest_at,
            snapshots,
            running_job,
            // The document already contains the limits, as the user wrote them.
            limits: _,
            journal,
            last_test,
            policy,
            kept_until,
        } = wire;
        let is_journal_only = spec.as_ref().is_some_and(|spec| spec.journal == "only");
        let is_followed = spec.as_ref().is_some_and(|spec| !spec.journal.is_empty())
            || postgres.as_ref().is_some_and(|spec| !spec.streaming.is_empty());
        let (kind, members) = match (spec, postgres) {
            (Some(spec), _) => (spec.kind, spec.members),
            (None, Some(postgres)) => ("postgres".into(), postgres.members),
            (None, None) => ("files".into(), Vec::new()),
        };
        Ok(Self {
            name: source(r#ref)?,
            kind,
            members,
            policy: text(policy),
            kept_until: time(kept_until),
            snapshots,
            latest_snapshot: optional_id(&latest_snapshot)?,
            latest_at: time(latest_at),
            running_job: optional_id(&running_job)?,
            created_at: time(created_at),
            changed_at: time(changed_at),
            journal: journal.map(Journal::from),
            last_test: last_test.map(TestSummaryRow::try_from).transpose()?,
            document: serde_json::from_str(&document).unwrap_or_default(),
            document_text: document,
            latest_millis: latest_at,
            is_journal_only,
            is_followed,
        })
    }
}

columns! {
    row: SourceRow, list = "SourceList", name = row.name;

    "NAME" => row.name,
    "KIND" => row.kind,
    "SNAPSHOTS" => row.snapshots,
    "LATEST" => short_time(row.latest_millis),
    "RUNNING" => or_dash(&row.running_job),
    "POLICY" => match row.kept_until.as_ref().and_then(|until| until.split_once('T')) {
        Some((day, _)) => format!("retired, kept until {day}"),
        None => or_dash(&row.policy),
    },
    wide:
    "LATEST SNAPSHOT" => or_dash(&row.latest_snapshot),
    "TESTED" => row.last_test.as_ref().map_or_else(|| "-".into(), TestSummaryRow::short),
    "MEMBERS" => if row.members.is_empty() { "-".into() } else { row.members.join(",") },
}
