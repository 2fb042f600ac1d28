//! The directory that somebody sends a restore to: opened once, and asked where it is. Whoever owns a directory above it may put a
//! link in its place at any moment, which would then lead root wherever that link does.

use crate::{AllowedTargets, RestoreError, Result};
use holdfast_fs::{Named, place_of};
use rustix::{
    fs::{self, Access, FileType, Mode, OFlags},
    io::Errno,
};
use std::{
    io,
    os::fd::OwnedFd,
    path::{Path, PathBuf},
};

/// Nobody else looks into it before everything in it has its owner and mode.
pub(crate) const PRIVATE: Mode = Mode::RWXU;
/// Others pass through it.
pub(crate) const PASSAGE: Mode = Mode::RWXU
    .union(Mode::RGRP)
    .union(Mode::XGRP)
    .union(Mode::ROTH)
    .union(Mode::XOTH);

/// Opens it. What is missing is made: of the mode `above`, and the directory itself private.
///
/// # Errors
/// `Denied` when it lies, or would lie, in none of the allowed directories.
pub(crate) fn make(path: &Path, above: Mode, allowed: Option<&AllowedTargets>) -> Result<OwnedFd> {
    let named = Named::find(path).map_err(failed("open", path))?;
    check(path, allowed, || named.place())?;
    let made = named.make(above, PRIVATE).map_err(failed("create", path))?;
    check(path, allowed, || place_of(&made))?;
    Ok(made)
}

/// Opens it if it is there.
///
/// # Errors
/// As for [`make`].
pub(crate) fn look(path: &Path, allowed: Option<&AllowedTargets>) -> Result<Option<OwnedFd>> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    match fs::open(path, flags, Mode::empty()) {
        Ok(there) => {
            check(path, allowed, || place_of(&there))?;
            Ok(Some(there))
        }
        Err(Errno::NOENT) => Ok(None),
        Err(errno) => Err(failed("open", path)(errno.into())),
    }
}

/// Stands in for the first write in a dry run: fails if the directory could not be created or written to.
///
/// # Errors
/// Those of the file system.
pub(crate) fn check_writable(path: &Path) -> Result<()> {
    let Some((nearest, stat)) = (path.ancestors()).find_map(|dir| Some((dir, fs::stat(dir).ok()?))) else {
        return Ok(());
    };
    let refusal = match fs::access(nearest, Access::WRITE_OK) {
        _ if !FileType::from_raw_mode(stat.st_mode).is_dir() => Errno::NOTDIR,
        // A restore changes the mode of a target that belongs to its user.
        Err(Errno::ACCESS) if nearest == path && stat.st_uid == rustix::process::geteuid().as_raw() => {
            return Ok(());
        }
        Err(errno) => errno,
        Ok(()) => return Ok(()),
    };
    Err(failed("write to", nearest)(refusal.into()))
}

fn check(
    path: &Path,
    allowed: Option<&AllowedTargets>,
    place: impl FnOnce() -> io::Result<PathBuf>,
) -> Result<()> {
    let Some(allowed) = allowed else { return Ok(()) };
    let place = place().map_err(failed("resolve", path))?;
    if allowed.hold(&place) {
        return Ok(());
    }
    Err(RestoreError::NotAllowed {
        place: place.display().to_string(),
    })
}

fn failed(doing: &'static str, path: &Path) -> impl FnOnce(io::Error) -> RestoreError {
    let what = path.display().to_string();
    move |source| RestoreError::Io { doing, what, source }
}
