//! Builds the preview of a restore: its restore plan, warnings and equivalent command. Nothing is written.

use super::{
    command,
    form::{Fields, has_stream},
};
use crate::{
    address::At,
    cluster::Cluster,
    commands::restore::{description::preview_messages, this_host},
    error::{Result, invalid, lift},
};
use holdfast_client::{
    Notice,
    restore::{LocalRestore, Prepared, RestoreRequest, Work, prepare, select, with_spool_hint},
};
use holdfast_proto::v1;
use holdfast_repo::EntryKind;
use holdfast_restore::{
    RestoreOptions, Snapshot,
    plan::Plan,
    postgres::{Backup, RecoverTo, find_recovery_path},
    shown,
};
use minijinja::{Value, context, value::Serde};

/// Maximum number of paths that the preview lists for each kind of change.
const LISTED_PATHS_MAX: usize = 20;

/// A restore that is ready to start.
pub(super) struct Preview {
    pub(super) prepared: Prepared,
    /// The changes to the target that the dry run of a local file restore found.
    pub(super) changes: Option<Plan>,
    /// The template values.
    pub(super) view: Value,
}

pub(super) async fn create(cluster: &Cluster, fields: &Fields) -> Result<Preview> {
    let mut request = fields.request()?;
    if fields.ends_with_backup() {
        request.address.at = At::Snapshot(cluster.resolve(&request.address).await?.id);
    }
    let chosen = select(cluster, &mut request).await?;
    let (snapshot, recover_to) = (chosen.snapshot.clone(), chosen.recover_to.clone());
    if request.files.is_whole() && snapshot.root().sealed.source_kind().is_some() {
        return Err(invalid(
            "The console restores this source kind only as plain files.",
        ));
    }
    // Look the path up first, so that a missing path fails here and is not interpreted as a pattern by `prepare`.
    let contents = contents(&snapshot, fields.path()).await?;
    let mut prepared = prepare(cluster, &request, chosen).await?;
    let mut warnings = Vec::new();
    // A local restore is checked with a dry run. For a restore on an agent, only the archived WAL can be checked here.
    let checked = match &prepared.work {
        Work::Local(restore) => dry_run(restore).await,
        Work::Agent(_) => {
            let wal = check_archived_wal(&snapshot, recover_to.as_ref(), &request, &mut warnings).await;
            wal.map(|wal| (context! { wal }, None))
        }
    };
    let (check_values, changes) =
        checked.map_err(|fault| with_spool_hint(fault, prepared.open_tail.clone()))?;

    // Add the warnings that the user should see before confirming.
    let plan = &mut prepared.plan;
    if snapshot.root().clear.partial && !plan.is_postgres {
        warnings.push("this snapshot is partial: some files could not be read during the backup".into());
    }
    if has_stream(&snapshot).await {
        warnings.push(format!(
            "these files lack the writes after the snapshot; `holdfastctl restore {} --to DIRECTORY` replays the stream \
             and restores the latest state",
            plan.source
        ));
    }
    let is_other_host = plan.snapshot_host != this_host();
    if is_other_host && changes.as_ref().is_some_and(|changes| !changes.is_target_empty) {
        warnings.push(format!(
            "these files are from {}, but will be restored to this machine, {}",
            plan.snapshot_host,
            this_host()
        ));
    }
    if request.files.in_place && plan.is_postgres {
        warnings.push("an existing cluster in the target directory will be replaced".into());
    } else if request.files.in_place
        && plan.agent.is_some()
        && !request.files.only_missing
        && !request.files.dry_run
    {
        warnings.push(
            "existing files on the agent's host will be replaced, and this preview cannot list them; a dry run does".into(),
        );
    }
    if request.recovery.accept_loss {
        warnings
            .push("WAL that cannot be used will be skipped, so committed transactions may be lost".into());
    }
    plan.notices.extend(warnings.into_iter().map(Notice::Warning));

    let view = context! {
        plan => Serde(&*plan),
        path => fields.path().as_deref().map(shown),
        this_host => this_host(),
        contents,
        command => command::equivalent(cluster, &request, plan),
        fields => Serde(fields),
        ..check_values
    };
    Ok(Preview {
        prepared,
        changes,
        view,
    })
}

/// The number and size of the selected files.
async fn contents(snapshot: &Snapshot, path: Option<Vec<u8>>) -> Result<Value> {
    let path = path.unwrap_or_else(|| b"/".to_vec());
    let tree_count = snapshot.root().sealed.trees.len();
    let listing = snapshot.list_page(&path, 0, tree_count).await.map_err(lift)?;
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
    request: &RestoreRequest,
    warnings: &mut Vec<String>,
) -> Result<Option<Value>> {
    let Some(recover_to) = recover_to else {
        return Ok(None);
    };
    let Some(backup) = Backup::find(snapshot).await.map_err(lift)? else {
        return Ok(None);
    };
    match find_recovery_path(recover_to, &backup).await.map_err(lift) {
        Ok(recovery_path) => {
            warnings.extend(
                recovery_path
                    .missing
                    .iter()
                    .map(|missing| format!("later WAL is not archived: {missing}")),
            );
            Ok(Some(wal_view(&v1::ClusterRecovery::from(&recovery_path))))
        }
        // Only warn for an in-place restore, because the PostgreSQL cluster that it replaces may still have the missing
        // WAL.
        Err(fault) if request.files.in_place && !fault.kind.is_transient() => {
            warnings.push(format!(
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
