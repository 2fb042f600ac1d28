//! Names of the entries that file systems, NAS devices and desktops create automatically.
//!
//! A directory with only such entries counts as empty, and they are not reported as stray files.

use std::{ffi::OsStr, os::unix::ffi::OsStrExt as _};

/// Names that must match exactly.
const NAMES: [&str; 30] = [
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

/// Name prefixes: per-user trash directories, files deleted while open (NFS, FUSE), and macOS attribute files.
const PREFIXES: [&str; 4] = [".Trash-", ".nfs", ".fuse_hidden", "._"];

/// Whether `name` is that of an automatically created entry.
#[must_use]
pub fn is_foreign(name: &OsStr) -> bool {
    NAMES.iter().any(|known| name == *known)
        || PREFIXES
            .iter()
            .any(|prefix| name.as_bytes().starts_with(prefix.as_bytes()))
}
