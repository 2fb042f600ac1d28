//! Archiving and streaming of the write-ahead log.

mod archive;
mod durability;
mod outages;
mod recoverable;
mod reload;
mod reset;
mod spool;
mod streaming;
mod unfinished;
