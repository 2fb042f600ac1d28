//! Maps the sentences in stored snapshots, jobs and runs to codes. No other code searches Holdfast's messages.
//!
//! Snapshots and runs have no field for a code, so their writers use the constants below. Those are part of the stored
//! formats, and must not change.

use holdfast_core::Code;

/// Starts the problem of a snapshot that has no consistent copy of a database.
pub const UNUSABLE_DATABASE: &str = "this SQLite database may be corrupt or outdated in the snapshot";
/// Starts the reason for the omitted target of a link.
pub const LINK_TARGET: &str = "reached through the symbolic link";
/// Ends the problem of a root that has lost most of its files.
pub const LOST_FILES: &str = "now; check that its disk is mounted";
/// Starts a run's finding about a suspect backup.
pub const SUSPICION: &str = "suspect backup: ";
/// Occurs in a run's finding about something that a drill could not test.
pub const NOT_TESTED: &str = "not tested";

/// Starts the reason of a gap in a snapshot's `left_out`. The cause, a colon and the text follow.
pub const GAP: &str = "gap ";
/// Starts a run's finding about restored data that has a gap, or is not the newest.
pub const INCOMPLETE: &str = "incomplete backup: ";
/// Maximum number of characters with which the summary of a test restore describes damage.
pub const DAMAGE_LEN_MAX: usize = 600;

/// Why a snapshot lists a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PathProblem {
    UnusableDatabase,
    LinkTarget,
    LostFiles,
    Gap,
    Other,
}

impl PathProblem {
    pub fn of(reason: &str) -> Self {
        if reason.starts_with(UNUSABLE_DATABASE) {
            Self::UnusableDatabase
        } else if reason.starts_with(GAP) {
            Self::Gap
        } else if reason.contains(LINK_TARGET) {
            Self::LinkTarget
        } else if reason.ends_with(LOST_FILES) {
            Self::LostFiles
        } else {
            Self::Other
        }
    }
}

/// Whether a finding of a run or a drill report is about a suspect backup.
pub fn is_suspicion(finding: &str) -> bool {
    finding.contains(SUSPICION)
}

/// Whether a finding of a run is about restored data that has a gap, or is not the newest.
pub fn is_incomplete(finding: &str) -> bool {
    finding.starts_with(INCOMPLETE)
}

/// The name of the cause and the text, if the reason in a snapshot's `left_out` is that of a gap.
pub fn gap_of(reason: &str) -> Option<(&str, &str)> {
    reason.strip_prefix(GAP)?.split_once(": ")
}

/// The path and the text of each finding in the `damage` of a test restore; `None` if other data may be damaged too.
pub fn damaged_paths(damage: &str) -> Option<Vec<(&str, &str)>> {
    if damage.chars().count() >= DAMAGE_LEN_MAX {
        return None;
    }
    let findings = damage.split("; ").map(|finding| {
        let (subject, _) = finding.split_once(": ")?;
        subject.starts_with('/').then_some((subject, finding))
    });
    findings.collect()
}

/// Whether a finding of a run is about something that a drill could not test.
pub fn is_untested(finding: &str) -> bool {
    finding.contains(NOT_TESTED)
}

/// Whether a finding of a run says that a host has not allowed a restore.
pub fn lacks_consent(finding: &str) -> bool {
    finding.contains("allow-recovery") || finding.contains("restore_targets")
}

/// Whether the catalog refused a command because backups are running.
pub fn waits_for_backups(refusal: &str) -> bool {
    refusal.ends_with("try again when no backup is running")
}

/// Whether something that the test of a store could not examine is its lifecycle rules.
pub fn is_about_lifecycle(untested: &str) -> bool {
    untested.starts_with("lifecycle ")
}

/// Whether a finding about nested stores is that of the outer one.
pub fn names_inner_store(finding: &str) -> bool {
    finding.starts_with("it contains ")
}

/// Why a backup failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BackupFailure<'e> {
    RootMissing {
        path: &'e str,
    },
    RootUnreadable {
        path: &'e str,
    },
    /// The reason for which the source's PostgreSQL server cannot be reached.
    DatabaseUnreachable(&'e str),
    ConnectionRefused,
    NotConfigured,
    Other,
}

impl<'e> BackupFailure<'e> {
    /// `cause` is the job's `error` without advice and error numbers.
    pub fn of(error: &'e str, cause: &str) -> Self {
        let root = |reason: &str| {
            let (path, rest) = error.strip_prefix("open root ")?.split_once(reason)?;
            // The agent has its own advice for a root that looks like a pattern.
            (!rest.contains("not patterns")).then_some(path)
        };
        if let Some(path) = root(": No such file or directory (os error 2)") {
            Self::RootMissing { path }
        } else if let Some(path) = root(": Permission denied (os error 13)") {
            Self::RootUnreadable { path }
        } else if let Some(reason) =
            error.strip_prefix("connect to the PostgreSQL server: error connecting to server: ")
        {
            Self::DatabaseUnreachable(reason)
        } else if cause.starts_with("agent.toml has no ") || cause.ends_with(" is not allowed on this host") {
            Self::NotConfigured
        } else if cause.starts_with("cannot connect to ") && cause.ends_with(": Connection refused") {
            Self::ConnectionRefused
        } else {
            Self::Other
        }
    }
}

/// Whether a restore in the history of version 0.4.0 or earlier was an undo.
pub fn is_undo(target: &str, options: &str) -> bool {
    target.starts_with("undo ") || options.starts_with(r#"{"undo_until":"#)
}

/// The code of a finding that was stored or reported without one.
pub fn finding_code(what: &str, why: &str, fix: &str) -> Code {
    match what {
        "plan" if why.starts_with("the target refused") => Code::MetadataRefused,
        "note" if why.starts_with("would ") => Code::PlannedChange,
        "note" if why.starts_with("in a trial start, ") => Code::TrialWarning,
        "cluster" if why.starts_with("the restored server is configured for production") => Code::Production,
        "extra" => Code::ExtraPaths,
        "WAL" => Code::LaterWal,
        "result" | "note" | "warning" | "anomaly" | "plan" | "owner" | "privileges" | "recovery-point"
        | "undo-report" | "undo-counts" | "undo-restored" | "undo-recreated" => {
            Code::from_name(what).unwrap_or(Code::Problem)
        }
        _ if why.starts_with(STEP_OBSTACLE) => Code::StepObstacle,
        _ if what.starts_with(STEP_WARNING) => Code::StepWarning,
        _ if why.starts_with("it is not valid") || why.starts_with("it was never validated") => Code::Schema,
        _ if fix.contains("`scratch`") => Code::TestHost,
        _ => Code::Problem,
    }
}

/// Precedes the step's name in a finding that does not block a plan.
pub const STEP_WARNING: &str = "warning: ";
/// Starts the text of a [`Code::StepObstacle`].
pub const STEP_OBSTACLE: &str = "the step would fail now: ";

/// The name of the step that a finding of a plan's check is about.
pub fn step_of(what: &str) -> &str {
    what.strip_prefix(STEP_WARNING).unwrap_or(what)
}

/// The problem and the remedy in the text of a [`Code::StepObstacle`].
pub fn obstacle_of(why: &str) -> (&str, &str) {
    split_remedy(why.strip_prefix(STEP_OBSTACLE).unwrap_or(why))
}

/// Splits the error of a job, which is stored as `problem; remedy`.
pub fn split_remedy(error: &str) -> (&str, &str) {
    error.split_once("; ").unwrap_or((error, ""))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The sentences are those of version 0.4.0.
    #[test]
    fn released_sentences_have_their_codes() {
        for (what, why, fix, code) in [
            ("result", "restored 3 keys", "", Code::Result),
            ("note", "would create 2 objects", "", Code::PlannedChange),
            (
                "note",
                "in a trial start, the server was not run",
                "",
                Code::TrialWarning,
            ),
            (
                "plan",
                "the target refused to set the mode or time of 1 path",
                "",
                Code::MetadataRefused,
            ),
            ("plan", "new: 3 files", "", Code::Plan),
            (
                "cluster",
                "the restored server is configured for production: its jobs run",
                "",
                Code::Production,
            ),
            ("cluster", "replication slots are not restored", "", Code::Problem),
            ("undo-report", "{}", "", Code::UndoReport),
            (
                "warning: db",
                "the step would fail now: /srv is not empty; empty it",
                "",
                Code::StepObstacle,
            ),
            ("warning: db", "port 5432 is in use", "", Code::StepWarning),
            (
                "index i (shop)",
                "it is not valid, so queries on t do not use it",
                "",
                Code::Schema,
            ),
            (
                "constraint c of t (shop)",
                "it was never validated: older rows may violate it",
                "",
                Code::Schema,
            ),
            (
                "/a",
                "it differs",
                "check the disk and the file system of `scratch` in agent.toml",
                Code::TestHost,
            ),
            ("schema", "it is missing", "", Code::Problem),
        ] {
            assert_eq!(finding_code(what, why, fix), code, "{why}");
        }
        for (reason, problem) in [
            (
                "it had 40 files at the last backup and has 2 now; check that its disk is mounted",
                PathProblem::LostFiles,
            ),
            (
                "it contains no files; check that its disk is mounted",
                PathProblem::Other,
            ),
            (
                "reached through the symbolic link /etc/app",
                PathProblem::LinkTarget,
            ),
            (
                "this SQLite database may be corrupt or outdated in the snapshot, because no consistent copy could be made",
                PathProblem::UnusableDatabase,
            ),
        ] {
            assert_eq!(PathProblem::of(reason), problem, "{reason}");
        }
        assert!(
            is_undo(r#"undo {"events":[]}"#, r#"{"list":false}"#)
                && is_undo("/srv", r#"{"undo_until":"01"}"#)
        );
        assert!(!is_undo("/srv/undo ", "{}"));
    }
}
