//! Backups and restores of file sources.

mod atomic_replacement;
mod growth;
pub(crate) mod live_data;
mod long_listing;
mod metadata;
mod mount;
#[cfg(debug_assertions)]
mod on_change;
mod replaced;
mod restore_in_place;
mod round_trip;
mod secrets;
mod target_confinement;
