//! Separates the failures of a PostgreSQL backup from those of the host that tests it.

use crate::restore::PostgresError;
use holdfast_core::{Fault, HasKind as _, Result, fault};
use holdfast_engine::test_restore::{
    findings::Findings,
    verdict::{self, shortened},
};
use holdfast_proto::v1::{JobResult, TestReport};
use holdfast_restore::RestoreError;

/// Messages in a fatal log line that blame the host: a lack of disk space, memory, processes or file descriptors, or a
/// bad disk.
const HOST_PROBLEMS: [&str; 13] = [
    "No space left on device",
    "Disk quota exceeded",
    "Read-only file system",
    "Input/output error",
    "Cannot allocate memory",
    "Resource temporarily unavailable",
    "Too many open files",
    "out of memory",
    "could not create shared memory segment",
    "could not map anonymous shared memory",
    // The WAL has records of an extension, and a scratch server does not load the extension's library.
    "resource manager with ID",
    LOCALE_MISSING,
    // This is usually the kernel's out-of-memory killer.
    "was terminated by signal 9",
];
/// The server's message for a database whose locale is not installed.
const LOCALE_MISSING: &str = "locale is incompatible with operating system";
/// The severities of log lines that can terminate a server. Other lines are ignored, because they may quote WAL
/// contents.
const FATAL_SEVERITIES: [&str; 3] = ["FATAL:  ", "PANIC:  ", "ERROR:  "];

/// Fails if the test has no verdict: it has no findings, but no table could be read, or a database could not be opened
/// because this host lacks its locale.
pub fn check_conclusive(report: &TestReport, findings: &Findings) -> Result<(), Fault> {
    let skipped_row_check = findings
        .checks
        .iter()
        .find(|check| check.name == "rows" && check.state == "not-run");
    match skipped_row_check {
        Some(check)
            if findings.count == 0 && (report.tables == 0 || check.detail.contains(LOCALE_MISSING)) =>
        {
            let text = format!(
                "not tested: the server recovered, but its data could not be read on this host; fix the host, or \
                 choose another with --agent: {}",
                shortened(&check.detail)
            );
            Err(fault::unsupported(text))
        }
        _ => Ok(()),
    }
}

/// Whether the end of a server's log shows that it exited because of a problem of this host.
fn is_host_fault(log_tail: &str) -> bool {
    log_tail.lines().any(|line| {
        let is_fatal = FATAL_SEVERITIES.iter().any(|severity| line.contains(severity))
            || line.contains("was terminated by");
        is_fatal && HOST_PROBLEMS.iter().any(|problem| line.contains(problem))
    })
}

/// The result for a snapshot that could not be restored, or whose server did not recover.
pub fn failed(report: TestReport, findings: Findings, reason: &RestoreError) -> JobResult {
    verdict::incomplete(report, findings, &describe_error(reason))
}

/// Describes an error for the controllers, which must not see the server's log. That log is deleted with the scratch
/// directory, so its last lines are written to the agent's log instead.
fn describe_error(error: &RestoreError) -> String {
    match error.downcast() {
        Some(error @ PostgresError::NotRecovered { said: log_tail, .. }) => {
            tracing::warn!(
                server_log = log_tail,
                "the test restore server exited before recovery finished"
            );
            format!(
                "{}; the agent's log on that host contains the end of the server log",
                error.without_log()
            )
        }
        _ => error.to_string(),
    }
}

/// Whether a failure is caused by the snapshot or its journal.
pub fn is_snapshot_fault(error: &RestoreError) -> bool {
    match error.downcast() {
        Some(PostgresError::NotRecovered { said: log_tail, .. }) => !is_host_fault(log_tail),
        Some(error) => matches!(
            error,
            PostgresError::Bad(_)
                | PostgresError::File { .. }
                | PostgresError::WalMissing { .. }
                | PostgresError::EndedEarly { .. }
                | PostgresError::BrokenWal(_)
                | PostgresError::SharedTimeline(_)
        ),
        None => verdict::is_snapshot_fault(error),
    }
}

/// The error for a server that could not be started because of a problem of this host.
pub fn not_tested(error: RestoreError) -> Fault {
    let Some(PostgresError::NotRecovered { .. }) = error.downcast() else {
        return Fault::new(error.kind(), error);
    };
    let text = format!(
        "not tested: this host could not run the server to completion, which does not indicate a problem with \
         the snapshot; fix the host, or choose another with --agent: {}",
        describe_error(&error)
    );
    Fault::new(error.kind(), text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_engine::test_restore::verdict::completed;

    #[test]
    fn data_unreadable_on_this_host_gets_no_verdict() {
        for (tables, reason, found, is_conclusive) in [
            (0, "cannot query the server", 0, false),
            (
                3,
                "shop: database locale is incompatible with operating system",
                0,
                false,
            ),
            (3, "one table needs $libdir/postgis", 0, true),
            (0, "cannot query the server", 1, true),
        ] {
            let mut findings = Findings::default();
            findings.not_run("rows", reason);
            findings.add_unlisted(found);
            let report = TestReport {
                tables,
                ..TestReport::default()
            };
            assert_eq!(
                check_conclusive(&report, &findings).is_ok(),
                is_conclusive,
                "{reason}"
            );
        }
        assert!(is_host_fault(
            "FATAL:  resource manager with ID 128 not registered"
        ));
    }

    #[test]
    fn only_snapshot_faults_count_against_the_snapshot() {
        let gap = PostgresError::WalMissing {
            missing: "000000010000000000000003".into(),
            reaches: None,
        };
        assert!(is_snapshot_fault(&gap.into()));
        assert!(is_snapshot_fault(&RestoreError::BadTree("x")));
        assert!(!is_snapshot_fault(
            &PostgresError::NoPrograms { major: 15 }.into()
        ));
        assert!(!is_snapshot_fault(&RestoreError::Interrupted));
        let full = RestoreError::Io {
            doing: "write",
            what: "x".into(),
            source: std::io::ErrorKind::StorageFull.into(),
        };
        assert!(!is_snapshot_fault(&full));
    }

    #[test]
    fn host_problems_are_not_blamed_on_the_snapshot() {
        let exit_error = |log_text: &str| -> RestoreError {
            let dir = "/scratch/data".into();
            let log_text = format!(
                "2026-12-17 22:00:00.000 UTC {log_text}\n2026-12-17 22:00:00.100 UTC LOG:  shutting down"
            );
            let log = "/scratch/data/log".into();
            PostgresError::NotRecovered {
                dir,
                log,
                said: log_text,
            }
            .into()
        };
        for log_text in [
            "FATAL:  could not write to file \"pg_wal/xlogtemp.42\": No space left on device",
            "PANIC:  could not write to file \"pg_wal/xlogtemp.42\": No space left on device",
            "FATAL:  could not map anonymous shared memory: Cannot allocate memory",
            "FATAL:  could not create shared memory segment: Invalid argument",
            "FATAL:  out of memory\nDETAIL:  Failed on request of size 100.",
            "LOG:  startup process (PID 42) was terminated by signal 9: Killed",
        ] {
            assert!(!is_snapshot_fault(&exit_error(log_text)), "{log_text}");
            let message = not_tested(exit_error(log_text)).to_string();
            assert!(
                message.contains("does not indicate a problem with the snapshot"),
                "{message}"
            );
            assert!(!message.contains("xlogtemp"), "{message}");
        }
        for log_text in [
            "PANIC:  could not locate a valid checkpoint record",
            "LOG:  startup process (PID 42) was terminated by signal 6: Aborted",
            // This only marks the end of the WAL.
            "LOG:  out of memory while trying to decode a record of length 1048576000",
        ] {
            assert!(is_snapshot_fault(&exit_error(log_text)), "{log_text}");
        }
    }

    #[test]
    fn long_errors_keep_their_end() {
        assert_eq!(shortened("short"), "short");
        let long = format!("{}the end", "ü".repeat(3000));
        let kept = shortened(&long);
        assert!(kept.ends_with("the end") && kept.chars().count() < 1000, "{kept}");
    }

    #[test]
    fn verdict_reflects_the_findings() {
        let verdict = |result: &JobResult| result.test.as_ref().unwrap().verdict.clone();
        let fine = completed(TestReport::default(), Findings::default());
        assert_eq!(
            (fine.state.as_str(), verdict(&fine).as_str()),
            ("succeeded", "ok")
        );
        let mut findings = Findings::default();
        findings.add("index", "why", "fix");
        let found = completed(TestReport::default(), findings);
        assert_eq!(
            (found.state.as_str(), verdict(&found).as_str()),
            ("succeeded", "findings")
        );
        assert_eq!(found.findings.len(), 1);
        let reason = RestoreError::BadTree("x");
        let failed = failed(TestReport::default(), Findings::default(), &reason);
        assert_eq!(
            (failed.state.as_str(), verdict(&failed).as_str()),
            ("failed", "failed")
        );
        assert_eq!(failed.test.unwrap().findings, 1);
    }
}
