//! The format of a spooled file: the packs as they will be uploaded, followed by encrypted metadata.
//!
//! ```text
//! pack … pack
//! metadata (an encrypted blob)
//! trailer: ID of the metadata (32 bytes), length of that blob (4 bytes, little endian), magic number (8 bytes)
//! ```
//! The trailer is written last and read first, so a partly written file has none. Everything is encrypted
//! with the vault's keys. The metadata lists the packs' IDs, which are their hashes, so any change on disk
//! is detected before data is uploaded or returned.

use super::{cluster_files::Candidate, direct_io::DirectWriter};
use bytes::Bytes;
use holdfast_core::{
    ChunkId, Clock as _, ErrorKind, Fault, PackId, Result, SnapshotId, SystemClock, fault, limits::PACK_MAX,
};
use holdfast_engine::{
    journal::{FileMetadata, SealedFile, Sealing, piece_lengths},
    remote::Remote,
};
use holdfast_repo::{
    Opener, PackDirectory, PackWriter, Sealer, VaultKeys,
    pack::{TRAILER_LEN as PACK_TRAILER_LEN, Trailer},
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::{
    collections::HashMap,
    fs::{self, File},
    io::Write,
    os::unix::fs::{FileExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    sync::Arc,
};

const MAGIC: [u8; 8] = *b"HFSPOOL\x01";
const TRAILER_LEN: usize = 32 + 4 + 8;
/// Maximum stored size of the metadata. The largest segments, which have 256 chunks, need a tenth of it.
const METADATA_LEN_MAX: usize = 256 << 10;
/// Spooled files are private to the agent.
const MODE: u32 = 0o600;

/// The metadata of a spooled file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct SpoolMetadata {
    pub name: String,
    /// The PostgreSQL cluster's system identifier.
    pub system_id: u64,
    /// The length of the original file.
    pub len: u64,
    /// The content hash, used to compare files with the same name.
    pub content: [u8; 32],
    /// When the file was spooled, in milliseconds since 1970.
    pub spooled_at: u64,
    /// The IDs of the file's chunks, in order.
    ids: Vec<ChunkId>,
    /// The original file's attributes, for its entry in the journal page.
    about: FileMetadata,
    /// The ID and length of each pack, in the order in which they are stored.
    packs: Vec<(PackId, u64)>,
}

/// Writes a file's packs and metadata to a new file at `path`, which is synced on return.
///
/// # Errors
/// If reading or writing fails, or the original changes meanwhile. The new file is then removed.
pub(super) fn write(
    sealing: &Sealing,
    candidate: &Candidate,
    system_id: u64,
    path: &Path,
) -> Result<SpoolMetadata> {
    let result = write_file(sealing, candidate, system_id, path);
    if result.is_err() {
        let _ = fs::remove_file(path);
    }
    result
}

fn write_file(
    sealing: &Sealing,
    candidate: &Candidate,
    system_id: u64,
    path: &Path,
) -> Result<SpoolMetadata> {
    let file = File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(MODE)
        .open(path)
        .map_err(fault::io_at("create", path))?;
    let sink = PackFileSink {
        path: path.to_owned(),
        output: Mutex::new(PackOutput {
            file: DirectWriter::new(file),
            packs: Vec::new(),
        }),
    };
    let sealed = sealing.send(&[candidate], &sink)?.pop();
    let SealedFile {
        tree: _,
        content,
        len,
        ids,
        metadata: about,
    } = sealed.ok_or_else(|| fault::internal("a file is missing from the batch"))?;
    let PackOutput { mut file, packs } = sink.output.into_inner();
    let metadata = SpoolMetadata {
        name: candidate.name.to_string(),
        system_id,
        len,
        content,
        spooled_at: now_millis(),
        ids,
        about,
        packs,
    };
    tracing::debug!(target: "holdfast::phase", phase = "spool-note");
    let trailer = encode_trailer(sealing, &metadata)?;
    file.write_all(&trailer).map_err(fault::io_at("write", path))?;
    let file = file.finish().map_err(fault::io_at("write", path))?;
    tracing::debug!(target: "holdfast::phase", phase = "spool-sync");
    file.sync_data().map_err(fault::io_at("sync", path))?;
    Ok(metadata)
}

fn encode_trailer(sealing: &Sealing, metadata: &SpoolMetadata) -> Result<Vec<u8>> {
    let raw = serde_json::to_vec(metadata).map_err(fault::internal)?;
    let id = sealing.keys.data_id(&raw);
    let mut sealer = Sealer::new(Arc::clone(&sealing.keys), sealing.level)?;
    let blob = sealer.seal_data(id, &raw)?;
    let mut trailer = [blob.header_bytes, blob.sealed].concat();
    let len = u32::try_from(trailer.len()).unwrap_or(u32::MAX);
    trailer.extend_from_slice(id.as_bytes());
    trailer.extend_from_slice(&len.to_le_bytes());
    trailer.extend_from_slice(&MAGIC);
    Ok(trailer)
}

pub(super) fn now_millis() -> u64 {
    SystemClock.wall()
}

/// A `Remote` that appends packs to a file instead of uploading them.
struct PackFileSink {
    path: PathBuf,
    output: Mutex<PackOutput>,
}

struct PackOutput {
    file: DirectWriter,
    /// The ID and length of each pack that was written to the file.
    packs: Vec<(PackId, u64)>,
}

impl Remote for PackFileSink {
    fn known(&self, ids: &[ChunkId]) -> Result<Vec<bool>> {
        Ok(vec![false; ids.len()])
    }

    fn fetch(&self, ids: &[ChunkId]) -> Result<Vec<Option<Bytes>>> {
        Ok(vec![None; ids.len()])
    }

    fn upload(&self, pack: PackId, bytes: Bytes) -> Result<()> {
        tracing::debug!(target: "holdfast::phase", phase = "spool-write");
        let mut output = self.output.lock();
        output
            .file
            .write_all(&bytes)
            .map_err(fault::io_at("write", &self.path))?;
        output.packs.push((pack, bytes.len() as u64));
        Ok(())
    }
}

/// A spooled file, open for reading.
pub(super) struct SpooledFile {
    pub metadata: SpoolMetadata,
    path: PathBuf,
    file: File,
    keys: Arc<VaultKeys>,
}

impl SpooledFile {
    /// Opens a file and reads its metadata.
    pub fn open(path: &Path, keys: &Arc<VaultKeys>) -> Result<Self> {
        let file = File::open(path).map_err(fault::io_at("open", path))?;
        let len = file.metadata().map_err(fault::io_at("inspect", path))?.len();
        let metadata = read_metadata(path, &file, len, keys)?;
        Ok(Self {
            metadata,
            path: path.to_owned(),
            file,
            keys: Arc::clone(keys),
        })
    }

    /// Describes the file for a journal page.
    ///
    /// # Errors
    /// `Corrupt` if its chunk list is inconsistent with its metadata.
    pub fn sealed(&self) -> Result<SealedFile> {
        let SpoolMetadata {
            name,
            len,
            ids,
            about,
            ..
        } = self.metadata.clone();
        SealedFile::from_saved(&self.keys, &name, len, ids, about)
            .map_err(|error| self.damaged(&error.to_string()))
    }

    /// Reads and verifies the whole file, as an upload would.
    pub fn check(&self) -> Result<()> {
        self.sealed()?;
        (0..self.pack_count()).try_for_each(|index| self.pack(index).map(|_| ()))
    }

    /// The number of packs in the file.
    pub fn pack_count(&self) -> usize {
        self.metadata.packs.len()
    }

    /// Reads one pack and verifies it against its ID.
    ///
    /// # Errors
    /// `Corrupt` if it is damaged.
    pub fn pack(&self, index: usize) -> Result<(PackId, Vec<u8>)> {
        let (id, offset, len) = self.pack_location(index)?;
        let mut bytes = vec![0; len];
        self.read(&mut bytes, offset)?;
        PackDirectory::verify(&bytes, id, self.keys.vault())
            .map_err(|error| self.damaged(&error.to_string()))?;
        Ok((id, bytes))
    }

    /// Copies a pack's blobs into a pack with a new ID. This is needed if garbage collection has deleted the original
    /// pack, because its ID can never be reused. A small random blob makes the ID differ; nothing refers to that blob,
    /// so garbage collection removes it.
    ///
    /// # Errors
    /// `Corrupt` if the pack is damaged.
    pub fn repack(&self, index: usize) -> Result<(PackId, Vec<u8>)> {
        let (id, bytes) = self.pack(index)?;
        let directory = PackDirectory::verify(&bytes, id, self.keys.vault())
            .map_err(|error| self.damaged(&error.to_string()))?;
        let mut writer = PackWriter::new(self.keys.vault(), Vec::new());
        for entry in &directory.entries {
            writer.push_verbatim(&bytes[entry.offset as usize..][..entry.len as usize])?;
        }
        let salt = SnapshotId::generate();
        let mut sealer = Sealer::new(Arc::clone(&self.keys), 1)?;
        writer.push(&sealer.seal_data(self.keys.data_id(salt.as_bytes()), salt.as_bytes())?);
        Ok(writer.finish())
    }

    /// Writes the original file to `out`, verifying every chunk.
    ///
    /// # Errors
    /// `Corrupt` if it is damaged.
    pub fn copy_to(&self, out: &mut File) -> Result<()> {
        let locations = self.blob_locations()?;
        let mut opener = Opener::new(Arc::clone(&self.keys))?;
        let (mut blob, mut raw) = (Vec::new(), Vec::new());
        for (id, expected_len) in self.metadata.ids.iter().zip(piece_lengths(self.metadata.len)) {
            let (offset, len) = locations
                .get(id)
                .ok_or_else(|| self.damaged("a piece is missing from its packs"))?;
            blob.resize(*len, 0);
            self.read(&mut blob, *offset)?;
            opener
                .open(*id, &blob, &mut raw)
                .map_err(|error| self.damaged(&error.to_string()))?;
            if raw.len() != expected_len {
                return Err(self.damaged("a piece has the wrong length"));
            }
            out.write_all(&raw).map_err(fault::io_at("write", &self.path))?;
        }
        Ok(())
    }

    /// The offset and length of each blob in the file.
    fn blob_locations(&self) -> Result<HashMap<ChunkId, (u64, usize)>> {
        let to_damaged = |error: holdfast_repo::RepoError| self.damaged(&error.to_string());
        let mut locations = HashMap::new();
        for index in 0..self.pack_count() {
            let (_, start, len) = self.pack_location(index)?;
            let trailer_offset = len
                .checked_sub(PACK_TRAILER_LEN)
                .ok_or_else(|| self.damaged("a pack is too short"))?;
            let mut trailer_bytes = [0; PACK_TRAILER_LEN];
            self.read(&mut trailer_bytes, start + trailer_offset as u64)?;
            let trailer = Trailer::decode(&trailer_bytes, len as u64).map_err(to_damaged)?;
            let mut directory_bytes = vec![0; usize::try_from(trailer.directory_len).unwrap_or(0)];
            self.read(&mut directory_bytes, start + trailer.directory_offset)?;
            let directory =
                PackDirectory::decode(&directory_bytes, trailer.directory_offset).map_err(to_damaged)?;
            for entry in directory.entries {
                locations.insert(entry.id, (start + u64::from(entry.offset), entry.len as usize));
            }
        }
        Ok(locations)
    }

    /// The ID, offset and length of a pack.
    fn pack_location(&self, index: usize) -> Result<(PackId, u64, usize)> {
        let packs = &self.metadata.packs;
        let (id, len) = *packs
            .get(index)
            .ok_or_else(|| fault::internal("there is no such pack"))?;
        let offset = packs.iter().take(index).map(|(_, len)| *len).sum();
        let len = usize::try_from(len).ok().filter(|len| *len <= PACK_MAX);
        Ok((id, offset, len.ok_or_else(|| self.damaged("a pack is too long"))?))
    }

    fn read(&self, into: &mut [u8], offset: u64) -> Result<()> {
        read(&self.path, &self.file, into, offset)
    }

    fn damaged(&self, reason: &str) -> Fault {
        damaged(&self.path, reason)
    }
}

fn read_metadata(path: &Path, file: &File, len: u64, keys: &Arc<VaultKeys>) -> Result<SpoolMetadata> {
    let to_damaged = |reason: &str| damaged(path, reason);
    let truncated = || to_damaged("it is truncated");
    let trailer_offset = len.checked_sub(TRAILER_LEN as u64).ok_or_else(truncated)?;
    let mut trailer = [0; TRAILER_LEN];
    read(path, file, &mut trailer, trailer_offset)?;
    let (id, rest) = trailer.split_first_chunk::<32>().ok_or_else(truncated)?;
    let (blob_len, magic) = rest.split_first_chunk::<4>().ok_or_else(truncated)?;
    if *magic != MAGIC {
        return Err(to_damaged("its trailer is invalid"));
    }
    let blob_len = u32::from_le_bytes(*blob_len);
    let blob_offset = match trailer_offset.checked_sub(u64::from(blob_len)) {
        Some(offset) if blob_len as usize <= METADATA_LEN_MAX => offset,
        _ => return Err(to_damaged("its metadata is too long")),
    };
    let mut blob = vec![0; blob_len as usize];
    read(path, file, &mut blob, blob_offset)?;
    let mut raw = Vec::new();
    Opener::new(Arc::clone(keys))?
        .open(ChunkId(*id), &blob, &mut raw)
        .map_err(|error| to_damaged(&error.to_string()))?;
    let metadata: SpoolMetadata =
        serde_json::from_slice(&raw).map_err(|error| to_damaged(&error.to_string()))?;
    let packs_len = metadata
        .packs
        .iter()
        .try_fold(0_u64, |sum, (_, len)| sum.checked_add(*len));
    if packs_len == Some(blob_offset) {
        Ok(metadata)
    } else {
        Err(to_damaged("the length of its packs does not match its metadata"))
    }
}

/// Reads a range. An early end of file means damage, whereas the file may be intact after any other error.
fn read(path: &Path, file: &File, into: &mut [u8], offset: u64) -> Result<()> {
    file.read_exact_at(into, offset)
        .map_err(|error| match error.kind() {
            std::io::ErrorKind::UnexpectedEof => damaged(path, "it is truncated"),
            _ => fault::io_at("read", path)(error),
        })
}

/// Whether a read error means that a spooled file is damaged or missing. Other errors may be temporary, such as a busy
/// disk or a lack of memory or file descriptors.
pub(super) fn is_damage(error: &Fault) -> bool {
    matches!(error.kind, ErrorKind::Corrupt | ErrorKind::NotFound)
}

fn damaged(path: &Path, reason: &str) -> Fault {
    let message = format!("{} is damaged: {reason}", path.display());
    fault::server(ErrorKind::Corrupt, "read the WAL spool", message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_core::VaultId;

    #[test]
    fn io_error_is_not_reported_as_damage() {
        let keys = Arc::new(VaultKeys::from_secrets(VaultId([1; 16]), [2; 32], [3; 32]));
        let named = tempfile::NamedTempFile::new().unwrap();
        let path = named.path();
        fs::write(path, [0; 100]).unwrap();
        let read = |file: File| read_metadata(path, &file, 100, &keys).unwrap_err();
        assert!(is_damage(&read(File::open(path).unwrap())));
        // Reading fails because the file is open only for writing.
        let refused = read(File::options().write(true).open(path).unwrap());
        assert!(!is_damage(&refused), "{refused}");
        fs::write(path, b"short").unwrap();
        assert!(is_damage(&read(File::open(path).unwrap())));
    }
}
