//! Deprecated aliases that keep the public paths of version 0.1.0 working. Holdfast itself does not use them.

#[deprecated(since = "0.2.0", note = "renamed or moved")]
pub use crate::OfflineRepository as Recovery;

#[allow(
    deprecated,
    reason = "it needs private items of `files`, so it is defined there"
)]
pub use crate::files::check_selection;

/// Exported by `latest`.
pub(crate) mod in_latest {
    #[deprecated(since = "0.2.0", note = "renamed or moved")]
    pub use crate::latest::LatestRule as Wanted;
}

/// Exported by `pattern`.
pub(crate) mod in_pattern {
    #[deprecated(since = "0.2.0", note = "renamed or moved")]
    pub use crate::pattern::MatchState as Reached;
}

/// Exported by `plan`.
pub(crate) mod in_plan {
    #[deprecated(since = "0.2.0", note = "renamed or moved")]
    pub use crate::plan::DiskSpace as Room;
}
