//! `find`: lists the versions of a file and the snapshots that contain them. File names are encrypted, so the search
//! runs in the client, which has the keys.

use super::{kind_and_size, modified_at};
use crate::{
    cli::FindArgs,
    cluster::Cluster,
    commands::data::Opener,
    output::{self, Format, columns, count_of},
    rows::SnapshotRow,
};
use holdfast_client::search::search;
use holdfast_core::{ErrorKind, Fault, Result, SnapshotId, SourceRef, fault::not_found};
use holdfast_restore::{
    find::{Query, Version},
    shown,
};
use serde::Serialize;
use std::os::unix::ffi::OsStrExt as _;

/// One version of a path.
#[derive(Debug, Serialize)]
struct VersionRow {
    source: SourceRef,
    path: String,
    /// The raw path in hex, if `path` does not represent it exactly.
    #[serde(skip_serializing_if = "Option::is_none")]
    path_hex: Option<String>,
    #[serde(rename = "type")]
    kind: &'static str,
    size: u64,
    modified_at: String,
    /// The snapshots that contain this version, newest first.
    snapshots: Vec<SnapshotId>,
    first_saved_at: Option<String>,
    last_saved_at: Option<String>,
}

impl VersionRow {
    /// `version.snapshots` holds indexes into `newest_first`.
    fn new(version: &Version, newest_first: &[SnapshotRow]) -> Self {
        let (kind, size) = kind_and_size(&version.entry.kind);
        let saved_at = |index: Option<&usize>| output::time(newest_first[*index?].finished_millis);
        Self {
            source: newest_first[version.snapshots[0]].source.clone(),
            path: shown(&version.path),
            path_hex: output::path_hex(&version.path),
            kind,
            size,
            modified_at: modified_at(&version.entry),
            snapshots: version
                .snapshots
                .iter()
                .map(|index| newest_first[*index].id)
                .collect(),
            first_saved_at: saved_at(version.snapshots.last()),
            last_saved_at: saved_at(version.snapshots.first()),
        }
    }
}

columns! {
    row: VersionRow, list = "VersionList",
    name = row.snapshots.first().map(|id| format!("{}@{id}", row.source)).unwrap_or_default();

    "PATH" => format!("{}{}", row.path, if row.kind == "directory" { "/" } else { "" }),
    "SIZE" => output::bytes(row.size),
    "MODIFIED" => row.modified_at
        .split_once('.')
        .map_or_else(|| row.modified_at.clone(), |(seconds, _)| format!("{seconds}Z")),
    "SNAPSHOTS" => row.snapshots.len(),
    "NEWEST SNAPSHOT" => row.name(),
    wide:
    "FIRST SAVED" => row.first_saved_at.clone().unwrap_or_default(),
    "LAST SAVED" => row.last_saved_at.clone().unwrap_or_default(),
}

/// Fails if a user has the keys of none of the snapshots. The search would otherwise be reported as partial instead of
/// denied.
async fn check_has_keys(cluster: &Cluster, snapshots: &[SnapshotRow]) -> Result<()> {
    cluster.context.secrets()?;
    let lacks_keys = |row: &SnapshotRow| matches!(cluster.context.keys(row.vault), Ok(None));
    if let Some(first) = snapshots.first()
        && cluster.context.is_user()
        && snapshots.iter().all(lacks_keys)
    {
        // Called for its error, which explains the missing keys.
        cluster.vault_keys(first.vault).await?;
    }
    Ok(())
}

pub(crate) async fn run(cluster: &Cluster, args: &FindArgs) -> Result<()> {
    let mut snapshots = cluster.snapshots(args.source.as_ref(), false).await?;
    snapshots.retain(|row| row.is_visible());
    check_has_keys(cluster, &snapshots).await?;
    let (opener, query) = (Opener::new(cluster).await?, Query::new(args.name.as_bytes()));
    let matches = search(cluster, &opener, &snapshots, &query).await?;
    let rows: Vec<_> = matches
        .versions
        .iter()
        .map(|version| VersionRow::new(version, &snapshots))
        .collect();
    let unreadable = matches.unreadable;
    let format = args.output.output;
    if !rows.is_empty() || matches!(format, Format::Json | Format::Yaml) {
        output::print(&output::rows(&rows, format)?)?;
    }
    if unreadable > 0 {
        let text = format!(
            "{} of the backups could not be searched",
            count_of(unreadable, "part")
        );
        return Err(Fault::new(ErrorKind::Partial, text).with_hint(
            "check for missing keys with `holdfastctl key status`, and for damage with `holdfastctl verify`",
        ));
    }
    if rows.is_empty() {
        let text = format!(
            "nothing in {} matches {}",
            count_of(snapshots.len(), "snapshot"),
            shown(args.name.as_bytes())
        );
        let hint = if snapshots.is_empty() {
            "holdfastctl get snapshots"
        } else {
            "try a shorter part of the name, without a slash"
        };
        return Err(not_found(text).with_hint(hint));
    }
    Ok(())
}
