//! Finds likely accidents in WAL: dropped databases and tables, truncations, and mass deletes and updates.
//!
//! WAL identifies a table only by the number of its file. To name it, the scan loads four system catalogs from a base
//! backup and replays their changes. The same changes show what a transaction did: a dropped table loses its row in
//! `pg_class`, and a truncated one gets a new file that no other relation has filled.
//!
//! Sources: `xlogrecord.h`, `heapam_xlog.h`, `xact.h`, `dbcommands_xlog.h` and the catalog headers of PostgreSQL, and
//! the WAL of real servers of each version.

mod accident;
mod backup;
mod catalog;
mod classify;
mod heap;
mod image;
mod mark;
mod record;
mod rows;
mod scan;
#[cfg(test)]
mod tests;

pub use accident::{Accident, Damage, DamageKind};
pub use backup::{BackupFiles, DatabaseFiles};
pub use mark::{Mark, MarkScan};
pub use scan::{AccidentScan, ScanEnd};
