//! Asks the controller what retention deletes after a change, for `apply`, the console and the review of a request.

use crate::{
    cluster::{Cluster, Control, wire_source},
    document::Document,
    output::{bytes, count_of, short_time},
};
use holdfast_client::row;
use holdfast_core::{ErrorKind, Result, SnapshotId, SourceRef, escape_lines, fault::invalid, message};
use holdfast_proto::v1;
use serde::Serialize;
use serde_json::Value;

/// Maximum number of sources that the text describes. JSON has the others.
const DESCRIBED_MAX: usize = 20;

row! {
    /// What retention deletes after a change, in its stable JSON form.
    #[derive(Serialize)]
    pub(crate) struct RetentionPreview {
        affected_sources: u64,
        snapshots: u64,
        journal_files: u64,
        /// `None` if the controller could not measure the stored data.
        freed_bytes: Option<u64>,
        sources: Vec<SourceDeletionsRow>,
        omitted_sources: u64,
        #[serde(skip)]
        text: String = description,
    }
    try_from v1::PreviewRetentionResponse with description = describe
}

row! {
    #[derive(Serialize)]
    struct SourceDeletionsRow {
        source: String,
        deleted_snapshots: u64,
        retained_snapshots: u64,
        snapshots: Vec<ExpiringSnapshotRow>,
        journal_files: u64,
        freed_bytes: Option<u64>,
        oldest_snapshot_before: Option<String>,
        oldest_snapshot_after: Option<String>,
        recoverable_from_before: Option<String>,
        recoverable_from_after: Option<String>,
        suspension: Option<String>,
    }
    try_from v1::SourceDeletions
}

row! {
    #[derive(Serialize)]
    struct ExpiringSnapshotRow {
        id: SnapshotId,
        finished_at: Option<String>,
    }
    try_from v1::ExpiringSnapshot
}

impl RetentionPreview {
    /// Describes the deletions on standard error.
    pub(crate) fn announce(&self) {
        message!("{}", escape_lines(&self.text));
    }
}

/// Previews the effect of applying documents. Returns `None` if they change the retention of no source.
pub(crate) async fn of_documents(
    cluster: &Cluster,
    documents: &[Document],
) -> Result<Option<RetentionPreview>> {
    let mut request = v1::PreviewRetentionRequest::default();
    for document in documents {
        match document {
            Document::Policy(policy) => request.policies.push(policy.to_json().map_err(invalid)?),
            Document::Source(source) if source.policy.is_some() => {
                request
                    .assignments
                    .push(assignment(&source.name, source.wire_policy()));
            }
            Document::Group(group) => request
                .groups
                .push(serde_json::to_string(group).map_err(invalid)?),
            _ => {}
        }
    }
    fetch(cluster, request).await
}

/// Like [`of_documents`], for an operation that waits for approval.
pub(crate) async fn of_operation(
    cluster: &Cluster,
    action: &str,
    object: &str,
    details: &Value,
) -> Result<Option<RetentionPreview>> {
    let after = &details["after"];
    let mut request = v1::PreviewRetentionRequest::default();
    match action {
        "policy.put" | "policy.delete" => request.policies.push(after.to_string()),
        "group.put" => request.groups.push(after.to_string()),
        "source.put" => {
            // The details have the policy's document, or the word `none`.
            let policy = after["policy"]["name"].as_str().or(after["policy"].as_str());
            let source: SourceRef = object.parse().map_err(invalid)?;
            request
                .assignments
                .extend(policy.map(|policy| assignment(&source, policy.to_owned())));
        }
        _ => {}
    }
    fetch(cluster, request).await
}

/// Describes a preview on standard error. Its failure is only reported, because the operation must remain possible.
pub(crate) fn announce(preview: Result<Option<RetentionPreview>>) -> Option<RetentionPreview> {
    let preview = preview.unwrap_or_else(|fault| {
        message!("warning: cannot preview what retention deletes: {fault}");
        None
    });
    preview.inspect(RetentionPreview::announce)
}

fn assignment(source: &SourceRef, policy: String) -> v1::PolicyAssignment {
    v1::PolicyAssignment {
        source: Some(wire_source(source)),
        policy,
    }
}

async fn fetch(cluster: &Cluster, request: v1::PreviewRetentionRequest) -> Result<Option<RetentionPreview>> {
    use ErrorKind::{Conflict, Denied, Invalid, NotFound, Unsupported};
    if request == v1::PreviewRetentionRequest::default() {
        return Ok(None);
    }
    match cluster.call(Control::preview_retention, &request).await {
        Ok(response) if response.affected_sources == 0 => Ok(None),
        Ok(response) => RetentionPreview::try_from(response).map(Some),
        // The controller refuses the change itself for the same reason, or is too old for previews.
        Err(fault) if matches!(fault.kind, Conflict | Denied | Invalid | NotFound | Unsupported) => Ok(None),
        Err(fault) => Err(fault),
    }
}

fn describe(preview: &v1::PreviewRetentionResponse) -> String {
    let mut lines = vec![format!(
        "Retention changes for {}. The new rules delete {}.",
        count_of(preview.affected_sources, "source"),
        amount(preview.snapshots, preview.journal_files, preview.freed_bytes)
    )];
    for source in preview.sources.iter().take(DESCRIBED_MAX) {
        lines.push(format!(
            "  {}: deletes {}; retains {}",
            source.source,
            amount(source.deleted_snapshots, source.journal_files, source.freed_bytes),
            count_of(source.retained_snapshots, "snapshot")
        ));
        for (label, before, after) in [
            (
                "oldest snapshot",
                source.oldest_snapshot_before,
                source.oldest_snapshot_after,
            ),
            (
                "point-in-time recovery from",
                source.recoverable_from_before,
                source.recoverable_from_after,
            ),
        ] {
            if before != after {
                lines.push(format!(
                    "    {label}: {} instead of {}",
                    short_time(after),
                    short_time(before)
                ));
            }
        }
        if !source.suspension.is_empty() {
            lines.push(format!(
                "    more may be deleted later, because {}",
                source.suspension
            ));
        }
    }
    let others = preview.sources.len().saturating_sub(DESCRIBED_MAX) as u64 + preview.omitted_sources;
    if others > 0 {
        lines.push(format!("  and {}; see -o json", count_of(others, "more source")));
    }
    lines.join("\n")
}

/// The size is an upper bound, because garbage collection leaves packs that are still mostly in use.
fn amount(snapshots: u64, journal_files: u64, freed_bytes: Option<u64>) -> String {
    let counts = match (snapshots, journal_files) {
        (0, 0) => return "nothing that is stored now".into(),
        (_, 0) => count_of(snapshots, "snapshot"),
        (0, _) => count_of(journal_files, "journal file"),
        _ => format!(
            "{} and {}",
            count_of(snapshots, "snapshot"),
            count_of(journal_files, "journal file")
        ),
    };
    format!(
        "{counts} ({})",
        freed_bytes.map_or_else(
            || "size unknown".to_owned(),
            |freed| format!("up to {}", bytes(freed))
        )
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_freed_space_is_an_upper_bound() {
        assert_eq!(
            amount(2, 0, Some(4096)),
            format!("2 snapshots (up to {})", bytes(4096))
        );
    }

    #[test]
    fn the_text_names_the_deletions_and_the_lost_period() {
        let mut preview = v1::PreviewRetentionResponse {
            affected_sources: 2,
            ..Default::default()
        };
        assert_eq!(
            describe(&preview),
            "Retention changes for 2 sources. The new rules delete nothing that is stored now."
        );
        preview.sources.push(v1::SourceDeletions {
            source: "db1/main".into(),
            deleted_snapshots: 1,
            retained_snapshots: 3,
            journal_files: 40,
            recoverable_from_before: 1000,
            recoverable_from_after: 9000,
            ..Default::default()
        });
        assert_eq!(
            describe(&preview).lines().skip(1).collect::<Vec<_>>(),
            [
                "  db1/main: deletes 1 snapshot and 40 journal files (size unknown); retains 3 snapshots",
                "    point-in-time recovery from: 1970-01-01T00:00:09Z instead of 1970-01-01T00:00:01Z",
            ]
        );
    }
}
