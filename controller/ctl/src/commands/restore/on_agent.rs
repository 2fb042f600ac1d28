//! `restore --agent`: onto an agent's host, by its agent. No key leaves this machine.

use super::{owners, told};
use crate::{
    cli::RestoreArgs,
    cluster::Cluster,
    commands::job,
    error::Result,
    output::{self, Format},
    rows::{Finding, JobRow},
};
use holdfast_client::restore::{AgentRestore, RestorePlan};
use holdfast_core::message;

/// Submits the restore and waits for it.
pub(super) async fn run(
    cluster: &Cluster,
    restore: &AgentRestore,
    plan: &RestorePlan,
    args: &RestoreArgs,
) -> Result<()> {
    let format = args.output.output;
    let ended = job::follow(cluster, restore.submit(cluster).await?).await?;
    if plan.is_postgres {
        return finish(ended, format);
    }
    let done = ended.state == "succeeded";
    for finding in ended.findings.iter().filter(|finding| finding.what == "plan") {
        super::confirm::print_line(
            &format!("  {}", holdfast_restore::shown(finding.why.as_bytes())),
            format,
        );
    }
    tell(&ended);
    job::finish(ended, format)?;
    if done {
        message!(
            "{} {}@{} to {} on {}",
            if args.files.dry_run {
                "would restore"
            } else {
                "restored"
            },
            plan.source,
            plan.snapshot,
            args.dir().display(),
            restore.agent
        );
    }
    Ok(())
}

/// Shows what became of a PostgreSQL cluster, and turns that into the command's outcome: the one that a restore to this machine has.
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
    if !matches!(job.state.as_str(), "succeeded" | "partial") {
        told::tell_kept(cluster);
        return job::outcome(&job);
    }
    if let (Some(why), 1..) = (&job.error, stats.unreadable) {
        message!("FAILED {why}");
    }
    tell(&job);
    let outcome = told::finish(cluster, stats.unreadable, false);
    if cluster
        .server
        .as_ref()
        .is_some_and(|server| server.state != "stopped")
    {
        message!(
            "note: agent {} started the server, so no service manager monitors or restarts it; before relying on \
             it, stop it and start it through its normal service",
            job.agent
        );
    }
    outcome
}

/// Says what came back otherwise than it was.
fn tell(job: &JobRow) {
    let (owners, others): (Vec<_>, Vec<_>) = job.findings.iter().partition(|finding| finding.what == "owner");
    owners::tell(&owners.iter().map(|finding| &finding.why).collect::<Vec<_>>());
    for Finding { why, fix, .. } in others.into_iter().filter(|finding| finding.what != "plan") {
        message!("note: {why}");
        message!("note: {fix}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_proto::v1;

    fn ended(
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
    fn exit_codes_are_those_of_a_restore_to_this_machine() {
        let report = |complete, damaged_count| {
            Some(v1::ClusterReport {
                complete,
                damaged_count,
                ..v1::ClusterReport::default()
            })
        };
        assert!(ended("succeeded", "", 0, report(true, 0)).is_ok());
        for (state, kind, unreadable, report, code) in [
            ("partial", "partial", 0, report(true, 4), 3),
            ("partial", "partial", 2, report(false, 0), 3),
            ("succeeded", "", 0, report(false, 0), 1),
            // Restored, and the server did not come up.
            ("failed", "unavailable", 0, report(true, 0), 1),
            ("failed", "denied", 0, None, 12),
            ("failed", "conflict", 0, None, 11),
            ("interrupted", "interrupted", 0, None, 130),
        ] {
            let fault = ended(state, kind, unreadable, report).unwrap_err();
            assert_eq!(fault.kind.exit_code(), code, "{state} {kind}: {fault}");
        }
    }
}
