//! Tests of this crate that use real packs and stores.

mod comparing;
mod damage;
mod deletion;
mod files;
mod finding;
mod hostile;
mod hostile_generated;
mod in_place;
mod metadata;
mod offline;
mod owners;
mod patterns;
mod planning;
mod privileges;
mod read_ahead;
mod reading;
mod round_trips;
mod segments;
mod side_files;
mod streams;
mod walking;

mod wire;
