//! Records that controllers write and that clients read. All but the job records and the plan of a
//! replacement are signed.

pub mod audit;
pub mod audit_copy;
pub mod catalog_copy;
pub mod drill_report;
pub mod job_records;
pub mod period_report;
pub mod replacement;
pub mod signed_file;
