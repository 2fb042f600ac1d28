//! The format of the write-ahead log (WAL): segments, pages, records and timeline histories.

pub(crate) mod body;
pub(crate) mod check;
pub(crate) mod file_name;
pub(crate) mod header;
pub(crate) mod history;
pub(crate) mod image;
pub(crate) mod minimal_wal;
pub(crate) mod pages;
pub(crate) mod records;
pub(crate) mod survey;
pub(crate) mod unfinished;
mod unlogged;
pub(crate) mod watch;
