//! Takes one physical backup of a PostgreSQL cluster, from opening the session to storing the last file.
//!
//! Files are stored in two *passes*; see [`Part`]. Files that the server returns or the agent generates are *staged*:
//! written to the agent's state directory, where the second pass reads them.

mod backup_mode;
pub(super) mod configuration;
mod control_file;
mod directories;
pub(super) mod increments;
pub(super) mod manifest;
pub(super) mod mapping;
pub(super) mod replication;
mod required_wal;
pub(super) mod staging;
pub(super) mod standby;
mod wal_changes;

use super::{
    Staging,
    connection::wait_for_shutdown,
    replicas,
    server::{CONTAINER_ADVICE, Server, Tablespace},
    session::Session,
};
use crate::{
    config::{ServerFiles, ServerSettings},
    selection::pages::PageWatch,
};
use backup_mode::BackupStopResult;
use directories::ClusterDirs;
use holdfast_core::{Clock as _, ErrorKind, Result, SystemClock, fault, limits::LISTED_PROBLEMS_MAX};
use holdfast_engine::{
    blocking::blocking,
    engine::{Outcome, Stats, record_problem},
    selection::Selection,
};
use holdfast_postgres::{
    BackupLabel, Cluster, ControlFile, Lsn, PageCheck, Segment, SegmentSize, SystemId, TablespaceMap,
    TimelineId,
};
use holdfast_proto::v1::WalRange;
use holdfast_repo::EntryKind;
use increments::{Decision, Planner, Started};
use manifest::{Manifest, ManifestTablespace};
use required_wal::RequiredWal;
use std::{
    collections::BTreeSet,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
};

/// The parameters of a backup of any server. [`super::BackupRequest`] describes the fields.
pub struct BackupContext {
    pub settings: ServerSettings,
    pub allow: Vec<PathBuf>,
    pub state_dir: PathBuf,
    pub run: String,
    pub label: String,
    pub fast_checkpoint: bool,
    /// Whether the administrator has accepted that unlogged tables are restored empty.
    pub omits_unlogged: bool,
    pub cancel: Arc<AtomicBool>,
    pub stats: Arc<Stats>,
}

/// The two passes of a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    /// Data directory and tablespaces, while the server writes to them.
    Data,
    /// Files that exist only after the backup has stopped: the WAL, and the label and tablespace map that the server
    /// returns.
    End,
}

/// Reads and stores files. Implementations use the backup engine.
pub trait FileCapture: Sync {
    /// Stores the selected files. Returns once all packs are acknowledged.
    fn pass(&self, selection: Selection, part: Part) -> impl Future<Output = Result<Outcome>> + Send;
}

/// A backup that is stored but not yet committed.
pub struct StoredBackup {
    /// The trees, problems and owners of both passes.
    pub outcome: Outcome,
    /// Drop this once the snapshot is committed or abandoned.
    pub held: BackupResources,
}

/// The resources that a backup holds: its server session, which retains the WAL, and its staged files.
pub struct BackupResources {
    _session: Session,
    _staging: Staging,
}

/// A backup that has been started on the server.
struct StartedBackup {
    session: Session,
    server: Server,
    dirs: ClusterDirs,
    started_at_ms: u64,
    /// The position at which WAL replay begins.
    start: Lsn,
    /// The control file as it was just after the start.
    control: ControlFile,
    tablespaces: Vec<Tablespace>,
    /// Checks the data pages as they are read, and records the damaged ones.
    watch: Arc<PageWatch>,
    /// How the files are read, if the backup has a planner.
    decision: Option<Decision>,
}

/// The facts about a server that are needed before it is backed up.
#[derive(Debug)]
pub struct ServerIdentity {
    /// The system identifier of its cluster.
    pub system_id: SystemId,
    /// If the server is a standby that receives no WAL from another server, the segment that it is replaying.
    pub alone_at: Option<Segment>,
    /// The standbys that could replace it, if they are known.
    pub replicas: Option<Vec<String>>,
}

/// Queries the server's identity and standby state.
pub(super) async fn identify_server(request: &BackupContext) -> Result<ServerIdentity> {
    let session = Session::open(&request.settings, &request.cancel).await?;
    let server = Server::query(&session, &request.settings.files).await?;
    Ok(ServerIdentity {
        system_id: server.system_id,
        alone_at: if server.is_standby {
            standby::segment_if_disconnected(&session).await?
        } else {
            None
        },
        replicas: replicas::list(session).await,
    })
}

/// Takes a backup of a running cluster. Without a `planner`, it reads every changed file.
///
/// # Errors
/// If the server reports an error or disconnects, its files are not allowed or fail validation, the engine fails, or
/// the run is cancelled. In each case, the server has left backup mode.
pub(super) async fn take(
    request: &BackupContext,
    capture: &impl FileCapture,
    planner: Option<&Planner<'_>>,
) -> Result<(StoredBackup, Option<Decision>)> {
    let backup = start_backup(request, planner).await?;
    let data_files = directories::select_data(
        request,
        &backup.dirs,
        &backup.control,
        &backup.watch,
        &backup.tablespaces,
        backup.decision.as_ref().map(|decision| &decision.plan),
    )?;
    let mut outcome = run_pass(request, &backup, capture, data_files, Part::Data).await?;
    if let Some(decision) = &backup.decision {
        outcome.is_increment = decision.reading.is_increment;
        outcome.found_missed_changes = decision.missed_page().is_some();
    }
    let (wal, staging) = stop_backup(request, &backup, &mut outcome).await?;
    let expected_file_counts = [wal.len(), staging.names()?.len()];
    let end_files = directories::select_wal_and_staged(request, &backup.dirs, wal, &staging)?;
    let end_outcome = run_pass(request, &backup, capture, end_files, Part::End).await?;
    check_all_read(&end_outcome, expected_file_counts)?;
    let stored = StoredBackup {
        outcome: merge_outcomes(outcome, end_outcome),
        held: BackupResources {
            _session: backup.session,
            _staging: staging,
        },
    };
    Ok((stored, backup.decision))
}

/// Checks that the server can be backed up and that its files may be read, then starts the backup.
async fn start_backup(request: &BackupContext, planner: Option<&Planner<'_>>) -> Result<StartedBackup> {
    let started_at_ms = SystemClock.wall();
    let session = Session::open(&request.settings, &request.cancel).await?;
    let server = Server::query(&session, &request.settings.files).await?;
    let dirs = reserve_files(&session, &server, request).await?;
    tracing::debug!(target: "holdfast::phase", phase = "backup-start");
    let start = backup_mode::start(&session, server.version, &request.label, request.fast_checkpoint).await?;
    let (_, control) = control_file::read(&dirs).await?;
    check_control(&server, &control, start)?;
    let tablespaces = Server::tablespaces(&session).await?;
    if request.settings.files.is_isolated() {
        mapping::check_self_contained(&dirs.data, &tablespaces)?;
    }
    let watch = Arc::new(PageWatch::new(PageCheck::new(&control)?, start));
    let (version, is_standby) = (&server.version_text, server.is_standby);
    tracing::info!(%start, version, is_standby, "PostgreSQL backup started");
    let started = Started {
        session: &session,
        dirs: &dirs,
        control: &control,
        start,
        is_standby,
    };
    let decision = match planner {
        Some(planner) => Some(Box::pin(planner.decide(&started)).await?),
        None => None,
    };
    Ok(StartedBackup {
        session,
        server,
        dirs,
        started_at_ms,
        start,
        control,
        tablespaces,
        watch,
        decision,
    })
}

/// Opens the server's directories, and makes the server retain its WAL for as long as the session lasts.
async fn reserve_files(session: &Session, server: &Server, request: &BackupContext) -> Result<ClusterDirs> {
    // Check the tablespaces now, because the start may wait a long time for a checkpoint. They are checked again
    // afterwards.
    let tablespaces = Server::tablespaces(session).await?;
    let ServerFiles::Mapped(data_dir) = &request.settings.files else {
        let dirs = ClusterDirs::open(&server.data_directory, request)?;
        directories::check_tablespaces(&tablespaces, request)?;
        backup_mode::reserve_wal(session, &slot_name(&request.run)).await?;
        return Ok(dirs);
    };
    mapping::check_self_contained(data_dir, &tablespaces)?;
    let slot = slot_name(&request.run);
    backup_mode::reserve_wal(session, &slot).await?;
    mapping::check_slot(data_dir, &slot)?;
    mapping::check_no_inner_volume(data_dir, session).await?;
    ClusterDirs::open(data_dir, request)
}

/// Runs the steps of a backup that show whether it can read an isolated server's files. It stops before the checkpoint.
pub(super) async fn check_isolated(request: &BackupContext, server: &Server) -> Result<()> {
    if request.settings.files == ServerFiles::Inaccessible {
        return replication::check(request).await;
    }
    let session = Session::open(&request.settings, &request.cancel).await?;
    reserve_files(&session, server, request).await.map(drop)
}

/// The segments that hold the WAL from `start` to `stop`.
fn wal_range(size: SegmentSize, timeline: TimelineId, start: Lsn, stop: Lsn) -> Option<WalRange> {
    size.segment_before(timeline, stop).map(|last| WalRange {
        first: size.segment_at(timeline, start).to_string(),
        last: last.to_string(),
        stop_lsn: stop.0,
    })
}

/// Stops the backup once the data files have been read. Stages the files that the server returns, and lists the
/// required WAL files.
async fn stop_backup(
    request: &BackupContext,
    backup: &StartedBackup,
    outcome: &mut Outcome,
) -> Result<(BTreeSet<Vec<u8>>, Staging)> {
    if backup.server.is_standby {
        standby::check_not_promoted(&backup.session).await?;
        if let Some(warning) = standby::staleness_warning(&backup.session).await? {
            record_problem(
                &request.stats,
                &mut outcome.problems,
                b"/postgresql".to_vec(),
                &warning,
            );
        }
    }
    // Read `pg_control` last, as PostgreSQL's own tools do.
    let (control_bytes, control_at_end) = control_file::read(&backup.dirs).await?;
    check_control(&backup.server, &control_at_end, backup.start)?;
    tracing::debug!(target: "holdfast::phase", phase = "backup-stop");
    let mut stopped = backup_mode::stop(&backup.session, backup.server.version).await?;
    if backup.server.is_standby {
        // Replace the end position that the server reported, which may be later. PostgreSQL recovery uses the position
        // in the control file.
        stopped.stop =
            standby::backup_end_lsn(&control_at_end, backup.control.checkpoint.timeline, backup.start)?;
    }
    check_label_and_map(&stopped, backup)?;
    for page in backup.watch.end(stopped.stop) {
        let path = format!("/postgresql/{}", page.file).into_bytes();
        record_problem(&request.stats, &mut outcome.problems, path, &page.problem());
    }
    let (segment_size, timeline) = (
        backup.control.wal_segment_size,
        backup.control.checkpoint.timeline,
    );
    outcome.wal = wal_range(segment_size, timeline, backup.start, stopped.stop);
    // The paths of an isolated server would name unrelated files on this host.
    let config = if request.settings.files.is_isolated() {
        configuration::describe_isolated(&backup.session, &backup.server).await?
    } else {
        configuration::save(&backup.session, &backup.server, &backup.dirs).await?
    };
    let staging = stage(
        request,
        backup,
        &stopped,
        &control_bytes,
        &config,
        outcome.left_out,
    )?;
    let required_wal = RequiredWal {
        cluster: Cluster {
            system_id: backup.server.system_id,
            version: backup.server.version,
        },
        segment_size: backup.control.wal_segment_size,
        timeline: backup.control.checkpoint.timeline,
        from: backup.start,
        to: stopped.stop,
        is_standby: backup.server.is_standby,
    };
    let (dir, display_path) = (Arc::clone(&backup.dirs.wal_dir), backup.dirs.wal.clone());
    // Checking each segment may block on the disk.
    let wal = blocking(move || required_wal.find(&dir, &display_path)).await?;
    Ok((wal, staging))
}

/// Returns a new slot name on each call, because the slot of a session that was just abandoned may still exist.
fn slot_name(run: &str) -> String {
    static NEXT_NUMBER: AtomicU32 = AtomicU32::new(0);
    format!("holdfast_{run}_{}", NEXT_NUMBER.fetch_add(1, Ordering::Relaxed))
}

/// Runs one pass. Aborts it if the session closes or a standby is promoted, since either invalidates the files being
/// read.
async fn run_pass(
    request: &BackupContext,
    backup: &StartedBackup,
    capture: &impl FileCapture,
    selection: Selection,
    part: Part,
) -> Result<Outcome> {
    let session = &backup.session;
    let pass = capture.pass(selection, part);
    tokio::pin!(pass);
    let aborted = async {
        tokio::select! {
            () = session.closed() => Session::lost(),
            error = wait_for_shutdown(&request.settings, request.settings.get_dbname()) => error,
            // Once the backup has stopped, a promotion no longer changes its WAL.
            error = standby::wait_for_promotion(session), if backup.server.is_standby && part == Part::Data => error,
        }
    };
    tokio::select! {
        outcome = &mut pass => outcome,
        error = aborted => {
            request.cancel.store(true, Ordering::Relaxed);
            // Wait for the engine to stop.
            let _ = pass.await;
            Err(error)
        }
    }
}

/// Checks that the files belong to the connected server and include everything that it wrote before the backup started.
fn check_control(server: &Server, control: &ControlFile, start: Lsn) -> Result<()> {
    let reason = if control.system_id != server.system_id || control.version != server.version {
        "they belong to another cluster".to_owned()
    } else if control.checkpoint.lsn < start {
        format!(
            "their last checkpoint is at {}, before the backup start at {start}",
            control.checkpoint.lsn
        )
    } else {
        return Ok(());
    };
    Err(fault::server(
        ErrorKind::Invalid,
        "back up the PostgreSQL server",
        format!(
            "the files in {} do not belong to the connected server: {reason}; {CONTAINER_ADVICE}",
            server.data_directory.display()
        ),
    ))
}

/// Checks that the backup label and tablespace map agree with the state observed at the start.
fn check_label_and_map(stopped: &BackupStopResult, backup: &StartedBackup) -> Result<()> {
    let label = BackupLabel::parse(&stopped.label, backup.control.wal_segment_size)?;
    let map = TablespaceMap::parse(&stopped.tablespace_map)?;
    let is_known = |oid| backup.tablespaces.iter().any(|tablespace| tablespace.oid == oid);
    let is_same_backup = label.start == backup.start
        && label.timeline() == backup.control.checkpoint.timeline
        && label.from_standby == backup.server.is_standby;
    let reason = if !is_same_backup {
        "its backup label describes a different backup"
    } else if !map.tablespaces().iter().all(|mapped| is_known(mapped.oid)) {
        "a tablespace was dropped while the backup was starting; run the backup again"
    } else {
        return Ok(());
    };
    Err(fault::server(
        ErrorKind::Conflict,
        "back up the PostgreSQL server",
        reason,
    ))
}

fn manifest_tablespace(tablespace: &Tablespace) -> ManifestTablespace {
    ManifestTablespace {
        oid: tablespace.oid,
        name: tablespace.name.clone(),
        location: tablespace.location.display().to_string(),
    }
}

/// Writes the backup label, the control file, the manifest and the saved configuration to a staging directory.
fn stage(
    request: &BackupContext,
    backup: &StartedBackup,
    stopped: &BackupStopResult,
    control: &[u8],
    config: &configuration::Files,
    unreadable_count: u64,
) -> Result<Staging> {
    let (damaged, damaged_count) = backup.watch.damaged();
    let manifest = Manifest {
        holdfast_postgres_backup: manifest::version(backup.server.is_standby),
        system_id: backup.server.system_id,
        version: backup.server.version.major(),
        server_version: backup.server.version_text.clone(),
        wal_segment_size: backup.control.wal_segment_size.bytes(),
        data_checksums: backup.control.data_checksums,
        timeline: backup.control.checkpoint.timeline,
        start_lsn: backup.start,
        stop_lsn: stopped.stop,
        started_at_ms: backup.started_at_ms,
        tablespaces: backup.tablespaces.iter().map(manifest_tablespace).collect(),
        damaged,
        damaged_count,
        unreadable_count,
        data_directory: backup.server.data_directory.display().to_string(),
        omits_unlogged: request.omits_unlogged,
    };
    let manifest = manifest.to_json(backup.decision.as_ref().map(|decision| decision.reading))?;
    let mut files: Vec<(&str, &[u8])> = vec![
        ("backup_label", &stopped.label),
        ("pg_control", control),
        ("backup.json", &manifest),
    ];
    if !stopped.tablespace_map.is_empty() {
        files.push(("tablespace_map", &stopped.tablespace_map));
    }
    files.extend(config.iter().map(|(name, bytes)| (*name, &bytes[..])));
    Staging::of(&request.state_dir, &request.run, &files)
}

/// Checks that every WAL file and staged file was read, because the backup is unusable without them. `expected` holds
/// the number of files of each kind, in that order.
fn check_all_read(outcome: &Outcome, expected: [usize; 2]) -> Result<()> {
    let read = outcome.trees.iter().map(|tree| match tree.entry.kind {
        EntryKind::Dir { files, .. } => files,
        _ => 0,
    });
    if read.eq(expected.map(|files| files as u64)) {
        return Ok(());
    }
    let reason = outcome.problems.first().map_or_else(String::new, |problem| {
        format!(": {}: {}", problem.path.escape_ascii(), problem.reason)
    });
    Err(fault::server(
        ErrorKind::Io,
        "back up the PostgreSQL server",
        format!("some of its WAL could not be read{reason}"),
    ))
}

/// Merges the outcomes of two passes.
fn merge_outcomes(mut first: Outcome, second: Outcome) -> Outcome {
    first.trees.extend(second.trees);
    first.problems.extend(second.problems);
    first.problems.truncate(LISTED_PROBLEMS_MAX);
    first.left_out += second.left_out;
    first.uids.extend(second.uids);
    first.gids.extend(second.gids);
    first
}
