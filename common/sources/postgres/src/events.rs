//! Finds likely accidents in WAL: dropped databases, tables and columns, truncations, and mass deletes and updates.
//! Groups related transactions into incidents.
//!
//! WAL identifies a table only by the number of its file. To name it, the scan loads six system catalogs from a base
//! backup and replays their changes. The same changes show what a transaction did: a dropped table loses its row in
//! `pg_class`, and a truncated one gets a new file that no other relation has filled.
//!
//! Sources: `xlogrecord.h`, `heapam_xlog.h`, `xact.h`, `dbcommands_xlog.h`, `message.h` and the catalog headers of PostgreSQL, and
//! the WAL of real servers of each version.

mod accident;
mod backup;
mod blocks;
mod burst;
mod catalog;
mod classify;
mod columns;
mod commit;
mod group;
mod heap;
mod incident;
mod last_batch;
mod later;
mod lineage;
mod logical;
mod mark;
mod nearby;
mod refills;
mod rows;
mod scan;
mod selection;
mod steps;
#[cfg(test)]
mod tests;
mod tracker;
mod versions;

pub use accident::{Accident, Damage, DamageKind, Summary};
pub use backup::{BackupFiles, DatabaseFiles};
pub use incident::{Incident, Step, Unresolved};
pub use last_batch::LastBatch;
pub use later::LaterWork;
pub use lineage::Fate;
pub use logical::{LogicalScan, LogicalTable, LogicalTransaction, place_of_key};
pub use mark::MarkScan;
pub use nearby::{LeftOut, Stamp};
pub use scan::{AccidentScan, ScanEnd};
pub use selection::{Edge, Selection};
pub use tracker::Selected;
pub use versions::Versions;
