//! Queries a PostgreSQL server and inspects its directories, to check that it can be backed up and can archive its WAL.

mod findings;

use super::{
    Finding,
    backup::{BackupContext, check_isolated, standby},
    patroni::SlotCheck,
    rows,
    server::{BackupBlocker, Server, ServerOverview, Tablespace},
    session::{Session, column},
    stream,
};
use crate::{
    config::{ClusterConfig, ServerFiles},
    restore::error::program_dirs::package_bin_dirs,
    source::wal::{check_caller, user_name},
};
use findings::{Facts, PushCommand, WalSpace, findings};
use holdfast_core::{Fault, Result, SourceRef};
use holdfast_engine::{config::Config, selection::check_allowed};
use holdfast_postgres::{Layout, Place};
use std::{
    os::unix::{ffi::OsStrExt as _, fs::MetadataExt as _},
    path::{Path, PathBuf},
    time::Duration,
};

const SETTINGS_QUERY: &str = "SELECT current_setting('archive_mode'), current_setting('archive_command'), \
    current_setting('data_checksums'), current_setting('full_page_writes'), current_setting('fsync'), \
    current_setting('max_replication_slots')::int8, (SELECT count(*) FROM pg_replication_slots), \
    extract(epoch FROM current_setting('archive_timeout')::interval)::int8, \
    (SELECT setting = 'latest' OR (pending_restart AND NOT pg_is_in_recovery()) FROM pg_settings \
    WHERE name = 'recovery_target_timeline')";
/// `archive_library` exists only in version 15 and later.
const ARCHIVE_LIBRARY_QUERY: &str = "SELECT current_setting('archive_library', true)";
/// The setting that holds a recovery target, or null. A setting that was reset keeps its value until the next restart.
const RECOVERY_TARGET_QUERY: &str = "SELECT min(name) FROM pg_settings \
    WHERE name ~ '^recovery_target(_lsn|_name|_time|_xid)?$' AND setting <> '' AND NOT pending_restart";
/// Whether a server is no longer marked as a copy, but still runs without the workers that its isolation has disabled.
const WORKERS_ISOLATED_QUERY: &str = "SELECT current_setting('max_worker_processes') = '0' \
    AND current_setting('holdfast.saved_max_worker_processes', true) IS NOT NULL \
    AND current_setting('holdfast.restored', true) IS DISTINCT FROM 'on'";
const ARCHIVER_QUERY: &str = "SELECT last_failed_wal, \
    last_failed_time IS NOT NULL AND (last_archived_time IS NULL OR last_failed_time > last_archived_time) \
    FROM pg_stat_archiver";

/// Identifies the source and the server to check.
#[derive(Debug, Clone, Copy)]
pub struct CheckRequest<'a> {
    /// The source's name on this agent.
    pub source: &'a str,
    /// The cluster's name in `agent.toml`.
    pub name: &'a str,
    /// The cluster's section of `agent.toml`.
    pub cluster: &'a ClusterConfig,
    pub config: &'a Config,
    /// The source's full name.
    pub full_name: &'a SourceRef,
    /// The source's streaming mode; empty if it is not streamed.
    pub streaming: &'a str,
}

/// Returns the problems of the server and its host.
pub(super) async fn check(backup_request: &BackupContext, request: CheckRequest<'_>) -> Result<Vec<Finding>> {
    let files = &backup_request.settings.files;
    let session = Session::open(&backup_request.settings, &backup_request.cancel).await?;
    let overview = ServerOverview::query(&session, files).await?;
    let has_privileges = overview.has_privileges();
    let blockers = overview.backup_blockers().into_iter();
    let mut all_findings: Vec<Finding> = blockers
        .map(|BackupBlocker { what, why, fix, .. }| Finding::problem(what, why, fix))
        .collect();
    // Without these privileges, the server does not even reveal its data directory.
    if has_privileges {
        let server = overview.into_server(&session).await?;
        if files.is_isolated()
            && all_findings.is_empty()
            && let Err(error) = check_isolated(backup_request, &server).await
        {
            all_findings.push(stream::connection_finding(
                "backup",
                &backup_request.settings,
                &error,
            ));
        }
        all_findings.extend(findings(&collect_facts(&session, &server, files, request).await?));
        if server.is_standby && standby::segment_if_disconnected(&session).await?.is_some() {
            all_findings.push(Finding::problem(
                "standby",
                standby::NOT_RECEIVING,
                "check primary_conninfo and the standby's log, or back up another server of the cluster",
            ));
        }
        all_findings.extend(
            stream::check(
                &session,
                &backup_request.settings,
                request.full_name,
                request.streaming,
            )
            .await?,
        );
        if *files == ServerFiles::Inaccessible && !request.streaming.is_empty() {
            let slot_check = SlotCheck {
                slot: stream::slot_name(request.full_name),
                is_logical: false,
            };
            all_findings.extend(slot_check.run(&session).await?);
        }
        all_findings.extend(rows::check(backup_request).await);
    }
    Ok(all_findings)
}

async fn collect_facts(
    session: &Session,
    server: &Server,
    files: &ServerFiles,
    request: CheckRequest<'_>,
) -> Result<Facts> {
    let action = "query the PostgreSQL server's settings";
    let row = session.row(action, SETTINGS_QUERY, &[]).await?;
    let library_row = session.row(action, ARCHIVE_LIBRARY_QUERY, &[]).await?;
    let target_row = session.row(action, RECOVERY_TARGET_QUERY, &[]).await?;
    let workers_row = session.row(action, WORKERS_ISOLATED_QUERY, &[]).await?;
    let archiver = session.row(action, ARCHIVER_QUERY, &[]).await?;
    let is_on = |index| Ok::<_, Fault>(column::<&str>(&row, index)? == "on");
    let library: Option<&str> = column(&library_row, 0)?;
    let last_failed: Option<&str> = column(&archiver, 0)?;
    let command = column::<&str>(&row, 1)?;
    let config = request.config;
    let wal = (files.data_dir(&server.data_directory)).map(|dir| dir.join("pg_wal"));
    let backlog = wal
        .as_ref()
        .map(|wal| archive_backlog(&wal.join("archive_status")));
    let (backlog_files, backlog_age) = backlog.unwrap_or_default();
    let mut facts = Facts {
        is_isolated: files.is_isolated(),
        source: request.source.to_owned(),
        cluster_name: request.name.to_owned(),
        socket: config.socket.clone(),
        program: std::env::current_exe().unwrap_or_else(|_| PathBuf::from("/usr/bin/holdfast-agent")),
        data_directory: server.data_directory.clone(),
        is_standby: server.is_standby,
        is_streamed: !request.streaming.is_empty(),
        archive_mode: column::<&str>(&row, 0)?.to_owned(),
        push_command: PushCommand::parse(command),
        program_exists: findings::program_of(command).is_none_or(|program| program.exists()),
        socket_matches: is_same_socket(findings::socket_of(command).as_deref(), config.socket.as_deref()),
        archive_library: library.unwrap_or_default().to_owned(),
        archive_timeout: Duration::from_secs(u64::try_from(column::<i64>(&row, 7)?).unwrap_or(0)),
        follows_failovers: column(&row, 8)?,
        recovery_target: column::<Option<&str>>(&target_row, 0)?.map(str::to_owned),
        has_isolated_workers: column(&workers_row, 0)?,
        data_checksums: is_on(2)?,
        checksums_program: checksums_program(server, files),
        full_page_writes: is_on(3)?,
        fsync: is_on(4)?,
        slots_max: column(&row, 5)?,
        slots_used: column(&row, 6)?,
        archiver_fails: column(&archiver, 1)?,
        last_failed: last_failed.map(str::to_owned),
        backlog_files,
        backlog_age,
        wal_space: wal.and_then(|wal| wal_space(&wal)),
        server_user: None,
        allow: config.allow.clone(),
        not_allowed: Vec::new(),
        unreadable: Vec::new(),
        moved_parts: Vec::new(),
    };
    if let Some(data_dir) = files.data_dir(&server.data_directory) {
        facts.moved_parts = symlinked_directories(server, &data_dir);
    }
    if !files.is_isolated() {
        facts.server_user = unauthorised_server_user(&server.data_directory, request);
        (facts.not_allowed, facts.unreadable) =
            inaccessible_directories(config, server, &Server::tablespaces(session).await?);
    }
    Ok(facts)
}

/// Returns the number of WAL files that wait to be archived, and the age of the oldest. The agent counts them itself,
/// because the server reports them only to superusers.
fn archive_backlog(dir: &Path) -> (usize, Duration) {
    let (mut count, mut oldest) = (0, Duration::ZERO);
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        if entry
            .path()
            .extension()
            .is_some_and(|extension| extension == "ready")
        {
            count += 1;
            let modified = entry.metadata().and_then(|metadata| metadata.modified());
            let age = modified
                .ok()
                .and_then(|modified| holdfast_core::now().duration_since(modified).ok());
            oldest = oldest.max(age.unwrap_or_default());
        }
    }
    (count, oldest)
}

/// Returns the path of a local server's `pg_checksums`, which most packages do not put on `PATH`, or else its name.
fn checksums_program(server: &Server, files: &ServerFiles) -> String {
    package_bin_dirs(server.version.major())
        .into_iter()
        .map(|dir| format!("{dir}/pg_checksums"))
        .find(|path| !files.is_isolated() && Path::new(path).is_file())
        .unwrap_or_else(|| "pg_checksums".into())
}

fn wal_space(dir: &Path) -> Option<WalSpace> {
    let stat = rustix::fs::statvfs(dir).ok()?;
    Some(WalSpace {
        free: stat.f_bavail * stat.f_frsize,
        // As in `df`, reserved blocks count neither as free nor as used.
        total: (stat.f_blocks.saturating_sub(stat.f_bfree) + stat.f_bavail) * stat.f_frsize,
    })
}

/// Whether two paths lead to the same socket, as paths through `/run` and `/var/run` do.
fn is_same_socket(configured: Option<&Path>, agent_socket: Option<&Path>) -> bool {
    let real = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
    match (configured, agent_socket) {
        (Some(configured), Some(agent_socket)) => real(configured) == real(agent_socket),
        _ => false,
    }
}

/// Returns the user that the server runs as, if that user may not push and fetch WAL.
fn unauthorised_server_user(data: &Path, request: CheckRequest<'_>) -> Option<String> {
    let owner = std::fs::metadata(data).ok()?.uid();
    let permission = check_caller(owner, request.cluster, request.name);
    permission
        .is_err()
        .then(|| user_name(owner).unwrap_or_else(|| owner.to_string()))
}

/// Returns the symbolic links that replace directories or databases of the cluster. Links for individual relation files
/// are detected by backups instead.
fn symlinked_directories(server: &Server, data: &Path) -> Vec<PathBuf> {
    let layout = Layout::new(server.version);
    let mut found = Vec::new();
    for dir in ["", "base"].map(Path::new) {
        for entry in std::fs::read_dir(data.join(dir)).into_iter().flatten().flatten() {
            let path = dir.join(entry.file_name());
            let is_link = entry.file_type().is_ok_and(|kind| kind.is_symlink());
            if is_link && layout.is_moved_part(Place::DataDirectory, path.as_os_str().as_bytes()) {
                found.push(data.join(path));
            }
        }
    }
    found
}

/// Returns the cluster's directories that `agent.toml` does not allow, and those that the agent cannot read.
fn inaccessible_directories(
    config: &Config,
    server: &Server,
    tablespaces: &[Tablespace],
) -> (Vec<PathBuf>, Vec<(PathBuf, String)>) {
    let data = &server.data_directory;
    let dirs = [data.clone(), data.join("pg_wal")]
        .into_iter()
        .chain(tablespaces.iter().map(|tablespace| tablespace.location.clone()));
    let (mut not_allowed, mut unreadable) = (Vec::new(), Vec::new());
    for dir in dirs {
        let real = match dir.canonicalize() {
            Ok(real) => real,
            Err(error) => {
                unreadable.push((dir, error.to_string()));
                continue;
            }
        };
        if check_allowed(&real, &config.allow).is_err() {
            not_allowed.push(real);
        } else if let Err(error) = std::fs::read_dir(&real) {
            unreadable.push((dir, error.to_string()));
        }
    }
    (not_allowed, unreadable)
}
