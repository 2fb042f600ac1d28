//! The format of the write-ahead log (WAL): segments, pages, records and timeline histories.

mod check;
mod file_name;
mod header;
mod history;
mod minimal_wal;
mod pages;
mod records;
mod survey;
mod unfinished;
