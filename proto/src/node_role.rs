//! The values of `role` in [`DatabaseNode`] and [`SourceMember`](crate::v1::SourceMember).

use crate::v1::DatabaseNode;

/// The server accepts writes.
pub const PRIMARY: &str = "primary";
/// The server replays WAL.
pub const STANDBY: &str = "standby";
/// The server accepts writes, but the source does not follow it.
pub const COPY: &str = "copy";
/// The agent cannot query the server.
pub const DOWN: &str = "down";
/// The agent is not connected.
pub const OFFLINE: &str = "offline";
/// The agent has not reported on the server.
pub const UNKNOWN: &str = "unknown";

/// The `reason` of a [`Recoverable`](crate::v1::Recoverable) while the WAL of a promoted member is not stored yet.
pub const PROMOTED: &str = "promoted";
/// That `reason` while a member's server accepts writes that the journal has refused.
pub const TWO_PRIMARIES: &str = "two-primaries";

impl DatabaseNode {
    /// Whether both servers are on the same timeline. Its number is not enough, because two promotions can choose the
    /// same one.
    pub fn has_timeline_of(&self, other: &Self) -> bool {
        self.timeline != 0 && (self.timeline, self.forked_at) == (other.timeline, other.forked_at)
    }
}
