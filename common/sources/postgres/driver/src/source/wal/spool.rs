//! A source's spool: a directory of WAL files that were reported to the server as archived, but have not reached the
//! controllers yet.
//!
//! **Architecture invariants.** A file is in the index only once its content, its name and its directory are synced. It
//! leaves the spool only when the controllers have it, or by moving to `aside/`, where an operator must examine it. The
//! total size stays within the spool's limit.

mod batch_writer;

#[cfg(test)]
use super::cluster_files::Candidate;
use super::{
    cluster_files::Stamp,
    spooled_file::{self, SpooledFile, now_millis},
};
use holdfast_core::{
    ErrorKind, Result, count_of,
    fault::{self, FileError},
    limits::JOURNAL_NAME_MAX,
};
#[cfg(test)]
use holdfast_engine::journal::Sealing;
use holdfast_fs::Disk;
use holdfast_repo::VaultKeys;
use parking_lot::Mutex;
use rustix::io::Errno;
use std::{
    collections::BTreeMap,
    fs::{self, File},
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};
use tokio::sync::watch;

/// The subdirectory for files that cannot be uploaded.
const ASIDE_DIR: &str = "aside";
/// The suffix of files that are still being written.
const UNFINISHED_SUFFIX: &str = ".unfinished";
/// Maximum number of files in a spool, which bounds memory use and the work at startup. With 16 MiB segments, this is
/// 128 GiB of WAL.
const FILES_MAX: usize = 8192;
/// Number of read failures after which a file counts as damaged. With the backoff between upload attempts, this takes
/// ten minutes of disk errors.
pub(super) const READ_FAILURES_MAX: u32 = 120;
/// The fixed overhead of a file in addition to its content and chunk framing: the pack directories and the metadata.
const FILE_OVERHEAD: u64 = 64 << 10;

/// The index entry of a spooled file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SpoolEntry {
    /// A number that distinguishes this file from earlier and later files with the same name. Methods that take a
    /// `generation` leave the entry alone if it does not match.
    pub generation: u64,
    /// The length of the original file.
    pub len: u64,
    /// The length of the spooled file on disk.
    pub disk_len: u64,
    /// The content hash. It is `None` if the file's metadata is damaged or could not be read yet.
    pub content: Option<[u8; 32]>,
    /// The stamp that identifies the server's original file. Known only for files that this process has seen.
    pub stamp: Option<Stamp>,
    /// When the file was spooled, in milliseconds since 1970.
    pub spooled_at: u64,
    /// The file is damaged, and is not uploaded.
    pub is_damaged: bool,
    /// The number of failed attempts to read the file.
    pub read_failures: u32,
}

/// The current usage of a spool.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct SpoolUsage {
    /// The number of files that wait for upload.
    pub files: u64,
    /// The total size on disk, including set-aside files.
    pub bytes: u64,
    /// The size limit; 0 if the spool accepts no more files.
    pub limit: u64,
    /// How long the oldest file has waited.
    pub oldest_ms: u64,
    /// The number of files that were set aside because they cannot be uploaded.
    pub aside: u64,
}

#[derive(Default)]
struct Index {
    files: BTreeMap<String, SpoolEntry>,
    bytes: u64,
    aside_files: u64,
    aside_bytes: u64,
    last_generation: u64,
}

/// A spool directory and its in-memory index. Only one process uses it, because the agent's state is locked.
pub(super) struct Spool {
    dir: PathBuf,
    keys: Arc<VaultKeys>,
    limit: u64,
    index: Mutex<Index>,
    /// A sync has failed. Later syncs cannot be trusted, so no file is accepted until a restart.
    is_broken: AtomicBool,
    /// Generates unique names for unfinished files, so that two writers never share one.
    file_counter: AtomicU64,
    changes: watch::Sender<u64>,
}

impl Spool {
    /// Opens or creates a spool, and deletes the unfinished files that a crash left behind.
    pub fn open(dir: &Path, keys: Arc<VaultKeys>, limit: u64) -> Result<Self> {
        // This also syncs each directory's entry in its parent, in case an earlier start was interrupted.
        holdfast_net::durable::create_private_dir(dir)?;
        holdfast_net::durable::create_private_dir(&dir.join(ASIDE_DIR))?;
        let mut index = Index::default();
        for ListedFile { name, path, len } in list_files(dir)? {
            if name.ends_with(UNFINISHED_SUFFIX) {
                fs::remove_file(&path).map_err(fault::io_at("remove", &path))?;
            } else if is_wal_name(&name) {
                index.last_generation += 1;
                let entry = load_entry(&path, &keys, len, index.last_generation);
                index.bytes += len;
                index.files.insert(name, entry);
            }
        }
        for ListedFile { len, .. } in list_files(&dir.join(ASIDE_DIR))? {
            index.aside_files += 1;
            index.aside_bytes += len;
        }
        Ok(Self {
            dir: dir.to_owned(),
            keys,
            limit,
            index: Mutex::new(index),
            is_broken: AtomicBool::new(false),
            file_counter: AtomicU64::new(0),
            changes: watch::Sender::new(0),
        })
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    pub fn usage(&self) -> SpoolUsage {
        let index = self.index.lock();
        let oldest = index.files.values().map(|entry| entry.spooled_at).min();
        SpoolUsage {
            files: index.files.len() as u64,
            bytes: index.bytes + index.aside_bytes,
            limit: self.limit,
            oldest_ms: oldest.map_or(0, |spooled_at| now_millis().saturating_sub(spooled_at)),
            aside: index.aside_files,
        }
    }

    /// Whether the spool has neither waiting nor set-aside files.
    pub fn is_empty(&self) -> bool {
        let index = self.index.lock();
        index.files.is_empty() && index.aside_files == 0
    }

    /// Whether no file is waiting for upload.
    pub fn is_drained(&self) -> bool {
        self.index.lock().files.is_empty()
    }

    /// Whether the spool could accept a file of this length if it were empty.
    pub fn could_fit(&self, len: u64) -> bool {
        !self.is_broken.load(Ordering::Relaxed) && spooled_size_max(len) <= self.limit
    }

    /// A receiver that is notified when a file is added or removed.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    /// Returns the index entry of a file.
    pub fn entry(&self, name: &str) -> Option<SpoolEntry> {
        self.index.lock().files.get(name).cloned()
    }

    /// Records that the entry `name` is a copy of the server's file with this `stamp`.
    pub fn set_stamp(&self, name: &str, stamp: Stamp) {
        if let Some(entry) = self.index.lock().files.get_mut(name) {
            entry.stamp = Some(stamp);
        }
    }

    /// Adds one file, which is durable on return. Calls must not overlap. Blocks.
    #[cfg(test)]
    pub fn put(&self, sealing: &Sealing, from: &Candidate, system_id: u64) -> Result<()> {
        let (_, failed) = self.put_all(sealing, std::slice::from_ref(from), system_id, &|| false);
        failed.map_or(Ok(()), Err)
    }

    /// Passes a result through, and disables the spool if it is a failed sync.
    fn disable_on_sync_error<T>(&self, outcome: Result<T>) -> Result<T> {
        if let Err(error) = &outcome
            && let Some(FileError { action: "sync", .. }) = error.downcast()
        {
            tracing::error!(%error, "the WAL spool is disabled until the agent is restarted");
            self.is_broken.store(true, Ordering::Relaxed);
        }
        outcome
    }

    /// Fails once a sync has failed, which also stops the writes in progress.
    fn check_intact(&self) -> Result<()> {
        if !self.is_broken.load(Ordering::Relaxed) {
            return Ok(());
        }
        let message = format!(
            "syncing {} failed; the spool is disabled until the agent is restarted",
            self.dir.display()
        );
        Err(fault::server(ErrorKind::NoSpace, "spool WAL", message))
    }

    /// Checks that there is space for a file of `len` bytes, in addition to the files that are still being written.
    fn check_space(&self, len: u64, pending_files: u64, pending_bytes: u64) -> Result<()> {
        let usage = self.usage();
        let needed = spooled_size_max(len).saturating_add(pending_bytes);
        let is_full = usage.bytes.saturating_add(needed) > self.limit
            || usage.files + pending_files >= FILES_MAX as u64;
        let disk = Disk::at(&self.dir).map_err(fault::io_at("inspect", &self.dir))?;
        let reason = if is_full {
            format!(
                "it holds {}, {} of {} MiB",
                count_of(usage.files, "file"),
                usage.bytes >> 20,
                self.limit >> 20
            )
        } else if disk.free < disk.stream_reserve().saturating_add(needed) {
            format!("only {} MiB are free on its disk", disk.free >> 20)
        } else {
            return Ok(());
        };
        let message = format!("{} is full: {reason}", self.dir.display());
        Err(fault::server(ErrorKind::NoSpace, "spool WAL", message))
    }

    /// Returns the next files to upload, in name order: at most `max_files` of them, and at most `max_bytes` unless
    /// the first alone is larger.
    ///
    /// WAL names sort by timeline and segment, with each history file before the segments of its timeline.
    pub fn next_batch(&self, max_files: usize, max_bytes: u64) -> Vec<(String, SpoolEntry)> {
        let index = self.index.lock();
        let mut bytes_left = max_bytes;
        let mut batch = Vec::new();
        for (name, entry) in index.files.iter().take(max_files) {
            if !batch.is_empty() && entry.len > bytes_left {
                break;
            }
            bytes_left = bytes_left.saturating_sub(entry.len);
            batch.push((name.clone(), entry.clone()));
        }
        batch
    }

    /// Opens a spooled file.
    ///
    /// # Errors
    /// `Corrupt` if it is damaged; `NotFound` if it has been uploaded meanwhile.
    pub fn read(&self, name: &str) -> Result<SpooledFile> {
        let spooled = SpooledFile::open(&self.dir.join(name), &self.keys)?;
        if spooled.metadata.name != name {
            return Err(fault::server(
                ErrorKind::Corrupt,
                "read the WAL spool",
                format!("the file named {name} contains {}", spooled.metadata.name),
            ));
        }
        Ok(spooled)
    }

    /// Decodes and verifies a spooled file into an unnamed temporary file, which is positioned at its start. `number`
    /// makes the temporary file's initial name unique. Blocks.
    ///
    /// # Errors
    /// `Corrupt` if it is damaged; `NotFound` if it has been uploaded meanwhile.
    pub fn copy_out(&self, name: &str, number: u64) -> Result<File> {
        let spooled = self.read(name)?;
        let (mut writer, reader) = create_unlinked(&self.dir.join(format!("{number}{UNFINISHED_SUFFIX}")))?;
        spooled.copy_to(&mut writer)?;
        Ok(reader)
    }

    /// Marks a file as damaged.
    pub fn mark_damaged(&self, name: &str, generation: u64) {
        self.update_entry(name, generation, |entry| entry.is_damaged = true);
    }

    /// Counts a failed read. The file may still be intact, so it is marked as damaged only after repeated failures.
    pub fn record_read_failure(&self, name: &str, generation: u64) {
        self.update_entry(name, generation, |entry| {
            entry.read_failures = entry.read_failures.saturating_add(1);
            entry.is_damaged |= entry.read_failures >= READ_FAILURES_MAX;
        });
    }

    /// Verifies a file that was marked as damaged or unreadable, and clears the damage flag if it is intact. Blocks.
    pub fn recheck(&self, name: &str, generation: u64) -> Result<()> {
        let spooled = self.read(name)?;
        spooled.check()?;
        self.update_entry(name, generation, |entry| {
            entry.len = spooled.metadata.len;
            entry.content = Some(spooled.metadata.content);
            entry.is_damaged = false;
        });
        Ok(())
    }

    fn update_entry(&self, name: &str, generation: u64, update: impl FnOnce(&mut SpoolEntry)) {
        let mut index = self.index.lock();
        let entry = index.files.get_mut(name);
        if let Some(entry) = entry.filter(|entry| entry.generation == generation) {
            update(entry);
        }
    }

    /// Removes a file that the controllers have. If it reappears after a power cut, it is uploaded again, which is
    /// harmless.
    pub fn remove(&self, name: &str, generation: u64) -> Result<()> {
        self.remove_entry(name, generation, false, |path| {
            fs::remove_file(path).map_err(fault::io_at("remove", path))
        })
    }

    /// Moves a file that cannot be uploaded to `aside/`, so that it is preserved for an operator.
    pub fn set_aside(&self, name: &str, generation: u64) -> Result<()> {
        let aside = self.dir.join(ASIDE_DIR);
        let target = aside.join(format!("{name}.{}", now_millis()));
        let moved = self.remove_entry(name, generation, true, |path| {
            match rustix::fs::rename(path, &target) {
                // The file was deleted externally. Leave an empty placeholder, so that the loss is noticed.
                Err(Errno::NOENT) => {
                    File::create_new(&target).map_err(fault::io_at("create", &target))?;
                }
                renamed => renamed.map_err(fault::io_at("rename", path))?,
            }
            sync(&aside)?;
            sync(&self.dir)
        });
        // Recount even after a partial failure, so that the file is counted where it actually is.
        self.recount_aside().and(moved)
    }

    /// Deletes or moves a file with `remove_file`, and drops its index entry. With `is_aside`, the file is then counted
    /// as set aside.
    fn remove_entry(
        &self,
        name: &str,
        generation: u64,
        is_aside: bool,
        remove_file: impl FnOnce(&Path) -> Result<()>,
    ) -> Result<()> {
        {
            let mut index = self.index.lock();
            let disk_len = match index.files.get(name) {
                Some(entry) if entry.generation == generation => entry.disk_len,
                _ => return Ok(()),
            };
            match remove_file(&self.dir.join(name)) {
                Err(error)
                    if error
                        .io_error()
                        .is_some_and(|source| source.kind() == std::io::ErrorKind::NotFound) => {}
                other => other?,
            }
            index.files.remove(name);
            index.bytes = index.bytes.saturating_sub(disk_len);
            if is_aside {
                index.aside_files += 1;
                index.aside_bytes += disk_len;
            }
        }
        self.changes.send_modify(|count| *count += 1);
        Ok(())
    }

    /// Fails if a file with this name was set aside, because it must not be reported as absent.
    ///
    /// # Errors
    /// `Corrupt` if there is such a file.
    pub fn check_aside(&self, name: &str) -> Result<()> {
        if self.index.lock().aside_files == 0 {
            return Ok(());
        }
        let is_match = |aside: &str| {
            let timestamp = aside.strip_prefix(name).and_then(|rest| rest.strip_prefix('.'));
            timestamp.is_some_and(|timestamp| timestamp.bytes().all(|byte| byte.is_ascii_digit()))
        };
        match list_files(&self.dir.join(ASIDE_DIR))?
            .iter()
            .find(|file| is_match(&file.name))
        {
            None => Ok(()),
            Some(ListedFile { path, .. }) => {
                let message = format!(
                    "{name} was spooled on this host and set aside as damaged or rejected: {}",
                    path.display()
                );
                Err(fault::server(ErrorKind::Corrupt, "fetch WAL", message))
            }
        }
    }

    /// Recounts the set-aside files, which an operator may have removed.
    pub fn recount_aside(&self) -> Result<()> {
        // Hold the lock, so that a file that is being moved is always counted in one of the two places.
        let mut index = self.index.lock();
        let files = list_files(&self.dir.join(ASIDE_DIR))?;
        let before = std::mem::replace(&mut index.aside_files, files.len() as u64);
        index.aside_bytes = files.iter().map(|file| file.len).sum();
        let has_changed = index.aside_files != before;
        drop(index);
        if has_changed {
            self.changes.send_modify(|count| *count += 1);
        }
        Ok(())
    }
}

/// Creates and unlinks a file. Returns a handle for writing, and a read-only handle to pass to a client.
pub(super) fn create_unlinked(path: &Path) -> Result<(File, File)> {
    let created = File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(path);
    let writer = created.map_err(fault::io_at("create", path))?;
    let reader = File::open(path).map_err(fault::io_at("open", path));
    fs::remove_file(path).map_err(fault::io_at("remove", path))?;
    Ok((writer, reader?))
}

/// The maximum spooled size of a file: incompressible content, 1/256 of it for chunk framing, and the fixed overhead.
fn spooled_size_max(len: u64) -> u64 {
    len.saturating_add(len / 256).saturating_add(FILE_OVERHEAD)
}

/// Whether a file in the spool directory is WAL, as opposed to the JSON marker of the spool record.
fn is_wal_name(name: &str) -> bool {
    name.len() <= JOURNAL_NAME_MAX
        && name.starts_with(|c: char| c.is_ascii_hexdigit())
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'.')
        && !name.ends_with(".json")
}

/// Builds the index entry of a file that exists at startup.
fn load_entry(path: &Path, keys: &Arc<VaultKeys>, disk_len: u64, generation: u64) -> SpoolEntry {
    let (metadata, is_damaged) = match SpooledFile::open(path, keys) {
        Ok(spooled) => (Some(spooled.metadata), false),
        Err(error) => {
            tracing::error!(%error, "cannot read a spooled WAL file");
            (None, spooled_file::is_damage(&error))
        }
    };
    SpoolEntry {
        generation,
        len: metadata.as_ref().map_or(disk_len, |metadata| metadata.len),
        disk_len,
        content: metadata.as_ref().map(|metadata| metadata.content),
        stamp: None,
        spooled_at: metadata
            .as_ref()
            .map_or_else(now_millis, |metadata| metadata.spooled_at),
        is_damaged,
        read_failures: 0,
    }
}

struct ListedFile {
    name: String,
    path: PathBuf,
    len: u64,
}

/// Lists the regular files in a directory.
fn list_files(dir: &Path) -> Result<Vec<ListedFile>> {
    let list_error = || fault::io_at("list", dir);
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).map_err(list_error())? {
        let entry = entry.map_err(list_error())?;
        let metadata = entry.metadata().map_err(list_error())?;
        if metadata.is_file() {
            let name = entry.file_name().to_string_lossy().into_owned();
            files.push(ListedFile {
                name,
                path: entry.path(),
                len: metadata.len(),
            });
        }
    }
    Ok(files)
}

fn sync(dir: &Path) -> Result<()> {
    holdfast_fs::sync_dir(dir).map_err(fault::io_at("sync", dir))
}

#[cfg(test)]
mod tests;
