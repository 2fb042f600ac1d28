//! Deprecated aliases that keep the public paths of version 0.1.0 working. Holdfast itself does not use them.

/// Exported by `client`.
pub(crate) mod in_client {
    #[deprecated(since = "0.2.0", note = "renamed or moved")]
    pub use crate::address::{DEFAULT_PORT, with_port};
}
