//! Selects, checks and places the WAL that a restored cluster replays.

mod directory;
mod known;
mod loss;
mod old_wal;
mod placement;
mod recovery;
mod replay_end;
mod source;
mod standby_gap;
mod streamed;
mod target;
mod timelines;
mod wal_tablespaces;
