//! `restore --agent`: onto an agent's host, by its agent. No key leaves this machine.

use super::{
    beside_tail, by_kind, check_files_args, confirm::Origin, is_whole, owners, postgres, recovery, told,
};
use crate::{
    address::Address,
    cli::{Action, RestoreArgs},
    cluster::{Cluster, bytes_of, job_id, request_id, retry},
    commands::{data::Opener, job, verify::test_restore},
    error::{Result, fault, invalid},
    output::{self, Format},
    rows::{Finding, JobRow},
};
use holdfast_core::{ErrorKind, Name, message};
use holdfast_proto::v1;
use std::ffi::OsStr;

/// Has it done, and waits for it.
pub(super) async fn run(
    cluster: &Cluster,
    address: &Address,
    args: &RestoreArgs,
    agent: &Name,
) -> Result<()> {
    refuse_local(args)?;
    if is_whole(args) {
        let chosen = recovery::choose(cluster, address, true, false, &args.target).await?;
        if let Some(restore) = by_kind::Request::from(args)
            .prepare_with_recovery(&chosen.snapshot, None)
            .await?
        {
            return restore.run_on_agent(cluster, agent).await;
        }
        if let Some(backup) =
            postgres::backup_in(&chosen.snapshot, &args.files.paths, args.files.layout).await?
        {
            check_files_args(&args.files, true)?;
            if args.files.dry_run {
                return Err(fault(
                    ErrorKind::Unsupported,
                    "--dry-run for a PostgreSQL cluster is supported only for restores to this machine",
                )
                .with_hint("omit --agent to see what would be restored"));
            }
            Origin::of(&chosen.snapshot, agent.to_string()).print(args.output.output);
            postgres::tell_partial(&chosen.snapshot, &backup);
            let spec = cluster_spec(args, &chosen)?;
            let done = whole(cluster, spec, agent, args.output.output).await;
            return done.map_err(|fault| beside_tail(fault, chosen.open_tail));
        }
    }
    super::redis::reject_options(&args.redis)?;
    files(cluster, address, args, agent).await
}

/// Refuses what works for restores to this machine only.
fn refuse_local(args: &RestoreArgs) -> Result<()> {
    let only_here = |option: &str, hint: &str| {
        let text = format!("{option} is supported only for restores to this machine");
        Err(fault(ErrorKind::Unsupported, text).with_hint(hint))
    };
    if args.delete {
        return only_here("--delete", "omit --delete, or run holdfastctl on that host");
    }
    // Agents do not take commands, settings or other servers from anybody who can ask them for a restore.
    if args.target.standby {
        return only_here(
            "--standby",
            "run holdfastctl on that host, or restore with --action pause and configure the standby there",
        );
    }
    if args.target.server_options.is_some() {
        return only_here(
            "--server-options",
            "the server starts with the backed-up settings; to use other settings, omit --start and start the \
             server on that host",
        );
    }
    if args.to.as_ref().is_some_and(|to| !to.is_absolute()) {
        return Err(invalid(format!(
            "{} is not an absolute path, which --agent requires",
            args.dir().display()
        )));
    }
    Ok(())
}

fn text(path: &OsStr) -> Result<String> {
    path.to_str().map(str::to_owned).ok_or_else(|| {
        invalid(format!(
            "{} is not valid UTF-8, which --agent requires",
            path.display()
        ))
        .with_hint("restore its parent directory instead")
    })
}

fn cluster_spec(args: &RestoreArgs, chosen: &recovery::Chosen) -> Result<v1::ClusterRestoreSpec> {
    if args.files.numeric_owner {
        return Err(invalid(
            "an agent always assigns a PostgreSQL cluster to the local account with the original owner's name",
        )
        .with_hint("omit --numeric-owner, or add --layout files"));
    }
    let snapshot = chosen.snapshot.root().clear.snapshot;
    let recover_to = chosen.recover_to.as_ref();
    Ok(v1::ClusterRestoreSpec {
        snapshot: bytes_of(snapshot.as_bytes()),
        target: text(args.dir().as_os_str())?,
        in_place: args.files.in_place,
        tablespaces: args
            .files
            .tablespaces
            .iter()
            .map(|to| text(to))
            .collect::<Result<_>>()?,
        recovery: recover_to.map(|to| test_restore::wire(&to.recovery)),
        exclusive: args.target.exclusive,
        action: match args.target.action {
            Action::Promote => "promote",
            Action::Pause => "pause",
            Action::Shutdown => "shutdown",
        }
        .into(),
        accept_loss: args.target.accept_loss,
        no_space_check: args.target.no_space_check,
        start: args.target.start,
    })
}

/// A whole PostgreSQL backup.
async fn whole(cluster: &Cluster, spec: v1::ClusterRestoreSpec, agent: &Name, format: Format) -> Result<()> {
    let request = v1::RunClusterRestoreRequest {
        request_id: request_id(),
        agent: agent.to_string(),
        restore: Some(spec),
    };
    let answer = retry(|| {
        let (mut control, request) = (cluster.control(), request.clone());
        async move { control.run_cluster_restore(request).await }
    })
    .await?
    .into_inner();
    finish(job::follow(cluster, job_id(&answer.job)?).await?, format)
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

/// Files, as they are.
async fn files(cluster: &Cluster, address: &Address, args: &RestoreArgs, agent: &Name) -> Result<()> {
    if args.target.start || !args.files.tablespaces.is_empty() || recovery::aims(&args.target)? {
        return Err(invalid(
            "--start, --tablespace and recovery targets apply only to complete PostgreSQL backups",
        )
        .with_hint("omit them, or omit --path and --layout files"));
    }
    let row = cluster.resolve(address).await?;
    // Only its root says whose it is.
    let snapshot = Opener::new(cluster).await?.open(&row).await?;
    let (asked, format) = (&args.files, args.output.output);
    check_files_args(asked, false)?;
    Origin::of(&snapshot, agent.to_string()).print(format);
    let options = v1::RestoreOptions {
        dry_run: asked.dry_run,
        keep_newer: asked.keep_newer,
        only_missing: asked.only_missing,
        overwrite: asked.overwrite,
        no_space_check: args.target.no_space_check,
        strip_prefix: text(asked.strip_prefix.clone().unwrap_or_default().as_os_str())?,
    };
    let has_options = options != v1::RestoreOptions::default();
    let spec = v1::RestoreSpec {
        snapshot: bytes_of(row.id.as_bytes()),
        target: text(args.dir().as_os_str())?,
        paths: args
            .files
            .paths
            .iter()
            .map(|path| text(path))
            .collect::<Result<_>>()?,
        in_place: args.files.in_place,
        numeric_owner: args.files.numeric_owner,
        options: has_options.then_some(options),
    };
    let request = v1::RunRestoreRequest {
        request_id: request_id(),
        agent: agent.to_string(),
        restore: (!has_options).then(|| spec.clone()),
        restore_with_options: has_options.then_some(spec),
        source_restore: None,
    };
    let answer = retry(|| {
        let (mut control, request) = (cluster.control(), request.clone());
        async move { control.run_restore(request).await }
    })
    .await?
    .into_inner();
    let ended = job::follow(cluster, job_id(&answer.job)?).await?;
    let done = ended.state == "succeeded";
    for finding in ended.findings.iter().filter(|finding| finding.what == "plan") {
        super::confirm::print_line(
            &format!("  {}", holdfast_restore::shown(finding.why.as_bytes())),
            format,
        );
    }
    tell(&ended);
    job::finish(ended, args.output.output)?;
    if done {
        message!(
            "{} {}@{} to {} on {agent}",
            if asked.dry_run {
                "would restore"
            } else {
                "restored"
            },
            row.source,
            row.id,
            args.dir().display()
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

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
