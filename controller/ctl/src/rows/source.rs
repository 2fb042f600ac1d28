//! The JSON and table form of sources.

use super::{TestSummaryRow, or_dash, source};
use crate::output::{columns, short_time};
use holdfast_client::row;
use holdfast_core::{JobId, SnapshotId, SourceRef};
use holdfast_proto::v1;
use serde::Serialize;

row! {
    /// A source, as `get sources` lists it.
    #[derive(Debug, Clone, PartialEq, Serialize)]
    pub(crate) struct SourceRow {
        pub(crate) name: SourceRef = source(r#ref)?,
        /// For example `files`, `postgres` or `redis`.
        pub(crate) kind: String = match (&spec, &postgres) {
            (Some(spec), _) => spec.kind.clone(),
            (None, Some(_)) => "postgres".into(),
            (None, None) => "files".into(),
        },
        /// Agents other than the source's own that back it up and archive its journal.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        members: Vec<String> = match (&spec, &postgres) {
            (Some(spec), _) => spec.members.clone(),
            (None, Some(postgres)) => postgres.members.clone(),
            (None, None) => Vec::new(),
        },
        /// The name of the source's policy.
        pub(crate) policy: Option<String>,
        /// Set if the host was deleted: the time at which the snapshots that the source's policy created expire.
        #[serde(skip_serializing_if = "Option::is_none")]
        kept_until: Option<String>,
        pub(crate) snapshots: u64,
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
        document: serde_json::Value = serde_json::from_str(&document).unwrap_or_default(),
        #[serde(skip)]
        pub(crate) document_text: String = document,
        #[serde(skip)]
        latest_millis: u64 = latest_at,
        /// Whether the source has only a stream and no snapshots.
        #[serde(skip)]
        pub(crate) is_journal_only: bool = spec.as_ref().is_some_and(|spec| spec.journal == "only"),
        /// Whether an agent streams the source's changes continuously.
        #[serde(skip)]
        pub(crate) is_followed: bool = spec.is_some_and(|spec| !spec.journal.is_empty())
            || postgres.is_some_and(|spec| !spec.streaming.is_empty()),
    }
    // The document already contains the limits, as the user wrote them.
    try_from v1::Source { r#ref, document, files: _, postgres, spec, limits: _ }
}

row! {
    /// A summary of a source's journal.
    #[derive(Debug, Clone, PartialEq, Serialize)]
    struct Journal {
        /// The system identifier of the PostgreSQL cluster that the journal belongs to.
        system_id: String = system_id.to_string(),
        files: u64,
        bytes: u64,
        last_file: String,
        last_at: Option<String>,
        /// Number of files whose name was already archived with different content.
        divergent: u64,
        /// Whether an agent is currently archiving into the journal.
        open: bool = is_open,
        /// Agents whose spools may hold files that are not yet in the journal. `describe journal` queries them.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        spooled_at: Vec<String>,
    }
    from v1::Journal { system_id, pages: _, is_open }
}

impl SourceRow {
    /// Whether anything was ever archived in the source's journal.
    pub(crate) fn has_journal(&self) -> bool {
        self.journal.is_some()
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
    "TESTED" => or_dash(&row.last_test.as_ref().map(TestSummaryRow::short)),
    "MEMBERS" => if row.members.is_empty() { "-".into() } else { row.members.join(",") },
}
