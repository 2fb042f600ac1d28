//! Secondary stores, damage, garbage collection, and restores from a store alone.

mod damaged_packs;
mod flipped_bits;
mod garbage_collection;
#[cfg(debug_assertions)]
mod lost_data;
mod offline_restore;
mod offline_selection;
pub(super) mod primary_bucket;
#[cfg(debug_assertions)]
mod replicas;
pub(super) mod takeover;
