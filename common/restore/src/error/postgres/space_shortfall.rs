//! A file system without enough free space for a restored cluster.

use crate::shown;
use std::{os::unix::ffi::OsStrExt as _, path::PathBuf};

/// A file system without enough room.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lack {
    /// What would come to it.
    pub dirs: Vec<PathBuf>,
    /// Bytes that are needed.
    pub needs: u64,
    /// Bytes that are free.
    pub free: u64,
}

/// In words, for people.
pub(crate) fn told(lacks: &[Lack]) -> String {
    let each = lacks.iter().map(|lack| {
        let dirs: Vec<String> = lack
            .dirs
            .iter()
            .map(|dir| shown(dir.as_os_str().as_bytes()))
            .collect();
        format!(
            "{} MiB are needed in {}, but only {} MiB are free",
            lack.needs.div_ceil(1 << 20),
            dirs.join(" and "),
            lack.free >> 20
        )
    });
    each.collect::<Vec<_>>().join("; ")
}
