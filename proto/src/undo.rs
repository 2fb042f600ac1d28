//! How the job of `RunUndo` is expressed as a `SourceRestoreSpec`.

/// The start of the job's `target`. The request's options follow, so that approvals and the audit log show them.
pub const TARGET_PREFIX: &str = "undo ";
/// The label of the finding whose `why` is the report.
pub const REPORT_FINDING: &str = "undo-report";
/// Maximum size of the report, in bytes.
pub const REPORT_MAX: usize = 32 << 10;
