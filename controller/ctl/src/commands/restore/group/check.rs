//! Checks a member's restore with a dry run, so that a group is refused before any of its members is written.

use super::member::{Member, replays_to_time};
use crate::{
    address::Address,
    cli::RestoreArgs,
    cluster::{Cluster, Control, bytes_of},
    commands::{
        backup::job,
        restore::{Method, by_kind, plan, report, request},
    },
};
use holdfast_client::restore::{RestoreLayout, Work, prepare_without_keys, with_spool_hint};
use holdfast_core::{
    ErrorKind, Fault, JobId, Name, Result, UnixMillis, VaultId,
    fault::{conflict, denied, not_found},
};
use holdfast_driver_postgres::restore::{Backup, find_recovery_path};
use holdfast_kind::snapshots::Content;
use holdfast_proto::v1;
use holdfast_restore::replay::RECOVERED_UNTIL;
use std::path::Path;

/// Checks the restore that `member` describes. Returns the time up to which a replay has every change, even if it accepts
/// a loss.
pub(super) async fn check(
    cluster: &Cluster,
    member: &Member,
    content: Content,
    args: &mut RestoreArgs,
    base_dir: &Path,
) -> Result<UnixMillis> {
    let address = member.configure(args, base_dir);
    // An agent has no dry run for a PostgreSQL cluster. That restore is planned, but not submitted.
    args.files.dry_run = content != Content::Postgres || args.agent.is_none();
    let request = request::from_args(address.clone(), args);
    if let Some(holdfast_client::restore::Prepared {
        work: Work::Agent(restore),
        ..
    }) = prepare_without_keys(cluster, &request).await?
    {
        require_dry_run(args)?;
        wait_for(cluster, restore.submit(cluster).await?).await?;
        return Ok(member.period.earliest);
    }
    let planned = plan(cluster, address.clone(), args).await?;
    if member.replay_to.is_some() && !replays_to_time(&planned) {
        let text = "its WAL or replication stream is no longer available";
        return Err(not_found(text));
    }
    let mut complete_until = planned.snapshot.root().clear.started_at;
    match (&planned.method, &args.agent) {
        (Method::Kind(restore), None) => {
            let report = restore.run(restore.options()).await?;
            report.verdict()?;
            complete_until = *report.counts.get(RECOVERED_UNTIL).unwrap_or(&complete_until);
        }
        (Method::Kind(restore), Some(agent)) => {
            require_dry_run(args)?;
            let job = by_kind::submit(cluster, agent, restore.agent_spec()?).await?;
            wait_for(cluster, job).await?;
        }
        (Method::Files(prepared), _) => {
            let with_hint = |failure| with_spool_hint(failure, prepared.open_tail.clone());
            match &prepared.work {
                Work::Local(restore) => {
                    let outcome = restore.run(restore.options()).await.map_err(with_hint)?;
                    if !member.accepts_loss {
                        report::outcome(&outcome.report.problems)?;
                    }
                }
                Work::Agent(restore) if args.files.dry_run => {
                    match wait_for(cluster, restore.submit(cluster).await?).await {
                        Err(failure) if failure.kind == ErrorKind::Partial && member.accepts_loss => {}
                        outcome => outcome?,
                    }
                }
                Work::Agent(restore) => {
                    check_vault(cluster, &restore.agent, planned.snapshot.root().clear.vault).await?;
                    let backup = Backup::find(&planned.snapshot).await?;
                    if let Some((recover_to, backup)) = planned.recover_to.as_ref().zip(backup) {
                        let path = find_recovery_path(recover_to, &backup).await;
                        path.map_err(Fault::from).map_err(with_hint)?;
                    }
                    cluster.notices.note(format!(
                        "only the WAL and the directory of {} were checked; agent {} checks the rest when that restore starts",
                        member.source, restore.agent
                    ));
                }
            }
        }
    }
    if !args.files.dry_run {
        Box::pin(check_directory(cluster, address, args)).await?;
    }
    Ok(complete_until)
}

/// Has the agent check the directory of a PostgreSQL cluster, with a dry run of the backup's files.
async fn check_directory(cluster: &Cluster, address: Address, args: &mut RestoreArgs) -> Result<()> {
    let given = (
        args.files.layout,
        args.target.at.take(),
        args.target.no_space_check,
        args.target.accept_loss,
    );
    (args.files.layout, args.files.dry_run, args.target.accept_loss) = (RestoreLayout::Files, true, false);
    // The files of an existing cluster are at other paths, so the space that they free is unknown.
    args.target.no_space_check |= args.files.in_place;
    let planned = plan(&cluster.for_request(), address, args).await;
    (
        args.files.layout,
        args.target.at,
        args.target.no_space_check,
        args.target.accept_loss,
    ) = given;
    args.files.dry_run = false;
    let Method::Files(prepared) = planned?.method else {
        return Ok(());
    };
    let Work::Agent(restore) = &prepared.work else {
        return Ok(());
    };
    match wait_for(cluster, restore.submit(cluster).await?).await {
        Err(failure) if failure.kind == ErrorKind::Partial && args.target.accept_loss => Ok(()),
        outcome => outcome,
    }
}

/// Prevents a job that would write. That is possible only if the source's kind has changed since the group's run.
fn require_dry_run(args: &RestoreArgs) -> Result<()> {
    if args.files.dry_run {
        return Ok(());
    }
    let text = "the chosen snapshot is not a PostgreSQL backup, unlike the one in the group's run";
    Err(conflict(text))
}

/// Fails unless the agent is in the vault, whose keys it needs.
async fn check_vault(cluster: &Cluster, name: &Name, vault: VaultId) -> Result<()> {
    let request = |after| v1::ListRequest { after, limit: 0 };
    let agents = cluster
        .list(Control::list_agents, request, |page| (page.agents, page.next))
        .await?;
    match agents.iter().find(|agent| agent.name == name.as_str()) {
        Some(agent) if agent.vault == bytes_of(vault.as_bytes()) => Ok(()),
        Some(agent)
            if agent
                .shared_keys
                .iter()
                .any(|keys| keys.vault == vault.as_bytes()[..]) =>
        {
            Ok(())
        }
        Some(_) => Err(denied(format!("agent {name} is not in the vault of this source"))),
        None => Err(not_found(format!("agent {name} does not exist"))),
    }
}

async fn wait_for(cluster: &Cluster, job: JobId) -> Result<()> {
    job::outcome(&job::follow(cluster, job).await?)
}
