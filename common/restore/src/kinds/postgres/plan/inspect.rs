//! Inspects the target directories of a cluster restore, without changing anything.

use super::{Holds, Looked, LookedAt, TablespaceTarget, shared_links};
use crate::{
    RestoreError, Result,
    allowed::real as resolve,
    error::postgres::PostgresError,
    kinds::postgres::{
        Request,
        files::{self, open_dir},
        marker::{self, Marker},
        server::process::{has_sessions, is_running, server_using},
        wal::directory,
    },
    target_dir,
};
use holdfast_postgres::{CONTROL_FILE_LEN, ControlFile};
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
/// Entries that only a data directory has. One that lost its control file is recognised by any two.
const LANDMARKS: [&str; 5] = [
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
pub(crate) fn look(request: &Request, tablespaces: &[TablespaceTarget]) -> Result<Looked> {
    let allowed = request.allowed.as_ref();
    let dir = target_dir::look(&request.dir, allowed)?;
    let ((content, control), running_pid) = match &dir {
        None => ((Holds::Nothing, None), None),
        Some(dir) => (
            holds(dir.as_fd(), &request.dir)?,
            running(dir.as_fd(), &request.dir)?,
        ),
    };
    let mut relocated = Vec::new();
    let mut found = Vec::with_capacity(tablespaces.len());
    for target in tablespaces {
        let real_dir = real(&target.dir)?;
        let is_empty = match target_dir::look(&target.dir, allowed)? {
            None => true,
            Some(handle) => files::is_empty_but(handle.as_fd(), b"").map_err(listing(&target.dir))?,
        };
        let link = dir.as_ref().and_then(|dir| link(dir.as_fd(), target.oid));
        let is_linked = link.is_some_and(|link| real(&link).is_ok_and(|link| link == real_dir));
        if !is_linked {
            relocated.push(target.oid);
        }
        found.push(LookedAt {
            dir: real_dir,
            is_empty,
            is_linked,
        });
    }
    if let (None, Some(dir)) = (running_pid, &dir) {
        shared_links::refuse(dir.as_fd(), &request.dir, &relocated)?;
    }
    Ok(Looked {
        dir: real(&request.dir)?,
        holds: content,
        control,
        running: running_pid,
        tablespaces: found,
    })
}

fn listing(path: &Path) -> impl FnOnce(Errno) -> RestoreError {
    let what = path.display().to_string();
    move |errno| RestoreError::io("list", what, errno)
}

fn real(path: &Path) -> Result<PathBuf> {
    resolve(path).map_err(|source| RestoreError::Io {
        doing: "resolve",
        what: path.display().to_string(),
        source,
    })
}

/// Classifies the content of the data directory. For a cluster, also returns its control file.
fn holds(dir: BorrowedFd<'_>, path: &Path) -> Result<(Holds, Option<Vec<u8>>)> {
    if files::is_empty_but(dir, marker::NAME.as_bytes()).map_err(listing(path))? {
        return Ok((Holds::Nothing, None));
    }
    let control = match open_dir(dir, b"global") {
        Ok(global) => files::read(global.as_fd(), b"pg_control", CONTROL_FILE_LEN)?,
        Err(_) => None,
    };
    if let Some(bytes) = control {
        let content = match ControlFile::decode(&bytes) {
            Ok(control) => Holds::Cluster(control.system_id),
            Err(source) => by_its_wal(dir).ok_or_else(|| PostgresError::File {
                what: path.join("global/pg_control").display().to_string(),
                source,
            })?,
        };
        return Ok((content, Some(bytes)));
    }
    let marker_bytes = files::read(dir, marker::NAME.as_bytes(), marker::LEN_MAX)?;
    let content = match marker_bytes.as_deref().and_then(Marker::parse) {
        Some((system_id, _)) => Holds::Unfinished(system_id),
        None if files::is_empty_but(dir, directory::NAME.as_bytes()).map_err(listing(path))? => {
            Holds::Wal(directory::system_id(dir)?)
        }
        None => by_its_wal(dir).unwrap_or(Holds::Something),
    };
    Ok((content, None))
}

/// Identifies a data directory without a readable control file by its WAL, which may also hold the last commits.
fn by_its_wal(dir: BorrowedFd<'_>) -> Option<Holds> {
    LANDMARKS
        .iter()
        .filter(|name| fs::statat(dir, **name, fs::AtFlags::SYMLINK_NOFOLLOW).is_ok())
        .nth(1)?;
    Some(Holds::Wal(Some(directory::system_id(dir).ok()??)))
}

/// Fails if a server, or a session of a killed server, is running in the directory.
pub(crate) fn refuse_running(dir: BorrowedFd<'_>, path: &Path) -> Result<()> {
    match running(dir, path)? {
        Some(pid) => {
            let dir = path.display().to_string();
            Err(PostgresError::Running { dir, pid }.into())
        }
        None => Ok(()),
    }
}

/// The process ID of a server that runs in the directory, found through `postmaster.pid` or its working directory.
fn running(dir: BorrowedFd<'_>, path: &Path) -> Result<Option<i32>> {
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
    if pid.and_then(Pid::from_raw).is_some_and(is_running) {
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
pub(crate) fn link(dir: BorrowedFd<'_>, oid: u32) -> Option<PathBuf> {
    let links = open_dir(dir, b"pg_tblspc").ok()?;
    let target = fs::readlinkat(links, oid.to_string(), Vec::new()).ok()?;
    Some(PathBuf::from(OsStr::from_bytes(target.to_bytes()))).filter(|path| path.is_absolute())
}
