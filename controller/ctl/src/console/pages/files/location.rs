//! The query parameters that identify a path in a snapshot, and the template values shared by the pages that read
//! snapshots.

use crate::{
    address::{Address, At, snapshot_id},
    cluster::Cluster,
    commands::browse::kind_and_size,
    console::view::{format, zone},
    rows::SnapshotRow,
};
use holdfast_client::data::Opener;
use holdfast_core::{ErrorKind, Result, SourceRef, fault::invalid};
use holdfast_repo::{Entry, EntryKind, LeftOut};
use holdfast_restore::{Snapshot, join_path, names, shown};
use minijinja::{Value, context, value::Serde};
use percent_encoding::{AsciiSet, CONTROLS, NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use serde::Deserialize;

/// Maximum number of snapshots in a selector. The source's page links to older ones.
const CHOICES_MAX: u32 = 500;

/// The query parameters of the pages that read a snapshot.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(in super::super) struct Location {
    pub(in super::super) source: String,
    /// Empty for the latest snapshot.
    pub(in super::super) snapshot: String,
    /// Encoded by [`encode_path`].
    pub(in super::super) path: String,
    /// The text of a search.
    pub(super) name: String,
    page: u32,
}

impl Location {
    pub(super) fn source(&self) -> Result<SourceRef> {
        self.source.parse().map_err(invalid)
    }

    pub(super) async fn resolve(&self, cluster: &Cluster) -> Result<SnapshotRow> {
        cluster.resolve(&address(&self.source, &self.snapshot)?).await
    }

    pub(super) fn path(&self) -> Vec<u8> {
        decode_path(&self.path)
    }

    pub(super) fn page_number(&self) -> u32 {
        self.page.max(1)
    }
}

/// Returns the address of a source's snapshot with this ID, or of its latest snapshot if the ID is empty.
pub(in super::super) fn address(source: &str, snapshot: &str) -> Result<Address> {
    Ok(Address {
        source: source.parse().map_err(invalid)?,
        at: match snapshot {
            "" => At::Latest,
            id => At::Snapshot(snapshot_id(id)?.1),
        },
    })
}

/// Opens a snapshot. If the user may not read it, the error explains what is required.
pub(in super::super) async fn open(
    cluster: &Cluster,
    opener: &Opener<'_>,
    row: &SnapshotRow,
) -> Result<Snapshot> {
    require_keys(cluster, row).await?;
    opener.open(row).await
}

pub(super) async fn require_keys(cluster: &Cluster, row: &SnapshotRow) -> Result<()> {
    let Err(mut fault) = cluster.vault_keys(row.vault).await else {
        return Ok(());
    };
    if fault.kind == ErrorKind::Denied {
        fault.message = format!(
            "The file names and contents of {} are encrypted, and you do not have their data keys: {}",
            row.source, fault.message
        );
    }
    Err(fault)
}

/// A path as a parameter value. Queries and forms carry only UTF-8, and browsers rewrite line breaks in forms. Therefore `%`,
/// control characters and bytes outside ASCII are percent-encoded here, in addition to the encoding of the query or form.
pub(in super::super) fn encode_path(path: &[u8]) -> String {
    const ENCODED: &AsciiSet = &CONTROLS.add(b'%');
    percent_encode(path, ENCODED).to_string()
}

/// The reverse of [`encode_path`]. The result is absolute and has no empty components.
pub(in super::super) fn decode_path(value: &str) -> Vec<u8> {
    let path: Vec<u8> = percent_decode_str(value).collect();
    join_path(b"/", &names(&path).join(&b'/'))
}

pub(super) fn path_in_query(path: &[u8]) -> String {
    percent_encode(encode_path(path).as_bytes(), NON_ALPHANUMERIC).to_string()
}

/// Returns the query parameters that identify a snapshot. Names and IDs need no encoding.
pub(super) fn scope(row: &SnapshotRow) -> String {
    format!("source={}&snapshot={}", row.source, row.id)
}

pub(in super::super) fn is_directory(entry: &Entry) -> bool {
    matches!(entry.kind, EntryKind::Dir { .. })
}

pub(super) fn entry_view(path: &[u8], entry: &Entry) -> Value {
    let (kind, size) = kind_and_size(&entry.kind);
    let target = match &entry.kind {
        EntryKind::Symlink { target } => Some(shown(target)),
        _ => None,
    };
    let modified = jiff::Timestamp::from_second(entry.mtime.secs).ok();
    context! {
        path => shown(path),
        key => encode_path(path),
        kind,
        size,
        target,
        modified => modified.map(|time| time.to_zoned_datetime(zone::current()).strftime(format::TIME).to_string()),
        mode => format!("{:04o}", entry.mode),
        owner => format!("{}:{}", entry.uid, entry.gid),
        changed_while_read => entry.changed_while_read,
        left_out => entry.left_out().map(LeftOut::why),
    }
}

pub(in super::super) fn snapshot_view(row: &SnapshotRow) -> Value {
    context! {
        id => row.id.to_string(),
        scope => scope(row),
        finished => row.finished_millis,
        label => row.label.clone(),
        partial => row.partial,
        suspect => row.anomaly.is_some(),
        damaged => row.damaged,
    }
}

/// Returns the entries of the snapshot selector: the newest snapshots of the source, and `current` even if it is older.
pub(in super::super) async fn choices(cluster: &Cluster, current: &SnapshotRow) -> Result<Value> {
    let mut rows = cluster
        .newest_snapshots(Some(&current.source), CHOICES_MAX)
        .await?;
    rows.retain(|row| row.is_visible());
    if rows.iter().all(|row| row.id != current.id) {
        rows.push(current.clone());
    }
    Ok(rows.iter().map(snapshot_view).collect())
}

/// Returns the breadcrumbs of a path: each component, with the path up to and including it.
pub(super) fn crumbs(path: &[u8]) -> Value {
    let mut prefix = b"/".to_vec();
    let crumbs = names(path).into_iter().map(|name| {
        prefix = join_path(&prefix, &name);
        context! { name => shown(&name), key => encode_path(&prefix) }
    });
    crumbs.collect()
}

pub(in super::super) fn notices(cluster: &Cluster) -> Value {
    Serde(cluster.notices.recorded()).into()
}
