//! The directory of one test restore below the agent's scratch, and what becomes of those that were left behind.
//!
//! What is removed must be ours beyond doubt: a directory whose name we give, that belongs to us, with our mark in it. The
//! mark is locked while a process works there, so that an agent that starts beside another one leaves that one's alone. It goes
//! last: whatever ends the removal, the next start goes on with it.

use super::files;
use crate::error::{AgentError, Result};
use holdfast_core::JobId;
use holdfast_fs::{open_file, place_of};
use holdfast_restore::scratch_processes;
use rustix::{
    fs::{AtFlags, FlockOperation, Mode, OFlags, fchmod, flock, mkdirat, openat, unlinkat},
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
    thread,
    time::Duration,
};

/// How names of such directories begin; the job's id follows.
const PREFIX: &str = "test-";
/// The mark.
pub(super) const MARK: &str = ".holdfast-test-restore";
/// The server's user passes through, and lists nothing.
const DIR_MODE: u32 = 0o711;
/// Times that a removal is begun anew: a server that was just killed may still make a file.
const REMOVALS: u32 = 20;
/// Between two of them.
const PAUSE: Duration = Duration::from_millis(100);

/// A directory that is ours, until it is removed.
#[derive(Debug)]
pub struct Scratch {
    path: PathBuf,
    held: Held,
    /// Locked: closed by the end of this process, however it ends.
    mark: File,
    /// Nobody requested the test, so it may use only a part of the free space.
    pub(super) is_automatic: bool,
}

impl Scratch {
    /// Makes one for a job.
    ///
    /// # Errors
    /// When it cannot be made, or is there.
    pub fn make(root: &Path, job: JobId) -> Result<Self> {
        Self::make_named(root, format!("{PREFIX}{job}"), job)
    }

    /// As [`Self::make`], with a name that consists of one path component.
    pub(super) fn make_named(root: &Path, name: String, job: JobId) -> Result<Self> {
        let path = root.join(&name);
        let above = open_or_make(root).map_err(AgentError::io("create", root))?;
        let dir = make_in(&above, name.as_ref()).map_err(AgentError::io("create", &path))?;
        let held = Held {
            above,
            name: name.into(),
            dir,
        };
        let at = path.join(MARK);
        let mut mark = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(held.way().join(MARK))
            .map_err(AgentError::io("create", &at))?;
        flock(&mark, FlockOperation::NonBlockingLockExclusive).map_err(AgentError::io("lock", &at))?;
        let text =
            format!("A test restore of a Holdfast agent, job {job}. The agent removes this directory.\n");
        mark.write_all(text.as_bytes())
            .and_then(|()| mark.sync_all())
            .map_err(AgentError::io("write", &at))?;
        for dir in [&held.dir, &held.above] {
            rustix::fs::fsync(dir).map_err(AgentError::io("sync", &path))?;
        }
        Ok(Self {
            path,
            held,
            mark,
            is_automatic: false,
        })
    }

    /// Its path, for a server that works there.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The way to it for this process, which is root: whoever owns a directory above it may put another one there.
    #[must_use]
    pub fn way(&self) -> PathBuf {
        self.held.way()
    }

    /// Where it is, through no link.
    ///
    /// # Errors
    /// Without `/proc`.
    pub fn place(&self) -> Result<PathBuf> {
        place_of(&self.held.dir).map_err(AgentError::io("resolve", &self.path))
    }

    /// Stops what still runs from there, and removes it. On a thread that may wait.
    ///
    /// # Errors
    /// When something stays; the agent's next start tries again.
    pub fn remove(self) -> Result<()> {
        let removed = self.held.remove(&self.path);
        drop(self.mark);
        removed
    }
}

/// A directory and the one that it is in, both open.
#[derive(Debug)]
pub(super) struct Held {
    pub(super) above: OwnedFd,
    pub(super) name: OsString,
    pub(super) dir: OwnedFd,
}

impl Held {
    pub(super) fn way(&self) -> PathBuf {
        PathBuf::from(format!("/proc/self/fd/{}", self.dir.as_raw_fd()))
    }

    /// Stops what runs from it, and removes it, its mark last. Links are removed, not followed.
    pub(super) fn remove(&self, path: &Path) -> Result<()> {
        let mut left = REMOVALS;
        loop {
            let place = place_of(&self.dir).map_err(AgentError::io("resolve", path))?;
            scratch_processes::stop(&place).map_err(AgentError::io("stop the server that runs in", path))?;
            match self.remove_once(path) {
                Ok(()) => return Ok(()),
                Err(error) if left == 0 => return Err(error),
                Err(_) => left -= 1,
            }
            files::unlock(&self.dir);
            thread::park_timeout(PAUSE);
        }
    }

    pub(super) fn remove_once(&self, path: &Path) -> Result<()> {
        for entry in fs::read_dir(self.way()).map_err(AgentError::io("list", path))? {
            let entry = entry.map_err(AgentError::io("list", path))?;
            if entry.file_name() == MARK {
                continue;
            }
            let is_dir = entry.file_type().is_ok_and(|kind| kind.is_dir());
            let removed = if is_dir {
                fs::remove_dir_all(entry.path())
            } else {
                fs::remove_file(entry.path())
            };
            removed.map_err(AgentError::io("remove", &path.join(entry.file_name())))?;
        }
        match unlinkat(&self.dir, MARK, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => {}
            Err(errno) => return Err(AgentError::io("remove", &path.join(MARK))(errno)),
        }
        unlinkat(&self.above, &self.name, AtFlags::REMOVEDIR).map_err(AgentError::io("remove", path))
    }
}

pub(super) const AS_DIR: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// The directory that the configuration names; only it itself is made.
pub(super) fn open_or_make(root: &Path) -> io::Result<OwnedFd> {
    match rustix::fs::open(root, AS_DIR, Mode::empty()) {
        Err(Errno::NOENT) => {}
        opened => return Ok(opened?),
    }
    let (Some(above), Some(name)) = (root.parent(), root.file_name()) else {
        return Err(ErrorKind::NotFound.into());
    };
    make_in(&rustix::fs::open(above, AS_DIR, Mode::empty())?, name)
}

/// Makes a directory that others pass through, whatever this process would mask.
pub(super) fn make_in(above: &OwnedFd, name: &OsStr) -> io::Result<OwnedFd> {
    let mode = Mode::from_raw_mode(DIR_MODE);
    mkdirat(above, name, mode)?;
    let dir = openat(above, name, AS_DIR | OFlags::NOFOLLOW, Mode::empty())?;
    fchmod(&dir, mode)?;
    Ok(dir)
}

/// The same in a directory of ours.
pub(super) fn make_dir(path: &Path) -> Result<()> {
    let (above, name) = (
        path.parent().unwrap_or(path),
        path.file_name().unwrap_or_default(),
    );
    let made = rustix::fs::open(above, AS_DIR, Mode::empty())
        .map_err(io::Error::from)
        .and_then(|above| make_in(&above, name));
    made.map(drop).map_err(AgentError::io("create", path))
}

/// Removes what earlier processes left behind, and nothing else. On a thread that may wait.
///
/// # Errors
/// When the directory cannot be listed. What cannot be removed is told, and stays for the next time.
pub fn clear(root: &Path) -> Result<()> {
    let above = match rustix::fs::open(root, AS_DIR, Mode::empty()) {
        Ok(above) => above,
        Err(Errno::NOENT) => return Ok(()),
        Err(errno) => return Err(AgentError::io("list", root)(errno)),
    };
    let way = format!("/proc/self/fd/{}", above.as_raw_fd());
    for entry in fs::read_dir(way).map_err(AgentError::io("list", root))? {
        let name = entry.map_err(AgentError::io("list", root))?.file_name();
        let path = root.join(&name);
        let Ok(dir) = openat(&above, &name, AS_DIR | OFlags::NOFOLLOW, Mode::empty()) else {
            continue;
        };
        let above = above.try_clone().map_err(AgentError::io("open", root))?;
        let held = Held { above, name, dir };
        let (seen, lock) = Seen::of(&held);
        match seen.decide() {
            Decision::Remove => match held.remove(&path) {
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

/// What was seen of an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Seen {
    is_named_so: bool,
    /// A directory, no link to one, and made by whom this process runs as.
    is_our_dir: bool,
    is_empty: bool,
    mark: Mark,
}

/// The mark in a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mark {
    Absent,
    /// Nobody holds it.
    Free,
    /// A process works there.
    Held,
}

/// What becomes of an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Decision {
    Remove,
    InUse,
    NotOurs,
}

impl Seen {
    /// Looks, and holds the mark, so that nobody begins there meanwhile.
    fn of(held: &Held) -> (Self, Option<File>) {
        let name = held.name.to_str();
        let is_named_so = name
            .and_then(|name| name.strip_prefix(PREFIX))
            .is_some_and(|id| id.parse::<JobId>().is_ok());
        let ours = rustix::process::geteuid().as_raw();
        let is_our_dir = rustix::fs::fstat(&held.dir).is_ok_and(|about| about.st_uid == ours);
        let mut seen = Self {
            is_named_so,
            is_our_dir,
            is_empty: false,
            mark: Mark::Absent,
        };
        if !(is_named_so && is_our_dir) {
            return (seen, None);
        }
        seen.is_empty = fs::read_dir(held.way()).is_ok_and(|mut entries| entries.next().is_none());
        let Ok(mark) = open_file(&held.dir, MARK.as_bytes()) else {
            return (seen, None);
        };
        seen.mark = match flock(&mark, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Mark::Free,
            Err(_) => Mark::Held,
        };
        (seen, Some(mark))
    }

    fn decide(self) -> Decision {
        match self {
            Self {
                is_named_so: false, ..
            }
            | Self {
                is_our_dir: false, ..
            } => Decision::NotOurs,
            Self { mark: Mark::Held, .. } => Decision::InUse,
            Self { mark: Mark::Free, .. } => Decision::Remove,
            // A process ended between making the directory and marking it, or between removing the mark and the directory.
            Self { is_empty: true, .. } => Decision::Remove,
            Self { is_empty: false, .. } => Decision::NotOurs,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_ours_beyond_doubt_is_removed() {
        let ours = Seen {
            is_named_so: true,
            is_our_dir: true,
            is_empty: false,
            mark: Mark::Free,
        };
        assert_eq!(ours.decide(), Decision::Remove);
        for (seen, decision) in [
            (
                Seen {
                    mark: Mark::Held,
                    ..ours
                },
                Decision::InUse,
            ),
            (
                Seen {
                    mark: Mark::Absent,
                    ..ours
                },
                Decision::NotOurs,
            ),
            (
                Seen {
                    mark: Mark::Absent,
                    is_empty: true,
                    ..ours
                },
                Decision::Remove,
            ),
            (
                Seen {
                    is_named_so: false,
                    ..ours
                },
                Decision::NotOurs,
            ),
            (
                Seen {
                    is_our_dir: false,
                    ..ours
                },
                Decision::NotOurs,
            ),
            (
                Seen {
                    is_our_dir: false,
                    is_empty: true,
                    mark: Mark::Absent,
                    ..ours
                },
                Decision::NotOurs,
            ),
        ] {
            assert_eq!(seen.decide(), decision, "{seen:?}");
        }
    }

    #[test]
    fn what_was_left_behind_goes_and_all_else_stays() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("scratch");
        clear(&root).unwrap();
        let scratch = Scratch::make(&root, JobId::generate()).unwrap();
        let left = scratch.path().to_owned();
        fs::create_dir_all(left.join("data/base")).unwrap();
        let outside = dir.path().join("outside");
        fs::create_dir_all(&outside).unwrap();
        fs::write(outside.join("file"), "x").unwrap();
        std::os::unix::fs::symlink(&outside, left.join("data/link")).unwrap();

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
        let begun = root.join(format!("test-{}", JobId::generate()));
        fs::create_dir(&begun).unwrap();

        clear(&root).unwrap();
        assert!(left.exists(), "someone works there");
        drop(scratch);
        clear(&root).unwrap();
        assert!(!left.exists() && !begun.exists());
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
