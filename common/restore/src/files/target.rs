//! The target of one restore: its handle, who we are, and what was done so far.

use super::{
    content::large::LargeFiles,
    leftovers::PREFIX,
    lookup::Began,
    metadata::{deferred::Deferred, hard_links::HardLinks, owners::OwnerMap},
    survey::Site,
};
use crate::{
    AllowedTargets, Progress, RestoreError, RestoreOptions, RestoreReport, Result,
    plan::Rules,
    report::{Counts, ProblemList},
    target_dir,
};
use holdfast_core::{ErrorKind, SnapshotId};
use holdfast_postgres::LOST_AND_FOUND;
use parking_lot::Mutex;
use rustix::{
    fs::{self, FileType, Mode, OFlags},
    io::Errno,
    process::{Resource, Rlimit, getrlimit, setrlimit},
};
use std::{
    io,
    os::{
        fd::{AsFd as _, BorrowedFd, OwnedFd},
        unix::ffi::OsStrExt as _,
    },
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
};

/// Most file systems below one target that are synced one by one.
const FILE_SYSTEMS_MAX: usize = 64;

/// A directory to restore to: by its path, or by a handle that is open already.
pub(crate) struct Destination {
    path: PathBuf,
    handle: Option<OwnedFd>,
    /// The caller has checked its entries, so it is treated like an empty directory.
    is_claimed: bool,
}

impl Destination {
    /// What lies at a path, or will. The way to it may lead through links.
    pub(crate) fn path(path: &Path) -> Self {
        Self {
            path: path.to_path_buf(),
            handle: None,
            is_claimed: false,
        }
    }

    /// The directory of a handle; the path is only told.
    pub(crate) fn handle(path: &Path, handle: OwnedFd) -> Self {
        Self {
            path: path.to_path_buf(),
            handle: Some(handle),
            is_claimed: false,
        }
    }

    /// Accepts existing entries, and still gives the directory the owner and mode of the restored one.
    pub(crate) fn claimed(mut self) -> Self {
        self.is_claimed = true;
        self
    }

    pub(super) fn is_at(&self, path: &[u8]) -> bool {
        self.is_claimed || self.path == Path::new(std::ffi::OsStr::from_bytes(path))
    }

    /// Opens the directory, and makes it first if it is absent.
    pub(super) fn make(&self, allowed: Option<&AllowedTargets>) -> Result<OwnedFd> {
        if let Some(handle) = &self.handle {
            return self.again(handle);
        }
        target_dir::make(&self.path, target_dir::PRIVATE, allowed).map_err(|error| self.explained(error))
    }

    fn explained(&self, error: RestoreError) -> RestoreError {
        match error {
            RestoreError::Io { source, .. } if source.kind() == io::ErrorKind::NotADirectory => {
                RestoreError::Target {
                    target: self.path.display().to_string(),
                    reason: "it is not a directory",
                }
            }
            error => error,
        }
    }

    /// Opens the directory if it is there, for a look at it alone.
    pub(super) fn look(&self, allowed: Option<&AllowedTargets>) -> Result<Option<OwnedFd>> {
        match &self.handle {
            Some(handle) => self.again(handle).map(Some),
            None => target_dir::look(&self.path, allowed).map_err(|error| self.explained(error)),
        }
    }

    /// Whether nothing is in it; an error where something is and may not be.
    pub(super) fn is_empty(&self, there: &OwnedFd, in_place: bool) -> Result<bool> {
        let target = self.path.display().to_string();
        let failed = |errno| RestoreError::io("list the target", &target, errno);
        for entry in fs::Dir::read_from(there).map_err(failed)? {
            let entry = entry.map_err(failed)?;
            match entry.file_name().to_bytes() {
                b"." | b".." => {}
                _ if in_place => return Ok(false),
                _ if self.is_claimed => {}
                // A new ext4 file system contains this directory.
                LOST_AND_FOUND if matches!(entry.file_type(), FileType::Directory | FileType::Unknown) => {}
                _ => {
                    return Err(RestoreError::Target {
                        target,
                        reason: "it is not empty; choose another directory, or use --in-place to restore over the \
                             existing files or resume an interrupted restore",
                    });
                }
            }
        }
        Ok(true)
    }

    /// The directory for a plan, which looks at what is in it if it `is_compared`.
    pub(super) fn site(&self, there: Option<&OwnedFd>, is_compared: bool) -> Result<Site<'_>> {
        let above = || {
            let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
            let open = |path| {
                fs::open(path, flags, Mode::empty())
                    .or_else(|_| fs::open(path, flags | OFlags::PATH, Mode::empty()))
                    .ok()
            };
            let nearest = self.path.ancestors().chain([Path::new(".")]).find_map(open);
            nearest.ok_or_else(|| RestoreError::io("open", self.path.display().to_string(), Errno::NOENT))
        };
        Ok(Site {
            path: self.path.as_os_str().as_bytes(),
            nearest: there.map_or_else(above, |there| self.again(there))?,
            is_there: there.is_some() && is_compared,
        })
    }

    /// A handle of our own, with its own place in the directory and its own lock.
    fn again(&self, handle: &OwnedFd) -> Result<OwnedFd> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        fs::openat(handle, ".", flags, Mode::empty())
            .map_err(|errno| RestoreError::io("open", self.path.display().to_string(), errno))
    }
}

pub(super) struct Target {
    root: OwnedFd,
    pub(super) shown: String,
    /// See [`super::Layout::Tree`].
    pub(super) is_cluster: bool,
    pub(super) rules: Rules,
    pub(super) began: Began,
    pub(super) large: LargeFiles,
    pub(super) deferred: Deferred,
    /// What exists is replaced, under a temporary name first.
    pub(super) replace: bool,
    /// There may be what an earlier restore left.
    pub(super) in_place: bool,
    /// What exists is compared first. Not where two trees of
    /// one snapshot meet: they may be written at the same time.
    pub(super) rewrite: bool,
    /// The target gives what is made in it access control lists of its own.
    pub(super) inherits: bool,
    /// Files of several names.
    pub(super) links: HardLinks,
    /// Only root may give files away and make devices.
    pub(super) is_root: bool,
    pub(super) uid: u32,
    pub(super) gid: u32,
    /// Whom things belong to here.
    pub(super) owners: OwnerMap,
    pub(super) problems: ProblemList,
    /// What gives rights on this host is left out, and noted.
    pub(super) unprivileged: bool,
    pub(super) privileges_left: ProblemList,
    pub(super) counts: Counts,
    pub(super) progress: Arc<Progress>,
    /// Handles of directories that are open now, and how many may be before the walk narrows.
    pub(super) open_dirs: AtomicUsize,
    pub(super) open_dirs_max: usize,
    temporary: (String, AtomicU64),
    /// One handle for each further file system that was met, by device number.
    file_systems: Mutex<Vec<(u64, OwnedFd)>>,
}

impl Target {
    /// Takes a directory that is open as the target.
    pub(super) fn new(
        destination: &Destination,
        root: OwnedFd,
        options: &RestoreOptions,
        overlap: bool,
        owners: OwnerMap,
        large: LargeFiles,
        began: Began,
    ) -> Result<Arc<Self>> {
        let in_place = options.in_place;
        let shown = destination.path.display().to_string();
        let failed = |doing, source| RestoreError::Io {
            doing,
            what: shown.clone(),
            source,
        };
        if in_place {
            // Two of them would take each other's files for left over.
            let locked = fs::flock(&root, fs::FlockOperation::NonBlockingLockExclusive);
            // Any other error: some network file systems have no locks.
            if locked == Err(Errno::WOULDBLOCK) {
                return Err(RestoreError::Target {
                    target: shown,
                    reason: "another restore is running in it; wait for it to finish",
                });
            }
        } else {
            destination.is_empty(&root, false)?;
        }
        let (uid, gid) = (rustix::process::geteuid(), rustix::process::getegid());
        let device = fs::fstat(&root)
            .map_err(|e| failed("inspect the target", e.into()))?
            .st_dev;
        let inherits = fs::fgetxattr(&root, "system.posix_acl_default", &mut [0_u8; 0]).is_ok();
        let synced = root.try_clone().map_err(|e| failed("open the target", e))?;
        Ok(Arc::new(Self {
            root,
            shown,
            is_cluster: options.is_cluster(),
            rules: options.rules(),
            began,
            large,
            deferred: Deferred::default(),
            replace: in_place || overlap,
            in_place,
            rewrite: in_place && !overlap,
            inherits,
            links: HardLinks::default(),
            is_root: uid.is_root(),
            uid: uid.as_raw(),
            gid: gid.as_raw(),
            owners,
            problems: ProblemList::default(),
            unprivileged: options.unprivileged,
            privileges_left: ProblemList::default(),
            counts: Counts::default(),
            progress: Arc::clone(&options.progress),
            open_dirs: AtomicUsize::new(0),
            open_dirs_max: open_dirs_max(),
            // Unlike any name that a snapshot has: nothing of ours is taken for something restored.
            temporary: (format!("{PREFIX}{}", SnapshotId::generate()), AtomicU64::new(0)),
            file_systems: Mutex::new(vec![(device, synced)]),
        }))
    }

    pub(super) fn root(&self) -> BorrowedFd<'_> {
        self.root.as_fd()
    }

    pub(super) fn handle(&self) -> Result<OwnedFd> {
        self.root.try_clone().map_err(|source| RestoreError::Io {
            doing: "open the target",
            what: self.shown.clone(),
            source,
        })
    }

    /// Flags of the snapshot by which the protection of what is there may be lifted: none of another host's.
    pub(super) fn trusted(&self, flags: u32) -> u32 {
        if self.unprivileged { 0 } else { flags }
    }

    /// How the temporary names of this restore begin.
    pub(super) fn temporary_prefix(&self) -> String {
        self.temporary.0.clone()
    }

    pub(super) fn temporary_name(&self) -> Vec<u8> {
        let n = self.temporary.1.fetch_add(1, Relaxed);
        format!("{}-{n}", self.temporary.0).into_bytes()
    }

    /// Remembers the file system of a directory that existed before, to be synced in the end.
    pub(super) fn note_file_system(&self, dir: BorrowedFd<'_>) {
        let Ok(stat) = fs::fstat(dir) else { return };
        let mut known = self.file_systems.lock();
        let is_new = known.iter().all(|(device, _)| *device != stat.st_dev);
        if is_new && known.len() < FILE_SYSTEMS_MAX {
            known.extend(dir.try_clone_to_owned().ok().map(|handle| (stat.st_dev, handle)));
        }
    }

    /// Everything that was written is on disk after this.
    pub(super) fn sync(&self) -> Result<()> {
        for (_, handle) in self.file_systems.lock().iter() {
            fs::syncfs(handle).map_err(|errno| RestoreError::io("sync the target", &self.shown, errno))?;
        }
        Ok(())
    }

    pub(super) fn report(&self) -> RestoreReport {
        if self.counts.owners_kept.load(Relaxed) > 0 {
            tracing::info!("ownership was not restored: this requires root");
        }
        let left = self.counts.attributes_left.load(Relaxed);
        if left > 0 {
            tracing::warn!(
                entries = left,
                "extended attributes or flags were not restored: this requires root and a file system that \
                 supports them"
            );
        }
        RestoreReport {
            owners_in_doubt: self.owners.in_doubt(),
            privileges_left: self.privileges_left.take(),
            ..self.counts.report(&self.problems)
        }
    }

    /// A file of that size is restored.
    pub(super) fn count_file(&self, size: u64) {
        self.counts.files.fetch_add(1, Relaxed);
        self.counts.bytes.fetch_add(size, Relaxed);
        self.progress.add_files(1);
        self.progress.add_bytes(size);
    }

    pub(super) fn add_problem(&self, path: Vec<u8>, kind: ErrorKind, reason: impl Into<String>) {
        self.problems.add_text(path, kind, reason.into());
    }
}

/// Directories that may be open before a walk narrows.
pub(super) fn open_dirs_max() -> usize {
    crate::bounds::OPEN_DIRS.min(raise_file_limit() / 4)
}

/// Lets this process open as many files as it may: every directory in work is held open.
fn raise_file_limit() -> usize {
    let limit = getrlimit(Resource::Nofile);
    let _ = setrlimit(
        Resource::Nofile,
        Rlimit {
            current: limit.maximum,
            maximum: limit.maximum,
        },
    );
    let now = getrlimit(Resource::Nofile).current;
    now.map_or(usize::MAX, |now| usize::try_from(now).unwrap_or(usize::MAX))
}
