//! Whether replaying the WAL that was restored would write outside of the scratch directory.

use crate::error::{AgentError, Result};
use holdfast_core::ErrorKind;
use holdfast_net::Fault;
use holdfast_postgres::MadeTablespace;

/// Refuses WAL that makes tablespaces: a server would make them where its origin has them, which on the origin's host is the
/// origin's own directory.
///
/// # Errors
/// `Unsupported` naming the first such tablespace.
pub fn refuse(found: &[MadeTablespace]) -> Result<()> {
    let Some(made) = found.first() else { return Ok(()) };
    let place = made.location.as_ref().map_or_else(
        || "an unreadable location".into(),
        |path| String::from_utf8_lossy(path),
    );
    Err(AgentError::Remote(Fault::new(
        ErrorKind::Unsupported,
        format!(
            "the WAL after the backup creates tablespace {} in {place}, so replaying it would write outside the \
             scratch directory; the server was not started. Take a new backup: one that starts after the \
             tablespace was created can be tested",
            made.oid
        ),
    )))
}
