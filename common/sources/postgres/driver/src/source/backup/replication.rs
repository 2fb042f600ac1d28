//! Takes a physical backup with the replication command `BASE_BACKUP`, for a server whose files the agent cannot read.
//!
//! The server sends its files and then the WAL that makes them consistent. They are stored as they arrive, in the same
//! trees as a local backup. A temporary slot of the same connection retains the WAL, so the server releases everything
//! when that connection ends.
//!
//! From version 17, the server can send only the blocks that changed since the parent snapshot. If such an increment
//! fails, the same job transfers every file.

mod archives;
mod backup_manifest;
mod increment;
mod parent_manifest;
mod protocol;
mod warnings;

use super::{
    BackupContext, check_control, configuration,
    increments::{Changes, Decision, Planner, Reading, SERVER_START_QUERY, ServerState},
    manifest::{self, Manifest},
    manifest_tablespace, slot_name, standby,
};
use crate::{
    selection::{
        increments::ReadPlan,
        pages::{DamagedPage, PageWatch},
    },
    source::{
        connection::ReplicationConnection,
        server::{Server, Tablespace},
        session::{Session, column},
    },
};
use archives::{Archives, ClusterFormat};
use holdfast_core::{
    Clock as _, ErrorKind, Fault, Result, SystemClock,
    fault::{self, Origin},
};
use holdfast_engine::{
    blocking::blocking,
    engine::{Outcome, StreamWriter, record_problem},
    job_context::Phase,
    sources::writer::{Pass, SnapshotWriter},
};
use holdfast_postgres::{IncrementalFrom, Lsn, PAGE_LEN, PageCheck, PgVersion, SegmentSize};
use holdfast_proto::v1::WalRange;
use increment::{Increment, Regrown};
use protocol::BaseBackup;
use std::{sync::Arc, time::Duration};

/// The `application_name` of the connection. It does not match the agent's entry in `synchronous_standby_names`.
const APPLICATION_NAME: &str = "holdfast backup";
/// Queries what `pg_control` would tell, because that file arrives last. A tablespace with a relative location is an
/// in-place tablespace.
const FORMAT_QUERY: &str = "SELECT current_setting('block_size')::int4, current_setting('wal_segment_size'), \
    (SELECT setting::int4 FROM pg_settings WHERE name = 'segment_size'), current_setting('data_checksums') = 'on', \
    (SELECT min(spcname::text) FROM pg_tablespace \
    WHERE spcname NOT IN ('pg_default', 'pg_global') AND pg_tablespace_location(oid) NOT LIKE '/%'), \
    (pg_control_checkpoint()).redo_lsn::text";
/// Timeout for the query that looks for the cause of a failed transfer.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of attempts at an increment while relations are being truncated.
const INCREMENT_ATTEMPTS_MAX: usize = 2;
const SUMMARIES_OFF: &str = "increments need the server's WAL summaries; to enable them, run: ALTER SYSTEM SET \
    summarize_wal = on; SELECT pg_reload_conf();";

/// What the agent learns through SQL before the backup starts.
struct Description {
    server: Server,
    format: ClusterFormat,
    tablespaces: Vec<Tablespace>,
    /// The redo position of the last checkpoint, from which a new slot retains WAL.
    checkpoint: Lsn,
    /// A `postgresql.conf` for a server that does not send one.
    settings_file: Vec<u8>,
    /// The description of configuration files outside the data directory.
    external_config: configuration::Files,
    /// A warning about a standby that may be stale.
    staleness: Option<String>,
    started_at_ms: u64,
    omits_unlogged: bool,
}

/// What the receiver of a started backup needs to know.
struct Transfer {
    description: Description,
    plan: Arc<ReadPlan>,
    reading: Reading,
    /// Set if the server sends an incremental backup.
    increment: Option<Increment>,
}

/// The result of the transfer.
struct Received {
    wal: Option<WalRange>,
    /// The path and the description of each problem.
    problems: Vec<(String, String)>,
    notes: Vec<String>,
}

/// Stores a backup. Returns its outcome, the notes on files that the server left out, and how it was read.
pub(in crate::source) async fn take(
    request: &BackupContext,
    planner: &Planner<'_>,
) -> Result<(Outcome, Vec<String>, Decision)> {
    let writer = planner.writer;
    // Once there is an obstacle, the next attempt is not an increment, and is therefore the last.
    let mut obstacle =
        (!writer.missing.is_empty()).then(|| "the controllers lack some of the data".to_owned());
    let mut attempts = 0;
    loop {
        attempts += 1;
        let (description, mut connection) = prepare(request).await.map_err(server_failure)?;
        let decision = decide(
            request,
            planner,
            &description,
            &mut connection,
            obstacle.as_deref(),
        );
        let decision = Box::pin(decision).await.map_err(server_failure)?;
        let error = match Box::pin(attempt(request, writer, description, connection, &decision)).await {
            Ok((outcome, notes)) => return Ok((outcome, notes, decision)),
            Err(error) => error,
        };
        // A failure of the engine also cancels the job.
        let is_stopped = writer.context.is_cancelled() || error.kind == ErrorKind::Interrupted;
        if is_stopped || !decision.reading.is_increment {
            return Err(error);
        }
        tracing::warn!(%error, "the increment failed; starting another backup");
        if error.downcast::<Regrown>().is_none() || attempts >= INCREMENT_ATTEMPTS_MAX {
            obstacle = Some(format!("no increment could be taken from the server: {error}"));
        }
        request.stats.look_again();
        if !request.fast_checkpoint {
            writer.context.set_phase(Phase::Checkpoint);
        }
    }
}

/// Decides whether to request an increment.
async fn decide(
    request: &BackupContext,
    planner: &Planner<'_>,
    description: &Description,
    connection: &mut ReplicationConnection,
    obstacle: Option<&str>,
) -> Result<Decision> {
    // The replication connection is already open, so the backup fails if the server restarts after this query.
    let session = Session::open(&request.settings, &request.cancel).await?;
    let row = session
        .last_row("query the server's start time", SERVER_START_QUERY)
        .await?;
    let identity = connection.identify().await?;
    let server = ServerState {
        system_id: identity.system_id,
        timeline: identity.timeline,
        check: if description.format.has_checksums {
            PageCheck::WITH_CHECKSUMS
        } else {
            PageCheck::WITHOUT_CHECKSUMS
        },
        position: identity.position,
        started_at_us: column(&row, 0)?,
    };
    let is_supported = description.server.version >= PgVersion::V17;
    let has_summaries = is_supported && connection.show("summarize_wal").await? == "on";
    let obstacle = if has_summaries {
        obstacle
    } else {
        Some(SUMMARIES_OFF)
    };
    let mut decision = planner
        .decide_for(&server, Changes::FromServer { obstacle })
        .await?;
    if !is_supported {
        decision.note = None;
    }
    Ok(decision)
}

/// Starts one backup and stores it. Returns its outcome and the notes on files that the server left out.
async fn attempt(
    request: &BackupContext,
    writer: &SnapshotWriter<'_>,
    description: Description,
    mut connection: ReplicationConnection,
    decision: &Decision,
) -> Result<(Outcome, Vec<String>)> {
    let mut from = None;
    if let Some(parent) = &decision.parent {
        let (lsn, timeline) = (parent.start_lsn, parent.timeline);
        let base = IncrementalFrom { lsn, timeline };
        let known = Increment::query(request, &description, base, (lsn, timeline)).await?;
        parent_manifest::upload(writer, &mut connection, parent, known).await?;
        from = Some(base);
    }
    tracing::debug!(target: "holdfast::phase", phase = "backup-start");
    let (version, is_increment) = (description.server.version, from.is_some());
    let command = protocol::command(version, &request.label, request.fast_checkpoint, is_increment);
    let (settings, cancel) = (request.settings.clone(), Arc::clone(&request.cancel));
    let mut backup =
        blocking(move || BaseBackup::start(connection, &settings, version, &command, cancel)).await?;
    let (start, timeline, server) = (backup.start, backup.timeline, &description.server);
    tracing::info!(%start, version = server.version_text, is_standby = server.is_standby, "PostgreSQL backup started");
    writer.context.set_phase(Phase::Walk);
    // Only now has the server summarised the WAL up to the backup's checkpoint.
    let increment = match from {
        Some(from) => Some(Increment::query(request, &description, from, (start, timeline)).await?),
        None => None,
    };
    let retained_from = description.checkpoint;
    let transfer = Transfer {
        description,
        plan: Arc::clone(&decision.plan),
        reading: decision.reading.started_at(start),
        increment,
    };
    let result = writer
        .streams_in(Pass::Database, move |streams| {
            let result = receive(streams, &mut backup, &transfer);
            // The engine reports a failed read as a file error. The connection's own error has the right kind.
            match result.map_err(|error| backup.take_failure().unwrap_or(error)) {
                // Let the engine finish normally, so that the job can continue with another backup.
                Err(error) if is_increment && !is_disconnection(&error) => Ok(Err(error)),
                other => other.map(Ok),
            }
        })
        .await;
    let (mut outcome, received) = match result {
        Err(error) if is_disconnection(&error) && exceeds_slot_limit(request, retained_from).await => {
            return Err(conflict(&format!(
                "it wrote more WAL during the backup than max_slot_wal_keep_size allows; raise that setting, or back \
                 up when the server is less busy ({error})"
            )));
        }
        other => other?,
    };
    let received = received?;
    outcome.wal = received.wal;
    outcome.is_increment = is_increment;
    outcome.found_missed_changes = decision.missed_page().is_some();
    for (path, reason) in received.problems {
        record_problem(&request.stats, &mut outcome.problems, path.into_bytes(), &reason);
    }
    Ok((outcome, received.notes))
}

fn is_disconnection(error: &Fault) -> bool {
    error.origin == Origin::External && error.kind == ErrorKind::Unavailable
}

/// Whether the WAL since `retained_from` exceeds the limit at which a server ends the connection that holds a slot.
async fn exceeds_slot_limit(request: &BackupContext, retained_from: Lsn) -> bool {
    let sql = format!(
        "SELECT pg_size_bytes(current_setting('max_slot_wal_keep_size')) BETWEEN 0 AND CASE WHEN pg_is_in_recovery() \
         THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_lsn() END - '{retained_from}'::pg_lsn"
    );
    let query = async {
        // The engine has set the job's flag to stop its workers.
        let session = Session::open(&request.settings, &Arc::default()).await?;
        column::<bool>(&session.last_row("query the WAL position", &sql).await?, 0)
    };
    matches!(tokio::time::timeout(DIAGNOSIS_TIMEOUT, query).await, Ok(Ok(true)))
}

/// Runs every step of a backup that precedes `BASE_BACKUP`, which would start a checkpoint.
pub(crate) async fn check(request: &BackupContext) -> Result<()> {
    prepare(request).await?.1.close().await;
    Ok(())
}

/// Checks that the server can be backed up, and opens a replication connection whose slot retains the WAL.
async fn prepare(request: &BackupContext) -> Result<(Description, ReplicationConnection)> {
    let description = describe(request).await?;
    let mut connection = ReplicationConnection::connect(&request.settings, APPLICATION_NAME).await?;
    if connection.identify().await?.system_id != description.server.system_id {
        return Err(conflict(
            "two connections reached different clusters; set `connection` in agent.toml to a single server",
        ));
    }
    connection.create_temporary_slot(&slot_name(&request.run)).await?;
    Ok((description, connection))
}

async fn describe(request: &BackupContext) -> Result<Description> {
    let started_at_ms = SystemClock.wall();
    let session = Session::open(&request.settings, &request.cancel).await?;
    let server = Server::query(&session, &request.settings.files).await?;
    let tablespaces = Server::tablespaces(&session).await?;
    let settings_file = configuration::generate(&session).await?;
    let external_config = configuration::describe_isolated(&session, &server).await?;
    let staleness = if server.is_standby {
        standby::staleness_warning(&session).await?
    } else {
        None
    };
    let row = session
        .last_row("query the PostgreSQL server's settings", FORMAT_QUERY)
        .await?;
    if usize::try_from(column::<i32>(&row, 0)?) != Ok(PAGE_LEN) {
        return Err(failure(ErrorKind::Unsupported, "only 8 KiB pages are supported"));
    }
    // Some server versions leave such a tablespace out without a warning.
    if let Some(name) = column::<Option<&str>>(&row, 4)? {
        let message = format!("`method: replication` does not support the in-place tablespace {name}");
        return Err(failure(ErrorKind::Unsupported, message));
    }
    let format = ClusterFormat {
        segment_size: SegmentSize::from_setting(column(&row, 1)?)?,
        blocks_per_file: column::<i32>(&row, 2)?.cast_unsigned(),
        has_checksums: column(&row, 3)?,
    };
    Ok(Description {
        server,
        format,
        tablespaces,
        checkpoint: column::<&str>(&row, 5)?.parse()?,
        settings_file,
        external_config,
        staleness,
        started_at_ms,
        omits_unlogged: request.omits_unlogged,
    })
}

/// Receives the whole backup, and verifies it before any tree is added to the snapshot. Blocks.
fn receive(streams: &mut StreamWriter<'_>, backup: &mut BaseBackup, transfer: &Transfer) -> Result<Received> {
    let description = &transfer.description;
    let Description { server, format, .. } = description;
    let (start, timeline) = (backup.start, backup.timeline);
    let watch = Arc::new(PageWatch::new(PageCheck::WITH_CHECKSUMS, start));
    let mut archives = Archives::new(streams, transfer, (start, timeline), &watch);
    for tablespace in in_sending_order(&description.tablespaces, &backup.tablespaces)? {
        archives.receive_tablespace(streams, backup, tablespace)?;
    }
    archives.receive_data_directory(streams, backup)?;
    backup.next_part()?;
    backup_manifest::verify(&mut *backup, &archives.listing)?;
    tracing::debug!(target: "holdfast::phase", phase = "backup-stop");
    let end = backup.finish()?;

    let control = archives.control()?;
    check_control(server, &control, start)?;
    archives.check_label()?;
    let stop = archives.standby_end.unwrap_or(end.position);
    if end.timeline != timeline || stop > end.position {
        return Err(conflict(
            "its timeline changed during the backup; run the backup again",
        ));
    }
    archives.check_wal(stop)?;
    let (damaged, damaged_count) = damaged_pages(&watch, stop, end.has_damaged_pages);
    let mut problems: Vec<_> = (damaged.iter())
        .map(|page| (format!("/postgresql/{}", page.file), page.problem()))
        .collect();
    let unlocated = (end.has_damaged_pages && damaged.is_empty())
        .then(|| "the server found damaged pages; its log lists them".to_owned());
    let general = unlocated.into_iter().chain(description.staleness.clone());
    problems.extend(general.map(|reason| ("/postgresql".to_owned(), reason)));
    let manifest = Manifest {
        holdfast_postgres_backup: manifest::version(server.is_standby),
        system_id: server.system_id,
        version: server.version.major(),
        server_version: server.version_text.clone(),
        wal_segment_size: format.segment_size.bytes(),
        data_checksums: control.data_checksums,
        timeline,
        start_lsn: start,
        stop_lsn: stop,
        started_at_ms: description.started_at_ms,
        tablespaces: description.tablespaces.iter().map(manifest_tablespace).collect(),
        damaged,
        damaged_count,
        unreadable_count: 0,
        data_directory: server.data_directory.display().to_string(),
        omits_unlogged: description.omits_unlogged,
    };
    let mut described = description.external_config.clone();
    described.insert("backup.json", manifest.to_json(Some(transfer.reading))?);
    let notes = archives.finish(streams, described, description.settings_file.clone())?;
    Ok(Received {
        wal: super::wal_range(format.segment_size, timeline, start, stop),
        problems,
        notes,
    })
}

/// Orders the known tablespaces as the server will send them. Fails unless it sends exactly those.
fn in_sending_order<'t>(known: &'t [Tablespace], sent: &[u32]) -> Result<Vec<&'t Tablespace>> {
    let find = |oid: &u32| known.iter().find(|tablespace| tablespace.oid == *oid);
    let ordered: Option<Vec<_>> = sent.iter().map(find).collect();
    let are_all_sent = known.iter().all(|tablespace| sent.contains(&tablespace.oid));
    ordered.filter(|_| are_all_sent).ok_or_else(|| {
        conflict("a tablespace was created or dropped while the backup was starting; run the backup again")
    })
}

/// Returns the first damaged pages and their number.
///
/// The agent cannot read a page again, so it cannot tell a damaged page from one that was being written. The server
/// can, and its verdict decides. It does not verify a page whose LSN is later than the start of the backup, however,
/// so such a page is damaged in any case if its LSN is also later than the end.
fn damaged_pages(watch: &PageWatch, stop: Lsn, is_confirmed: bool) -> (Vec<DamagedPage>, u64) {
    if !is_confirmed {
        watch.forget_damaged();
    }
    watch.end(stop);
    watch.damaged()
}

fn failure(kind: ErrorKind, message: impl std::fmt::Display) -> Fault {
    fault::server(kind, "back up the PostgreSQL server", message)
}

/// Attributes an error of the replication connection to the server. It would otherwise count as a lost connection to
/// the controllers, which repeat the backup without reporting a failure.
fn server_failure(error: Fault) -> Fault {
    if error.origin == Origin::Local && error.source.is_none() && error.kind != ErrorKind::Interrupted {
        failure(error.kind, error.message)
    } else {
        error
    }
}

fn conflict(message: &str) -> Fault {
    failure(ErrorKind::Conflict, message)
}

/// The error for data that does not follow the protocol, or that changed in transit.
fn invalid_response(what: impl std::fmt::Display) -> Fault {
    failure(ErrorKind::Io, format!("its response is invalid: {what}"))
}
