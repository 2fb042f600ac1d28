//! Describes the parent snapshot to the server with `UPLOAD_MANIFEST`, while walking the snapshot's directories.
//!
//! The server uses only the manifest's WAL range and paths, and sends every file that is not listed in full. The
//! manifest therefore lists just the files that the agent can reconstruct, without checksums. Source: the PostgreSQL
//! manual, "Backup Manifest Format".

use super::{
    super::increments::{Parent, open_snapshot},
    increment::Increment,
};
use crate::{
    restore::{DATA, TABLESPACES},
    source::connection::ReplicationConnection,
};
use aws_lc_rs::digest::{Context, SHA256};
use holdfast_core::{Fault, Result, fault};
use holdfast_engine::sources::SnapshotWriter;
use holdfast_postgres::Place;
use holdfast_repo::EntryKind;
use holdfast_restore::TreeEntry;
use std::ops::ControlFlow;
use tokio::sync::mpsc;

/// Maximum number of lines that wait to be sent.
const QUEUED_LINES_MAX: usize = 1024;
/// Text is sent once it has reached this length.
const MESSAGE_LEN: usize = 64 << 10;

/// Uploads the manifest, which the next incremental backup on the connection refers to.
pub(super) async fn upload(
    writer: &SnapshotWriter<'_>,
    connection: &mut ReplicationConnection,
    parent: &Parent,
    increment: Increment,
) -> Result<()> {
    let root = writer
        .parent
        .ok_or_else(|| fault::internal("an increment has no parent"))?;
    let snapshot = open_snapshot(writer, root)?;
    let (sender, receiver) = mpsc::channel(QUEUED_LINES_MAX);
    let visit = move |found: TreeEntry| match line(&increment, &found).map(|line| sender.blocking_send(line))
    {
        // The upload has failed or was cancelled.
        Some(Err(_)) => ControlFlow::Break(()),
        _ => ControlFlow::Continue(()),
    };
    let walk = async { snapshot.walk(b"", visit).await.map_err(Fault::from) };
    tokio::select! {
        result = futures::future::try_join(walk, send(connection, parent, receiver)) => result.map(drop),
        () = writer.context.cancelled() => {
            Err(fault::interrupted("the job was cancelled or its lease expired"))
        }
    }
}

/// Returns the manifest's entry for a file, unless the server should send it in full.
fn line(increment: &Increment, found: &TreeEntry) -> Option<String> {
    let EntryKind::File { size, .. } = found.entry.kind else {
        return None;
    };
    let path = str::from_utf8(&found.path).ok()?;
    let below = |tree: &str| path.strip_prefix(tree)?.strip_prefix('/');
    let (place, relative, listed) = match below(DATA) {
        Some(relative) => (Place::DataDirectory, relative, relative.to_owned()),
        None => {
            let (oid, relative) = below(TABLESPACES)?.split_once('/')?;
            (Place::Tablespace, relative, format!("pg_tblspc/{oid}/{relative}"))
        }
    };
    let is_listed = increment.accepts_changes(place, relative.as_bytes(), size);
    is_listed.then(|| serde_json::json!({"Path": listed, "Size": size}).to_string())
}

async fn send(
    connection: &mut ReplicationConnection,
    parent: &Parent,
    mut lines: mpsc::Receiver<String>,
) -> Result<()> {
    connection.start_manifest().await?;
    let mut hash = Context::new(&SHA256);
    let mut text = format!(
        "{{\"PostgreSQL-Backup-Manifest-Version\": 2, \"System-Identifier\": {}, \"Files\": [",
        parent.system_id
    );
    let mut separator = "\n";
    while let Some(line) = lines.recv().await {
        text.push_str(std::mem::replace(&mut separator, ",\n"));
        text.push_str(&line);
        if text.len() >= MESSAGE_LEN {
            hash.update(text.as_bytes());
            connection.send_manifest(text.as_bytes()).await?;
            text.clear();
        }
    }
    text.push_str(&format!(
        "\n], \"WAL-Ranges\": [{{\"Timeline\": {}, \"Start-LSN\": \"{}\", \"End-LSN\": \"{}\"}}],\n",
        parent.timeline, parent.start_lsn, parent.stop_lsn
    ));
    // The checksum covers all lines but the last.
    hash.update(text.as_bytes());
    let checksum = hex::encode(hash.finish());
    text.push_str(&format!("\"Manifest-Checksum\": \"{checksum}\"}}\n"));
    connection.send_manifest(text.as_bytes()).await?;
    connection.finish_manifest().await
}
