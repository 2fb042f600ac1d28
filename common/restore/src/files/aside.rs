//! Saves the entries that a restore replaces or deletes, because no backup may have them.
//!
//! They are hard-linked, or else copied, into a tree that mirrors the target, so that `cp -a` brings them back.

use super::survey::disk_space_of;
use crate::{RestoreError, Result, path::names, plan::DiskSpace};
use holdfast_core::{SnapshotId, shell};
use holdfast_fs::{Disk, OWN_DIR_MARKER, open_below, open_dir, open_file};
use parking_lot::Mutex;
use rustix::{
    fs::{self, AtFlags, FileType, Gid, Mode, OFlags, Stat, Timespec, Timestamps, Uid, XattrFlags},
    io::Errno,
};
use std::{
    collections::BTreeMap,
    fs::{DirBuilder, File},
    io::{self, Read as _},
    os::{
        fd::{AsFd as _, BorrowedFd, OwnedFd},
        unix::{ffi::OsStrExt as _, fs::DirBuilderExt as _},
    },
    path::{Path, PathBuf},
    sync::Arc,
};

/// The kernel's limit for the list of a file's extended attributes, and for the value of one.
const XATTR_MAX: usize = 64 << 10;

/// The directory in which the restores of one command or job save entries.
#[derive(Debug, Clone)]
pub struct Aside {
    root: PathBuf,
    /// Each tree with saved entries, and the target that it mirrors.
    trees: Arc<Mutex<Vec<(PathBuf, String)>>>,
}

impl Aside {
    /// `root` is created when it is needed.
    pub fn new(root: PathBuf) -> Self {
        Self {
            root,
            trees: Arc::default(),
        }
    }

    /// States where entries were saved, and how to bring them back.
    pub fn notes(&self) -> Vec<String> {
        let describe = |(tree, target): &(PathBuf, String)| {
            let mut obstacles = Vec::new();
            find_obstacles(tree, Path::new(target), &mut obstacles);
            let removal = match obstacles.is_empty() {
                true => String::new(),
                false => format!("rm -rf {} && ", obstacles.join(" ")),
            };
            let tree = shell::word(&tree.to_string_lossy());
            format!(
                "the replaced and deleted files are saved in {tree} until you delete it. To bring them back: {removal}cp \
                 -a --remove-destination {tree}/. {}",
                shell::word(target)
            )
        };
        self.trees.lock().iter().map(describe).collect()
    }

    /// Corrects the space on each device: a replaced file frees none on this directory's file system, and is copied to it
    /// from any other. There, it frees its space only after its replacement, of up to `largest` bytes, is complete.
    pub(super) fn account(&self, spaces: &mut BTreeMap<u64, DiskSpace>, largest: u64) {
        let nearest = self.root.ancestors().find_map(|dir| File::open(dir).ok());
        let Some((stat, dir)) = nearest.and_then(|dir| Some((fs::fstat(&dir).ok()?, dir))) else {
            return;
        };
        let others = spaces.iter().filter(|(device, _)| **device != stat.st_dev);
        let copied = others.map(|(_, space)| space.freed).fold(0, u64::saturating_add);
        for space in spaces.values_mut() {
            space.freed = space.freed.saturating_sub(largest);
        }
        let own = spaces
            .entry(stat.st_dev)
            .or_insert_with(|| disk_space_of(dir.as_fd(), self.root.as_os_str().as_bytes()));
        own.written = own.written.saturating_add(copied);
        own.freed = 0;
    }

    /// Creates the root, which only this user can enter, and which backups and restores skip.
    pub(super) fn prepare(&self) -> Result<File> {
        let create = || {
            DirBuilder::new().recursive(true).mode(0o700).create(&self.root)?;
            File::create(self.root.join(OWN_DIR_MARKER))?;
            File::open(&self.root)
        };
        create().map_err(|error| {
            RestoreError::io(
                "save the replaced files in",
                self.root.display().to_string(),
                error,
            )
        })
    }
}

/// Lists, as shell words, the restored entries that `cp` cannot replace: a directory where a file was, and the reverse. The
/// later side files of a SQLite database would corrupt the saved one.
fn find_obstacles(saved: &Path, target: &Path, obstacles: &mut Vec<String>) {
    for entry in saved.read_dir().into_iter().flatten().flatten() {
        let restored = target.join(entry.file_name());
        let was_dir = entry.file_type().is_ok_and(|kind| kind.is_dir());
        match restored.symlink_metadata().map(|found| found.is_dir()) {
            Ok(is_dir) if is_dir != was_dir => obstacles.push(shell::word(&restored.to_string_lossy())),
            Ok(true) => find_obstacles(&entry.path(), &restored, obstacles),
            _ if is_sqlite(&entry) => {
                let side_files =
                    ["-wal", "-shm", "-journal"].map(|suffix| format!("{}{suffix}", restored.display()));
                obstacles.extend(side_files.iter().map(|file| shell::word(file)));
            }
            _ => {}
        }
    }
}

fn is_sqlite(entry: &std::fs::DirEntry) -> bool {
    let mut header = [0; 16];
    entry.file_type().is_ok_and(|kind| kind.is_file())
        && File::open(entry.path()).is_ok_and(|mut file| file.read_exact(&mut header).is_ok())
        && header == crate::sqlite::HEADER
}

/// Saves the entries of one target.
pub(super) struct Saver {
    aside: Aside,
    target: OwnedFd,
    target_path: String,
    /// The top of the mirrored tree, once an entry was saved.
    tree: Mutex<Option<OwnedFd>>,
}

impl Saver {
    pub fn new(aside: Aside, target: OwnedFd, target_path: &Path) -> Self {
        let target_path = std::path::absolute(target_path).unwrap_or_else(|_| target_path.into());
        Self {
            aside,
            target,
            target_path: target_path.display().to_string(),
            tree: Mutex::default(),
        }
    }

    /// Saves the entry of `dir` whose path in the target is `relative_path`, if it exists. Of a directory, it saves only
    /// the attributes.
    pub fn save(&self, dir: BorrowedFd<'_>, relative_path: &[u8]) -> rustix::io::Result<()> {
        let mut parents = names(relative_path);
        let Some(name) = parents.pop() else {
            return Ok(());
        };
        let stat = match fs::statat(dir, &name[..], AtFlags::SYMLINK_NOFOLLOW) {
            Err(Errno::NOENT) => return Ok(()),
            stat => stat?,
        };
        let (mut from, mut to) = (duplicate(self.target.as_fd())?, self.tree()?);
        for parent in &parents {
            from = open_dir(from.as_fd(), parent)?;
            to = mirror_dir(from.as_fd(), to.as_fd(), parent)?;
        }
        if FileType::from_raw_mode(stat.st_mode) == FileType::Directory {
            return mirror_dir(open_dir(dir, &name)?.as_fd(), to.as_fd(), &name).map(drop);
        }
        match fs::linkat(dir, &name[..], &to, &name[..], AtFlags::empty()) {
            // The version from before this restore was saved first.
            Ok(()) | Err(Errno::EXIST) => Ok(()),
            Err(_) => match copy_entry(dir, to.as_fd(), &name, &stat) {
                Ok(()) => fs::fsync(&to),
                Err(Errno::EXIST) => Ok(()),
                Err(errno) => {
                    let _ = fs::unlinkat(&to, &name[..], AtFlags::empty());
                    Err(errno)
                }
            },
        }
    }

    fn tree(&self) -> rustix::io::Result<OwnedFd> {
        let mut tree = self.tree.lock();
        if let Some(tree) = &*tree {
            return duplicate(tree.as_fd());
        }
        let root = self.aside.prepare().map_err(|_| Errno::ACCESS)?;
        let name = SnapshotId::generate().to_string();
        let created = mirror_dir(self.target.as_fd(), root.as_fd(), name.as_bytes())?;
        let record = (self.aside.root.join(name), self.target_path.clone());
        self.aside.trees.lock().push(record);
        duplicate(tree.insert(created).as_fd())
    }
}

fn duplicate(handle: BorrowedFd<'_>) -> rustix::io::Result<OwnedFd> {
    rustix::io::fcntl_dupfd_cloexec(handle, 0)
}

/// Opens the directory `name` in `parent`. If it is new, it gets the attributes of `original`.
fn mirror_dir(original: BorrowedFd<'_>, parent: BorrowedFd<'_>, name: &[u8]) -> rustix::io::Result<OwnedFd> {
    match fs::mkdirat(parent, name, Mode::RWXU) {
        Err(Errno::EXIST) => return open_dir(parent, name),
        created => created?,
    }
    let (dir, mut stat) = (open_dir(parent, name)?, fs::fstat(original)?);
    if !rustix::process::geteuid().is_root() {
        stat.st_mode |= Mode::RWXU.bits();
    }
    copy_attributes(original, dir.as_fd(), &stat)?;
    fs::fsync(parent).map(|()| dir)
}

fn copy_entry(from: BorrowedFd<'_>, to: BorrowedFd<'_>, name: &[u8], stat: &Stat) -> rustix::io::Result<()> {
    match FileType::from_raw_mode(stat.st_mode) {
        FileType::RegularFile => return copy_file(from, to, name, stat),
        FileType::Symlink => fs::symlinkat(fs::readlinkat(from, name, Vec::new())?, to, name)?,
        kind => fs::mknodat(to, name, kind, Mode::from_raw_mode(stat.st_mode), stat.st_rdev)?,
    }
    let (uid, gid) = owners(stat);
    let _ = fs::chownat(to, name, uid, gid, AtFlags::SYMLINK_NOFOLLOW);
    Ok(())
}

fn copy_file(from: BorrowedFd<'_>, to: BorrowedFd<'_>, name: &[u8], stat: &Stat) -> rustix::io::Result<()> {
    let errno = |error: io::Error| Errno::from_io_error(&error).unwrap_or(Errno::IO);
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL;
    let mut copy = File::from(open_below(to, name, flags, Mode::RUSR | Mode::WUSR)?);
    if stat.st_size.cast_unsigned() > Disk::of(to).map_err(errno)?.usable() {
        return Err(Errno::NOSPC);
    }
    let mut original = open_file(from, name).map_err(errno)?;
    io::copy(&mut original, &mut copy).map_err(errno)?;
    copy_attributes(original.as_fd(), copy.as_fd(), stat)?;
    fs::fsync(&copy)
}

/// The owner and the extended attributes are copied as far as this user and the file system permit.
fn copy_attributes(from: BorrowedFd<'_>, to: BorrowedFd<'_>, stat: &Stat) -> rustix::io::Result<()> {
    let (uid, gid) = owners(stat);
    let _ = fs::fchown(to, uid, gid);
    fs::fchmod(to, Mode::from_raw_mode(stat.st_mode))?;
    let (mut list, mut value) = (vec![0; XATTR_MAX], vec![0; XATTR_MAX]);
    let len = fs::flistxattr(from, &mut list[..]).unwrap_or(0);
    for name in list[..len]
        .split(|byte| *byte == 0)
        .filter(|name| !name.is_empty())
    {
        if let Ok(len) = fs::fgetxattr(from, name, &mut value[..]) {
            let _ = fs::fsetxattr(to, name, &value[..len], XattrFlags::empty());
        }
    }
    let modified = Timespec {
        tv_sec: stat.st_mtime,
        tv_nsec: stat.st_mtime_nsec.try_into().unwrap_or(0),
    };
    let times = Timestamps {
        last_access: modified,
        last_modification: modified,
    };
    fs::futimens(to, &times)
}

fn owners(stat: &Stat) -> (Option<Uid>, Option<Gid>) {
    (Some(Uid::from_raw(stat.st_uid)), Some(Gid::from_raw(stat.st_gid)))
}
