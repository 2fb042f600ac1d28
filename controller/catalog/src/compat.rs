//! Deprecated aliases that keep the public paths of version 0.1.0 working. Holdfast itself does not use them.

#[deprecated(since = "0.2.0", note = "moved to `catalog::query::groups`")]
pub mod groups {
    pub use crate::query::groups::*;
}

#[deprecated(since = "0.2.0", note = "moved to `catalog::query::ranges`")]
pub mod ranges {
    pub use crate::query::ranges::*;
}

/// Exported by `model`.
pub(crate) mod in_model {
    #[deprecated(since = "0.2.0", note = "renamed or moved")]
    pub use crate::model::{FreeSpaceHistory as Room, SentAlert as Told, SpoolRecord as Tail};
}

/// Exported by `raft`.
pub(crate) mod in_raft {

    #[deprecated(since = "0.2.0", note = "moved to `catalog::durable`")]
    pub mod files {
        pub use crate::durable::*;
    }
}

/// Exported by `raft::types`.
pub(crate) mod in_raft_types {
    #[deprecated(since = "0.2.0", note = "renamed or moved")]
    pub use crate::store::{LogId, Membership};
}
