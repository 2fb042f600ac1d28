//! Selects, checks and places the WAL that a restored cluster replays.

mod available_wal;
pub(super) mod directory;
pub(super) mod generations;
pub(super) mod loss;
pub(super) mod old_wal;
pub(super) mod placement;
pub(super) mod recovery;
pub(super) mod replay_end;
pub(super) mod source;
pub(super) mod standby_gap;
mod streamed;
pub(super) mod streamed_files;
mod target;
pub(super) mod timelines;
pub(super) mod wal_tablespaces;
