//! Finds likely accidents in WAL, the streams of continuous sources, and file snapshots.
//!
//! No index is stored: a search reads the backups, and an event's ID contains the position at which a restore stops.
//! Only accidents that a backup precedes are found, because only those can be undone.

mod cache;
mod files;
pub mod findings;
mod listing;
mod recurring;
mod undos;

pub use cache::{Cache, CacheEntry};
pub use files::scan_files;
pub use findings::{Damage, Event, EventKind, Findings, Query};
pub use listing::{Entry, Filter, Listing};
pub use recurring::{HISTORY_MS, Job};
pub use undos::Undos;
