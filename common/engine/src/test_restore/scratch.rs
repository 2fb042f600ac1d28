//! Creates and removes the directory of one test restore below the agent's scratch directory, and cleans up leftover
//! ones.
//!
//! A directory is removed only if it is certainly the agent's: it has the expected name and owner, and contains the
//! marker file. The marker is locked while a process uses the directory, so that a second agent on the host leaves it
//! alone. The marker is deleted last, so that an interrupted removal resumes at the next start.

use crate::{
    driver::{SCRATCH_PREFIX, scratch_name},
    resources::pressure::Gate,
};
use holdfast_core::{JobId, Result, fault};
use holdfast_fs::{open_below, open_dir, open_file, place_of};
use holdfast_restore::{join_path, scratch_processes};
use rustix::{
    fs::{AtFlags, FileType, FlockOperation, IFlags, Mode, OFlags, fchmod, flock, mkdirat, openat, unlinkat},
    io::Errno,
};
use std::{
    ffi::{OsStr, OsString},
    fs::{self, File, OpenOptions},
    io::{self, ErrorKind, Write as _},
    os::{
        fd::{AsRawFd as _, OwnedFd},
        unix::fs::OpenOptionsExt as _,
    },
    path::{Path, PathBuf},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

pub const MARKER_FILE: &str = ".holdfast-test-restore";
/// A private directory in the scratch directory. It prevents the owners of restored files from reaching them.
pub const PRIVATE_DIR: &str = "files";
/// The subdirectory with the socket of a server that runs in the scratch directory.
pub const SOCKET_DIR: &str = "s";
/// Lets the server's user traverse the directory, but not list it.
const DIR_MODE: u32 = 0o711;
/// Maximum number of retries of a removal. A server that was just killed may still create a file.
const REMOVE_RETRIES_MAX: u32 = 20;
/// The pause between two removal attempts.
const REMOVE_RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The scratch directory of one job.
#[derive(Debug)]
pub struct Scratch {
    path: PathBuf,
    handle: DirHandle,
    /// The locked marker file. The lock is released when this process exits, for any reason.
    marker: File,
    /// Set if the test was started automatically.
    pub gate: Option<Arc<Gate>>,
}

impl Scratch {
    /// Whether the test was started automatically, and may therefore use only part of the free space.
    pub fn is_automatic(&self) -> bool {
        self.gate.is_some()
    }

    /// Runs the restore into this directory, and also returns its milliseconds. They exclude the pauses of an automatic
    /// test, because recovery times are estimated from them.
    pub async fn time_restore<T>(&self, restore: impl Future<Output = T>) -> (T, u64) {
        let (restore, started) = (Box::pin(restore), Instant::now());
        let (outcome, paused_ms) = match &self.gate {
            Some(gate) => gate.apply_to(restore).await,
            None => (restore.await, 0),
        };
        (outcome, millis_since(started).saturating_sub(paused_ms))
    }

    /// Creates the scratch directory of a job.
    pub fn make(root: &Path, job: JobId) -> Result<Self> {
        Self::make_named(root, scratch_name(job), job)
    }

    /// Like [`Self::make`], but with a given name, which must be a single path component.
    pub fn make_named(root: &Path, name: String, job: JobId) -> Result<Self> {
        let path = root.join(&name);
        let parent = open_or_make(root).map_err(fault::io_at("create", root))?;
        let dir = make_in(&parent, name.as_ref()).map_err(fault::io_at("create", &path))?;
        let handle = DirHandle {
            parent,
            name: name.into(),
            dir,
        };
        let marker_path = path.join(MARKER_FILE);
        let mut marker = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(handle.fd_path().join(MARKER_FILE))
            .map_err(fault::io_at("create", &marker_path))?;
        flock(&marker, FlockOperation::NonBlockingLockExclusive)
            .map_err(fault::io_at("lock", &marker_path))?;
        let text = format!(
            "Scratch directory of Holdfast test restore {job}. The agent removes it automatically.\n"
        );
        marker
            .write_all(text.as_bytes())
            .and_then(|()| marker.sync_all())
            .map_err(fault::io_at("write", &marker_path))?;
        for dir in [&handle.dir, &handle.parent] {
            rustix::fs::fsync(dir).map_err(fault::io_at("sync", &path))?;
        }
        Ok(Self {
            path,
            handle,
            marker,
            gate: None,
        })
    }

    /// The directory's path, for use by a server that runs in it.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// A path through the open file descriptor, for use by this process. The process runs as root, and with a normal
    /// path the owner of an ancestor directory could redirect it to another directory.
    pub fn fd_path(&self) -> PathBuf {
        self.handle.fd_path()
    }

    /// The directory's path with all symlinks resolved.
    pub fn real_path(&self) -> Result<PathBuf> {
        place_of(&self.handle.dir).map_err(fault::io_at("resolve", &self.path))
    }

    /// Stops the processes that still run in the directory, and removes it. Blocks.
    ///
    /// # Errors
    /// If the removal is incomplete. The agent retries at its next start.
    pub fn remove(self) -> Result<()> {
        let removed = self.handle.remove(&self.path);
        drop(self.marker);
        removed
    }
}

/// An open directory together with its open parent.
#[derive(Debug)]
pub struct DirHandle {
    pub parent: OwnedFd,
    pub name: OsString,
    pub dir: OwnedFd,
}

impl DirHandle {
    pub fn fd_path(&self) -> PathBuf {
        PathBuf::from(format!("/proc/self/fd/{}", self.dir.as_raw_fd()))
    }

    /// Stops the processes that run in the directory and removes it, with retries. Symlinks are removed, not followed.
    /// `path` is used only in error messages.
    pub fn remove(&self, path: &Path) -> Result<()> {
        let mut retries_left = REMOVE_RETRIES_MAX;
        loop {
            let real_path = place_of(&self.dir).map_err(fault::io_at("resolve", path))?;
            scratch_processes::stop(&real_path)
                .map_err(fault::io_at("stop the server that runs in", path))?;
            scratch_processes::detach_dead_mounts(&real_path).map_err(fault::io_at("unmount in", path))?;
            match self.remove_once(path) {
                Ok(()) => return Ok(()),
                Err(error) if retries_left == 0 => return Err(error),
                Err(_) => retries_left -= 1,
            }
            unlock(&self.dir);
            thread::park_timeout(REMOVE_RETRY_PAUSE);
        }
    }

    /// Makes one attempt to remove the directory. The marker is deleted last.
    pub fn remove_once(&self, path: &Path) -> Result<()> {
        for entry in fs::read_dir(self.fd_path()).map_err(fault::io_at("list", path))? {
            let entry = entry.map_err(fault::io_at("list", path))?;
            if entry.file_name() == MARKER_FILE {
                continue;
            }
            let is_dir = entry.file_type().is_ok_and(|kind| kind.is_dir());
            let removed = if is_dir {
                fs::remove_dir_all(entry.path())
            } else {
                fs::remove_file(entry.path())
            };
            removed.map_err(fault::io_at("remove", &path.join(entry.file_name())))?;
        }
        match unlinkat(&self.dir, MARKER_FILE, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => {}
            Err(errno) => return Err(fault::io_at("remove", &path.join(MARKER_FILE))(errno)),
        }
        unlinkat(&self.parent, &self.name, AtFlags::REMOVEDIR).map_err(fault::io_at("remove", path))
    }
}

pub const DIR_OPEN_FLAGS: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// Opens the configured scratch directory, creating it if necessary. Its parent must exist.
pub fn open_or_make(root: &Path) -> io::Result<OwnedFd> {
    match rustix::fs::open(root, DIR_OPEN_FLAGS, Mode::empty()) {
        Err(Errno::NOENT) => {}
        opened => return Ok(opened?),
    }
    let (Some(parent), Some(name)) = (root.parent(), root.file_name()) else {
        return Err(ErrorKind::NotFound.into());
    };
    make_in(&rustix::fs::open(parent, DIR_OPEN_FLAGS, Mode::empty())?, name)
}

/// Creates a directory that other users can traverse, regardless of the umask.
pub fn make_in(parent: &OwnedFd, name: &OsStr) -> io::Result<OwnedFd> {
    let mode = Mode::from_raw_mode(DIR_MODE);
    mkdirat(parent, name, mode)?;
    let dir = openat(parent, name, DIR_OPEN_FLAGS | OFlags::NOFOLLOW, Mode::empty())?;
    fchmod(&dir, mode)?;
    Ok(dir)
}

/// Removes the test restore directories that earlier processes left behind, and nothing else. Skips those that were
/// modified within `grace`, because a job may be about to lock their marker. Blocks.
///
/// # Errors
/// If `root` cannot be listed. A directory that cannot be removed is logged and retried at the next start.
pub fn clear(root: &Path, grace: Duration) -> Result<()> {
    let parent = match rustix::fs::open(root, DIR_OPEN_FLAGS, Mode::empty()) {
        Ok(parent) => parent,
        Err(Errno::NOENT) => return Ok(()),
        Err(errno) => return Err(fault::io_at("list", root)(errno)),
    };
    let fd_path = format!("/proc/self/fd/{}", parent.as_raw_fd());
    for entry in fs::read_dir(fd_path).map_err(fault::io_at("list", root))? {
        let name = entry.map_err(fault::io_at("list", root))?.file_name();
        let path = root.join(&name);
        let Ok(dir) = openat(&parent, &name, DIR_OPEN_FLAGS | OFlags::NOFOLLOW, Mode::empty()) else {
            continue;
        };
        let modified = fs::symlink_metadata(&path).and_then(|metadata| metadata.modified());
        if modified.is_ok_and(|modified| {
            holdfast_core::now()
                .duration_since(modified)
                .is_ok_and(|age| age < grace)
        }) {
            continue;
        }
        let parent = parent.try_clone().map_err(fault::io_at("open", root))?;
        let handle = DirHandle { parent, name, dir };
        let (status, lock) = DirStatus::inspect(&handle);
        match status.decide() {
            Decision::Remove => match handle.remove(&path) {
                Ok(()) => tracing::info!(path = %path.display(), "removed a leftover test restore directory"),
                Err(error) => {
                    tracing::warn!(%error, "cannot remove a leftover test restore directory; will retry at the next start");
                }
            },
            Decision::InUse => {
                tracing::info!(path = %path.display(), "skipping a directory in use by another agent's test restore")
            }
            Decision::NotOurs => {}
        }
        drop(lock);
    }
    Ok(())
}

/// The facts about a directory that decide whether it may be removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct DirStatus {
    has_test_name: bool,
    /// It is a directory, not a symlink, and is owned by this process's user.
    is_our_dir: bool,
    is_empty: bool,
    marker: MarkerState,
}

/// The state of a directory's marker file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MarkerState {
    Absent,
    /// No process has locked it.
    Unlocked,
    /// A process is using the directory.
    Locked,
}

/// The action for a directory found during cleanup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Decision {
    Remove,
    InUse,
    NotOurs,
}

impl DirStatus {
    /// Inspects a directory. Also returns its marker file, which holds the lock so that no other process can start
    /// using the directory before it is removed.
    fn inspect(handle: &DirHandle) -> (Self, Option<File>) {
        let name = handle.name.to_str();
        let has_test_name = name
            .and_then(|name| name.strip_prefix(SCRATCH_PREFIX))
            .is_some_and(|id| id.parse::<JobId>().is_ok());
        let own_uid = rustix::process::geteuid().as_raw();
        let is_our_dir = rustix::fs::fstat(&handle.dir).is_ok_and(|stat| stat.st_uid == own_uid);
        let mut status = Self {
            has_test_name,
            is_our_dir,
            is_empty: false,
            marker: MarkerState::Absent,
        };
        if !(has_test_name && is_our_dir) {
            return (status, None);
        }
        status.is_empty = fs::read_dir(handle.fd_path()).is_ok_and(|mut entries| entries.next().is_none());
        let Ok(marker) = open_file(&handle.dir, MARKER_FILE.as_bytes()) else {
            return (status, None);
        };
        status.marker = match flock(&marker, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => MarkerState::Unlocked,
            Err(_) => MarkerState::Locked,
        };
        (status, Some(marker))
    }

    fn decide(self) -> Decision {
        match self {
            Self {
                has_test_name: false, ..
            }
            | Self {
                is_our_dir: false, ..
            } => Decision::NotOurs,
            Self {
                marker: MarkerState::Locked,
                ..
            } => Decision::InUse,
            Self {
                marker: MarkerState::Unlocked,
                ..
            } => Decision::Remove,
            // A process exited between creating the directory and its marker, or between removing the marker and the
            // directory.
            Self { is_empty: true, .. } => Decision::Remove,
            Self { is_empty: false, .. } => Decision::NotOurs,
        }
    }
}

pub fn millis_since(started: Instant) -> u64 {
    u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX)
}

/// Clears the immutable and append-only flags, and resets directory modes, so that the restored files can be removed.
/// Errors are ignored here; the removal reports them.
pub fn unlock(scratch: &OwnedFd) {
    let mut dirs = vec![PRIVATE_DIR.as_bytes().to_vec()];
    while let Some(path) = dirs.pop() {
        let Ok(dir) = open_dir(scratch, &path) else {
            continue;
        };
        clear_flags(&dir);
        let _ = rustix::fs::fchmod(&dir, Mode::RWXU);
        for entry in rustix::fs::Dir::read_from(&dir).into_iter().flatten().flatten() {
            let name = entry.file_name().to_bytes();
            let stat = rustix::fs::statat(&dir, name, AtFlags::SYMLINK_NOFOLLOW);
            match stat.map(|stat| FileType::from_raw_mode(stat.st_mode)) {
                Ok(FileType::Directory) if name != b"." && name != b".." => {
                    let _ = rustix::fs::chmodat(&dir, name, Mode::RWXU, AtFlags::empty());
                    dirs.push(join_path(&path, name));
                }
                Ok(FileType::RegularFile) => {
                    if let Ok(file) = open_below(&dir, name, OFlags::RDONLY, Mode::empty()) {
                        clear_flags(&file);
                    }
                }
                _ => {}
            }
        }
    }
}

fn clear_flags(file: &OwnedFd) {
    let locking_flags = IFlags::IMMUTABLE | IFlags::APPEND;
    if let Ok(flags) = rustix::fs::ioctl_getflags(file)
        && flags.intersects(locking_flags)
    {
        let _ = rustix::fs::ioctl_setflags(file, flags - locking_flags);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unused_directories_of_the_agent_are_removed() {
        let removable = DirStatus {
            has_test_name: true,
            is_our_dir: true,
            is_empty: false,
            marker: MarkerState::Unlocked,
        };
        assert_eq!(removable.decide(), Decision::Remove);
        for (status, decision) in [
            (
                DirStatus {
                    marker: MarkerState::Locked,
                    ..removable
                },
                Decision::InUse,
            ),
            (
                DirStatus {
                    marker: MarkerState::Absent,
                    ..removable
                },
                Decision::NotOurs,
            ),
            (
                DirStatus {
                    marker: MarkerState::Absent,
                    is_empty: true,
                    ..removable
                },
                Decision::Remove,
            ),
            (
                DirStatus {
                    has_test_name: false,
                    ..removable
                },
                Decision::NotOurs,
            ),
            (
                DirStatus {
                    is_our_dir: false,
                    ..removable
                },
                Decision::NotOurs,
            ),
            (
                DirStatus {
                    is_our_dir: false,
                    is_empty: true,
                    marker: MarkerState::Absent,
                    ..removable
                },
                Decision::NotOurs,
            ),
        ] {
            assert_eq!(status.decide(), decision, "{status:?}");
        }
    }

    #[test]
    fn clear_removes_leftovers_and_nothing_else() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("scratch");
        clear(&root, Duration::ZERO).unwrap();
        let scratch = Scratch::make(&root, JobId::generate()).unwrap();
        let leftover = scratch.path().to_owned();
        fs::create_dir_all(leftover.join("data/base")).unwrap();
        let outside = dir.path().join("outside");
        fs::create_dir_all(&outside).unwrap();
        fs::write(outside.join("file"), "x").unwrap();
        std::os::unix::fs::symlink(&outside, leftover.join("data/link")).unwrap();

        let others = [
            root.join("test-restore"),
            root.join(format!("test-{}", JobId::generate())),
            root.join("data"),
        ];
        for other in &others {
            fs::create_dir_all(other.join("kept")).unwrap();
        }
        let link = root.join(format!("test-{}", JobId::generate()));
        std::os::unix::fs::symlink(&outside, &link).unwrap();
        let unmarked = root.join(format!("test-{}", JobId::generate()));
        fs::create_dir(&unmarked).unwrap();

        clear(&root, Duration::ZERO).unwrap();
        assert!(leftover.exists(), "a directory in use must be kept");
        let unmarked_later = root.join(format!("test-{}", JobId::generate()));
        fs::create_dir(&unmarked_later).unwrap();
        drop(scratch);
        clear(&root, Duration::MAX).unwrap();
        assert!(
            leftover.exists() && unmarked_later.exists(),
            "new directories must be kept"
        );
        clear(&root, Duration::ZERO).unwrap();
        assert!(!leftover.exists() && !unmarked.exists());
        assert!(outside.join("file").exists() && link.symlink_metadata().is_ok());
        assert!(others.iter().all(|other| other.join("kept").exists()));
    }

    #[test]
    fn a_job_has_one_directory_and_removes_it() {
        let dir = tempfile::tempdir().unwrap();
        let job = JobId::generate();
        let scratch = Scratch::make(dir.path(), job).unwrap();
        assert!(Scratch::make(dir.path(), job).is_err());
        let path = scratch.path().to_owned();
        fs::write(path.join("file"), "x").unwrap();
        scratch.remove().unwrap();
        assert!(!path.exists() && dir.path().exists());
    }
}
