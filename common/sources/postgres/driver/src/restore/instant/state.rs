//! The files that an unfinished instant restore keeps in its data directory. The mount hides them.
//!
//! While WAL is still being fetched, the state is *pending*: it has another name, and the restore holds a lock on it. A
//! pending state without that lock is *abandoned*. Its server has never committed, so the restore is simply repeated.

use super::deferred::DeferredFiles;
use crate::restore::{
    Network, Start, Until,
    files::{self, Owner, failed},
};
use holdfast_core::{ErrorKind, SnapshotId, shell};
use holdfast_fs::{is_ours_alone, open_below, open_dir};
use holdfast_restore::{
    RestoreError, Result,
    fuse::{self, refusal},
    overlay::PageMap,
};
use rustix::{
    fs::{self, AtFlags, FlockOperation, Mode, OFlags},
    io::Errno,
};
use serde::{Deserialize, Serialize};
use std::{
    fs::File,
    os::fd::{AsFd as _, BorrowedFd, OwnedFd},
    path::{Path, PathBuf},
};

/// The directory with the state, the page maps and the log of the background process.
pub(super) const DIR: &str = ".holdfast-instant";
/// Its name once everything is fetched. After a power cut it can remain beside a running server, which may not read it.
/// Backups skip names with this prefix.
pub(crate) const FETCHED_DIR: &str = "pgsql_tmp.holdfast-instant";
/// Both names, in an order in which a directory that is renamed meanwhile is still found.
pub(super) const DIR_NAMES: &[&str] = &[DIR, FETCHED_DIR];
pub(super) const STATE_FILE: &str = "state.json";
/// The name of a pending state. Versions that do not know it cannot mount the directory.
pub(super) const PENDING_FILE: &str = "pending.json";
pub(super) const MAPS_FILE: &str = "pages";
/// The file in which the mount reports its progress. It is not stored.
pub(super) const STATUS_FILE: &str = ".holdfast-status";
/// The name of the control file in `global` while pages are missing.
pub(crate) const CONTROL_NAME: &str = "pg_control.instant";
pub(super) const CONTROL_PATH: &str = "global/pg_control";
/// Maximum length of the state and the status. It allows for thousands of tablespaces.
pub(super) const LEN_MAX: usize = 4 << 20;
const VERSION: u32 = 1;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct State {
    version: u32,
    pub(super) snapshot: SnapshotId,
    /// `None` for a temporary server.
    pub(super) server: Option<Server>,
    /// The data directory, followed by the tablespaces of a temporary server.
    pub(super) trees: Vec<Tree>,
}

/// How the server is started.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Server {
    pub(super) major: u32,
    options: Option<String>,
    until: Until,
    #[serde(default)]
    network: Network,
    for_others: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Tree {
    /// Its path in the snapshot.
    pub path: String,
    /// The resolved path of its directory.
    pub dir: PathBuf,
}

/// The lock on a pending state. Dropping it abandons the state.
pub(crate) struct PendingState {
    dir: OwnedFd,
    _lock: File,
}

impl PendingState {
    /// Lets the server finish its recovery. All WAL must be durable.
    pub(crate) fn complete(self) -> Result<()> {
        fs::renameat(&self.dir, PENDING_FILE, &self.dir, STATE_FILE)
            .and_then(|()| fs::fsync(&self.dir))
            .map_err(failed("rename", PENDING_FILE.as_bytes()))
    }
}

impl Server {
    pub(super) fn start(&self, dir: &Path) -> Start {
        Start {
            dir: dir.to_owned(),
            major: self.major,
            options: self.options.clone(),
            until: self.until,
            network: self.network,
            for_others: self.for_others,
        }
    }
}

impl State {
    /// Writes the state, and page maps in which every page is missing.
    pub(crate) fn create(
        data_dir: BorrowedFd<'_>,
        snapshot: SnapshotId,
        server: Option<&Start>,
        trees: Vec<(Tree, &DeferredFiles)>,
        is_pending: bool,
    ) -> Result<Option<PendingState>> {
        let all_files = trees.iter().flat_map(|(_, files)| files.iter());
        let maps_len: u64 = all_files.map(|(_, file)| PageMap::stored_len(file.size)).sum();
        let state = Self {
            version: VERSION,
            snapshot,
            server: server.map(|start| Server {
                major: start.major,
                options: start.options.clone(),
                until: start.until,
                network: start.network,
                for_others: start.for_others,
            }),
            trees: trees.into_iter().map(|(tree, _)| tree).collect(),
        };
        let bytes = serde_json::to_vec(&state)
            .map_err(|_| RestoreError::Invalid("an instant restore requires paths that are valid UTF-8"))?;
        remove(data_dir)?;
        let dir = files::make_dir(data_dir, DIR.as_bytes())?;
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL;
        let maps = open_below(&dir, MAPS_FILE.as_bytes(), flags, Mode::RUSR | Mode::WUSR);
        // Allocate the maps now, so that they can be saved on a full disk.
        let allocate = |maps: OwnedFd| match fs::fallocate(&maps, fs::FallocateFlags::empty(), 0, maps_len) {
            Err(Errno::OPNOTSUPP | Errno::INVAL) => fs::ftruncate(&maps, maps_len),
            outcome => outcome,
        };
        maps.and_then(allocate)
            .map_err(failed("create", MAPS_FILE.as_bytes()))?;
        let root = Owner {
            uid: 0,
            gid: 0,
            group_reads: false,
        };
        if !is_pending {
            return files::write(dir.as_fd(), STATE_FILE.as_bytes(), &bytes, root).map(|()| None);
        }
        files::write(dir.as_fd(), PENDING_FILE.as_bytes(), &bytes, root)?;
        let lock = open(&dir, PENDING_FILE, OFlags::RDWR)?;
        // On a file system without locks, the state looks abandoned, which only prevents the early start.
        let _ = fs::flock(&lock, FlockOperation::NonBlockingLockExclusive);
        Ok(Some(PendingState { dir, _lock: lock }))
    }

    /// Reads the state of the unmounted directory at `path`. Also returns the handle of the state's directory.
    pub(super) fn read(data_dir: BorrowedFd<'_>, path: &Path) -> Result<(Self, OwnedFd)> {
        let unusable = |kind, reason: &str| {
            refusal(
                kind,
                format!("the state of the instant restore in {} {reason}", path.display()),
                "run this command as the user who started the restore; without the state, restore again",
            )
        };
        let opened = match open_dir(data_dir, DIR.as_bytes()) {
            Err(Errno::NOENT) => open_dir(data_dir, FETCHED_DIR.as_bytes()),
            opened => opened,
        };
        let dir = match opened {
            Ok(dir) if fs::fstat(&dir).is_ok_and(|stat| is_ours_alone(&stat)) => dir,
            Ok(_) | Err(Errno::ACCESS) => return Err(unusable(ErrorKind::Denied, "belongs to another user")),
            Err(errno) => {
                return Err(unusable(
                    ErrorKind::NotFound,
                    &format!("cannot be opened: {errno}"),
                ));
            }
        };
        // In this order, a state that is renamed meanwhile is still found.
        let bytes = match files::read(dir.as_fd(), PENDING_FILE.as_bytes(), LEN_MAX)? {
            Some(bytes) => bytes,
            None => files::read(dir.as_fd(), STATE_FILE.as_bytes(), LEN_MAX)?.unwrap_or_default(),
        };
        match serde_json::from_slice::<Self>(&bytes) {
            Ok(state) if state.version == VERSION && !state.trees.is_empty() => Ok((state, dir)),
            _ => Err(unusable(
                ErrorKind::Corrupt,
                "is damaged, or from another version",
            )),
        }
    }
}

/// Opens a file in the state's directory.
pub(super) fn open(state_dir: &OwnedFd, name: &str, flags: OFlags) -> Result<File> {
    let mode = if flags.contains(OFlags::CREATE) {
        Mode::RUSR | Mode::WUSR
    } else {
        Mode::empty()
    };
    let file = open_below(state_dir, name.as_bytes(), flags, mode);
    Ok(file
        .map_err(failed("open", format!("{DIR}/{name}").as_bytes()))?
        .into())
}

/// Durably renames the state's directory to [`FETCHED_DIR`], unless an earlier process has done so.
pub(super) fn mark_fetched(data_dir: BorrowedFd<'_>) -> Result<()> {
    match fs::renameat(data_dir, DIR, data_dir, FETCHED_DIR) {
        Ok(()) | Err(Errno::NOENT) => fs::fsync(data_dir),
        Err(errno) => Err(errno),
    }
    .map_err(failed("rename", DIR.as_bytes()))
}

/// Removes the state's directory if it exists.
pub(super) fn remove(data_dir: BorrowedFd<'_>) -> Result<()> {
    DIR_NAMES.iter().try_for_each(|name| remove_dir(data_dir, name))
}

fn remove_dir(data_dir: BorrowedFd<'_>, dir_name: &str) -> Result<()> {
    let failed = || failed("remove", dir_name.as_bytes());
    let dir = match open_dir(data_dir, dir_name.as_bytes()) {
        Err(Errno::NOENT) => return Ok(()),
        dir => dir.map_err(failed())?,
    };
    for (name, _) in files::list(dir.as_fd()).map_err(failed())? {
        files::remove(dir.as_fd(), &name)?;
    }
    match fs::unlinkat(data_dir, dir_name, AtFlags::REMOVEDIR) {
        // The background process and a command may both remove it.
        Err(Errno::NOENT) => Ok(()),
        outcome => outcome.map_err(failed()),
    }
}

/// Removes the state that kept the settings of a server, so that a failed start could be repeated. Has no effect through
/// the mount, which hides the state.
pub(crate) fn remove_after_start(path: &Path) {
    if let Ok(dir) = File::open(path)
        && let Err(error) = remove_if_fetched(dir.as_fd())
    {
        tracing::warn!(%error, "cannot remove the state of an instant restore");
    }
}

/// Removes the state unless pages are missing.
pub(super) fn remove_if_fetched(data_dir: BorrowedFd<'_>) -> Result<()> {
    let control = format!("global/{CONTROL_NAME}");
    match fs::statat(data_dir, control.as_str(), AtFlags::SYMLINK_NOFOLLOW) {
        Err(Errno::NOENT) => remove(data_dir),
        _ => Ok(()),
    }
}

/// Removes any control file and state of an instant restore whose server has never committed.
pub(crate) fn discard(data_dir: BorrowedFd<'_>) -> Result<()> {
    if let Ok(global) = open_dir(data_dir, b"global") {
        files::remove(global.as_fd(), CONTROL_NAME.as_bytes())?;
    }
    remove(data_dir)
}

/// Whether a restore holds the lock on a pending state.
pub(super) fn is_locked(pending: BorrowedFd<'_>) -> bool {
    fs::flock(pending, FlockOperation::NonBlockingLockShared) == Err(Errno::WOULDBLOCK)
}

fn is_abandoned(path: &Path) -> bool {
    let name = format!("{DIR}/{PENDING_FILE}");
    let pending = File::open(path).and_then(|dir| holdfast_fs::open_file(dir, name.as_bytes()));
    // The restore may have completed the state since it was opened.
    pending.is_ok_and(|file| !is_locked(file.as_fd())) && !path.join(DIR).join(STATE_FILE).exists()
}

/// Whether the unmounted directory at `path` lacks pages, and its restore can continue.
pub(super) fn is_unfinished(path: &Path) -> bool {
    path.join("global").join(CONTROL_NAME).symlink_metadata().is_ok() && !is_abandoned(path)
}

/// Refuses to restore over an instant restore, which may have commits that exist nowhere else.
pub(crate) fn refuse_overwrite(path: &Path) -> Result<()> {
    let names = path.read_dir().into_iter().flatten().flatten();
    if names.map(|entry| entry.file_name()).eq([DIR]) {
        return Err(refusal(
            ErrorKind::Conflict,
            format!(
                "{} still contains {DIR}, from a discarded instant restore",
                path.display()
            ),
            "delete that directory",
        ));
    }
    if !fuse::is_disconnected(path) && !is_unfinished(path) && !path.join(STATUS_FILE).exists() {
        return Ok(());
    }
    let dir = shell::quoted(&path.to_string_lossy());
    Err(refusal(
        ErrorKind::Conflict,
        format!(
            "{} holds an unfinished instant restore, which may have new commits",
            path.display()
        ),
        format!(
            "on that host, continue it with `holdfastctl instant resume {dir}`; to discard it, run `holdfastctl instant \
             stop {dir}` and delete the directory (holdfast-agent has the same commands)"
        ),
    ))
}
