//! Reads, writes and syncs a deferred file according to the rules in the parent module. All methods may block.

use super::{
    page_map::{PageMap, inner_pages, whole_pages},
    split,
};
use crate::{
    RestoreError, Result,
    read::ranges::{RangeReader, StoredFile},
    shown,
};
use parking_lot::Mutex;
use rustix::{
    fs::{self, AtFlags, Mode, OFlags},
    io::{Errno, ReadWriteFlags, preadv2},
};
use std::{
    fs::File,
    io::{self, IoSliceMut},
    ops::Range,
    os::{
        fd::{BorrowedFd, OwnedFd},
        unix::fs::FileExt as _,
    },
    sync::{
        Arc, Once, OnceLock,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};

/// Fetched data is stored in pieces of this size, so that requests for the same file wait only briefly.
const PIECE_BYTES: usize = 256 * 1024;
/// How long the receiving thread waits for a file before it passes a write to another thread. Without a wait, such a
/// thread would hold the lock when the next cached write arrives, and so on.
const LOCK_WAIT_MAX: Duration = Duration::from_millis(2);

/// What the deferred files of one restore share: the snapshot, and the file with their page maps.
pub struct Pages {
    pub(super) reader: RangeReader,
    /// Locked during a write and its sync, because the kernel reports a failed sync to only one caller.
    maps: Mutex<File>,
    /// Why written data may have been lost.
    loss: OnceLock<String>,
    on_loss: Box<dyn Fn() + Send + Sync>,
    /// Complete once `on_loss` has returned.
    loss_handled: Once,
    last_error: Mutex<Option<String>>,
    keeps_fetched: bool,
    /// The number of reads and writes through the mount.
    pub(super) requests: AtomicU64,
    /// The number of segments that those requests have fetched and stored.
    pub(super) fetches: AtomicU64,
}

impl Pages {
    /// With `keeps_fetched`, the data that a read has fetched is stored in its file. Otherwise it is only cached, so
    /// reading needs no disk space.
    ///
    /// `on_loss` is called at the first lost write, before that or any later request fails. It must not wait for the mount.
    pub fn new(
        reader: RangeReader,
        maps: File,
        keeps_fetched: bool,
        on_loss: impl Fn() + Send + Sync + 'static,
    ) -> Self {
        Self {
            reader,
            maps: Mutex::new(maps),
            loss: OnceLock::new(),
            on_loss: Box::new(on_loss),
            loss_handled: Once::new(),
            last_error: Mutex::default(),
            keeps_fetched,
            requests: AtomicU64::new(0),
            fetches: AtomicU64::new(0),
        }
    }

    /// Makes the maps durable that [`DeferredFile::load`] has written.
    pub fn sync_maps(&self) -> io::Result<()> {
        self.maps.lock().sync_all()
    }

    /// Whether a sync or a cached write has failed. The directory must then be mounted again.
    pub fn has_lost_writes(&self) -> bool {
        let has_lost = self.loss.get().is_some();
        if has_lost {
            self.loss_handled.wait();
        }
        has_lost
    }

    /// Why writes were lost, why fetches are waiting, or why the last one failed.
    pub fn last_error(&self) -> Option<String> {
        let loss = self.loss.get().cloned();
        loss.or_else(|| self.reader.outage())
            .or_else(|| self.last_error.lock().clone())
    }

    pub(super) fn record_loss(&self, error: &io::Error) {
        let _ = self.loss.set(format!("cannot write to the disk: {error}"));
        self.loss_handled.call_once(|| {
            (self.on_loss)();
            tracing::error!(%error, "cannot write to the disk");
        });
    }

    pub(super) fn refuse_after_loss(&self) -> io::Result<()> {
        if self.has_lost_writes() {
            return Err(Errno::IO.into());
        }
        Ok(())
    }

    pub(super) fn record_error(&self, error: &RestoreError) {
        let mut last = self.last_error.lock();
        if last.as_deref() != Some(&error.to_string()) {
            tracing::warn!(%error, "cannot fetch data");
        }
        *last = Some(error.to_string());
    }

    pub(super) fn clear_error(&self) {
        *self.last_error.lock() = None;
    }

    /// Runs an operation that syncs, unless writes have been lost.
    fn syncing(&self, sync: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        self.refuse_after_loss()?;
        sync().inspect_err(|error| self.record_loss(error))
    }
}

pub struct DeferredFile {
    /// The path below the mounted directory.
    pub(super) path: Vec<u8>,
    pub(super) stored: Arc<StoredFile>,
    /// The offset of its page map in `Pages::maps`.
    map_offset: u64,
    /// Held while the page map is saved, so that an older state never overwrites a newer one. Locked before `state`.
    saving: Mutex<()>,
    /// Held while the file is changed, but never during a fetch.
    state: Mutex<State>,
}

struct State {
    map: PageMap,
    is_saved: bool,
    /// The name is gone, and may now belong to another file. Open handles still need the map.
    is_removed: bool,
}

impl State {
    /// Writes to the file. The rest of the pages that `data` overlaps must already be stored.
    fn write(&mut self, file: &File, offset: u64, data: &[u8]) -> io::Result<()> {
        file.write_all_at(data, offset)?;
        if self
            .map
            .mark_present(whole_pages(&(offset..offset + data.len() as u64)))
        {
            self.is_saved = false;
        }
        Ok(())
    }
}

impl DeferredFile {
    /// Loads the page map of the file at `path` below `root`, and brings it up to date with the file's size.
    /// [`Pages::sync_maps`] must be called before the file is used.
    pub fn load(
        pages: &Pages,
        root: BorrowedFd<'_>,
        path: Vec<u8>,
        stored: Arc<StoredFile>,
        map_offset: u64,
    ) -> Result<Self> {
        let failed = |error| RestoreError::io("load the page map of", shown(&path), error);
        let mut bytes = vec![0; PageMap::stored_len(stored.size) as usize];
        pages
            .maps
            .lock()
            .read_exact_at(&mut bytes, map_offset)
            .map_err(failed)?;
        let map = PageMap::decode(stored.size, &bytes);
        let mut map = map.ok_or_else(|| failed(io::ErrorKind::InvalidData.into()))?;
        let size = match holdfast_fs::open_file(root, &path) {
            Ok(file) => file.metadata().map_err(failed)?.len(),
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(failed(error)),
            // A directory is removed only after the removal of its files is recorded, so its disk is not mounted.
            Err(error) if map.missing_bytes() > 0 && holdfast_fs::open_dir(root, split(&path).0).is_err() => {
                return Err(RestoreError::io("open", shown(&path), error));
            }
            Err(_) => 0,
        };
        if map.truncate(size) {
            // After a killed process, the file's size or removal may not be durable yet.
            fs::syncfs(root).map_err(|errno| failed(errno.into()))?;
        }
        // Write even an unchanged map. After a failed sync, the kernel may have it in memory only, and consider it saved.
        pages
            .maps
            .lock()
            .write_all_at(&map.encode(), map_offset)
            .map_err(failed)?;
        Ok(Self {
            path,
            stored,
            map_offset,
            saving: Mutex::default(),
            state: Mutex::new(State {
                map,
                is_saved: true,
                is_removed: false,
            }),
        })
    }

    /// The number of bytes that must still be fetched.
    pub fn missing_bytes(&self) -> u64 {
        let state = self.state.lock();
        if state.is_removed {
            0
        } else {
            state.map.missing_bytes()
        }
    }

    /// Whether the page map on disk says that nothing is missing.
    pub(super) fn is_complete(&self) -> bool {
        let (_saving, state) = (self.saving.lock(), self.state.lock());
        state.is_removed || (state.is_saved && state.map.missing_bytes() == 0)
    }

    pub(super) fn has_unsaved_pages(&self) -> bool {
        let (_saving, state) = (self.saving.lock(), self.state.lock());
        !state.is_saved
    }

    pub(super) fn missing(&self, range: Range<u64>) -> Vec<Range<u64>> {
        self.state.lock().map.missing(range)
    }

    /// Opens the file below `root`. Returns `None` if it has been removed.
    pub(super) fn open(&self, root: BorrowedFd<'_>) -> io::Result<Option<File>> {
        // The lock keeps the name from being removed and reused.
        let state = self.state.lock();
        let open =
            || holdfast_fs::open_below(root, &self.path, OFlags::RDWR | OFlags::NONBLOCK, Mode::empty());
        Ok((!state.is_removed).then(open).transpose()?.map(File::from))
    }

    fn fetch(&self, pages: &Pages, range: Range<u64>) -> io::Result<bytes::Bytes> {
        pages.reader.read(&self.stored, range).map_err(|error| {
            pages.record_error(&error.at(&self.path));
            Errno::IO.into()
        })
    }

    /// Reads from `offset` on. Fetched pages are only cached.
    pub(super) fn read(&self, pages: &Pages, file: &File, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        // Consult the map first. A page that is present now stays present, but a missing one may be filled at any time.
        let missing = self.missing(offset..offset + len as u64);
        let mut data = read_up_to(file, offset, len)?;
        for part in missing {
            let fetched = self.fetch(pages, part.clone())?;
            // The file may have been truncated in the meantime.
            let rest = data.get_mut((part.start - offset) as usize..).unwrap_or_default();
            let len = rest.len().min(fetched.len());
            rest[..len].copy_from_slice(&fetched[..len]);
        }
        Ok(data)
    }

    /// Stores the segments that a read of `range` has fetched. A read of one page decodes its whole segment, and the
    /// cache holds few of them. Errors are left for the background fetch to report.
    pub(super) fn keep(&self, pages: &Pages, file: &File, range: Range<u64>) {
        if !pages.keeps_fetched {
            return;
        }
        for mut part in self.missing(range) {
            while !part.is_empty()
                && let Some((start, content)) = pages.reader.cached_segment(&self.stored, part.start)
            {
                let end = start + content.len() as u64;
                let inner = inner_pages(&(start..end), self.stored.size);
                if !inner.is_empty() && !self.missing(inner.clone()).is_empty() {
                    let data = &content[(inner.start - start) as usize..(inner.end - start) as usize];
                    if self.fill(file, inner.start, data).is_ok() {
                        pages.fetches.fetch_add(1, SeqCst);
                    }
                }
                part.start = end;
            }
        }
    }

    /// Like [`Self::write`], but returns `None` instead of waiting for a fetch or for a long change of the file.
    pub(super) fn try_write(&self, file: &File, offset: u64, data: &[u8]) -> Option<io::Result<()>> {
        let written = offset..offset + data.len() as u64;
        if whole_pages(&written) != written {
            return None;
        }
        Some(self.state.try_lock_for(LOCK_WAIT_MAX)?.write(file, offset, data))
    }

    pub(super) fn write(&self, pages: &Pages, file: &File, offset: u64, data: &[u8]) -> io::Result<()> {
        let written = offset..offset + data.len() as u64;
        let touched = whole_pages(&written);
        // Fetch the rest of the pages that are written only in part.
        let mut edges = Vec::new();
        for edge in [touched.start..written.start, written.end..touched.end] {
            for part in self.missing(edge) {
                edges.push((part.start, self.fetch(pages, part)?));
            }
        }
        let mut state = self.state.lock();
        for (start, fetched) in &edges {
            write_missing(&state.map, file, *start, fetched)?;
        }
        state.write(file, offset, data)
    }

    /// Stores fetched data, which must consist of whole pages, in those that are still missing.
    pub(super) fn fill(&self, file: &File, offset: u64, fetched: &[u8]) -> io::Result<()> {
        for (start, piece) in (offset..).step_by(PIECE_BYTES).zip(fetched.chunks(PIECE_BYTES)) {
            let mut state = self.state.lock();
            write_missing(&state.map, file, start, piece)?;
            if state.map.mark_present(start..start + piece.len() as u64) {
                state.is_saved = false;
            }
        }
        Ok(())
    }

    /// Makes the file and then its page map durable.
    pub(super) fn sync(&self, pages: &Pages, file: &File) -> io::Result<()> {
        let _saving = self.saving.lock();
        let mut state = self.state.lock();
        let unsaved = (!state.is_saved && !state.is_removed).then(|| state.map.encode());
        state.is_saved = true;
        drop(state);
        pages.syncing(|| {
            file.sync_all()?;
            unsaved.map_or(Ok(()), |map| self.save(pages, &map))
        })
    }

    fn save(&self, pages: &Pages, map: &[u8]) -> io::Result<()> {
        let maps = pages.maps.lock();
        maps.write_all_at(map, self.map_offset)?;
        maps.sync_data()
    }

    /// Changes the file's size. The kernel sends no writes for the file until this returns.
    pub(super) fn set_len(&self, pages: &Pages, file: &File, len: u64) -> io::Result<()> {
        let mut state = self.state.lock();
        file.set_len(len)?;
        if !state.map.truncate(len) {
            return Ok(());
        }
        state.is_saved = false;
        drop(state);
        self.sync(pages, file)
    }

    /// Removes the file's name from `dir`. The kernel creates nothing in that directory until this returns.
    pub(super) fn remove(&self, pages: &Pages, dir: &OwnedFd, name: &[u8]) -> io::Result<()> {
        let (_saving, mut state) = (self.saving.lock(), self.state.lock());
        fs::unlinkat(dir, name, AtFlags::empty())?;
        state.is_removed = true;
        let mut emptied = state.map.clone();
        emptied.truncate(0);
        pages.syncing(|| {
            fs::fsync(dir)?;
            self.save(pages, &emptied.encode())
        })
    }
}

/// Writes the parts of `fetched`, which begins at `offset`, that are missing.
fn write_missing(map: &PageMap, file: &File, offset: u64, fetched: &[u8]) -> io::Result<()> {
    for part in map.missing(offset..offset + fetched.len() as u64) {
        let data = &fetched[(part.start - offset) as usize..(part.end - offset) as usize];
        file.write_all_at(data, part.start)?;
    }
    Ok(())
}

/// Reads `len` bytes if they are all in the kernel's cache, and so need neither a fetch nor the disk.
pub(super) fn try_read(
    file: &File,
    deferred: Option<&DeferredFile>,
    offset: u64,
    len: usize,
) -> Option<Vec<u8>> {
    if let Some(deferred) = deferred {
        let missing = deferred
            .state
            .try_lock()?
            .map
            .missing(offset..offset + len as u64);
        if !missing.is_empty() {
            return None;
        }
    }
    let mut data = vec![0; len];
    let count = preadv2(
        file,
        &mut [IoSliceMut::new(&mut data)],
        offset,
        ReadWriteFlags::NOWAIT,
    )
    .ok()?;
    (count == len).then_some(data)
}

/// Reads `len` bytes, or fewer at the end of the file.
pub(super) fn read_up_to(file: &File, offset: u64, len: usize) -> io::Result<Vec<u8>> {
    let (mut data, mut filled) = (vec![0; len], 0);
    while filled < len {
        match file.read_at(&mut data[filled..], offset + filled as u64) {
            Ok(0) => break,
            Ok(count) => filled += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    data.truncate(filled);
    Ok(data)
}
