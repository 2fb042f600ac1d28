//! Signed records that controllers write and that clients verify.

pub mod audit;
pub mod catalog_copy;
pub mod drill_report;
pub mod signed_file;
