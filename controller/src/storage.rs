//! The objects in the stores: ingest, garbage collection, verification, replicas and catalog backups.

pub mod catalog_backup;
pub mod closure;
pub mod gc;
pub mod ingest;
mod key_epoch;
pub mod links;
pub mod maintenance;
mod objects;
pub mod replicas;
mod root_damage;
pub mod store_maintenance;
pub mod verify;
