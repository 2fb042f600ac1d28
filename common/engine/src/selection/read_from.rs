//! Redirects the roots of a selection into file system snapshots. The trees keep their original paths.

use super::{
    MissingRoot, OPEN_DIR_FLAGS, Root, Rules, Selection,
    mounts::{MountKind, MountTable},
    open_beneath,
};
use holdfast_core::{Result, fault};
use holdfast_fs::place_of;
use holdfast_repo::LeftOut;
use rustix::fs::{AtFlags, FileType, Mode, Stat, StatxFlags, makedev, statx};
use std::{
    collections::BTreeMap,
    ffi::OsStr,
    os::{fd::OwnedFd, unix::ffi::OsStrExt as _},
    path::{Path, PathBuf},
};

/// The inode number of the empty directory that replaces a nested subvolume in a Btrfs snapshot
/// (`BTRFS_EMPTY_SUBVOL_DIR_OBJECTID`). On other file systems, only a root directory has this number.
const NESTED_SUBVOLUME_INODE: u64 = 2;

/// Why a file system snapshot lacks the content of a directory.
pub(crate) enum Absent {
    /// A backup of the original directory would skip it too.
    Skipped(LeftOut),
    /// A backup of the original directory would contain it.
    Omitted(&'static str),
}

impl Selection {
    /// Returns this selection with each root opened in its snapshot. `snapshots` maps directories to snapshots of them.
    /// It must come from `agent.toml`, because only the original roots were checked against `allow`.
    pub fn read_from(&self, snapshots: &BTreeMap<PathBuf, PathBuf>) -> Result<Self> {
        let (mounts, mut own_dirs) = (MountTable::read(), self.own_dirs.clone());
        let mut roots = Vec::new();
        for original in &self.roots {
            let root = redirect(original, snapshots, &mounts)?;
            // A snapshot keeps the inode numbers, but has its own device number.
            let own = self
                .own_dirs
                .iter()
                .filter(|(device, _)| *device == original.stat.st_dev);
            own_dirs.extend(own.map(|(_, inode)| (root.stat.st_dev, *inode)));
            roots.push(root);
        }
        let copy_missing = |MissingRoot { path, reason }: &MissingRoot| MissingRoot {
            path: path.clone(),
            reason: std::io::Error::new(reason.kind(), reason.to_string()),
        };
        Ok(Self {
            roots,
            missing: self.missing.iter().map(copy_missing).collect(),
            patterns: self.patterns.clone(),
            cross_mounts: self.cross_mounts,
            own_dirs,
        })
    }

    /// Returns the reason if the directory at `path` below a root is only a placeholder in a file system snapshot.
    pub(crate) fn absent(&self, root: usize, path: &Path, stat: &Stat) -> Option<Absent> {
        let root = &self.roots[root];
        let original_mounts = root.original_mounts.as_ref()?;
        if root.mounts.contains_key(path) {
            return None;
        }
        match original_mounts.get(path) {
            Some(MountKind::Pseudo) => Some(Absent::Skipped(LeftOut::Pseudo)),
            Some(kind) if self.cross_mounts || *kind == MountKind::Local => Some(Absent::Omitted(
                "the file system snapshot lacks the file system that is mounted there; exclude it, and back it up as another source",
            )),
            Some(_) => Some(Absent::Skipped(LeftOut::Mount)),
            None if stat.st_ino == NESTED_SUBVOLUME_INODE && stat.st_size == 0 => Some(Absent::Omitted(
                "the file system snapshot lacks this nested subvolume; exclude it, and back it up as another source",
            )),
            None => None,
        }
    }
}

fn redirect(original: &Root, snapshots: &BTreeMap<PathBuf, PathBuf>, mounts: &MountTable) -> Result<Root> {
    let shown = Path::new(OsStr::from_bytes(&original.path));
    let Rules::Ignore(excludes) = &original.rules else {
        return Err(fault::internal("this root cannot be read from a snapshot"));
    };
    let dir_path = place_of(&original.dir).map_err(fault::io_at("resolve", shown))?;
    // The innermost directory applies. It must be on the root's file system, or its snapshot would lack the root.
    let covering = snapshots.iter().filter_map(|(dir, snapshot)| {
        let dir = dir.canonicalize().ok()?;
        let below = dir_path.strip_prefix(&dir).ok()?;
        (rustix::fs::stat(&dir).ok()?.st_dev == original.stat.st_dev).then_some((below, snapshot))
    });
    let Some((below, snapshot)) = covering.min_by_key(|(below, _)| below.components().count()) else {
        return Err(fault::invalid(format!(
            "`read_from` in agent.toml has no snapshot of the file system or subvolume that contains {}; add one and reload the agent",
            dir_path.display()
        )));
    };
    let path = snapshot.join(below);
    let failed = || fault::io_at("open the file system snapshot", &path);
    let top = rustix::fs::open(snapshot, OPEN_DIR_FLAGS, Mode::empty()).map_err(failed())?;
    let dir = open_beneath(&top, below, OPEN_DIR_FLAGS).map_err(failed())?;
    let stat = match &original.file {
        Some(name) => rustix::fs::statat(&dir, &name[..], AtFlags::SYMLINK_NOFOLLOW),
        None => rustix::fs::fstat(&dir),
    };
    let stat = stat.map_err(failed())?;
    if FileType::from_raw_mode(stat.st_mode) != FileType::from_raw_mode(original.stat.st_mode) {
        return Err(failed()(rustix::io::Errno::NOENT));
    }
    // A directory that is mounted on itself, as systemd does for `ReadWritePaths`, is in the snapshot.
    let mut original_mounts = original.mounts.clone();
    original_mounts.retain(|point, _| {
        let inode_in_snapshot = identity(&dir, point).map(|(_, inode)| (original.stat.st_dev, inode));
        inode_in_snapshot.is_none() || inode_in_snapshot != identity(&original.dir, point)
    });
    Ok(Root {
        path: original.path.clone(),
        mounts: mounts.below(&place_of(&dir).map_err(fault::io_at("resolve", &path))?),
        original_mounts: Some(original_mounts),
        original_dir: Some(original.dir.try_clone().map_err(fault::io_at("open", shown))?),
        dir,
        file: original.file.clone(),
        stat,
        rules: Rules::Ignore(excludes.clone()),
        kept_files: 0.into(),
        kept_bytes: 0.into(),
        databases: super::Databases::default(),
        links: original.links.clone(),
        first_pass: Default::default(),
    })
}

/// Returns the device and inode of a path, without contacting the server of a mounted file system.
fn identity(dir: &OwnedFd, path: &Path) -> Option<(u64, u64)> {
    let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT | AtFlags::STATX_DONT_SYNC;
    let stat = statx(dir, path, flags, StatxFlags::INO).ok()?;
    Some((makedev(stat.stx_dev_major, stat.stx_dev_minor), stat.stx_ino))
}
