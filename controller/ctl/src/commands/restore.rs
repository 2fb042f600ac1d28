//! `restore`: to this machine with the admin's keys, or on an agent's host by its agent.

mod archive;
pub(super) mod by_kind;
mod command;
mod confirm;
mod dump;
mod git;
pub(super) mod on_agent;
mod owners;
mod postgres;
pub(super) mod recovery;
mod redis;
mod report;
mod told;

use super::data::Opener;
use crate::{
    address::{Address, At, parse_at},
    cli::{FilesArgs, RestoreArgs, RestoreLayout},
    cluster::Cluster,
    error::{Result, invalid, io, lift},
    output::Format,
    progress::Ticker,
};
use confirm::Origin;
use holdfast_core::ErrorKind;
use holdfast_net::Fault;
use holdfast_restore::{
    Layout, Owners, Progress, RestoreOptions, Snapshot,
    plan::IfExists,
    postgres::{Backup, RecoverTo, Until},
    restore,
};
use report::{Removals, finish};
use std::{
    os::unix::ffi::OsStrExt as _,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

/// What to restore to this machine.
pub(super) struct Plan<'a> {
    pub(super) to: &'a Path,
    pub(super) delete: bool,
    /// What the source excludes today.
    pub(super) excludes: Vec<String>,
    pub(super) files: &'a FilesArgs,
    pub(super) recover_to: Option<RecoverTo>,
    /// Recover without WAL that the cluster which is replaced may have alone.
    pub(super) accept_loss: bool,
    /// Refuse a cluster for which there seems to be no room.
    pub(super) checks_space: bool,
    /// Start the server, with these options.
    pub(super) start: Option<Option<&'a str>>,
}

pub(super) async fn run(cluster: &Cluster, mut address: Address, mut args: RestoreArgs) -> Result<()> {
    if let Some(at) = &args.target.at
        && (!is_whole(&args) || is_of_files(cluster, &address).await?)
    {
        if address.at != At::Latest {
            return Err(
                invalid("--at cannot be combined with SOURCE@SNAPSHOT or SOURCE@TIME")
                    .with_hint("specify only one of them"),
            );
        }
        address.at = parse_at(at)?;
        args.target.at = None;
    }
    let (address, args) = (&address, &args);
    if let Some(agent) = &args.agent {
        return on_agent::run(cluster, address, args, agent).await;
    }
    let recovery::Chosen {
        snapshot,
        recover_to,
        open_tail,
    } = recovery::choose(cluster, address, is_whole(args), args.delete, &args.target).await?;
    let request = by_kind::Request::from(args);
    if let Some(restore) = request
        .prepare_with_recovery(&snapshot, recover_to.as_ref())
        .await?
    {
        return restore.run_locally().await;
    }
    let plan = Plan {
        to: args.dir(),
        delete: args.delete,
        excludes: if args.delete {
            cluster.excludes(&address.source).await?.unwrap_or_default()
        } else {
            Vec::new()
        },
        files: &args.files,
        recover_to,
        accept_loss: args.target.accept_loss,
        checks_space: !args.target.no_space_check,
        start: args.target.start.then_some(args.target.server_options.as_deref()),
    };
    let restored = here(&snapshot, &plan, args.output.output).await;
    restored.map_err(|fault| beside_tail(fault, open_tail))
}

/// Whether a source is one of files. Of one that was deleted only its snapshots tell.
async fn is_of_files(cluster: &Cluster, address: &Address) -> Result<bool> {
    if cluster.has_files(&address.source).await? {
        return Ok(true);
    }
    let Some(newest) = cluster.newest_snapshots(Some(&address.source), 1).await?.pop() else {
        return Ok(false);
    };
    // What is wrong with the newest one keeps nobody from an older one.
    let Ok(snapshot) = Opener::new(cluster).await?.open(&newest).await else {
        return Ok(false);
    };
    Ok(matches!(Backup::find(&snapshot).await, Ok(None)))
}

/// Refuses options that make no sense as they are given.
fn check_files_args(asked: &FilesArgs, is_cluster: bool) -> Result<()> {
    if is_cluster && (asked.keep_newer || asked.only_missing || asked.strip_prefix.is_some()) {
        return Err(invalid(
            "--keep-newer, --only-missing and --strip-prefix apply only to files; a PostgreSQL cluster is \
             restored in full",
        )
        .with_hint("omit them, or add --layout files"));
    }
    if asked
        .strip_prefix
        .as_ref()
        .is_some_and(|prefix| !prefix.is_absolute())
    {
        return Err(
            invalid("--strip-prefix requires an absolute path within the snapshot")
                .with_hint("list the paths with holdfastctl ls SOURCE"),
        );
    }
    Ok(())
}

/// Whether everything is wanted, in the form that is best for it.
fn is_whole(args: &RestoreArgs) -> bool {
    args.files.paths.is_empty() && args.files.layout == RestoreLayout::Auto
}

/// An error, where WAL may wait that is not archived yet: what was not found may be there.
fn beside_tail(fault: Fault, open_tail: Option<String>) -> Fault {
    match open_tail {
        Some(tail) if fault.kind == ErrorKind::NotFound => {
            let hint = format!(
                "start the agent that may hold the WAL ({tail}), and try again after it has uploaded its spool"
            );
            fault.with_hint(hint)
        }
        _ => fault,
    }
}

/// Restores an opened snapshot to this machine.
pub(super) async fn here(snapshot: &Snapshot, plan: &Plan<'_>, format: Format) -> Result<()> {
    let target = std::path::absolute(plan.to).map_err(io(format!("resolve {}", plan.to.display())))?;
    let backup = postgres::backup_in(snapshot, &plan.files.paths, plan.files.layout).await?;
    if backup.is_none() && plan.start.is_some() {
        return Err(invalid(
            "--start applies only to complete PostgreSQL backups and Redis snapshots",
        ));
    }
    if backup.is_none() && !plan.files.tablespaces.is_empty() {
        return Err(
            invalid("--tablespace applies only to complete PostgreSQL backups")
                .with_hint("omit --path and --layout files, or omit --tablespace"),
        );
    }
    check_files_args(plan.files, backup.is_some())?;
    let origin = Origin::of(snapshot, confirm::this_host());
    origin.print(format);
    let (on_plan, mut planned) = confirm::channel();
    let removals = Removals::default();
    let (progress, cancel) = (Arc::new(Progress::default()), Arc::new(AtomicBool::new(false)));
    let options = RestoreOptions {
        paths: plan
            .files
            .paths
            .iter()
            .map(|path| path.as_bytes().to_vec())
            .collect(),
        except: Vec::new(),
        layout: plan.files.strip_prefix.as_ref().map_or(Layout::Paths, |prefix| {
            Layout::Below(prefix.as_os_str().as_bytes().to_vec())
        }),
        if_exists: IfExists::of(plan.files.keep_newer, plan.files.only_missing),
        overwrite: plan.files.overwrite,
        no_space_check: !plan.checks_space,
        on_plan,
        in_place: plan.files.in_place,
        delete: plan.delete,
        excludes: plan.excludes.clone(),
        on_removal: removals.listener(format),
        owners: if plan.files.numeric_owner {
            Owners::ByNumber
        } else {
            Owners::ByName
        },
        unprivileged: false,
        allowed: None,
        dry_run: plan.files.dry_run,
        workers: None,
        progress: Arc::clone(&progress),
        cancel: Arc::clone(&cancel),
    };
    let mut ticker = Ticker::start(
        if backup.is_some() { "restore" } else { "plan" },
        Arc::clone(&progress),
    );
    let restoring = async {
        match &backup {
            Some(backup) => postgres::restore(snapshot, backup, plan, &target, options).await,
            None => restore(snapshot, &target, options)
                .await
                .map(|report| (report, None))
                .map_err(lift),
        }
    };
    tokio::pin!(restoring);
    let outcome = loop {
        tokio::select! {
            outcome = &mut restoring => break outcome,
            Some((planned, answer)) = planned.recv() => {
                ticker.stop().await;
                let _ = answer.send(confirm::approve(&planned, &origin, plan.files, format).await);
                ticker = Ticker::start("restore", Arc::clone(&progress));
            }
            // Workers finish what they hold; files are whole, or not there, or go on with the next --in-place.
            _ = tokio::signal::ctrl_c() => cancel.store(true, Ordering::Relaxed),
        }
    };
    ticker.stop().await;
    let (report, mut cluster) = outcome?;
    if let (Some(options), Some(cluster), Some(backup)) = (plan.start, &mut cluster, &backup) {
        let until = plan.recover_to.as_ref().map_or(Until::Ready, RecoverTo::until);
        postgres::start(cluster, backup, &target, options, until).await?;
    }
    finish(
        report,
        origin,
        &target,
        plan.files.dry_run,
        removals.take(),
        cluster,
        format,
    )
}
