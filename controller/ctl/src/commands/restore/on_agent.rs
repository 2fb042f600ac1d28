//! `restore --agent`: has an agent restore a snapshot on its own host. No key leaves this machine.

use super::{original, owners, postgres_report};
use crate::{
    cli::RestoreArgs,
    cluster::Cluster,
    commands::backup::job,
    output::{self, Format},
    rows::{ClusterReportRow, Finding, JobRow},
};
use holdfast_client::restore::{AgentRestore, Prepared};
use holdfast_core::{Code, Result, message};
use holdfast_proto::job_state;
use holdfast_restore::Snapshot;

/// Submits the restore and waits for it. `snapshot` is `None` if the user lacks its keys.
pub(super) async fn run(
    cluster: &Cluster,
    restore: &AgentRestore,
    prepared: &Prepared,
    snapshot: Option<&Snapshot>,
    args: &RestoreArgs,
) -> Result<()> {
    let format = args.output.output;
    let finished = job::follow_restore(cluster, restore.submit(cluster).await?)
        .await?
        .with_resolved(&prepared.resolved);
    if prepared.is_postgres {
        return finish(finished, format);
    }
    let has_succeeded = finished.state == job_state::SUCCEEDED;
    for finding in finished.findings.iter().filter(|finding| finding.is_plan()) {
        super::confirm::print_line(
            &format!("  {}", holdfast_restore::shown(finding.why.as_bytes())),
            format,
        );
    }
    crate::report::lines(&notes(&finished));
    let is_empty = has_no_files(&finished) && !args.files.dry_run;
    let findings = finished.findings.clone();
    if let Err(fault) = job::finish(finished, format) {
        return Err(original::advise(
            cluster,
            fault,
            &findings,
            (&prepared.resolved.source, snapshot),
            args,
        )
        .await);
    }
    if has_succeeded && is_empty {
        message!("{}", super::report::NO_FILES);
    } else if has_succeeded {
        message!(
            "{} {}@{} to {} on {}",
            if args.files.dry_run {
                "would restore"
            } else {
                "restored"
            },
            prepared.resolved.source,
            prepared.resolved.snapshot,
            args.dir().display(),
            restore.agent
        );
    }
    Ok(())
}

/// Whether a restore of files has restored none.
pub(super) fn has_no_files(job: &JobRow) -> bool {
    job.postgres.is_none() && [job.stats.files, job.stats.symlinks, job.stats.others] == [0; 3]
}

/// Prints the result of a PostgreSQL restore job, and returns the same outcome that a local restore would have.
pub(in super::super) fn finish(job: JobRow, format: Format) -> Result<()> {
    job::show(&job, format)?;
    let (Some(cluster), stats) = (&job.postgres, &job.stats) else {
        return job::outcome(&job);
    };
    if matches!(format, Format::Table | Format::Wide) {
        output::report(&format!(
            "restored {} to {} on {}\n",
            super::report::summary(stats.files, stats.bytes, stats.dirs, stats.symlinks, stats.others),
            cluster.dir,
            job.agent
        ));
    }
    let mut lines = Vec::new();
    let outcome = describe_cluster(&job, cluster, &mut lines);
    crate::report::lines(&lines);
    outcome
}

/// Adds the notes and warnings about a restored PostgreSQL cluster to `lines`, and returns the outcome.
pub(super) fn describe_cluster(
    job: &JobRow,
    cluster: &ClusterReportRow,
    lines: &mut Vec<String>,
) -> Result<()> {
    if !matches!(job.state.as_str(), job_state::SUCCEEDED | job_state::PARTIAL) {
        postgres_report::describe_preserved_wal(cluster, lines);
        return job::outcome(job);
    }
    if let (Some(error), 1..) = (&job.error, job.stats.unreadable) {
        lines.push(format!("FAILED {error}"));
    }
    lines.extend(notes(job));
    let outcome = postgres_report::describe(cluster, job.stats.unreadable, false, lines);
    if cluster
        .server
        .as_ref()
        .is_some_and(|server| server.state != "stopped")
    {
        lines.push(format!(
            "note: agent {} started the server, so no service manager monitors or restarts it; before relying on \
             it, promote it if it is a copy, stop it, and start it through its normal service",
            job.agent
        ));
    }
    outcome.and_then(|()| job::outcome(job))
}

/// Returns notes on the differences between the restored files and the snapshot.
pub(super) fn notes(job: &JobRow) -> Vec<String> {
    let (owners, others): (Vec<_>, Vec<_>) = job
        .findings
        .iter()
        .partition(|finding| finding.code() == Code::Owner);
    let mut lines = owners::notes(&owners.iter().map(|finding| &finding.why).collect::<Vec<_>>());
    let is_difference = |finding: &&Finding| {
        !finding.is_plan() && !matches!(finding.code(), Code::NotRestoreTarget | Code::NoSuchPath)
    };
    for Finding { why, fix, .. } in others.into_iter().filter(is_difference) {
        lines.push(format!("note: {why}"));
        if !fix.is_empty() {
            lines.push(format!("note: {fix}"));
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_proto::v1;

    fn outcome_of(
        state: &str,
        error_kind: &str,
        unreadable: u64,
        report: Option<v1::ClusterReport>,
    ) -> Result<()> {
        let job = v1::Job {
            id: vec![1; 16].into(),
            kind: "restore".into(),
            source: Some(v1::SourceRef {
                agent: "db1".into(),
                source: "main".into(),
            }),
            state: state.into(),
            error_kind: error_kind.into(),
            stats: Some(v1::RunStats {
                unreadable,
                ..v1::RunStats::default()
            }),
            cluster: report,
            ..v1::Job::default()
        };
        finish(JobRow::try_from(job).unwrap(), Format::Name)
    }

    #[test]
    fn exit_codes_match_a_local_restore() {
        let report = |complete, damaged_count| {
            Some(v1::ClusterReport {
                complete,
                damaged_count,
                ..v1::ClusterReport::default()
            })
        };
        assert!(outcome_of("succeeded", "", 0, report(true, 0)).is_ok());
        // Exit codes: 1 general failure, 3 partial, 11 conflict, 12 denied, 130 interrupted.
        for (state, kind, unreadable, report, exit_code) in [
            ("partial", "partial", 0, report(true, 4), 3),
            ("partial", "partial", 2, report(false, 0), 3),
            ("succeeded", "", 0, report(false, 0), 1),
            // The restore succeeded, but the server did not start.
            ("failed", "unavailable", 0, report(true, 0), 1),
            ("failed", "denied", 0, None, 12),
            ("failed", "conflict", 0, None, 11),
            ("interrupted", "interrupted", 0, None, 130),
        ] {
            let fault = outcome_of(state, kind, unreadable, report).unwrap_err();
            assert_eq!(fault.kind.exit_code(), exit_code, "{state} {kind}: {fault}");
        }
    }
}
