//! Deprecated items that keep the public interface of version 0.1.0 working. Holdfast itself does not use them.

/// Exported by `replication`.
pub(crate) mod in_replication {
    use crate::{Connection, Result, ServerVersion, replication::fetch_with_position};
    use std::io::Read;

    /// Like [`fetch_with_position`], without the position.
    ///
    /// # Errors
    /// As [`fetch_with_position`].
    #[deprecated(since = "0.2.0", note = "use `fetch_with_position`")]
    pub fn fetch(connection: Connection, server: ServerVersion) -> Result<impl Read> {
        Ok(fetch_with_position(connection, server)?.0)
    }
}
