//! `ls` and `cat`: list the files in a snapshot, and print one of them.

pub(crate) mod compare;
pub(crate) mod find;
mod gather;
mod secrets;
mod terminal;

use super::data;
use crate::{
    address::Address,
    cluster::Cluster,
    output::{self, Format, columns},
};
use holdfast_client::latest::Purpose;
use holdfast_client::{address::At, restore::Shortfall};
use holdfast_core::{Fault, Result, fault::invalid};
use holdfast_repo::{Entry, EntryKind, LeftOut};
use holdfast_restore::latest::Scope;
use holdfast_restore::{BlobOpener, RestoreError, TreeEntry, shown};
use serde::Serialize;
use std::{
    ffi::OsStr,
    io::{BufWriter, ErrorKind as IoKind, IsTerminal as _, Write},
    ops::ControlFlow,
    os::unix::ffi::OsStrExt as _,
    sync::mpsc,
};
use terminal::HidingWriter;

/// Size of the buffer between decryption and standard output.
const OUT_BUFFER: usize = 1024 * 1024;
/// Maximum number of entries that wait to be printed.
const ENTRIES_QUEUED: usize = 1024;

/// One line of `ls`.
#[derive(Debug, Serialize)]
struct EntryRow {
    path: String,
    /// The raw path in hex, if `path` does not represent it exactly.
    #[serde(skip_serializing_if = "Option::is_none")]
    path_hex: Option<String>,
    #[serde(rename = "type")]
    kind: &'static str,
    mode: String,
    uid: u32,
    gid: u32,
    size: u64,
    modified_at: String,
    /// The target of a symbolic link.
    target: Option<String>,
    /// The raw link target in hex, if `target` does not represent it exactly.
    #[serde(skip_serializing_if = "Option::is_none")]
    target_hex: Option<String>,
    changed_while_read: bool,
    /// Why the entry's content was not backed up.
    #[serde(skip_serializing_if = "Option::is_none")]
    left_out: Option<&'static str>,
}

impl From<TreeEntry> for EntryRow {
    fn from(TreeEntry { path, entry }: TreeEntry) -> Self {
        let (kind, size) = kind_and_size(&entry.kind);
        let target = match &entry.kind {
            EntryKind::Symlink { target } => Some(target),
            _ => None,
        };
        Self {
            path: shown(&path),
            path_hex: output::path_hex(&path),
            kind,
            mode: format!("{:04o}", entry.mode),
            uid: entry.uid,
            gid: entry.gid,
            size,
            modified_at: modified_at(&entry),
            target: target.map(|target| shown(target)),
            target_hex: target.and_then(|target| output::path_hex(target)),
            changed_while_read: entry.changed_while_read,
            left_out: entry.left_out().map(LeftOut::why),
        }
    }
}

/// Returns the display name of an entry's type, and its size.
pub(crate) fn kind_and_size(kind: &EntryKind) -> (&'static str, u64) {
    match kind {
        EntryKind::File { size, .. } => ("file", *size),
        EntryKind::Dir { bytes, .. } => ("directory", *bytes),
        EntryKind::Symlink { .. } => ("symlink", 0),
        EntryKind::Fifo => ("fifo", 0),
        EntryKind::CharDevice { .. } => ("character device", 0),
        EntryKind::BlockDevice { .. } => ("block device", 0),
    }
}

/// Formats an entry's modification time.
pub(super) fn modified_at(entry: &Entry) -> String {
    let nanos = i32::try_from(entry.mtime.nanos).unwrap_or_default();
    let time = jiff::Timestamp::new(entry.mtime.secs, nanos);
    time.map_or_else(|_| "-".into(), |time| time.to_string())
}

columns! {
    row: EntryRow, list = "EntryList", name = row.path;
    let letter = match row.kind {
        "directory" => 'd',
        "symlink" => 'l',
        "fifo" => 'p',
        "character device" => 'c',
        "block device" => 'b',
        _ => '-',
    };
    let target = row
        .target
        .as_ref()
        .map(|target| format!(" -> {target}"))
        .unwrap_or_default();
    let left_out = row.left_out.map(|reason| format!(" (not backed up: {reason})"));

    "MODE" => format!("{letter}{}", row.mode),
    "OWNER" => format!("{}:{}", row.uid, row.gid),
    "SIZE" => output::bytes(row.size),
    "MODIFIED" => row.modified_at,
    "PATH" => format!("{}{target}{}", row.path, left_out.unwrap_or_default()),
}

pub(crate) async fn ls(
    cluster: &Cluster,
    address: &Address,
    path: Option<&OsStr>,
    recursive: bool,
    format: Format,
) -> Result<()> {
    let snapshot = data::open_address(cluster, address).await?;
    let path = path.map(OsStr::as_bytes).unwrap_or_default();
    let (sender, receiver) = mpsc::sync_channel(ENTRIES_QUEUED);
    let rows = receiver
        .into_iter()
        .map(|entry: Result<TreeEntry>| entry.map(EntryRow::from));
    let printing = tokio::task::spawn_blocking(move || output::print_rows(rows, format));
    let failures = sender.clone();
    // Sending fails once the reader has closed the pipe.
    let send = move |entry| match sender.send(Ok(entry)) {
        Ok(()) => ControlFlow::Continue(()),
        Err(_) => ControlFlow::Break(()),
    };
    let listed = if recursive {
        snapshot.walk(path, send).await
    } else {
        let reader = snapshot.reader().clone();
        let path = path.to_vec();
        let list =
            move |opener: &mut BlobOpener| snapshot.visit_listed(opener, &path, &mut |entry| _ = send(entry));
        reader.blocking(list).await
    };
    if let Err(error) = listed {
        let _ = failures.send(Err(Fault::from(error)));
    }
    drop(failures);
    printing.await.map_err(invalid)?
}

/// Prints a file. A pipe or file always receives the exact content.
pub(crate) async fn cat(
    cluster: &Cluster,
    address: &Address,
    path: &OsStr,
    show_secrets: bool,
) -> Result<()> {
    super::restore::successor::refuse_latest_of_ended(cluster, address).await?;
    let scope = Scope::Paths(vec![path.to_string_lossy().into()]);
    let row = cluster
        .resolve_within(Purpose::Restore, address, false, &scope)
        .await?;
    let snapshot = data::Opener::new(cluster).await?.open(&row).await?;
    let shortfall = Shortfall::of(cluster, address, row.id, &scope, false).await?;
    if !matches!(address.at, At::Snapshot(_)) {
        shortfall.gaps.refuse_damage()?;
    }
    let stdout = std::io::stdout();
    let out: Box<dyn Write + Send> = if stdout.is_terminal() && !show_secrets {
        Box::new(HidingWriter::new(path.as_bytes(), stdout))
    } else {
        Box::new(BufWriter::with_capacity(OUT_BUFFER, stdout))
    };
    match snapshot.read_file(path.as_bytes(), out).await {
        // The reader closed the pipe, which is not an error.
        Err(error) if is_io(&error, |kind| kind == IoKind::BrokenPipe) => Ok(()),
        Err(error) => {
            let is_write_error = is_io(&error, |_| true);
            let fault = Fault::from(error);
            Err(if is_write_error {
                fault.with_hint("writing to standard output failed, so the output is incomplete")
            } else if fault.hint.is_none() {
                fault.with_hint(format!("holdfastctl ls {}", address.source))
            } else {
                fault
            })
        }
        Ok(_) => shortfall.verdict(),
    }
}

/// Whether `error` is an I/O error whose kind satisfies `predicate`.
fn is_io(error: &RestoreError, predicate: fn(IoKind) -> bool) -> bool {
    match error {
        RestoreError::Io { source, .. } => predicate(source.kind()),
        RestoreError::At { source, .. } => is_io(source, predicate),
        _ => false,
    }
}
