//! The marker file: proof that a directory is a certain store and that its disk is mounted.

use super::foreign::is_foreign;
use crate::{Area, StoreError, name::MARKER};
use holdfast_core::StoreId;
use serde::Deserialize;
use std::{
    ffi::OsString,
    fs::{self, File, OpenOptions},
    io::{self, Write as _},
    path::Path,
};

/// Directory of unfinished uploads.
pub(super) const TMP: &str = "tmp";
/// Locked beside the marker where nobody else could read that if it were locked alone.
pub(super) const LOCK: &str = "holdfast-store.lock";
const VERSION: u32 = 1;
pub(crate) const MARKER_MAX: u64 = 64 * 1024;

#[derive(Deserialize)]
struct Marker {
    version: u32,
    id: StoreId,
}

/// What the marker of that store holds.
pub(crate) fn text(id: StoreId) -> String {
    format!(
        "# This directory is a Holdfast store. Without this file it counts as offline; keep it.\nversion = {VERSION}\nid = \"{id}\"\n"
    )
}

/// How people put a lost marker back.
#[must_use]
pub fn marker_hint(id: StoreId) -> String {
    format!(
        "if this is an incomplete copy, or only that file was lost, create {MARKER} there with the two lines `version = {VERSION}` and `id = \"{id}\"`"
    )
}

/// Makes the directories, then, last of all, the marker.
pub(super) fn create(path: &Path, id: StoreId) -> Result<(), StoreError> {
    let failed = |doing| move |e| StoreError::io(doing, path, e);
    fs::create_dir_all(path).map_err(failed("creating the store's directory"))?;
    refuse_used(path)?;
    for dir in Area::ALL.iter().map(|area| area.dir()).chain([TMP]) {
        match fs::create_dir(path.join(dir)) {
            Err(e) if e.kind() != io::ErrorKind::AlreadyExists => {
                return Err(failed("creating a directory")(e));
            }
            _ => {}
        }
    }
    write_file(path, MARKER, &text(id))
        .and_then(|()| path.canonicalize()?.parent().map_or(Ok(()), sync_dir))
        .map_err(failed("writing the marker"))
}

/// Writes or replaces a small file at the top of a store, durably.
pub(super) fn write_file(path: &Path, name: &str, text: &str) -> io::Result<()> {
    let temporary = path.join(TMP).join(name);
    let mut file = File::create(&temporary)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    rustix::fs::rename(&temporary, path.join(name))?;
    sync_dir(path)
}

/// What keeps other processes from serving a store, for as long as it is not dropped.
pub(super) struct Lock {
    _marker: File,
    _beside: Option<File>,
}

/// Reads the marker of a store that is only read.
pub(super) fn read(path: &Path) -> Result<StoreId, StoreError> {
    let file = File::open(path.join(MARKER)).map_err(|e| not_opened(path, e))?;
    parse(path, &file)
}

/// Locks the store, then reads its marker.
pub(super) fn open(path: &Path) -> Result<(StoreId, Lock), StoreError> {
    let file = open_to_lock(&path.join(MARKER)).map_err(|e| not_opened(path, e))?;
    let beside = lock(path, &file)?;
    let id = parse(path, &file)?;
    let lock = Lock {
        _marker: file,
        _beside: beside,
    };
    Ok((id, lock))
}

fn not_opened(path: &Path, error: io::Error) -> StoreError {
    match error.kind() {
        io::ErrorKind::NotFound => StoreError::Offline {
            path: path.to_owned(),
            reason: format!("it has no {MARKER}"),
        },
        _ => StoreError::io("opening the marker", path.join(MARKER), error),
    }
}

/// For writing, though nothing is written: over NFS an exclusive lock needs that (flock(2)). A disk of this host's own locks
/// also what somebody else wrote.
fn open_to_lock(path: &Path) -> io::Result<File> {
    match OpenOptions::new().read(true).write(true).open(path) {
        Err(e)
            if matches!(
                e.kind(),
                io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem
            ) =>
        {
            File::open(path)
        }
        opened => opened,
    }
}

pub(crate) fn parse(path: &Path, file: impl io::Read) -> Result<StoreId, StoreError> {
    let mut text = String::new();
    io::Read::read_to_string(&mut io::Read::take(file, MARKER_MAX), &mut text)
        .map_err(|e| StoreError::io("reading the marker", path.join(MARKER), e))?;
    let parsed: Marker = toml::from_str(&text).map_err(|e| StoreError::Offline {
        path: path.to_owned(),
        reason: format!("its {MARKER} cannot be read ({})", e.message()),
    })?;
    if parsed.version != VERSION {
        return Err(StoreError::Version {
            path: path.to_owned(),
            version: parsed.version,
        });
    }
    Ok(parsed.id)
}

/// Keeps other processes from serving the same store. Over SMB a locked file can be read through nothing but its lock
/// (flock(2)), and recovery reads the marker beside whoever serves the store: there the marker is locked shared, which keeps out
/// whoever locks it alone, and another file exclusively, which is returned.
fn lock(path: &Path, marker: &File) -> Result<Option<File>, StoreError> {
    use rustix::fs::FlockOperation::{NonBlockingLockExclusive, NonBlockingLockShared, Unlock};
    let beside = path.join(LOCK);
    let can_be_read =
        || File::open(path.join(MARKER)).and_then(|mut file| io::Read::read(&mut file, &mut [0]));
    if !beside.exists() {
        flock(path, marker, NonBlockingLockExclusive)?;
        if can_be_read().is_ok() {
            return Ok(None);
        }
        flock(path, marker, Unlock)?;
    }
    let beside = File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&beside);
    let beside = beside.map_err(|e| StoreError::io("creating the lock file", path.join(LOCK), e))?;
    flock(path, &beside, NonBlockingLockExclusive)?;
    flock(path, marker, NonBlockingLockShared)?;
    Ok(Some(beside))
}

fn flock(path: &Path, file: &File, how: rustix::fs::FlockOperation) -> Result<(), StoreError> {
    use rustix::io::Errno;
    let conflict = |reason: &str| StoreError::Conflict {
        path: path.to_owned(),
        reason: reason.into(),
    };
    match rustix::fs::flock(file, how) {
        Ok(()) => Ok(()),
        // SMB servers say the latter.
        Err(Errno::WOULDBLOCK | Errno::ACCESS) => {
            Err(conflict("another process is using it; stop that process first"))
        }
        Err(Errno::NOLCK) => Err(conflict(
            "its file server does not support locks: start the lock service (rpc.statd for NFS 3), or mount it as NFS 4",
        )),
        Err(e) => Err(StoreError::io("locking the store", path, e.into())),
    }
}

/// Whether a store can be made there: nothing lies in that directory, or it is missing.
pub(super) fn is_unused(path: &Path) -> Result<bool, StoreError> {
    match first_thing(path) {
        Ok(found) => Ok(found.is_none()),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(true),
        Err(e) => Err(StoreError::io("reading the store's directory", path, e)),
    }
}

fn refuse_used(path: &Path) -> Result<(), StoreError> {
    let found = first_thing(path);
    match found.map_err(|e| StoreError::io("reading the store's directory", path, e))? {
        None => Ok(()),
        Some(name) => Err(StoreError::Conflict {
            path: path.to_owned(),
            reason: format!(
                "it already contains {}; a new store needs an empty directory",
                name.display()
            ),
        }),
    }
}

/// Anything that lies there, save what file systems put there themselves and what an interrupted `create` leaves.
fn first_thing(path: &Path) -> io::Result<Option<OsString>> {
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        let name = entry.file_name();
        let is_ours = name == TMP || Area::ALL.iter().any(|area| name == area.dir());
        if is_foreign(&name) || (is_ours && is_left_by_create(&entry.path())?) {
            continue;
        }
        return Ok(Some(name));
    }
    Ok(None)
}

/// Whether a directory of a store holds nothing yet, save a marker that did not get its place.
fn is_left_by_create(dir: &Path) -> io::Result<bool> {
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name();
        if !is_foreign(&name) && name != MARKER {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Makes a directory's entries durable.
pub(super) fn sync_dir(path: &Path) -> io::Result<()> {
    match File::open(path)?.sync_all() {
        // Some file systems of other hosts sync no directories (fsync(2)): their server does what it does.
        Err(e) if e.kind() == io::ErrorKind::InvalidInput => Ok(()),
        synced => synced,
    }
}
