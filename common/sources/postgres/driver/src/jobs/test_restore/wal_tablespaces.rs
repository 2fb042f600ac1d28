//! Rejects restored WAL whose replay would write outside the scratch directory.

use holdfast_core::{Result, fault};
use holdfast_postgres::MadeTablespace;

/// Rejects WAL that creates tablespaces. The server would create them at their original paths, which on the source host
/// belong to the production server.
pub fn reject_any(tablespaces: &[MadeTablespace]) -> Result<()> {
    let Some(tablespace) = tablespaces.first() else {
        return Ok(());
    };
    let location = tablespace.location.as_ref().map_or_else(
        || "an unreadable location".into(),
        |path| String::from_utf8_lossy(path),
    );
    Err(fault::unsupported(format!(
        "the WAL after the backup creates tablespace {} in {location}, so replaying it would write outside the \
             scratch directory; the server was not started. Take a new backup: one that starts after the \
             tablespace was created can be tested",
        tablespace.oid
    )))
}
