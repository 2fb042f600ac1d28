//! Describes the file systems that lack the free space for a restored PostgreSQL cluster.

use holdfast_restore::shown;
use std::{os::unix::ffi::OsStrExt as _, path::PathBuf};

/// A file system without enough free space.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SpaceShortfall {
    /// The target directories on this file system.
    pub dirs: Vec<PathBuf>,
    /// The number of bytes needed.
    pub needs: u64,
    /// The number of bytes free.
    pub free: u64,
}

/// Formats the shortfalls for an error message.
pub fn describe_shortfalls(shortfalls: &[SpaceShortfall]) -> String {
    let descriptions = shortfalls.iter().map(|shortfall| {
        let dirs: Vec<String> = shortfall
            .dirs
            .iter()
            .map(|dir| shown(dir.as_os_str().as_bytes()))
            .collect();
        format!(
            "{} MiB are needed in {}, but only {} MiB are free",
            shortfall.needs.div_ceil(1 << 20),
            dirs.join(" and "),
            shortfall.free >> 20
        )
    });
    descriptions.collect::<Vec<_>>().join("; ")
}
