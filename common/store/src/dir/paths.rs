//! The paths, cached descriptors and directory syncs of a directory store. All functions here block.

use super::{
    marker::{Lock, sync_dir},
    suspects::SUSPECTS,
};
use crate::{
    Area, Listed, MARKER, ObjectName, StoreError,
    layout::{TMP, UPLOAD_PREFIX, is_layout_dir, is_stray},
    step::Step,
};
use holdfast_core::StoreId;
use parking_lot::Mutex;
use std::{
    collections::{HashMap, HashSet},
    fs::{self, File},
    io,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

/// The directory of a controller's stream tails, which are not objects. `holdfast_repo::tail` defines its content.
const TAILS: &str = "tails";

/// Maximum number of packs kept open. Restores read the same packs repeatedly.
const CACHED_DESCRIPTORS_MAX: usize = 128;

/// The shared state of one opened store.
pub(super) struct Paths {
    pub(super) root: PathBuf,
    pub(super) id: StoreId,
    pub(super) read_only: bool,
    _lock: Option<Lock>,
    /// Counter for temporary file names. The store's lock ensures that no other process creates any.
    pub(super) uploads: AtomicU64,
    /// Directories whose entry in their parent this process has synced. A directory that already existed may not be
    /// durable.
    synced_dirs: Mutex<HashSet<String>>,
    /// Open pack files, each with the value of `lru_clock` at its last use.
    descriptors: Mutex<HashMap<ObjectName, (Arc<File>, u64)>>,
    /// Counts calls of `open_object`, to find the least recently used descriptor.
    lru_clock: AtomicU64,
    /// Set after a failed directory sync. The store then refuses writes.
    poisoned: AtomicBool,
    #[cfg(any(test, feature = "testing"))]
    pub(super) faults: crate::fault::Faults,
}

impl Paths {
    pub(super) fn new(root: &Path, id: StoreId, lock: Option<Lock>, read_only: bool) -> Self {
        Self {
            root: root.to_owned(),
            id,
            read_only,
            _lock: lock,
            uploads: AtomicU64::new(0),
            synced_dirs: Mutex::default(),
            descriptors: Mutex::default(),
            lru_clock: AtomicU64::new(0),
            poisoned: AtomicBool::new(false),
            #[cfg(any(test, feature = "testing"))]
            faults: crate::fault::Faults::none(),
        }
    }

    pub(super) fn file(&self, name: &ObjectName) -> PathBuf {
        self.root.join(name.as_str())
    }

    /// Checks that the marker exists. Without it, a missing object may only mean that the disk is unmounted.
    pub(super) fn check_online(&self) -> Result<(), StoreError> {
        if self.root.join(MARKER).is_file() {
            return Ok(());
        }
        Err(StoreError::offline(
            &self.root,
            format!("its {MARKER} is missing"),
        ))
    }

    pub(super) fn check_writable(&self) -> Result<(), StoreError> {
        if self.read_only {
            return Err(StoreError::conflict(&self.root, "it was opened read-only"));
        }
        if self.poisoned.load(Ordering::SeqCst) {
            return Err(StoreError::Poisoned {
                path: self.root.clone(),
            });
        }
        Ok(())
    }

    /// Removes the temporary files that an earlier process left behind.
    pub(super) fn clean_tmp(&self) -> Result<(), StoreError> {
        let tmp = self.root.join(TMP);
        let failed = |e| StoreError::io("removing old temporary files", &tmp, e);
        match fs::create_dir(&tmp) {
            Err(e) if e.kind() != io::ErrorKind::AlreadyExists => return Err(failed(e)),
            _ => {}
        }
        for entry in fs::read_dir(&tmp).map_err(failed)? {
            let entry = entry.map_err(failed)?;
            let name = entry.file_name();
            if name != MARKER && !name.as_bytes().starts_with(UPLOAD_PREFIX.as_bytes()) {
                continue;
            }
            match fs::remove_file(entry.path()) {
                // A disk that became read-only during an upload must remain readable.
                Err(e) if e.kind() == io::ErrorKind::ReadOnlyFilesystem => break,
                Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(failed(e)),
                _ => {}
            }
        }
        Ok(())
    }

    /// Drops the object's cached descriptor, so that the next read reopens the file by name.
    pub(super) fn evict_descriptor(&self, name: &ObjectName) {
        self.descriptors.lock().remove(name);
    }

    /// Creates an object's directory and makes it durable, before any object in it is acknowledged.
    pub(super) fn ensure_dir(&self, name: &ObjectName) -> Result<(), StoreError> {
        let parent = name.parent();
        let path = self.root.join(parent);
        // An operator removes the directories after a migration to a bucket, and may later migrate back.
        if self.synced_dirs.lock().contains(parent) && path.is_dir() {
            return Ok(());
        }
        let failed = |e| StoreError::io("creating a directory", &path, e);
        if !path.is_dir() {
            self.check_online()?;
        }
        fs::create_dir_all(&path).map_err(failed)?;
        for dir in path.ancestors().skip(1) {
            self.sync(dir)?;
            if dir == self.root {
                break;
            }
        }
        self.synced_dirs.lock().insert(parent.to_owned());
        Ok(())
    }

    /// Syncs a directory. After any failure other than a full disk, the state on disk is unknown, so the store refuses
    /// further writes.
    pub(super) fn sync(&self, dir: &Path) -> Result<(), StoreError> {
        self.step(Step::SyncDir, || sync_dir(dir)).map_err(|error| {
            let error = StoreError::io("syncing a directory", dir, error);
            if !matches!(error, StoreError::NoSpace { .. }) {
                self.poisoned.store(true, Ordering::SeqCst);
            }
            error
        })
    }

    pub(super) fn open_object(&self, name: &ObjectName) -> Result<Arc<File>, StoreError> {
        let tick = self.lru_clock.fetch_add(1, Ordering::Relaxed);
        if let Some((file, last_used)) = self.descriptors.lock().get_mut(name) {
            *last_used = tick;
            return Ok(Arc::clone(file));
        }
        let file = match File::open(self.file(name)) {
            Ok(file) => Arc::new(file),
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                self.check_online()?;
                return Err(StoreError::NotFound(name.clone()));
            }
            Err(e) => return Err(StoreError::io("opening an object", self.file(name), e)),
        };
        if name.area() == Area::Packs {
            let mut cache = self.descriptors.lock();
            if cache.len() >= CACHED_DESCRIPTORS_MAX {
                let oldest = cache
                    .iter()
                    .min_by_key(|(_, (_, last_used))| *last_used)
                    .map(|(name, _)| name.clone());
                if let Some(oldest) = oldest {
                    cache.remove(&oldest);
                }
            }
            cache.insert(name.clone(), (Arc::clone(&file), tick));
        }
        Ok(file)
    }

    pub(super) fn delete(&self, name: &ObjectName) -> Result<(), StoreError> {
        self.check_writable()?;
        let path = self.file(name);
        // Close the file first: if it is still open, NFS renames it instead of deleting it.
        self.evict_descriptor(name);
        // A concurrent read may cache the descriptor again, so it is also evicted afterwards.
        let removed = self.step(Step::Delete, || fs::remove_file(&path));
        self.evict_descriptor(name);
        match removed {
            Ok(()) => {}
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                self.check_online()?;
                if !self.root.join(name.parent()).is_dir() {
                    return Ok(());
                }
            }
            Err(e) => return Err(StoreError::io("deleting an object", path, e)),
        }
        // Sync even if the file was missing: an earlier deletion may have been interrupted before its sync.
        self.sync(&self.root.join(name.parent()))
    }

    pub(super) fn list(
        &self,
        area: Area,
        after: Option<&ObjectName>,
        limit: usize,
    ) -> Result<Vec<Listed>, StoreError> {
        self.check_online()?;
        let dirs = if area.is_nested() {
            let from = after.map_or("", ObjectName::parent);
            let all = self
                .entries(area.dir())?
                .into_iter()
                .map(|name| format!("{}/{name}", area.dir()));
            all.filter(|dir| dir.as_str() >= from).collect()
        } else {
            vec![area.dir().to_owned()]
        };
        let mut listed = Vec::new();
        for dir in dirs {
            for leaf in self.entries(&dir)? {
                let Ok(name) = format!("{dir}/{leaf}").parse::<ObjectName>() else {
                    continue;
                };
                if after.is_some_and(|after| name <= *after) {
                    continue;
                }
                match fs::symlink_metadata(self.file(&name)) {
                    Ok(meta) if meta.is_file() => listed.push(Listed {
                        name,
                        len: meta.len(),
                        is_archived: false,
                    }),
                    // A stray entry, or an object that was deleted after the directory was read.
                    Ok(_) => {}
                    Err(e) if e.kind() == io::ErrorKind::NotFound => {}
                    Err(e) => return Err(StoreError::io("listing objects", self.file(&name), e)),
                }
                if listed.len() == limit {
                    return Ok(listed);
                }
            }
        }
        Ok(listed)
    }

    /// Returns up to `limit` relative paths of entries that are not part of the store's layout.
    pub(super) fn strays(&self, limit: usize) -> Result<Vec<String>, StoreError> {
        self.check_online()?;
        let mut strays = Vec::new();
        let mut dirs = vec![String::new()];
        while let Some(dir) = dirs.pop() {
            for leaf in self.entries(&dir)? {
                let path = if dir.is_empty() {
                    leaf
                } else {
                    format!("{dir}/{leaf}")
                };
                let is_dir = self
                    .root
                    .join(&path)
                    .symlink_metadata()
                    .is_ok_and(|meta| meta.is_dir());
                if is_dir && is_layout_dir(&path) {
                    dirs.push(path);
                } else if strays.len() < limit && is_stray(&path, is_dir) && path != SUSPECTS && path != TAILS
                {
                    strays.push(path);
                }
            }
        }
        strays.sort();
        Ok(strays)
    }

    /// Returns the sorted names in a directory. A missing directory counts as empty.
    fn entries(&self, dir: &str) -> Result<Vec<String>, StoreError> {
        let path = self.root.join(dir);
        let failed = |e| StoreError::io("listing a directory", &path, e);
        let mut names = Vec::new();
        match fs::read_dir(&path) {
            Ok(entries) => {
                for entry in entries {
                    names.push(entry.map_err(failed)?.file_name().to_string_lossy().into_owned());
                }
            }
            Err(e) if matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {}
            Err(e) => return Err(failed(e)),
        }
        names.sort_unstable();
        Ok(names)
    }
}

/// Fault injection points. Without a planned fault, each one just performs the operation.
#[cfg(any(test, feature = "testing"))]
impl Paths {
    pub(super) fn step<T>(&self, step: Step, action: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        self.faults.run(step, action)
    }

    pub(super) fn step_write(&self, file: &mut File, bytes: &[u8]) -> io::Result<()> {
        use crate::fault::Fault;
        use std::io::Write as _;
        match self.faults.take(Step::Write) {
            None => file.write_all(bytes),
            Some(fault) => {
                let written_len = match fault {
                    Fault::Cut => bytes.len() / 2,
                    Fault::Unanswered => bytes.len(),
                    _ => 0,
                };
                file.write_all(&bytes[..written_len])?;
                Err(fault.error())
            }
        }
    }
}

/// Fault injection points, which just perform the operation outside tests.
#[cfg(not(any(test, feature = "testing")))]
impl Paths {
    pub(super) fn step<T>(&self, _: Step, action: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        action()
    }

    pub(super) fn step_write(&self, file: &mut File, bytes: &[u8]) -> io::Result<()> {
        self.step(Step::Write, || io::Write::write_all(file, bytes))
    }
}
