//! `restore`: restores a snapshot to this machine with the administrator's keys, or to another host through its agent.

mod before;
pub(crate) mod by_kind;
mod confirm;
pub(crate) mod description;
pub(crate) mod group;
pub(crate) mod in_place;
pub(super) mod older;
pub(super) mod on_agent;
pub(crate) mod original;
mod owners;
mod postgres;
mod postgres_report;
mod report;
pub(super) mod request;
pub(crate) mod successor;

pub(crate) use postgres::{start as start_server, start_and_wait};

use crate::{
    address::{Address, At, parse_at},
    cli::RestoreArgs,
    cluster::Cluster,
    commands::instant,
    output::Format,
    progress::Ticker,
    rows::ClusterReportRow,
};
use by_kind::KindRestore;
use holdfast_client::restore::{
    FileOptions, LocalRestore, OlderVersion, Prepared, RestoreRequest, Shortfall, Work, older_versions,
    prepare, prepare_without_keys, refuse_rollback_within, select, select_replay, with_spool_hint,
};
use holdfast_core::{Code, Fault, Result, SnapshotId, message};
use holdfast_driver_postgres::restore::{RecoverTo, connect_command};
use holdfast_job::gap::Cause;
use holdfast_net::trace::in_phase;
use holdfast_restore::{Interruption, RestoreOptions, Snapshot};
use report::{Removals, finish};
use std::sync::Arc;

/// A validated restore of one snapshot.
pub(crate) struct Planned {
    pub(crate) snapshot: Snapshot,
    /// The WAL to replay after a PostgreSQL backup.
    pub(crate) recover_to: Option<RecoverTo>,
    pub(crate) method: Method,
    pub(crate) shortfall: Shortfall,
}

pub(crate) enum Method {
    /// Files, or a physical PostgreSQL backup.
    Files(Box<Prepared>),
    Kind(Box<KindRestore>),
}

pub(crate) async fn run(cluster: &Cluster, mut address: Address, args: &mut RestoreArgs) -> Result<()> {
    before::resolve(cluster, &mut address, args).await?;
    successor::refuse_ended(cluster, &address, args).await?;
    successor::warn(cluster, &address, args).await?;
    if let (Some(target), None) = (&args.to, &args.agent) {
        confirm::warn_if_transient(target);
    }
    let request = request::from_args(address.clone(), args);
    let versions = older_versions(cluster, &request).await?;
    let mut restore = ThroughControllers {
        cluster,
        address,
        args,
    };
    older::run(&mut restore, &request.scope, &versions).await
}

struct ThroughControllers<'r> {
    cluster: &'r Cluster,
    address: Address,
    args: &'r mut RestoreArgs,
}

impl older::Passes for ThroughControllers<'_> {
    fn files(&mut self) -> &mut FileOptions {
        &mut self.args.files
    }

    fn format(&self) -> Format {
        self.args.output.output
    }

    async fn restore_selected(&mut self, supplied: Vec<String>) -> Result<Option<Fault>> {
        self.args.supplied = supplied;
        let shortfall = run_one(self.cluster, self.address.clone(), self.args).await;
        self.args.supplied.clear();
        Ok(shortfall?.verdict().err())
    }

    async fn restore_older(&mut self, version: &OlderVersion) -> Result<Option<Fault>> {
        // With a time instead of an ID, the snapshot's origin is verified as for any selected one.
        let address = Address::new(version.source.clone(), At::Time(version.finished_at));
        self.args.target.at = None;
        Ok(run_one(self.cluster, address, self.args).await?.verdict().err())
    }
}

/// Restores one snapshot, and returns what it could not deliver.
async fn run_one(cluster: &Cluster, address: Address, args: &mut RestoreArgs) -> Result<Shortfall> {
    let request = request::from_args(address, args);
    // A user without the vault's keys cannot open the snapshot, but can have an agent restore its files.
    if args.before.is_none()
        && let Some(prepared) = prepare_without_keys(cluster, &request).await?
    {
        by_kind::reject_repository(&args.git)?;
        args.server.reject_for_files()?;
        let shortfall = assess(cluster, &request, prepared.resolved.snapshot, false, args).await?;
        execute(cluster, &prepared, None, args).await?;
        return Ok(shortfall);
    }
    let source = request.address.source.clone();
    let Planned {
        snapshot,
        method,
        shortfall,
        ..
    } = in_phase("prepare", &source, plan(cluster, request.address, args)).await?;
    match (method, &args.agent) {
        (Method::Kind(restore), Some(agent)) => restore.run_on_agent(cluster, agent).await,
        (Method::Kind(restore), None) => restore.run_locally(cluster.interruption.clone()).await,
        (Method::Files(prepared), _) => execute(cluster, &prepared, Some(&snapshot), args).await,
    }?;
    Ok(shortfall)
}

/// Determines what the restore of a snapshot cannot deliver, and refuses known damage unless the user has named it.
async fn assess(
    cluster: &Cluster,
    request: &RestoreRequest,
    snapshot: SnapshotId,
    is_replay: bool,
    args: &RestoreArgs,
) -> Result<Shortfall> {
    let mut address = request.address.clone();
    if let Some(time) = request
        .recovery
        .at
        .as_deref()
        .and_then(|text| parse_at(text).ok())
    {
        address.at = time;
    }
    let mut shortfall = Shortfall::of(cluster, &address, snapshot, &request.scope, is_replay).await?;
    // The restore of a table refuses an unlogged one, and no other is affected.
    if !args.dump.table.is_empty() {
        (shortfall.gaps.open).retain(|open| open.gap.cause != Cause::UnloggedTables);
    }
    let is_named = matches!(request.address.at, At::Snapshot(_)) && (!args.group || args.run.is_some());
    if !is_named {
        shortfall.gaps.refuse_damage()?;
    }
    Ok(shortfall)
}

/// Restores files or a PostgreSQL cluster. `snapshot` is `None` if the user lacks its keys.
async fn execute(
    cluster: &Cluster,
    prepared: &Prepared,
    snapshot: Option<&Snapshot>,
    args: &RestoreArgs,
) -> Result<()> {
    let format = args.output.output;
    let restored = match &prepared.work {
        Work::Local(restore) => {
            let backups = instant::Backups::Cluster(cluster.context.dir.clone());
            restore_locally(
                restore,
                &args.files,
                &backups,
                format,
                cluster.interruption.clone(),
            )
            .await
        }
        Work::Agent(restore) => {
            confirm::announce(&prepared.resolved, &args.files, format).await?;
            on_agent::run(cluster, restore, prepared, snapshot, args).await
        }
    };
    restored.map_err(|fault| with_spool_hint(fault, prepared.open_tail.clone()))
}

/// Chooses the snapshot and checks the options against it. Prints nothing and does not change the target.
pub(crate) async fn plan(cluster: &Cluster, mut address: Address, args: &mut RestoreArgs) -> Result<Planned> {
    before::resolve(cluster, &mut address, args).await?;
    successor::refuse_ended(cluster, &address, args).await?;
    let mut request = request::from_args(address, args);
    // A restore that replays recorded commands on top of a snapshot.
    if let Some((base, replay)) = select_replay(cluster, &request).await?
        && let Some(restore) = by_kind::Request::from(&*args)
            .replaying(Some(replay))
            .prepare(&base)
            .await?
    {
        return Ok(Planned {
            shortfall: assess(cluster, &request, base.root().clear.snapshot, true, args).await?,
            snapshot: base,
            recover_to: None,
            method: Method::Kind(Box::new(restore)),
        });
    }
    let chosen = select(cluster, &mut request).await?;
    // Refuse to overwrite data with an older snapshot that was chosen only because the newest one looks suspicious. WAL
    // replay reaches the same state from any snapshot, so it needs no such check.
    let id = chosen.snapshot.root().clear.snapshot;
    if chosen.recover_to.is_none() && by_kind::Request::from(&*args).overwrites() {
        refuse_rollback_within(cluster, &request.address, id, &request.scope).await?;
    }
    let shortfall = assess(cluster, &request, id, chosen.recover_to.is_some(), args).await?;
    // `select` clears the time if it only served to choose the snapshot. It must then not be used as a recovery target.
    args.target.at.clone_from(&request.recovery.at);
    let (snapshot, recover_to) = (chosen.snapshot.clone(), chosen.recover_to.clone());
    if args.agent.is_some() && !request.files.is_whole() {
        args.server.reject_for_files()?;
    } else if let Some(restore) = by_kind::Request::from(&*args)
        .prepare_with_recovery(&chosen.snapshot, chosen.recover_to.as_ref())
        .await?
    {
        return Ok(Planned {
            snapshot,
            recover_to,
            method: Method::Kind(Box::new(restore)),
            shortfall,
        });
    }
    // The remaining cases are files and physical PostgreSQL backups.
    let prepared = prepare(cluster, &request, chosen).await?;
    Ok(Planned {
        snapshot,
        recover_to,
        method: Method::Files(Box::new(prepared)),
        shortfall,
    })
}

/// Restores to this machine, with a progress display and a confirmation prompt. An instant restore continues to read
/// from `backups`.
pub(super) async fn restore_locally(
    restore: &LocalRestore,
    files: &FileOptions,
    backups: &instant::Backups,
    format: Format,
    interruption: Interruption,
) -> Result<()> {
    let serve = restore
        .is_instant()
        .then(|| instant::serve_command(backups))
        .transpose()?;
    let resolved = restore.resolved.clone();
    confirm::announce(&resolved, files, format).await?;
    let (on_plan, mut planned) = confirm::channel();
    let removals = Removals::default();
    let options = RestoreOptions {
        on_plan,
        on_removal: removals.listener(format),
        ..restore.options()
    };
    let (progress, cancel) = (Arc::clone(&options.progress), Arc::clone(&options.cancel));
    // Workers finish their current items. Each file is then complete, absent, or resumable with `--in-place`.
    crate::signals::cancel_on_signals(&cancel, interruption)?;
    let mut ticker = Ticker::start(
        // A file restore starts by computing its restore plan; a PostgreSQL restore does not.
        if restore.backup.is_some() {
            "restore"
        } else {
            "plan"
        },
        Arc::clone(&progress),
    );
    let restoring = restore.run_with(options, serve);
    tokio::pin!(restoring);
    let outcome = loop {
        tokio::select! {
            outcome = &mut restoring => break outcome,
            Some((planned, answer)) = planned.recv() => {
                ticker.stop().await;
                let _ = answer.send(confirm::approve(&planned, &resolved, files, format).await);
                ticker = Ticker::start("restore", Arc::clone(&progress));
            }
        }
    };
    ticker.stop().await;
    for note in restore.aside.notes() {
        message!("note: {note}");
    }
    let outcome = outcome?;
    for note in &outcome.notes {
        message!("{}", postgres::note_text(note));
    }
    crate::report::lines(&postgres::trial_lines(&outcome));
    let cluster_verdict = outcome.cluster_verdict();
    let mut postgres_cluster = outcome.cluster.map(ClusterReportRow::from);
    if let Some(postgres_cluster) = &mut postgres_cluster {
        postgres_cluster.is_standby = outcome.is_standby;
        postgres_cluster.is_production = (outcome.notes.iter()).any(|note| note.code == Code::Production);
        if let Some(start) = restore.server() {
            if restore.is_instant() && postgres_cluster.complete {
                instant::launch(&start.dir, backups).await?;
                instant::explain(&start.dir, postgres_cluster.deferred_bytes.unwrap_or(0));
            }
            let dir = start.dir.clone();
            let starting = start_server(postgres_cluster, start, outcome.starting, cancel);
            in_phase("recover", &restore.snapshot.root().clear.source, starting).await?;
            if let Some(command) = connect_command(&dir) {
                message!("connect as its owner with: {command}");
            }
        }
    }
    finish(
        outcome.report,
        resolved,
        &restore.target,
        files.dry_run,
        removals.take(),
        postgres_cluster,
        format,
    )?;
    cluster_verdict
}
