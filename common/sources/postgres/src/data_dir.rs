//! The files of a data directory, and their formats.

pub(crate) mod backup_label;
pub(crate) mod incremental_file;
pub(crate) mod layout;
pub(crate) mod page;
pub(crate) mod relation_file;
pub(crate) mod tablespace_map;
pub(crate) mod unlogged;
