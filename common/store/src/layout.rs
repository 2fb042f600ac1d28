//! The layout that all stores share: the marker, and the other files and directories that belong to a store.

use crate::{Area, MARKER, ObjectName, Owner, Store, StoreError, owner::OWNER};
use holdfast_core::{ClusterId, StoreId};
use serde::Deserialize;
use std::{ffi::OsStr, io, os::unix::ffi::OsStrExt as _, path::Path};

/// Prefix of the names of temporary files.
pub(crate) const UPLOAD_PREFIX: &str = "upload-";
/// Directory of unfinished uploads.
pub(crate) const TMP: &str = "tmp";
/// The lock file, used on file systems where an exclusive lock on the marker would block its readers.
pub(crate) const LOCK: &str = "holdfast-store.lock";
/// Prefix of the names of test objects and temporary stores, which are not part of a store's contents.
pub(crate) const TEST_PREFIX: &str = ".holdfast-test-";
const VERSION: u32 = 1;
/// Maximum number of bytes that are read from a marker file.
pub(crate) const MARKER_MAX: u64 = 64 * 1024;

/// Names of the entries that file systems, NAS devices and desktops create automatically.
const FOREIGN_NAMES: [&str; 30] = [
    // Linux: fsck and quotas
    "lost+found",
    "aquota.user",
    "aquota.group",
    "quota.user",
    "quota.group",
    // GlusterFS
    ".trashcan",
    // Snapshots: NetApp, snapper, ZFS, CephFS, Synology, QNAP
    ".snapshot",
    ".snapshots",
    ".zfs",
    ".snap",
    "#snapshot",
    "@Recently-Snapshot",
    // NAS indexes and recycle bins: Synology, QNAP
    "@eaDir",
    "@tmp",
    "#recycle",
    "@Recycle",
    ".@__thumb",
    ".@upload_cache",
    // Windows
    "System Volume Information",
    "$RECYCLE.BIN",
    "RECYCLER",
    "desktop.ini",
    "Thumbs.db",
    // macOS
    ".DS_Store",
    ".Trashes",
    ".Spotlight-V100",
    ".fseventsd",
    ".TemporaryItems",
    ".AppleDouble",
    // Linux desktops
    ".Trash",
];

/// Prefixes of such names: per-user trash directories, files deleted while open (NFS, FUSE), macOS attribute files, and
/// temporary stores.
const FOREIGN_PREFIXES: [&str; 5] = [".Trash-", ".nfs", ".fuse_hidden", "._", TEST_PREFIX];

/// Whether `name` is that of an automatically created entry. Such entries are not reported as stray files, and a
/// directory that has no others counts as empty.
pub fn is_foreign(name: &OsStr) -> bool {
    FOREIGN_NAMES.iter().any(|known| name == *known)
        || FOREIGN_PREFIXES
            .iter()
            .any(|prefix| name.as_bytes().starts_with(prefix.as_bytes()))
}

/// Whether the entry at the relative `path` neither belongs to the layout nor was created automatically.
pub(crate) fn is_stray(path: &str, is_dir: bool) -> bool {
    let is_known = if is_dir {
        is_layout_dir(path)
    } else {
        [MARKER, LOCK, OWNER].contains(&path) || ObjectName::parse(path).is_some()
    };
    let leaf = path.rsplit('/').next().unwrap_or_default();
    !(is_known || path == TMP || is_foreign(OsStr::new(leaf)))
}

/// Whether the relative `path` is a directory of the store's layout: an area, a pack shard or a vault's directory.
pub(crate) fn is_layout_dir(path: &str) -> bool {
    let mut parts = path.split('/');
    let area = parts
        .next()
        .and_then(|top| Area::ALL.into_iter().find(|area| area.dir() == top));
    match (area, parts.next(), parts.next()) {
        (Some(_), None, _) => true,
        (Some(Area::Packs), Some(shard), None) => {
            shard.len() == 2
                && shard
                    .bytes()
                    .all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b))
        }
        (Some(Area::Roots | Area::Keys), Some(vault), None) => vault
            .parse::<holdfast_core::VaultId>()
            .is_ok_and(|id| id.to_string() == vault),
        _ => false,
    }
}

#[derive(Deserialize)]
struct Marker {
    version: u32,
    id: StoreId,
    #[serde(default)]
    export: bool,
}

/// Returns the content of the marker for the store `id`.
pub(crate) fn marker_text(id: StoreId) -> String {
    format!(
        "# This directory is a Holdfast store. Without this file it counts as offline; keep it.\nversion = {VERSION}\nid = \"{id}\"\n"
    )
}

/// Whether the store was created as an export. A cluster may have taken it over since.
pub async fn began_as_export(store: &dyn Store) -> Result<bool, StoreError> {
    let marker = store.read_file(MARKER, MARKER_MAX as usize);
    let (marker, owner) = futures::future::join(marker, store.read_file(OWNER, Owner::FILE_MAX)).await;
    if toml::from_str::<Marker>(&String::from_utf8_lossy(&marker?.unwrap_or_default()))
        .is_ok_and(|marker| marker.export)
    {
        return Ok(true);
    }
    // The exports of earlier versions are recognised only by their owner.
    Ok(owner?.is_some_and(|bytes| Owner::parse(&bytes) == Owner::Cluster(ClusterId(store.id().0))))
}

/// Returns instructions for recreating a lost marker.
pub fn marker_hint(id: StoreId) -> String {
    format!(
        "if this is an incomplete copy, or only that file was lost, create {MARKER} there with the two lines `version = {VERSION}` and `id = \"{id}\"`"
    )
}

/// Reads the marker from `file` and returns the store's ID. `path` is the store's location, for errors.
pub(crate) fn parse_marker(path: &Path, file: impl io::Read) -> Result<StoreId, StoreError> {
    let mut text = String::new();
    io::Read::read_to_string(&mut io::Read::take(file, MARKER_MAX), &mut text)
        .map_err(|e| StoreError::io("reading the marker", path.join(MARKER), e))?;
    let parsed: Marker = toml::from_str(&text)
        .map_err(|e| StoreError::offline(path, format!("its {MARKER} cannot be read ({})", e.message())))?;
    if parsed.version != VERSION {
        return Err(StoreError::Version {
            path: path.to_owned(),
            version: parsed.version,
        });
    }
    Ok(parsed.id)
}
