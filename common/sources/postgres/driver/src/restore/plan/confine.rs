//! Checks that this host allows every location that a restore, or the subsequent WAL replay, writes to.

use crate::restore::{TablespaceTarget, error::PostgresError};
use holdfast_postgres::TablespaceMap;
use holdfast_restore::{AllowedTargets, RestoreError, Result, error::io_error};
use std::{ffi::OsStr, os::unix::ffi::OsStrExt as _, path::Path};

/// Refuses disallowed locations before anything is written.
///
/// `map` is the `tablespace_map` that the server gets. The server creates its links from it, and it may list more
/// tablespaces than the backup has.
pub(crate) fn check(
    allowed: &AllowedTargets,
    dir: &Path,
    tablespaces: &[TablespaceTarget],
    map: Option<&[u8]>,
) -> Result<()> {
    check_dir(allowed, "the data directory", dir)?;
    for target in tablespaces {
        check_dir(allowed, &format!("tablespace {}", target.name), &target.dir)?;
    }
    let map = TablespaceMap::parse(map.unwrap_or_default())
        .map_err(|source| PostgresError::file("the backup's tablespace_map", source))?;
    for mapped in map.tablespaces() {
        let dir = Path::new(OsStr::from_bytes(&mapped.path));
        check_dir(allowed, &format!("tablespace {}", mapped.oid), dir)?;
    }
    Ok(())
}

/// Refuses `dir` unless it is allowed. `what` names it in the error.
pub(crate) fn check_dir(allowed: &AllowedTargets, what: &str, dir: &Path) -> Result<()> {
    match allowed.find(dir).map_err(io_error("resolve", dir))? {
        Some(_) => Ok(()),
        None => Err(not_allowed_error(what, dir)),
    }
}

fn not_allowed_error(what: &str, dir: &Path) -> RestoreError {
    PostgresError::NotAllowed {
        what: what.to_owned(),
        place: dir.display().to_string(),
    }
    .into()
}
