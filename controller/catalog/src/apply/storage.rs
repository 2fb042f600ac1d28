//! Commands for stores and their objects: garbage collection, damage, replicas, imports and keys.

mod damage;
mod gc;
mod reimport;
mod replicas;
mod rotation;
mod takeover;
