//! The Raft log on disk: segment files of frames, which are appended, synced, and removed from the front.
//!
//! A *frame* is the data of one synced write; see [`super::frame`]. To *purge* is to remove old entries that a catalog
//! snapshot covers.
//!
//! Nothing is modified in place. Entries that a new leader overrides are voided by a separate frame, so that a crash
//! cannot lose the remaining entries. Errors of this module are fatal to the node: [`super::storage`] stops the
//! process, because a node with an unreadable log must not vote.

use super::{
    frame::{self, Frame},
    types::Entry,
};
use crate::{
    durable,
    error::{Error, Result},
    model::CLUSTER_LEVEL,
    store::LogId,
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::{
    collections::{BTreeMap, VecDeque},
    fs::{File, OpenOptions},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::Arc,
};

/// When a segment reaches this length, it is closed and a new one is started.
pub const SEGMENT_BYTES: usize = 8 << 20;
/// The file that holds the ID of the last purged entry. It also stores the cluster level (the set of catalog features
/// in use), which is added to the file's leading version byte.
///
/// Every release reads this file before any other state and refuses an unknown version. An older program therefore
/// cannot open, or change, the state of a cluster member.
const PURGED_FILE: &str = "purged";
/// Set in the stored level of a controller that is not a cluster member, but whose entries need that level.
const SINGLE_CONTROLLER_FLAG: u8 = 0x40;

/// The log of one node. Its methods block; one thread at a time appends.
pub struct Log {
    dir: PathBuf,
    segment_bytes: usize,
    segments: VecDeque<Segment>,
    locations: BTreeMap<u64, Location>,
    /// See [`Self::last`].
    last: Option<LogId>,
    /// The last entry that was purged.
    purged: Option<LogId>,
    /// The level as stored in `PURGED_FILE`. On a single controller it is 0, or includes [`SINGLE_CONTROLLER_FLAG`].
    stored_level: u8,
}

struct Segment {
    number: u64,
    file: Arc<File>,
    /// The offset at which the next frame is written.
    end: usize,
    /// The highest index in any of its frames. The segment can be deleted once that index is purged.
    highest_index: u64,
}

/// The location of an entry in a segment file.
#[derive(Clone)]
struct Location {
    id: LogId,
    file: Arc<File>,
    segment: u64,
    offset: usize,
    len: usize,
}

/// The location of an entry and the path of its segment, for reading the entry without holding the lock on the log.
pub struct EntryPlace {
    location: Location,
    path: PathBuf,
}

impl Log {
    /// Opens the log in `dir`, or creates an empty one. A torn write at the end is truncated.
    ///
    /// # Errors
    /// `Corrupt` when acknowledged data is damaged or missing.
    pub fn open(dir: &Path) -> Result<Self> {
        Self::open_with(dir, SEGMENT_BYTES)
    }

    /// Like [`Self::open`], with a custom segment length.
    pub fn open_with(dir: &Path, segment_bytes: usize) -> Result<Self> {
        durable::create_dir(dir)?;
        let (stored_level, purged) = read_purged(&dir.join(PURGED_FILE))?;
        let mut log = Self {
            dir: dir.to_owned(),
            segment_bytes,
            segments: VecDeque::new(),
            locations: BTreeMap::new(),
            last: purged,
            purged,
            stored_level,
        };
        let numbers = segment_numbers(dir)?;
        for (position, number) in numbers.iter().enumerate() {
            if position > 0 && numbers[position - 1] + 1 != *number {
                return Err(Error::corrupt(
                    "the Raft log",
                    format!("segment {} is missing", number - 1),
                ));
            }
            log.load_segment(*number, position + 1 == numbers.len())?;
        }
        if let Some(purged) = purged {
            log.locations.retain(|index, _| *index > purged.index);
            if log.last.is_none_or(|last| last.index < purged.index) {
                log.last = Some(purged);
            }
        }
        Ok(log)
    }

    /// Reads segment `number`, indexes its entries, and truncates a torn end.
    fn load_segment(&mut self, number: u64, is_last: bool) -> Result<()> {
        let path = segment_path(&self.dir, number);
        let bytes = std::fs::read(&path).map_err(|e| Error::io("read", &path, e))?;
        // `None` means that a crash tore the header of a new segment, which then holds no entries.
        let Some(scan) = frame::scan(&bytes, number, is_last)? else {
            durable::remove(&path)?;
            return durable::sync_dir(&self.dir);
        };
        let file = open_segment(&path)?;
        if scan.end < bytes.len() {
            tracing::warn!(
                segment = number,
                bytes = bytes.len() - scan.end,
                "truncated an incomplete write at the end of the Raft log"
            );
            file.set_len(scan.end as u64)
                .and_then(|()| file.sync_all())
                .map_err(|e| Error::io("truncate", &path, e))?;
        }
        let mut highest = 0;
        for frame in scan.frames {
            match frame {
                Frame::VoidFrom(index) => self.forget_from(index),
                Frame::Entries(records) => {
                    for (offset, len) in records {
                        let entry = decode_entry(&bytes[offset..offset + len])?;
                        self.check_next_index(entry.log_id.index)?;
                        highest = highest.max(entry.log_id.index);
                        self.last = Some(entry.log_id);
                        let location = Location {
                            id: entry.log_id,
                            file: file.clone(),
                            segment: number,
                            offset,
                            len,
                        };
                        self.locations.insert(entry.log_id.index, location);
                    }
                }
            }
        }
        self.segments.push_back(Segment {
            number,
            file,
            end: scan.end,
            highest_index: highest,
        });
        Ok(())
    }

    /// Checks that `index` may come next: it follows the previous entry, follows a gap that a snapshot covers, or is
    /// the first entry.
    fn check_next_index(&mut self, index: u64) -> Result<()> {
        let purged = self.purged.map(|id| id.index);
        if self.last.is_some_and(|last| index == last.index + 1) {
            return Ok(());
        }
        let may_start_log = match purged {
            // The entry is itself purged but still in a segment, or it directly follows the purged entries.
            Some(purged) => index <= purged + 1,
            None => self.last.is_none() && index == 0,
        };
        if may_start_log {
            self.locations.clear();
            return Ok(());
        }
        // openraft's first entry has index 0 or 1, depending on how the cluster was founded.
        if self.last.is_none() && index <= 1 {
            return Ok(());
        }
        Err(Error::corrupt(
            "the Raft log",
            format!(
                "entry {index} follows {:?}; entries between are missing",
                self.last.map(|id| id.index)
            ),
        ))
    }

    /// The ID of the last entry, or of the last purged entry if the log is empty.
    pub fn last(&self) -> Option<LogId> {
        self.last
    }

    /// The last entry that was purged.
    pub fn purged(&self) -> Option<LogId> {
        self.purged
    }

    /// The total size of all segments, in bytes.
    pub fn len_bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.end as u64).sum()
    }

    /// The locations of the entries in `range`, in order. Missing entries are omitted.
    pub fn places(&self, range: std::ops::Range<u64>) -> Vec<(u64, EntryPlace)> {
        if range.start >= range.end {
            return Vec::new();
        }
        self.locations
            .range(range)
            .map(|(index, location)| {
                let place = EntryPlace {
                    location: location.clone(),
                    path: segment_path(&self.dir, location.segment),
                };
                (*index, place)
            })
            .collect()
    }

    /// Appends encoded entries as one frame, and makes them durable before returning.
    ///
    /// # Errors
    /// `NoSpace` leaves the log unchanged; any other error is fatal.
    pub fn append(&mut self, entries: &[(LogId, Vec<u8>)]) -> Result<()> {
        let Some((newest, _)) = entries.last() else {
            return Ok(());
        };
        let encoded: Vec<&[u8]> = entries.iter().map(|(_, bytes)| bytes.as_slice()).collect();
        let (frame_bytes, offsets) = frame::encode_entries(&encoded)?;
        let (file, segment, frame_offset) = self.write_frame(&frame_bytes, newest.index)?;
        for ((id, bytes), offset) in entries.iter().zip(offsets) {
            let location = Location {
                id: *id,
                file: file.clone(),
                segment,
                offset: frame_offset + offset,
                len: bytes.len(),
            };
            self.locations.insert(id.index, location);
        }
        self.last = Some(*newest);
        Ok(())
    }

    /// Durably voids the entry at `index` and all later ones.
    pub fn truncate(&mut self, index: u64) -> Result<()> {
        self.write_frame(&frame::encode_void_from(index), 0)?;
        self.forget_from(index);
        Ok(())
    }

    /// Removes the entries from `index` on from the in-memory index.
    fn forget_from(&mut self, index: u64) {
        self.locations.split_off(&index);
        self.last = self
            .locations
            .last_key_value()
            .map(|(_, location)| location.id)
            .or(self.purged);
    }

    /// Durably purges the entries up to and including `upto`, and deletes segments that hold only purged entries.
    pub fn purge(&mut self, upto: LogId) -> Result<()> {
        if self.purged.is_some_and(|purged| purged.index >= upto.index) {
            return Ok(());
        }
        self.write_purged(self.stored_level, Some(upto))?;
        self.purged = Some(upto);
        self.locations = self.locations.split_off(&(upto.index + 1));
        if self.last.is_none_or(|last| last.index < upto.index) {
            self.last = Some(upto);
        }
        if self
            .segments
            .back()
            .is_some_and(|active| active.highest_index > 0 && active.highest_index <= upto.index)
        {
            // Start a new segment, so that purged entries do not remain on disk until the active segment is full.
            self.begin_segment()?;
        }
        let mut removed = false;
        while self.segments.len() > 1
            && self
                .segments
                .front()
                .is_some_and(|oldest| oldest.highest_index <= upto.index)
        {
            if let Some(oldest) = self.segments.pop_front() {
                durable::remove(&segment_path(&self.dir, oldest.number))?;
                // Sync after each removal, so that a crash cannot leave a gap between segments.
                durable::sync_dir(&self.dir)?;
                removed = true;
            }
        }
        if removed {
            tracing::debug!(
                upto = upto.index,
                segments = self.segments.len(),
                "purged the Raft log"
            );
        }
        Ok(())
    }

    /// The cluster level; 0 on a single controller.
    pub fn level(&self) -> u8 {
        if self.stored_level & SINGLE_CONTROLLER_FLAG == 0 {
            self.stored_level
        } else {
            0
        }
    }

    /// Durably locks out programs that do not implement this cluster level.
    pub fn raise_level(&mut self, level: u8) -> Result<()> {
        self.set_level(level.max(self.stored_level & !SINGLE_CONTROLLER_FLAG))
    }

    /// Like `raise_level`, but does not mark a single controller as a cluster member.
    pub fn require_level(&mut self, level: u8) -> Result<()> {
        let flag = if self.level() == 0 {
            SINGLE_CONTROLLER_FLAG
        } else {
            0
        };
        self.set_level(self.stored_level.max(level | flag))
    }

    fn set_level(&mut self, level: u8) -> Result<()> {
        if level != self.stored_level {
            self.write_purged(level, self.purged)?;
            self.stored_level = level;
        }
        Ok(())
    }

    fn write_purged(&self, level: u8, purged: Option<LogId>) -> Result<()> {
        let mut bytes = small_bytes(&purged)?;
        // The first byte is the record version. Adding the level to it makes older programs refuse the file.
        bytes[0] += level;
        durable::replace(&self.dir.join(PURGED_FILE), &bytes)
    }

    /// Appends a frame and syncs it. `highest` is the highest entry index in the frame, or 0 if it has no entries.
    /// Returns the segment's file, the segment's number and the frame's offset.
    fn write_frame(&mut self, bytes: &[u8], highest: u64) -> Result<(Arc<File>, u64, usize)> {
        if self
            .segments
            .back()
            .is_none_or(|last| last.end >= self.segment_bytes)
        {
            self.begin_segment()?;
        }
        let dir = self.dir.clone();
        let Some(active) = self.segments.back_mut() else {
            return Err(Error::Internal("the Raft log has no segment".into()));
        };
        let start = active.end;
        let path = segment_path(&dir, active.number);
        if let Err(e) = active.file.write_all_at(bytes, start as u64) {
            let error = Error::io("append to", &path, e);
            // The frame was not acknowledged. Remove the partial write, so that a later frame can follow.
            active
                .file
                .set_len(start as u64)
                .map_err(|e| Error::io("truncate", &path, e))?;
            return Err(error);
        }
        // After a failed sync the state on disk is unknown, so the sync is never retried.
        active.file.sync_data().map_err(|e| fatal_sync(&path, e))?;
        active.end = start + bytes.len();
        active.highest_index = active.highest_index.max(highest);
        Ok((active.file.clone(), active.number, start))
    }

    fn begin_segment(&mut self) -> Result<()> {
        let number = match self.segments.back() {
            Some(last) => last.number + 1,
            None => segment_numbers(&self.dir)?.last().map_or(1, |last| last + 1),
        };
        let path = segment_path(&self.dir, number);
        let created =
            File::create(&path).and_then(|file| file.write_all_at(&frame::segment_header(number), 0));
        if let Err(e) = created {
            durable::remove(&path)?;
            return Err(Error::io("create", &path, e));
        }
        let file = open_segment(&path)?;
        file.sync_all().map_err(|e| fatal_sync(&path, e))?;
        durable::sync_dir(&self.dir)?;
        self.segments.push_back(Segment {
            number,
            file,
            end: frame::SEGMENT_HEADER_LEN,
            highest_index: 0,
        });
        Ok(())
    }
}

impl EntryPlace {
    /// Encoded length of the entry.
    pub fn size(&self) -> usize {
        self.location.len
    }

    /// Reads and verifies the entry.
    ///
    /// # Errors
    /// `Corrupt` when its checksum does not match.
    pub fn read(&self) -> Result<Entry> {
        decode_entry(&self.read_bytes()?)
    }

    fn read_bytes(&self) -> Result<Vec<u8>> {
        let Self { location, path } = self;
        // Also read the 8-byte record header (length and checksum) that precedes the entry.
        let mut bytes = vec![0; location.len + 8];
        location
            .file
            .read_exact_at(&mut bytes, location.offset as u64 - 8)
            .map_err(|e| Error::io("read", path, e))?;
        let entry = bytes.split_off(8);
        if frame::record_header(&entry)[..] != bytes[..] {
            return Err(Error::corrupt(
                "the Raft log",
                "an entry is corrupt; restore the node from its peers or a backup",
            ));
        }
        Ok(entry)
    }
}

/// Encodes an entry.
pub fn encode_entry(entry: &Entry) -> Result<Vec<u8>> {
    crate::kv::encode(entry)
}

fn decode_entry(bytes: &[u8]) -> Result<Entry> {
    crate::kv::decode(bytes)
}

fn fatal_sync(path: &Path, source: std::io::Error) -> Error {
    Error::corrupt(
        path.display().to_string(),
        format!("it could not be synced ({source}), so its state on disk is unknown"),
    )
}

fn open_segment(path: &Path) -> Result<Arc<File>> {
    OpenOptions::new()
        .read(true)
        .write(true)
        .open(path)
        .map(Arc::new)
        .map_err(|e| Error::io("open", path, e))
}

fn segment_path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:020}.seg"))
}

fn segment_numbers(dir: &Path) -> Result<Vec<u64>> {
    let mut numbers = Vec::new();
    for item in std::fs::read_dir(dir).map_err(|e| Error::io("list", dir, e))? {
        let item = item.map_err(|e| Error::io("list", dir, e))?;
        let name = item.file_name();
        if let Some(number) = name
            .to_str()
            .and_then(|name| name.strip_suffix(".seg"))
            .and_then(|n| n.parse().ok())
        {
            numbers.push(number);
        }
    }
    numbers.sort_unstable();
    Ok(numbers)
}

/// The format of a small record: a file that holds one value, such as the vote, and its checksum.
#[derive(Serialize, Deserialize)]
struct ChecksummedRecord {
    #[serde(with = "serde_bytes")]
    content: Vec<u8>,
    crc32c: u32,
}

/// Atomically and durably replaces the file at `path` with `record` and its checksum.
pub fn write_small<T: Serialize>(path: &Path, record: &T) -> Result<()> {
    durable::replace(path, &small_bytes(record)?)
}

/// Encodes a small record as the content of its file.
pub fn small_bytes<T: Serialize>(record: &T) -> Result<Vec<u8>> {
    let content = crate::kv::encode(record)?;
    let crc32c = crc32c::crc32c(&content);
    crate::kv::encode(&ChecksummedRecord { content, crc32c })
}

/// Reads the small record at `path`; `None` if the file does not exist.
///
/// # Errors
/// `Corrupt` when the file is damaged.
pub fn read_small<T: DeserializeOwned>(path: &Path) -> Result<Option<T>> {
    durable::read(path)?
        .map(|bytes| decode_small(path, &bytes))
        .transpose()
}

/// Returns the stored level and the last purged entry; see `PURGED_FILE`.
fn read_purged(path: &Path) -> Result<(u8, Option<LogId>)> {
    let Some(mut bytes) = durable::read(path)? else {
        return Ok((0, None));
    };
    // The first byte is the record version, 1, plus the level. Subtract a level that this program supports. Any other
    // value stays, so that decoding fails.
    let mut level = 0;
    if let Some(version) = bytes.first_mut()
        && (1..=1 + CLUSTER_LEVEL).contains(&(*version & !SINGLE_CONTROLLER_FLAG))
    {
        level = *version - 1;
        *version = 1;
    }
    Ok((level, decode_small(path, &bytes)?))
}

fn decode_small<T: DeserializeOwned>(path: &Path, bytes: &[u8]) -> Result<T> {
    let damaged = |reason: String| {
        Error::corrupt(
            path.display().to_string(),
            format!("{reason}; restore the node from its peers or a backup"),
        )
    };
    let small: ChecksummedRecord = crate::kv::decode(bytes).map_err(|e| damaged(e.to_string()))?;
    if crc32c::crc32c(&small.content) != small.crc32c {
        return Err(damaged("its checksum is wrong".into()));
    }
    crate::kv::decode(&small.content).map_err(|e| damaged(e.to_string()))
}

#[cfg(test)]
mod tests;
