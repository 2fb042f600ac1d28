//! Physical and logical backups of PostgreSQL, and their restores.

mod agent_restore;
mod backup;
mod check;
pub(super) mod continuous;
pub(super) mod dump;
mod in_place;
mod increments;
pub(super) mod instant;
mod isolated;
mod isolation;
mod kills;
mod layouts;
mod logins;
mod masked;
mod members;
mod newest_state;
mod other_node;
mod pitfalls;
mod point_in_time;
mod recovery_time;
mod replicated;
mod standby;
mod table;
mod test_restore;
mod versions;
mod wal;

/// A setting for servers whose test cuts no power and expects no clean `check`. Restored copies inherit it, and then do
/// not sync their whole data directory when they start.
pub(crate) const NO_FSYNC: &str = "fsync = off";
