//! Checks that there is enough free space for a cluster, before anything is modified.
//!
//! An in-place restore writes only the differences, which are unknown without reading everything. So the existing files
//! count as available space for their replacements. The old WAL does not count, because it is kept. WAL from an
//! interrupted restore does count, because the next restore writes it again.

use crate::restore::{
    Plan, StartMode,
    error::{PostgresError, space_shortfall::SpaceShortfall},
    files::failed,
    marker::{Marker, Phase},
};
use holdfast_fs::Disk;
use holdfast_restore::{Result, error::io_error, target_dir};
use rustix::{
    fs::{self, AtFlags, FileType, Mode, OFlags},
    io::Errno,
};
use std::{
    os::{
        fd::{AsFd, OwnedFd},
        unix::ffi::OsStrExt as _,
    },
    path::{Path, PathBuf},
};

/// The number of segments that a server creates in addition to the restored ones.
pub(crate) const SEGMENTS_SPARE: u64 = 3;
/// Maximum directory depth that is scanned. A cluster has four levels.
const DEPTH_MAX: usize = 8;

/// Which existing files in the targets are replaced, and so count as available space.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Replaced {
    /// No files.
    Nothing,
    /// All files except WAL.
    Files,
    /// All files including `pg_wal`, but not the WAL that was moved aside.
    FilesAndWal,
}

/// The existing files whose space the restore frees.
pub(crate) fn replaced_files(plan: &Plan) -> Result<Replaced> {
    let dir = match plan.begin {
        StartMode::Fresh => return Ok(Replaced::Nothing),
        StartMode::Replace => return Ok(Replaced::Files),
        StartMode::Resume => target_dir::open_existing(&plan.dir, None)?,
    };
    let phase = dir.map_or(Ok(None), |dir| Marker::phase_in(dir.as_fd()))?;
    // In the phase `Place`, the old WAL has been moved aside, so any WAL in the directory was written by the restore
    // itself and can be replaced.
    Ok(if phase == Some(Phase::Place) {
        Replaced::FilesAndWal
    } else {
        Replaced::Files
    })
}

/// The space that the restore needs in one directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SpaceDemand {
    pub(super) dir: PathBuf,
    /// The device ID of its file system.
    pub(super) device: u64,
    /// The number of bytes that are restored.
    pub(super) restored_bytes: u64,
    /// The size of the existing files that they replace.
    pub(super) replaced_bytes: u64,
}

/// The file systems that lack space. The demands on one file system are added up. `free` returns the free bytes of a
/// device.
pub(super) fn find_shortfalls(demands: &[SpaceDemand], free: impl Fn(u64) -> u64) -> Vec<SpaceShortfall> {
    let mut by_device: Vec<(u64, SpaceShortfall)> = Vec::new();
    for entry in demands {
        let needs = entry.restored_bytes.saturating_sub(entry.replaced_bytes);
        match by_device.iter_mut().find(|(device, _)| *device == entry.device) {
            Some((_, shortfall)) => {
                shortfall.needs = shortfall.needs.saturating_add(needs);
                shortfall.dirs.push(entry.dir.clone());
            }
            None => {
                let shortfall = SpaceShortfall {
                    dirs: vec![entry.dir.clone()],
                    needs,
                    free: free(entry.device),
                };
                by_device.push((entry.device, shortfall));
            }
        }
    }
    let all = by_device.into_iter().map(|(_, shortfall)| shortfall);
    all.filter(|shortfall| shortfall.needs > shortfall.free).collect()
}

/// Fails if the restore would not fit. `sizes` gives the number of bytes for each directory.
pub(crate) fn check(sizes: Vec<(PathBuf, u64)>, replaced: Replaced) -> Result<()> {
    let (mut demands, mut free) = (Vec::new(), Vec::new());
    for (dir, restored_bytes) in sizes {
        let existing = nearest_existing(&dir);
        let path = existing.as_os_str().as_bytes();
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let handle = fs::open(existing, flags, Mode::empty()).map_err(failed("open", path))?;
        let device = fs::fstat(&handle).map_err(failed("inspect", path))?.st_dev;
        let disk = Disk::of(&handle).map_err(io_error("inspect", existing))?;
        free.push((device, disk.usable()));
        let is_kept = replaced == Replaced::Files && dir.ends_with("pg_wal");
        let replaced_bytes = if replaced != Replaced::Nothing && existing == dir && !is_kept {
            disk_usage(&handle, device, DEPTH_MAX, replaced).map_err(failed("scan", path))?
        } else {
            0
        };
        demands.push(SpaceDemand {
            dir,
            device,
            restored_bytes,
            replaced_bytes,
        });
    }
    let free_of = |device| {
        free.iter()
            .find(|(of, _)| *of == device)
            .map_or(0, |(_, free)| *free)
    };
    let shortfalls = find_shortfalls(&demands, free_of);
    if shortfalls.is_empty() {
        return Ok(());
    }
    Err(PostgresError::NoRoom { lacks: shortfalls }.into())
}

/// The directory, or its nearest existing ancestor.
fn nearest_existing(dir: &Path) -> &Path {
    let mut ancestors = dir.ancestors();
    ancestors.find(|path| path.is_dir()).unwrap_or(Path::new("/"))
}

/// The disk usage of the files below a directory, excluding WAL that is kept and other file systems.
fn disk_usage(dir: &OwnedFd, device: u64, depth: usize, replaced: Replaced) -> rustix::io::Result<u64> {
    let mut sum = 0_u64;
    for entry in fs::Dir::read_from(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let is_kept = match name.to_bytes() {
            b"pg_wal" => replaced != Replaced::FilesAndWal,
            // WAL that was moved aside.
            other => other.starts_with(b"pg_wal"),
        };
        if is_kept || matches!(name.to_bytes(), b"." | b"..") {
            continue;
        }
        let stat = match fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW) {
            Ok(stat) => stat,
            Err(Errno::NOENT) => continue,
            Err(errno) => return Err(errno),
        };
        let kind = FileType::from_raw_mode(stat.st_mode);
        if kind == FileType::RegularFile {
            // `st_blocks` is in units of 512 bytes on every file system.
            sum = sum.saturating_add(u64::try_from(stat.st_blocks).unwrap_or(0).saturating_mul(512));
        } else if kind == FileType::Directory && stat.st_dev == device && depth > 0 {
            let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            let subdir = fs::openat(dir.as_fd(), name, flags, Mode::empty())?;
            sum = sum.saturating_add(disk_usage(&subdir, device, depth - 1, replaced)?);
        }
    }
    Ok(sum)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::restore::error::space_shortfall::describe_shortfalls;

    fn demand(dir: &str, device: u64, restored_bytes: u64, replaced_bytes: u64) -> SpaceDemand {
        SpaceDemand {
            dir: dir.into(),
            device,
            restored_bytes,
            replaced_bytes,
        }
    }

    #[test]
    fn demands_on_one_file_system_add_up() {
        let demands = [
            demand("/a", 1, 60, 0),
            demand("/b", 2, 60, 0),
            demand("/c", 1, 41, 0),
        ];
        assert!(find_shortfalls(&demands, |_| 101).is_empty());
        let shortfall = SpaceShortfall {
            dirs: vec!["/a".into(), "/c".into()],
            needs: 101,
            free: 100,
        };
        assert_eq!(find_shortfalls(&demands, |_| 100), [shortfall]);
        assert_eq!(find_shortfalls(&demands, |_| 0).len(), 2);
        assert!(describe_shortfalls(&find_shortfalls(&demands, |_| 0)).contains("/a and /c"));
    }

    #[test]
    fn replaced_files_count_only_for_their_own_directory() {
        assert!(find_shortfalls(&[demand("/a", 1, 100, 95)], |_| 5).is_empty());
        assert_eq!(find_shortfalls(&[demand("/a", 1, 101, 95)], |_| 5)[0].needs, 6);
        // Space that one directory releases is not credited to another, which may need it before it is free.
        let demands = [demand("/a", 1, 0, 50), demand("/b", 1, 10, 0)];
        assert_eq!(find_shortfalls(&demands, |_| 5)[0].needs, 10);
    }

    #[test]
    fn disk_usage_excludes_wal_that_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        for (name, len) in [
            ("base/1/2", 100_000),
            ("pg_wal/x", 1 << 20),
            ("pg_wal.before-restore-1/y", 1 << 20),
        ] {
            let path = dir.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, vec![1; len]).unwrap();
        }
        let handle = fs::open(dir.path(), OFlags::RDONLY | OFlags::DIRECTORY, Mode::empty()).unwrap();
        let device = fs::fstat(&handle).unwrap().st_dev;
        let without = disk_usage(&handle, device, DEPTH_MAX, Replaced::Files).unwrap();
        assert!((100_000..1 << 20).contains(&without), "{without}");
        // WAL that an interrupted restore wrote is replaced; WAL that it moved aside is kept.
        let with = disk_usage(&handle, device, DEPTH_MAX, Replaced::FilesAndWal).unwrap();
        assert!((1 << 20..2 << 20).contains(&with), "{with}");
        assert_eq!(nearest_existing(&dir.path().join("no/such")), dir.path());
        assert!(check(vec![(dir.path().join("new"), 1)], Replaced::Nothing).is_ok());
        assert!(check(vec![(dir.path().join("new"), u64::MAX)], Replaced::Nothing).is_err());
    }
}
