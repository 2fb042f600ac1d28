//! The files of a data directory, and their formats.

mod backup_label;
mod layout;
mod page;
mod relation_file;
mod tablespace_map;
mod unlogged;
