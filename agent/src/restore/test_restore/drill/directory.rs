//! The directory `drill-PLAN` below the agent's scratch directory, which all jobs of a plan's drill share.
//!
//! It is used or removed only if it belongs to this process's user and is either empty or has the marker file.

use holdfast_core::{Name, Result, fault};
use holdfast_engine::test_restore::scratch::{
    DIR_OPEN_FLAGS, DirHandle, MARKER_FILE, make_in, open_or_make, unlock,
};
use holdfast_fs::place_of;
use holdfast_restore::scratch_processes;
use rustix::{
    fs::{AtFlags, Mode, OFlags, openat, statat},
    io::Errno,
};
use std::{
    fs,
    io::ErrorKind,
    path::{Path, PathBuf},
};

const PREFIX: &str = "drill-";

/// The directory's path. It may not exist yet.
pub(crate) fn path(root: &Path, plan: &Name) -> PathBuf {
    root.join(format!("{PREFIX}{plan}"))
}

/// Creates the directory if it is missing. Blocks.
pub(crate) fn create(root: &Path, plan: &Name) -> Result<PathBuf> {
    let name = format!("{PREFIX}{plan}");
    let path = root.join(&name);
    let parent = open_or_make(root)
        .or_else(|_| open_or_make(root)) // A parallel step may have created it at the same time.
        .map_err(fault::io_at("create", root))?;
    match make_in(&parent, name.as_ref()) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => {
            return Err(fault::io_at("create", &path)(error));
        }
        _ => {}
    }
    let opened_dir = open(root, plan)?.ok_or_else(|| {
        fault::denied(format!(
            "{} was not created by a drill; move it away, or set `scratch` in agent.toml to another directory",
            path.display()
        ))
    })?;
    let flags = OFlags::CREATE | OFlags::WRONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let marker = openat(&opened_dir.dir, MARKER_FILE, flags, Mode::RUSR | Mode::WUSR)
        .map_err(fault::io_at("create a file in", &path))?;
    for file in [&marker, &opened_dir.dir, &opened_dir.parent] {
        rustix::fs::fsync(file).map_err(fault::io_at("sync", &path))?;
    }
    Ok(path)
}

/// Stops every process that runs in the directory or descends from a command of the drill, then removes the directory
/// if it exists. Blocks.
pub(super) fn remove(root: &Path, plan: &Name) -> Result<()> {
    let Some(opened_dir) = open(root, plan)? else {
        return Ok(());
    };
    let path = root.join(&opened_dir.name);
    let real_path = place_of(&opened_dir.dir).map_err(fault::io_at("resolve", &path))?;
    scratch_processes::stop_all(&real_path).map_err(fault::io_at("stop the processes in", &path))?;
    if opened_dir.remove_once(&path).is_ok() {
        return Ok(());
    }
    // The removal may have failed on immutable restored files. Clear their flags, then retry.
    for entry in fs::read_dir(opened_dir.fd_path()).into_iter().flatten().flatten() {
        if let Ok(step) = openat(
            &opened_dir.dir,
            entry.file_name(),
            DIR_OPEN_FLAGS | OFlags::NOFOLLOW,
            Mode::empty(),
        ) {
            unlock(&step);
        }
    }
    match opened_dir.remove(&path) {
        // A cancelled restore job also removes this directory, and may have done so first.
        Err(_) if open(root, plan)?.is_none() => Ok(()),
        removed => removed,
    }
}

/// Removes the directories of drills that an earlier process of the agent took part in. Blocks.
pub(crate) fn clear(root: &Path) {
    let names = fs::read_dir(root).into_iter().flatten().flatten();
    let plans: Vec<Name> = names
        .filter_map(|entry| entry.file_name().to_str()?.strip_prefix(PREFIX)?.parse().ok())
        .collect();
    for plan in plans {
        if let Err(error) = remove(root, &plan) {
            tracing::warn!(%error, "cannot remove the scratch data of a drill; will retry at the next start");
        }
    }
}

/// Opens the directory. Returns `None` if it is missing or does not belong to a drill.
pub(super) fn open(root: &Path, plan: &Name) -> Result<Option<DirHandle>> {
    let name = format!("{PREFIX}{plan}");
    let opened = rustix::fs::open(root, DIR_OPEN_FLAGS, Mode::empty()).and_then(|parent| {
        let dir = openat(
            &parent,
            name.as_str(),
            DIR_OPEN_FLAGS | OFlags::NOFOLLOW,
            Mode::empty(),
        )?;
        Ok((parent, dir))
    });
    let (parent, dir) = match opened {
        Ok(opened) => opened,
        Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => return Ok(None),
        Err(errno) => return Err(fault::io_at("open", &root.join(name))(errno)),
    };
    let opened_dir = DirHandle {
        parent,
        name: name.into(),
        dir,
    };
    let is_owned = rustix::fs::fstat(&opened_dir.dir)
        .is_ok_and(|stat| stat.st_uid == rustix::process::geteuid().as_raw());
    // Check for emptiness before checking for the marker. A parallel step creates the marker before anything else, so a
    // drill's directory that is not empty here has its marker by the next check.
    let is_empty = fs::read_dir(opened_dir.fd_path()).is_ok_and(|mut entries| entries.next().is_none());
    let is_marked = statat(&opened_dir.dir, MARKER_FILE, AtFlags::SYMLINK_NOFOLLOW).is_ok();
    Ok((is_owned && (is_empty || is_marked)).then_some(opened_dir))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_directories_of_drills_are_used_and_removed() {
        let dir = tempfile::tempdir().unwrap();
        let (root, name) = (dir.path(), |text: &str| text.parse::<Name>().unwrap());
        let own = create(root, &name("shop")).unwrap();
        fs::write(own.join("file"), "x").unwrap();
        assert_eq!(create(root, &name("shop")).unwrap(), own);
        fs::create_dir_all(root.join("drill-bits/kept")).unwrap();
        std::os::unix::fs::symlink(root.join("drill-bits/kept"), root.join("drill-link")).unwrap();
        assert!(create(root, &name("bits")).is_err() && create(root, &name("link")).is_err());
        clear(root);
        assert!(!own.exists() && root.join("drill-link").exists());
        remove(root, &name("shop")).unwrap();
    }
}
