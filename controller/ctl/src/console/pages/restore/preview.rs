//! Builds the preview of a restore: its restore plan, warnings and equivalent command. Nothing is written.

use super::{
    super::files::location::address,
    check,
    fields::{Fields, Target},
    form::has_stream,
    targets,
    task::{Task, restore_logs},
};
use crate::{
    address::{Address, At},
    cli::RestoreArgs,
    cluster::Cluster,
    commands::{
        logs,
        restore::{
            self, Method, Planned,
            by_kind::KindRestore,
            description::{Description, preview_messages},
        },
    },
    console::view::{
        events,
        kind::{log_traits, rules, traits},
    },
};
use holdfast_client::{
    Notices,
    restore::{LocalRestore, Prepared, Work, recovery_spec, refuse_rollback, this_host, with_spool_hint},
};
use holdfast_core::{Fault, Result};
use holdfast_driver_postgres::restore::{Backup, RecoverTo, find_recovery_path};
use holdfast_proto::v1;
use holdfast_repo::EntryKind;
use holdfast_restore::{Interruption, RestoreOptions, Snapshot, plan::Plan, shown};
use minijinja::{Value, context, value::Serde};
use std::sync::Arc;

/// Maximum number of paths that the preview lists for each kind of change.
const LISTED_PATHS_MAX: usize = 20;

/// A restore that is ready to start.
pub(super) struct Preview {
    pub(super) task: Task,
    /// Ends the fetches of the task.
    pub(super) interruption: Interruption,
    pub(super) args: RestoreArgs,
    /// The directory or server that receives the data.
    pub(super) destination: String,
    /// The template values.
    pub(super) view: Value,
}

pub(super) async fn create(cluster: &Cluster, fields: &Fields) -> Result<Preview> {
    let (mut address, mut target) = (address(&fields.source, &fields.snapshot)?, fields.target()?);
    let mut args: RestoreArgs = fields.command(&address, &target)?.parse()?;
    let mut in_place = None;
    let (task, values) = if logs::is_log_source(cluster, &address.source).await {
        check_logs(cluster, &address, &args).await?
    } else {
        // Only a named snapshot is restored without a replay. The user has not named it, so it needs this check.
        if fields.until == "backup" {
            let id = cluster.resolve(&address).await?.id;
            if args.files.in_place || args.server.replace {
                refuse_rollback(cluster, &address, id).await?;
            }
            address.at = At::Snapshot(id);
        }
        let planned = restore::plan(cluster, address.clone(), &mut args).await?;
        // The command that is shown names the chosen snapshot, so that it restores the same state later.
        address.at = At::Snapshot(planned.snapshot.root().clear.snapshot);
        target = match target {
            _ if !replays(&planned) => Target::Implied,
            Target::Implied => Target::Latest,
            given => given,
        };
        if fields.mode == "original" {
            in_place = Some(targets::in_place(&planned.snapshot, &address.source, &fields.to));
        }
        check_snapshot(planned, fields.path(), &args, &cluster.notices).await?
    };
    let check = if task.is_local() || args.files.dry_run {
        Value::default()
    } else {
        check::run(cluster, &task, fields, &address).await
    };
    let destination = args
        .server
        .into
        .clone()
        .unwrap_or_else(|| args.dir().display().to_string());
    let view = context! {
        source => address.source.to_string(),
        agent => args.agent.as_ref().map(ToString::to_string),
        destination => destination.clone(),
        command => fields.command(&address, &target)?.text(cluster),
        is_latest => matches!(target, Target::Latest),
        time => if let Target::Time(time) = &target { Some(time.clone()) } else { None },
        path => fields.path().as_deref().map(shown),
        this_host => this_host(),
        notices => Serde(cluster.notices.recorded()),
        fields => Serde(fields),
        event => events::describe(&fields.source, &fields.before),
        check,
        in_place,
        ..values
    };
    Ok(Preview {
        args,
        task,
        interruption: cluster.interruption.clone(),
        destination,
        view,
    })
}

/// Whether changes after the snapshot are replayed.
fn replays(planned: &Planned) -> bool {
    matches!(&planned.method, Method::Kind(restore) if restore.replay.is_some())
        || planned
            .recover_to
            .as_ref()
            .is_some_and(|to| recovery_spec(&to.recovery).target != "immediate")
}

async fn check_logs(cluster: &Cluster, address: &Address, args: &RestoreArgs) -> Result<(Task, Value)> {
    let restore = Arc::new(logs::plan_restore(cluster, address, args).await?);
    let description = restore_logs(Arc::clone(&restore), true, Arc::default()).await?;
    let dry_run = args.files.dry_run;
    Ok((
        Task::Logs { restore, dry_run },
        context! { traits => log_traits(), ..dry_run_view(description) },
    ))
}

async fn check_snapshot(
    planned: Planned,
    path: Option<Vec<u8>>,
    args: &RestoreArgs,
    notices: &Notices,
) -> Result<(Task, Value)> {
    // Look the path up first, so that a missing path fails here and is not interpreted as a pattern.
    let contents = contents(&planned.snapshot, path).await?;
    let has_stream = has_stream(&planned.snapshot).await;
    if has_stream && !replays(&planned) {
        notices.warn(
            "the stream is not replayed, so the restored data will lack the writes after the snapshot".into(),
        );
    }
    if args.target.accept_loss {
        notices
            .warn("changes that cannot be replayed will be skipped, so committed writes may be lost".into());
    }
    let Planned {
        snapshot,
        recover_to,
        method,
        shortfall,
    } = planned;
    if let Err(fault) = shortfall.verdict() {
        notices.warn(fault.message);
    }
    let root = snapshot.root();
    if root.clear.partial && !matches!(&method, Method::Files(prepared) if prepared.is_postgres) {
        notices.warn("this snapshot is partial: some data could not be read during the backup".into());
    }
    let (task, values) = match method {
        Method::Files(prepared) => {
            check_files(prepared, &snapshot, recover_to.as_ref(), args, notices).await?
        }
        Method::Kind(restore) => check_kind(restore, args, notices).await?,
    };
    let values = context! {
        snapshot => root.clear.snapshot.to_string(),
        finished_at => root.clear.finished_at,
        snapshot_host => shown(&root.sealed.hostname),
        contents,
        has_stream,
        ..values
    };
    Ok((task, values))
}

async fn check_kind(
    restore: Box<KindRestore>,
    args: &RestoreArgs,
    notices: &Notices,
) -> Result<(Task, Value)> {
    let kind = restore.kind.clone();
    let rules = rules(&kind);
    let traits = traits(rules);
    let replaces_directory = args.files.in_place && rules.console.kept_in_place.is_none();
    if !args.files.dry_run {
        if rules.accepts("into-command") {
            notices.warn("the section's restore command will run, and may replace existing data".into());
        } else if args.server.replace || replaces_directory {
            notices.warn("existing data in the target will be replaced".into());
        }
    }
    if let Some(agent) = &args.agent {
        return Ok((
            Task::KindOnAgent(agent.clone(), restore.agent_spec()?),
            context! { kind, traits },
        ));
    }
    let report = restore
        .run(RestoreOptions {
            dry_run: true,
            ..restore.options()
        })
        .await?;
    Ok((
        Task::Kind(restore),
        context! { kind, traits, ..dry_run_view(Description::of_report(report)) },
    ))
}

fn dry_run_view(mut description: Description) -> Value {
    let expected = description
        .outcome
        .err()
        .map(|fault| format!("warning: {}", fault.message));
    description.messages.extend(expected);
    context! { statement => description.statement, messages => Serde(description.messages) }
}

async fn check_files(
    prepared: Box<Prepared>,
    snapshot: &Snapshot,
    recover_to: Option<&RecoverTo>,
    args: &RestoreArgs,
    notices: &Notices,
) -> Result<(Task, Value)> {
    let (plan, files) = (&prepared.resolved, &args.files);
    // A local restore is checked with a dry run. For a restore on an agent, the archived WAL is checked here.
    let checked = match &prepared.work {
        Work::Local(restore) => dry_run(restore).await,
        Work::Agent(_) => {
            let wal = check_archived_wal(snapshot, recover_to, files.in_place, notices).await;
            wal.map(|wal| (context! { wal }, None))
        }
    };
    let (values, changes) = checked.map_err(|fault| with_spool_hint(fault, prepared.open_tail.clone()))?;
    if plan.snapshot_host != this_host() && changes.as_ref().is_some_and(|changes| !changes.is_target_empty) {
        notices.warn(format!(
            "these files are from {}, but will be restored to this machine, {}",
            plan.snapshot_host,
            this_host()
        ));
    }
    if files.in_place && prepared.is_postgres {
        notices.warn("an existing cluster in the target directory will be replaced".into());
    } else if files.in_place
        && matches!(prepared.work, Work::Agent(_))
        && !files.only_missing
        && !files.dry_run
    {
        notices.warn("existing files on the agent's host will be replaced".into());
    }
    let kind = if prepared.is_postgres { "postgres" } else { "files" };
    Ok((
        Task::Files(prepared, changes.map(Box::new)),
        context! { kind, traits => traits(rules(kind)), ..values },
    ))
}

/// The number and size of the selected files.
async fn contents(snapshot: &Snapshot, path: Option<Vec<u8>>) -> Result<Value> {
    let path = path.unwrap_or_else(|| b"/".to_vec());
    let tree_count = snapshot.root().sealed.trees.len();
    let listing = snapshot.list_page(&path, 0, tree_count).await?;
    let selected = listing.found.map_or(listing.entries, |found| vec![found]);
    let (mut files, mut bytes) = (0_u64, 0_u64);
    for found in selected {
        let (count, size) = match found.entry.kind {
            EntryKind::Dir { files, bytes, .. } => (files, bytes),
            EntryKind::File { size, .. } => (1, size),
            _ => (0, 0),
        };
        (files, bytes) = (files.saturating_add(count), bytes.saturating_add(size));
    }
    Ok(context! { files, bytes })
}

/// Runs a local restore as a dry run. Returns the template values and the changes that it would make to the target.
async fn dry_run(restore: &LocalRestore) -> Result<(Value, Option<Plan>)> {
    let options = RestoreOptions {
        dry_run: true,
        ..restore.options()
    };
    let outcome = restore.run(options).await?;
    let sections = outcome
        .report
        .plan
        .as_ref()
        .map(|plan| plan.sections(LISTED_PATHS_MAX, LISTED_PATHS_MAX));
    let cluster = outcome.cluster.as_ref();
    let tablespaces = cluster.iter().flat_map(|cluster| &cluster.tablespaces);
    let tablespaces =
        tablespaces.map(|found| context! { name => found.name.clone(), dir => found.dir.clone() });
    let view = context! {
        sections => Serde(sections),
        replaces_files => outcome.report.plan.as_ref().is_some_and(Plan::is_risky),
        tablespaces => tablespaces.collect::<Value>(),
        wal => cluster.and_then(|cluster| cluster.recovery.as_ref()).map(wal_view),
        messages => Serde(preview_messages(&outcome)),
    };
    Ok((view, outcome.report.plan))
}

/// Checks that the archived WAL reaches the recovery target, and returns its template values. An agent would otherwise
/// discover a gap only when it runs the job.
async fn check_archived_wal(
    snapshot: &Snapshot,
    recover_to: Option<&RecoverTo>,
    in_place: bool,
    notices: &Notices,
) -> Result<Option<Value>> {
    let Some(recover_to) = recover_to else {
        return Ok(None);
    };
    let Some(backup) = Backup::find(snapshot).await? else {
        return Ok(None);
    };
    match find_recovery_path(recover_to, &backup).await.map_err(Fault::from) {
        Ok(recovery_path) => {
            if let Some(missing) = &recovery_path.missing {
                notices.warn(format!("later WAL is not archived: {missing}"));
            }
            Ok(Some(wal_view(&v1::ClusterRecovery::from(&recovery_path))))
        }
        // Only warn for an in-place restore, because the PostgreSQL cluster that it replaces may still have the missing
        // WAL.
        Err(fault) if in_place && !fault.kind.is_transient() => {
            notices.warn(format!(
                "the archive alone does not reach the target: {}",
                fault.message
            ));
            Ok(None)
        }
        Err(fault) => Err(fault),
    }
}

fn wal_view(recovery: &v1::ClusterRecovery) -> Value {
    context! { timeline => recovery.timeline, files => recovery.wal_files, bytes => recovery.wal_bytes }
}
