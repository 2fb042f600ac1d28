//! Restore planning: from a [`RestoreRequest`] to a [`Resolved`] restore and the work that executes it.
//!
//! [`select`] chooses the snapshot and the WAL. [`prepare`] validates the options against that snapshot. Between the
//! two, a caller may hand the snapshot to the restorer of its source kind. Neither step changes the target.

mod agent;
mod archive;
mod expired;
mod local;
mod older;
mod recovery;
mod request;
mod resolved;
mod shortfall;
mod stream;

pub use agent::AgentRestore;
pub use archive::{refuse_unfollowed_primary, unfollowed_primary};
pub use holdfast_driver_postgres::restore::recovery_spec;
pub use local::{LocalOutcome, LocalRestore, local_aside};
pub use older::{Defect, OlderVersion, older_versions, older_versions_in_store};
pub use recovery::{Chosen, choose, choose_to};
pub use request::{Action, FileOptions, RecoveryOptions, RestoreLayout, RestoreRequest};
pub use resolved::{Changes, Resolved, directory, this_host};
pub use shortfall::Shortfall;
pub use stream::{replay_for, select_replay};

use crate::{
    Notice,
    address::{Address, At, parse_at},
    cluster::Cluster,
    data::Opener,
    latest::Purpose,
    losses,
};
use holdfast_core::{ErrorKind, Fault, Result, SnapshotId, fault::invalid};
use holdfast_driver_postgres::restore::Backup;
use holdfast_job::restore::{Point, Time};
use holdfast_restore::{RestoreError, Snapshot, latest::Scope};

/// A restore of files or of a PostgreSQL cluster, and the work that executes exactly that restore.
pub struct Prepared {
    pub resolved: Resolved,
    /// Whether the target becomes a PostgreSQL data directory.
    pub is_postgres: bool,
    pub work: Work,
    /// Describes the spools that may hold WAL that is not archived yet; see [`with_spool_hint`].
    pub open_tail: Option<String>,
}

/// Where a restore runs.
pub enum Work {
    Local(Box<LocalRestore>),
    Agent(Box<AgentRestore>),
}

/// Chooses the snapshot and the recovery target.
///
/// When plain files are restored, no WAL is replayed, so the time in `request.recovery` only selects a snapshot. It is
/// then moved to `request.address`.
pub async fn select(cluster: &Cluster, request: &mut RestoreRequest) -> Result<Chosen> {
    let is_full_restore = request.files.is_whole();
    if request.recovery.at.is_some()
        && (!is_full_restore || is_file_source(cluster, &request.address).await?)
    {
        select_by_time(request)?;
    }
    if request.agent.is_some() {
        agent::refuse_local_only_options(request)?;
        if !is_full_restore {
            agent::refuse_postgres_options(request)?;
        }
    }
    // A source with items has no WAL, so only the snapshot is chosen.
    if request.scope != Scope::All && !request.recovery.has_target()? {
        let all = cluster.snapshots(Some(&request.address.source), false).await?;
        let is_partial_elsewhere = |row| losses::is_partial_elsewhere(row, &request.scope);
        if (all.iter()).any(|row| !row.lost_items.is_empty() || is_partial_elsewhere(row)) {
            let resolving =
                cluster.resolve_within(Purpose::Restore, &request.address, request.delete, &request.scope);
            let row = resolving.await?;
            return Ok(Chosen {
                snapshot: Opener::new(cluster).await?.open(&row).await?,
                recover_to: None,
                open_tail: None,
            });
        }
    }
    choose(
        cluster,
        &request.address,
        is_full_restore,
        request.delete,
        &request.recovery,
    )
    .await
}

/// For a restore that overwrites data: fails if a snapshot newer than `chosen` was skipped only because of an anomaly
/// or a failed test restore, which may be a false alarm. A snapshot that the user specified by ID is always accepted.
pub async fn refuse_rollback(cluster: &Cluster, address: &Address, chosen: SnapshotId) -> Result<()> {
    refuse_rollback_within(cluster, address, chosen, &Scope::All).await
}

/// Like [`refuse_rollback`], for a restore of the items in `scope`.
pub async fn refuse_rollback_within(
    cluster: &Cluster,
    address: &Address,
    chosen: SnapshotId,
    scope: &Scope,
) -> Result<()> {
    if matches!(address.at, At::Snapshot(_)) {
        return Ok(());
    }
    let mut all = cluster.snapshots(Some(&address.source), false).await?;
    all.iter_mut().for_each(|row| losses::narrow(row, scope));
    crate::latest::refuse_rollback(address.at, chosen, &all, scope)
}

/// Plans the restore of a selected snapshot as files or as a PostgreSQL data directory.
pub async fn prepare(cluster: &Cluster, request: &RestoreRequest, chosen: Chosen) -> Result<Prepared> {
    let Chosen {
        snapshot,
        recover_to,
        open_tail,
    } = chosen;
    let spec = recover_to.as_ref().map(|to| recovery_spec(&to.recovery));
    let (work, backup, resolved) = match &request.agent {
        Some(agent) => {
            let backup = find_postgres_backup(&snapshot, &request.files).await?;
            let restore = AgentRestore::new(
                agent,
                request,
                snapshot.root().clear.snapshot,
                backup.is_some(),
                spec,
            )?;
            let changes = Changes::of_wal(recover_to.as_ref(), &request.recovery);
            let resolved = Resolved {
                changes_database: backup.is_some() && request.files.in_place,
                overwrites_rows: backup.is_some() && request.files.in_place && !changes.reach_the_end(),
                ..Resolved::new(&snapshot, Some(agent), directory(&request.to), changes).await
            };
            (Work::Agent(Box::new(restore)), backup, resolved)
        }
        None => {
            let RestoreRequest {
                to, files, recovery, ..
            } = request;
            let mut restore = LocalRestore::new(snapshot.clone(), to, files, recovery, recover_to).await?;
            if request.delete {
                let excludes = cluster.excludes(&request.address.source).await?;
                restore.delete_except(excludes.unwrap_or_default());
            }
            let backup = restore.backup.clone();
            let resolved = restore.resolved.clone();
            (Work::Local(Box::new(restore)), backup, resolved)
        }
    };
    if let Some(warning) = backup
        .as_ref()
        .and_then(|backup| partial_warning(&snapshot, backup))
    {
        cluster.notices.once(warning);
    }
    Ok(Prepared {
        resolved,
        is_postgres: backup.is_some(),
        work,
        open_tail,
    })
}

/// Plans the restore of a file source onto an agent for a user who lacks the vault's keys, and so cannot open the
/// snapshot. Returns `None` in every other case.
pub async fn prepare_without_keys(cluster: &Cluster, request: &RestoreRequest) -> Result<Option<Prepared>> {
    let Some(agent) = &request.agent else {
        return Ok(None);
    };
    if !cluster.context.is_user() || !cluster.has_files(&request.address.source).await? {
        return Ok(None);
    }
    let mut request = request.clone();
    select_by_time(&mut request)?;
    let resolving = cluster.resolve_within(Purpose::Restore, &request.address, false, &request.scope);
    let row = resolving.await?;
    if cluster.context.keys(row.vault)?.is_some() {
        return Ok(None);
    }
    agent::refuse_local_only_options(&request)?;
    if request.files.overwrites() {
        refuse_rollback_within(cluster, &request.address, row.id, &request.scope).await?;
    }
    let restore = AgentRestore::new(agent, &request, row.id, false, None)?;
    let resolved = Resolved {
        source: row.source,
        snapshot: row.id,
        snapshot_finished_at: row.finished_at.unwrap_or_default(),
        snapshot_host: String::new(),
        host: agent.to_string(),
        destination: directory(&request.to),
        recovery_point: Point::Snapshot {
            time: Time(row.finished_millis),
        },
        changes_database: false,
        overwrites_rows: false,
    };
    Ok(Some(Prepared {
        resolved,
        is_postgres: false,
        work: Work::Agent(Box::new(restore)),
        open_tail: None,
    }))
}

/// Moves the time from the recovery options to the address.
fn select_by_time(request: &mut RestoreRequest) -> Result<()> {
    if let Some(at) = request.recovery.at.take() {
        if request.address.at != At::Latest {
            return Err(
                invalid("--at cannot be combined with SOURCE@SNAPSHOT or SOURCE@TIME")
                    .with_hint("specify only one of them"),
            );
        }
        request.address.at = parse_at(&at)?;
    }
    Ok(())
}

/// Adds a hint to a `NotFound` fault if a spool may hold WAL that is not archived yet, because the missing WAL may be
/// there.
pub fn with_spool_hint(fault: Fault, open_tail: Option<String>) -> Fault {
    match open_tail {
        Some(spools) if fault.kind == ErrorKind::NotFound => {
            let hint = format!(
                "start the agent that may hold the WAL ({spools}), and try again after it has uploaded its spool"
            );
            fault.with_hint(hint)
        }
        _ => fault,
    }
}

/// Returns a warning if the snapshot lacks files of its PostgreSQL cluster.
pub fn partial_warning(snapshot: &Snapshot, backup: &Backup) -> Option<Notice> {
    let clear = &snapshot.root().clear;
    backup.manifest.lacks_files(clear.partial).then(|| {
        Notice::Warning(format!(
            "this snapshot is partial because some of the cluster's files could not be read during the backup; \
             see holdfastctl describe snapshots {}",
            clear.snapshot
        ))
    })
}

/// Whether the source is a file source. If the catalog does not list it as one, it may have been deleted, so its newest
/// snapshot is checked for a PostgreSQL backup.
async fn is_file_source(cluster: &Cluster, address: &Address) -> Result<bool> {
    if cluster.has_files(&address.source).await? {
        return Ok(true);
    }
    let Some(newest) = cluster.newest_snapshots(Some(&address.source), 1).await?.pop() else {
        return Ok(false);
    };
    // A damaged newest snapshot must not prevent the restore of an older one.
    let Ok(snapshot) = Opener::new(cluster).await?.open(&newest).await else {
        return Ok(false);
    };
    Ok(matches!(Backup::find(&snapshot).await, Ok(None)))
}

/// The PostgreSQL backup to restore as a data directory; `None` if plain files are restored.
async fn find_postgres_backup(snapshot: &Snapshot, files: &FileOptions) -> Result<Option<Backup>> {
    if !files.is_whole() {
        return Ok(None);
    }
    Backup::find(snapshot).await.map_err(|error| {
        // Suggest `--layout files` only if the backup is at fault; it does not help with a network error.
        let is_backup_error = !matches!(error, RestoreError::Fetch(_));
        let fault = Fault::from(error);
        if is_backup_error {
            fault.with_hint(
                "use --layout files to restore the backup's plain files, or choose another snapshot",
            )
        } else {
            fault
        }
    })
}
