//! Inspects the target directories of a cluster restore, without changing anything.

use super::{DirContent, Plan, TablespaceState, TablespaceTarget, TargetState, shared_links};
use crate::restore::{
    Backup, Request,
    error::PostgresError,
    files,
    marker::{self, Marker},
    server::process::{has_sessions, is_running, server_using},
    wal::directory,
};
use holdfast_fs::open_dir;
use holdfast_postgres::{CONTROL_FILE_LEN, ControlFile};
use holdfast_restore::{
    RestoreError, Result, allowed::resolve_existing as resolve, error::io_error, files::is_mount, target_dir,
};
use rustix::{fs, io::Errno, process::Pid};
use std::{
    ffi::OsStr,
    os::{
        fd::{AsFd as _, BorrowedFd},
        unix::ffi::OsStrExt as _,
    },
    path::{Path, PathBuf},
};

/// Maximum size of `postmaster.pid`. A server writes eight lines, two of which are paths.
const PID_FILE_MAX: usize = 64 * 1024;
/// Entries that only a data directory has. A directory without a control file counts as a data directory if it has any
/// two of them.
const DATA_DIR_ENTRIES: [&str; 5] = [
    "PG_VERSION",
    "pg_xact",
    "pg_multixact",
    "pg_tblspc",
    "pg_twophase",
];

/// Inspects the data directory and all tablespace targets.
///
/// # Errors
/// `Corrupt` if the control file is invalid, or a file system error.
pub(crate) fn inspect_targets(request: &Request, tablespaces: &[TablespaceTarget]) -> Result<TargetState> {
    let allowed = request.allowed.as_ref();
    let dir = target_dir::open_existing(&request.dir, allowed)?;
    let ((content, control), running_pid) = match &dir {
        None => ((DirContent::Empty, None), None),
        Some(dir) => (
            classify_content(dir.as_fd(), &request.dir)?,
            running_server(dir.as_fd(), &request.dir)?,
        ),
    };
    let mut relocated = Vec::new();
    let mut states = Vec::with_capacity(tablespaces.len());
    for target in tablespaces {
        let real_dir = resolve_path(&target.dir)?;
        let is_empty = match target_dir::open_existing(&target.dir, allowed)? {
            None => true,
            Some(handle) => files::is_empty_except(handle.as_fd(), b"").map_err(list_error(&target.dir))?,
        };
        let link = dir
            .as_ref()
            .and_then(|dir| tablespace_link(dir.as_fd(), target.oid));
        let is_linked = link.is_some_and(|link| resolve_path(&link).is_ok_and(|link| link == real_dir));
        if !is_linked {
            relocated.push(target.oid);
        }
        states.push(TablespaceState {
            dir: real_dir,
            is_empty,
            is_linked,
        });
    }
    if let (None, Some(dir)) = (running_pid, &dir) {
        shared_links::refuse(dir.as_fd(), &request.dir, &relocated)?;
    }
    Ok(TargetState {
        dir: resolve_path(&request.dir)?,
        content,
        control,
        running_pid,
        tablespaces: states,
    })
}

/// Refuses a data directory whose `pg_wal` is an empty directory or a broken link. That is how a host sees the WAL volume
/// of a container, whose server would not find the restored WAL.
pub(crate) fn refuse_hidden_wal(backup: &Backup, request: &Request, plan: &Plan) -> Result<()> {
    // Only at another path can the directory be a container's volume, in which the server sees other mounts and links.
    let is_elsewhere = |original: &PathBuf| *original != request.dir && *original != plan.dir;
    if !plan.replaces_cluster() || !backup.original_dir.as_ref().is_some_and(is_elsewhere) {
        return Ok(());
    }
    let Some(dir) = target_dir::open_existing(&request.dir, request.allowed.as_ref())? else {
        return Ok(());
    };
    let (dir, name) = (dir.as_fd(), directory::NAME);
    let is_hidden = match directory::open_following_links(dir, name) {
        Ok(_) if directory::is_link(dir) || is_mount(dir, name.as_bytes()) => false,
        Ok(wal) => files::is_empty_except(wal.as_fd(), b"").map_err(list_error(&request.dir))?,
        Err(errno) => errno == Errno::NOENT && directory::is_link(dir),
    };
    if is_hidden {
        return Err(RestoreError::Invalid(
            "pg_wal in the target is empty or a broken link. If the server's container has a volume for WAL, restore \
             where that volume is mounted as in the container; if the WAL is lost, remove pg_wal and try again",
        ));
    }
    Ok(())
}

fn list_error(path: &Path) -> impl FnOnce(Errno) -> RestoreError {
    let what = path.display().to_string();
    move |errno| RestoreError::io("list", what, errno)
}

fn resolve_path(path: &Path) -> Result<PathBuf> {
    resolve(path).map_err(io_error("resolve", path))
}

/// Classifies the content of the data directory. For a cluster, also returns its control file.
fn classify_content(dir: BorrowedFd<'_>, path: &Path) -> Result<(DirContent, Option<Vec<u8>>)> {
    if files::is_empty_except(dir, marker::NAME.as_bytes()).map_err(list_error(path))? {
        return Ok((DirContent::Empty, None));
    }
    let control = match open_dir(dir, b"global") {
        Ok(global) => files::read(global.as_fd(), b"pg_control", CONTROL_FILE_LEN)?,
        Err(_) => None,
    };
    if let Some(bytes) = control {
        let content = match ControlFile::decode(&bytes) {
            Ok(control) => DirContent::Cluster(control.system_id),
            Err(source) => identify_by_wal(dir).ok_or_else(|| {
                PostgresError::file(path.join("global/pg_control").display().to_string(), source)
            })?,
        };
        return Ok((content, Some(bytes)));
    }
    let marker_bytes = files::read(dir, marker::NAME.as_bytes(), marker::LEN_MAX)?;
    let content = match marker_bytes.as_deref().and_then(Marker::parse) {
        Some((system_id, _)) => DirContent::Unfinished(system_id),
        None if files::is_empty_except(dir, directory::NAME.as_bytes()).map_err(list_error(path))? => {
            DirContent::Wal(directory::system_id(dir)?)
        }
        None => identify_by_wal(dir).unwrap_or(DirContent::Other),
    };
    Ok((content, None))
}

/// Identifies a data directory without a readable control file by its WAL, which may also hold the last commits.
/// Returns `None` unless the directory has at least two `DATA_DIR_ENTRIES`.
fn identify_by_wal(dir: BorrowedFd<'_>) -> Option<DirContent> {
    let existing = DATA_DIR_ENTRIES
        .iter()
        .filter(|name| fs::statat(dir, **name, fs::AtFlags::SYMLINK_NOFOLLOW).is_ok());
    if existing.take(2).count() < 2 {
        return None;
    }
    let system_id = directory::system_id(dir).ok().flatten()?;
    Some(DirContent::Wal(Some(system_id)))
}

/// Fails if a server, or a session of a killed server, is running in the directory.
pub(crate) fn refuse_running(dir: BorrowedFd<'_>, path: &Path) -> Result<()> {
    match running_server(dir, path)? {
        Some(pid) => {
            let dir = path.display().to_string();
            Err(PostgresError::Running { dir, pid }.into())
        }
        None => Ok(()),
    }
}

/// The process ID of a server that runs in the directory, found through `postmaster.pid` or its working directory.
fn running_server(dir: BorrowedFd<'_>, path: &Path) -> Result<Option<i32>> {
    let Some(bytes) = files::read(dir, b"postmaster.pid", PID_FILE_MAX)? else {
        return Ok(server_using(dir, ".", None));
    };
    let text = String::from_utf8_lossy(&bytes);
    let pid = text
        .lines()
        .next()
        .and_then(|text| text.trim().parse::<i32>().ok());
    // A single-user server writes its process ID as a negative number.
    let pid = pid.and_then(i32::checked_abs).filter(|pid| *pid > 0);
    // The servers of other containers are invisible, so every `postmaster.pid` counts as a running server.
    let is_in_container = std::env::var_os(holdfast_restore::CONTAINER_VARIABLE).is_some();
    if pid
        .and_then(Pid::from_raw)
        .is_some_and(|pid| is_in_container || is_running(pid))
    {
        return Ok(pid);
    }
    if has_sessions(&text) {
        return Err(PostgresError::Sessions {
            dir: path.display().to_string(),
        }
        .into());
    }
    Ok(server_using(dir, ".", pid))
}

/// The absolute target of a tablespace's symlink.
pub(crate) fn tablespace_link(dir: BorrowedFd<'_>, oid: u32) -> Option<PathBuf> {
    let links = open_dir(dir, b"pg_tblspc").ok()?;
    let target = fs::readlinkat(links, oid.to_string(), Vec::new()).ok()?;
    Some(PathBuf::from(OsStr::from_bytes(target.to_bytes()))).filter(|path| path.is_absolute())
}
