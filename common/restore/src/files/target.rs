//! The target directory of a restore: how it is opened, and the state that all workers share.
//!
//! A [`Destination`] is the directory as the caller specifies it. A [`Target`] is that directory during the restore.

use super::{
    aside::Saver,
    content::large::LargeFiles,
    leftovers::PREFIX,
    lookup::StartTime,
    metadata::{deferred::Deferred, owners::OwnerMap},
    side_files::SideFiles,
};
use crate::{
    AllowedTargets, Progress, RestoreError, RestoreReport, Result,
    files::options::{Layout, RestoreOptions},
    plan::Rules,
    report::{Counts, ProblemList},
    target_dir,
};
use holdfast_core::{ErrorKind, SnapshotId};
use holdfast_fs::LOST_AND_FOUND;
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

/// Maximum number of file systems below one target that are synced individually.
const FILE_SYSTEMS_MAX: usize = 64;

/// A directory to restore to, given by its path or by an open handle.
pub struct Destination {
    path: PathBuf,
    handle: Option<OwnedFd>,
    /// Set if the caller has checked the directory's entries. It is then treated like an empty directory.
    is_claimed: bool,
    /// Set if the directory is never used after a crash, so that it need not be synced.
    is_disposable: bool,
}

impl Destination {
    /// A directory that exists or will be created at `path`. The path may contain symlinks.
    pub fn path(path: &Path) -> Self {
        Self {
            path: path.to_path_buf(),
            handle: None,
            is_claimed: false,
            is_disposable: false,
        }
    }

    /// An open directory. `path` is used only in messages.
    pub fn handle(path: &Path, handle: OwnedFd) -> Self {
        Self {
            path: path.to_path_buf(),
            handle: Some(handle),
            is_claimed: false,
            is_disposable: false,
        }
    }

    /// Sets whether the directory is never used after a crash.
    pub fn disposable(self, is_disposable: bool) -> Self {
        Self {
            is_disposable,
            ..self
        }
    }

    /// Marks the directory as checked by the caller. Its existing entries are accepted, and it still gets the owner and
    /// mode of the restored directory.
    pub fn claimed(mut self) -> Self {
        self.is_claimed = true;
        self
    }

    /// Whether this directory stands for the snapshot directory `path`: it has that path, or the caller has claimed it.
    pub(super) fn is_at(&self, path: &[u8]) -> bool {
        self.is_claimed || self.path == Path::new(std::ffi::OsStr::from_bytes(path))
    }

    /// The directory's path, if `layout` restores the files to their original paths below it.
    pub(super) fn original_path(&self, layout: &Layout) -> Option<&Path> {
        let is_original = matches!(layout, Layout::Below(prefix) if self.is_at(prefix));
        (is_original && self.handle.is_none() && self.path.is_absolute()).then_some(&self.path)
    }

    /// Opens the directory, creating it if it is absent.
    pub(super) fn open_or_create(&self, allowed: Option<&AllowedTargets>) -> Result<OwnedFd> {
        if let Some(handle) = &self.handle {
            return self.reopen(handle);
        }
        target_dir::make(&self.path, target_dir::PRIVATE, allowed).map_err(|error| self.explain_error(error))
    }

    fn explain_error(&self, error: RestoreError) -> RestoreError {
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

    /// Opens the directory for inspection, if it exists.
    pub(super) fn open_existing(&self, allowed: Option<&AllowedTargets>) -> Result<Option<OwnedFd>> {
        match &self.handle {
            Some(handle) => self.reopen(handle).map(Some),
            None => target_dir::open_existing(&self.path, allowed).map_err(|error| self.explain_error(error)),
        }
    }

    /// Whether the directory is empty. Fails if it has entries that this restore does not allow.
    pub(super) fn is_empty(&self, dir: &OwnedFd, in_place: bool) -> Result<bool> {
        let target = self.path.display().to_string();
        let failed = |errno| RestoreError::io("list the target", &target, errno);
        for entry in fs::Dir::read_from(dir).map_err(failed)? {
            let entry = entry.map_err(failed)?;
            match entry.file_name().to_bytes() {
                b"." | b".." => {}
                _ if in_place => return Ok(false),
                _ if self.is_claimed => {}
                // A new ext4 file system contains this directory.
                LOST_AND_FOUND if matches!(entry.file_type(), FileType::Directory | FileType::Unknown) => {}
                _ => return Err(RestoreError::NotEmpty(target)),
            }
        }
        Ok(true)
    }

    /// The location for the survey, the read-only walk that builds the restore plan. Existing entries are compared only
    /// if `is_compared` is set.
    pub(super) fn location(&self, dir: Option<&OwnedFd>, is_compared: bool) -> Result<RestoreLocation<'_>> {
        let nearest_ancestor = || {
            let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
            let open = |path| {
                fs::open(path, flags, Mode::empty())
                    .or_else(|_| fs::open(path, flags | OFlags::PATH, Mode::empty()))
                    .ok()
            };
            let nearest = self.path.ancestors().chain([Path::new(".")]).find_map(open);
            nearest.ok_or_else(|| RestoreError::io("open", self.path.display().to_string(), Errno::NOENT))
        };
        Ok(RestoreLocation {
            path: self.path.as_os_str().as_bytes(),
            nearest: dir.map_or_else(nearest_ancestor, |dir| self.reopen(dir))?,
            exists: dir.is_some() && is_compared,
        })
    }

    /// Opens a new handle of the directory, with its own read position and its own lock.
    fn reopen(&self, handle: &OwnedFd) -> Result<OwnedFd> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        fs::openat(handle, ".", flags, Mode::empty())
            .map_err(|errno| RestoreError::io("open", self.path.display().to_string(), errno))
    }
}

/// The open target directory, and the settings and counters that all workers of a restore share.
pub(super) struct Target {
    root: OwnedFd,
    pub(super) display_path: String,
    /// Whether a database cluster is being restored, with [`Layout::Tree`].
    pub(super) is_database_cluster: bool,
    pub(super) rules: Rules,
    pub(super) start_time: StartTime,
    /// The large files that are already identical or are overwritten in place, as the restore plan determined.
    pub(super) large: LargeFiles,
    /// The SQLite databases whose side files need attention, as the restore plan determined.
    pub(super) side_files: SideFiles,
    pub(super) deferred: Deferred,
    saver: Option<Saver>,
    /// Whether entries may replace existing ones, and are therefore created under a temporary name.
    pub(super) may_replace: bool,
    /// Whether the target may contain files, including leftovers of an earlier restore.
    pub(super) in_place: bool,
    /// Whether existing files are compared and reused. False if two trees of the snapshot overlap, because they may be
    /// written concurrently.
    pub(super) reuses_existing: bool,
    /// Whether the target has a default ACL, which new entries inherit.
    pub(super) has_default_acl: bool,
    /// Only root may change owners and create devices.
    pub(super) is_root: bool,
    pub(super) uid: u32,
    pub(super) gid: u32,
    /// Maps the snapshot's owners to local IDs.
    pub(super) owners: OwnerMap,
    pub(super) problems: ProblemList,
    /// Whether privileges are stripped from entries and reported.
    pub(super) unprivileged: bool,
    pub(super) stripped_privileges: ProblemList,
    pub(super) counts: Counts,
    pub(super) progress: Arc<Progress>,
    /// The number of open directories. Beyond `open_dirs_max`, the walk narrows to one branch.
    pub(super) open_dirs: AtomicUsize,
    pub(super) open_dirs_max: usize,
    temporary_prefix: String,
    /// The number in the next temporary name.
    next_temporary: AtomicU64,
    /// A handle for each file system that the restore has entered, with its device number.
    file_systems: Mutex<Vec<(u64, OwnedFd)>>,
    is_disposable: bool,
}

impl Target {
    /// Uses the open directory `root` as the target.
    pub(super) fn new(
        destination: &Destination,
        root: OwnedFd,
        options: &RestoreOptions,
        trees_overlap: bool,
        owners: OwnerMap,
        (large, side_files): (LargeFiles, SideFiles),
        start_time: StartTime,
    ) -> Result<Arc<Self>> {
        let in_place = options.in_place;
        let display_path = destination.path.display().to_string();
        let failed = |doing, source| RestoreError::io(doing, display_path.clone(), source);
        if in_place {
            // Two concurrent restores would treat each other's temporary files as leftovers.
            let locked = fs::flock(&root, fs::FlockOperation::NonBlockingLockExclusive);
            // Other errors are ignored, because some network file systems have no locks.
            if locked == Err(Errno::WOULDBLOCK) {
                return Err(RestoreError::Target {
                    target: display_path,
                    reason: "another restore is running in it; wait for it to finish",
                });
            }
        } else {
            // Fails unless the directory is empty.
            destination.is_empty(&root, false)?;
        }
        let (uid, gid) = (rustix::process::geteuid(), rustix::process::getegid());
        let device = fs::fstat(&root)
            .map_err(|e| failed("inspect the target", e.into()))?
            .st_dev;
        let has_default_acl = fs::fgetxattr(&root, "system.posix_acl_default", &mut [0_u8; 0]).is_ok();
        let sync_handle = root.try_clone().map_err(|e| failed("open the target", e))?;
        let saver = match options.aside() {
            Some(aside) => {
                let handle = root.try_clone().map_err(|e| failed("open the target", e))?;
                Some(Saver::new(aside.clone(), handle, &destination.path))
            }
            None => None,
        };
        Ok(Arc::new(Self {
            saver,
            root,
            display_path,
            is_database_cluster: options.is_database_cluster(),
            rules: options.rules(),
            start_time,
            large,
            side_files,
            deferred: Deferred::default(),
            may_replace: in_place || trees_overlap,
            in_place,
            reuses_existing: in_place && !trees_overlap,
            has_default_acl,

            is_root: uid.is_root(),
            uid: uid.as_raw(),
            gid: gid.as_raw(),
            owners,
            problems: ProblemList::default(),
            unprivileged: options.unprivileged,
            stripped_privileges: ProblemList::default(),
            counts: Counts::default(),
            progress: Arc::clone(&options.progress),
            open_dirs: AtomicUsize::new(0),
            open_dirs_max: open_dirs_max(),
            // The prefix is unique, so a temporary file cannot be mistaken for an entry of the snapshot.
            temporary_prefix: format!("{PREFIX}{}", SnapshotId::generate()),
            next_temporary: AtomicU64::new(0),
            file_systems: Mutex::new(vec![(device, sync_handle)]),
            is_disposable: destination.is_disposable,
        }))
    }

    /// Saves an entry of `dir` that is about to be replaced or deleted.
    pub(super) fn save(
        &self,
        dir: BorrowedFd<'_>,
        relative_path: impl FnOnce() -> Vec<u8>,
    ) -> rustix::io::Result<()> {
        self.saver
            .as_ref()
            .map_or(Ok(()), |saver| saver.save(dir, &relative_path()))
    }

    pub(super) fn root(&self) -> BorrowedFd<'_> {
        self.root.as_fd()
    }

    pub(super) fn handle(&self) -> Result<OwnedFd> {
        self.root
            .try_clone()
            .map_err(|source| RestoreError::io("open the target", self.display_path.clone(), source))
    }

    /// Returns the snapshot's inode flags if they may be used to lift the protection of an existing entry. For another
    /// host's snapshot they may not, and the result is 0.
    pub(super) fn trusted_flags(&self, flags: u32) -> u32 {
        if self.unprivileged { 0 } else { flags }
    }

    /// The prefix of this restore's temporary names.
    pub(super) fn temporary_prefix(&self) -> String {
        self.temporary_prefix.clone()
    }

    pub(super) fn temporary_name(&self) -> Vec<u8> {
        let n = self.next_temporary.fetch_add(1, Relaxed);
        format!("{}-{n}", self.temporary_prefix).into_bytes()
    }

    /// Remembers the file system of an existing directory, so that it is synced at the end.
    pub(super) fn note_file_system(&self, dir: BorrowedFd<'_>) {
        let Ok(stat) = fs::fstat(dir) else { return };
        let mut known = self.file_systems.lock();
        let is_new = known.iter().all(|(device, _)| *device != stat.st_dev);
        if is_new && known.len() < FILE_SYSTEMS_MAX {
            known.extend(dir.try_clone_to_owned().ok().map(|handle| (stat.st_dev, handle)));
        }
    }

    /// Makes everything that was written durable.
    pub(super) fn sync(&self) -> Result<()> {
        if self.is_disposable {
            return Ok(());
        }
        for (_, handle) in self.file_systems.lock().iter() {
            fs::syncfs(handle)
                .map_err(|errno| RestoreError::io("sync the target", &self.display_path, errno))?;
        }
        Ok(())
    }

    pub(super) fn report(&self) -> RestoreReport {
        if self.counts.owners_kept.load(Relaxed) > 0 {
            tracing::info!("ownership was not restored: this requires root");
        }
        let skipped = self.counts.attributes_left.load(Relaxed);
        if skipped > 0 {
            tracing::warn!(
                entries = skipped,
                "extended attributes or flags were not restored: this requires root and a file system that \
                 supports them"
            );
        }
        RestoreReport {
            owners_in_doubt: self.owners.in_doubt(),
            privileges_left: self.stripped_privileges.take(),
            ..self.counts.report(&self.problems)
        }
    }

    /// Counts a restored file of this size.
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

/// Returns the number of open directories at which a walk narrows to one branch. It is at most a quarter of the limit
/// on open files.
pub(super) fn open_dirs_max() -> usize {
    crate::bounds::OPEN_DIRS.min(raise_file_limit() / 4)
}

/// Raises the soft limit on open files to the hard limit, and returns it. Every directory in progress is kept open.
fn raise_file_limit() -> usize {
    let limit = getrlimit(Resource::Nofile);
    let _ = setrlimit(
        Resource::Nofile,
        Rlimit {
            current: limit.maximum,
            maximum: limit.maximum,
        },
    );
    let soft_limit = getrlimit(Resource::Nofile).current;
    soft_limit.map_or(usize::MAX, |soft_limit| {
        usize::try_from(soft_limit).unwrap_or(usize::MAX)
    })
}

/// The location of the target, and whether it exists before the restore.
pub(super) struct RestoreLocation<'s> {
    pub(super) path: &'s [u8],
    /// The target, or its nearest existing ancestor.
    pub(super) nearest: OwnedFd,
    pub(super) exists: bool,
}
