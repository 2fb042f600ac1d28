//! Tests on real packs in real stores.

mod comparing;
mod damage;
mod deletion;
mod finding;
mod hostile;
mod hostile_generated;
mod in_place;
mod metadata;
mod owners;
mod patterns;
mod place;
mod planning;
mod postgres;
mod privileges;
mod reading;
mod recovery;
mod streams;

mod wire;
