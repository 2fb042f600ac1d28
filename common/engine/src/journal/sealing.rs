//! Compresses and encrypts ("seals") journal files into packs, and uploads them to the controllers. A few threads
//! process the pieces of the files in parallel, in bounded memory.

use super::zeros;
use crate::{config::Config, remote::Remote};
use bytes::Bytes;
use holdfast_core::{
    ChunkId, Fault, Result, UnixMillis, fault,
    limits::{CHUNK_MAX, PACK_TARGET},
};
use holdfast_repo::{
    ChunkRef, Entry, EntryKind, FileBuilder, PackWriter, RootTree, Sealer, Strategy, Timestamp, VaultKeys,
};
use holdfast_restore::journal_content;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    fs::File,
    io,
    os::unix::fs::{FileExt as _, MetadataExt as _},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
        mpsc::{SyncSender, sync_channel},
    },
};

/// The number of pieces into which a file is split, so that its entry can list them all and one response can return
/// them all.
const PIECES_PER_FILE: u64 = 8;
/// Minimum size of a piece. Below it, a second thread gains nothing.
const PIECE_MIN: u64 = 1 << 20;

/// A file that can be stored in a page.
pub trait PageFile: Sync {
    /// Its name in the journal.
    fn name(&self) -> String;
    /// Its length in bytes.
    fn size(&self) -> u64;
    /// Replaces the content of `out` with the piece of `len` bytes at `offset`.
    fn read_piece(&self, offset: u64, len: usize, out: &mut Vec<u8>) -> io::Result<Encoding>;
    /// Returns the file's metadata after it has been read. Fails if the file changed in the meantime.
    fn about(&self) -> Result<FileMetadata>;
    /// The summary of a range entry.
    fn summary(&self) -> Option<&[u8]> {
        None
    }
}

/// The form in which a [`PageFile`] has supplied a piece.
pub enum Encoding {
    Plain,
    Compressed(CompressedPiece),
}

/// What was determined about a piece when it was compressed.
#[derive(Debug, Clone, Copy)]
pub struct CompressedPiece {
    pub(super) id: ChunkId,
    pub(super) is_zeros: bool,
}

impl Encoding {
    /// Reads an uncompressed piece of a file into `out`.
    pub fn read_plain(file: &File, offset: u64, len: usize, out: &mut Vec<u8>) -> io::Result<Self> {
        if out.capacity() < len {
            // In an unoptimised build, `resize` writes each byte separately.
            *out = vec![0; len];
        }
        out.resize(len, 0);
        file.read_exact_at(out, offset).map(|()| Self::Plain)
    }
}

/// A file whose content has been uploaded to the controllers.
#[derive(Debug)]
pub struct SealedFile {
    /// The file's tree in the page's root, at the path `/NAME`.
    pub tree: RootTree,
    /// The content hash. Two files have the same hash exactly if their content is equal, provided that the vault's
    /// naming key is the same.
    pub content: [u8; 32],
    /// The length in bytes.
    pub len: u64,
    /// The chunk IDs of the pieces.
    pub ids: Vec<ChunkId>,
    /// The file's metadata.
    pub metadata: FileMetadata,
}

impl SealedFile {
    /// Rebuilds a sealed file from its saved length, piece IDs and metadata. Its nodes are already in the packs that
    /// were made from it.
    pub fn from_saved(
        keys: &VaultKeys,
        name: &str,
        len: u64,
        ids: Vec<ChunkId>,
        metadata: FileMetadata,
    ) -> Result<Self> {
        let lengths: Vec<usize> = piece_lengths(len).collect();
        if lengths.len() != ids.len() {
            return Err(fault::invalid(format!(
                "{name} ({len} bytes) does not consist of {} pieces",
                ids.len()
            )));
        }
        let mut builder = FileBuilder::default();
        for (id, len) in ids.iter().zip(lengths) {
            let len = u32::try_from(len).unwrap_or(u32::MAX);
            builder.push(keys, ChunkRef { id: *id, len })?;
        }
        let (content, _) = builder.finish(keys)?;
        Ok(Self {
            tree: root_tree(name, len, metadata, content),
            content: journal_content(keys, len, &ids),
            len,
            ids,
            metadata,
        })
    }
}

/// The file system metadata of a journal file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileMetadata {
    mode: u32,
    uid: u32,
    gid: u32,
    secs: i64,
    nanos: u32,
    inode: u64,
}

impl FileMetadata {
    /// Returns the metadata for content that was never a file.
    pub fn written_at(time: UnixMillis) -> Self {
        Self {
            mode: 0o600,
            uid: 0,
            gid: 0,
            secs: i64::try_from(time / 1000).unwrap_or(i64::MAX),
            nanos: u32::try_from(time % 1000 * 1_000_000).unwrap_or(0),
            inode: 0,
        }
    }

    /// Reads the metadata of an open file. `name` appears in errors.
    pub fn of(file: &File, name: &str) -> Result<Self> {
        let metadata = file.metadata().map_err(fault::io_at("inspect", name.as_ref()))?;
        Ok(Self {
            mode: metadata.mode() & 0o777,
            uid: metadata.uid(),
            gid: metadata.gid(),
            secs: metadata.mtime(),
            nanos: u32::try_from(metadata.mtime_nsec()).unwrap_or(0),
            inode: metadata.ino(),
        })
    }
}

/// The settings for sealing files.
#[derive(Clone)]
pub struct Sealing {
    /// The vault's keys.
    pub keys: Arc<VaultKeys>,
    /// The zstd level.
    pub level: i32,
    /// The number of threads.
    pub workers: usize,
}

/// The location of one piece: its file's index and its byte range.
#[derive(Debug, Clone, Copy)]
struct Piece {
    file: usize,
    offset: u64,
    len: usize,
}

/// Returns the length of each piece of a file, in order.
pub fn piece_lengths(len: u64) -> impl Iterator<Item = usize> {
    pieces_of(0, len).map(|piece| piece.len)
}

/// Returns the length of every piece except the last. It depends only on the file's length.
pub(super) fn piece_len(len: u64) -> u64 {
    len.div_ceil(PIECES_PER_FILE).clamp(PIECE_MIN, CHUNK_MAX as u64)
}

fn pieces_of(file: usize, len: u64) -> impl Iterator<Item = Piece> {
    let piece = piece_len(len);
    (0..len.div_ceil(piece)).map(move |n| Piece {
        file,
        offset: n * piece,
        len: usize::try_from(piece.min(len - n * piece)).unwrap_or(CHUNK_MAX),
    })
}

impl Sealing {
    /// The configured level and number of threads for WAL files.
    pub fn for_wal(keys: Arc<VaultKeys>, config: &Config) -> Self {
        Self {
            keys,
            level: config.pipeline.levels().segments,
            workers: config.pipeline.workers(),
        }
    }

    /// Computes the hash by which the content of a file is compared.
    pub fn content_hash(&self, file: &impl PageFile) -> Result<[u8; 32]> {
        let mut ids = Vec::new();
        let mut raw = Vec::new();
        for piece in pieces_of(0, file.size()) {
            ids.push(match read_piece(file, piece, &mut raw)? {
                Encoding::Plain => self.keys.data_id(&raw),
                Encoding::Compressed(compressed) => compressed.id,
            });
        }
        Ok(journal_content(&self.keys, file.size(), &ids))
    }

    /// Seals and uploads the files. Blocks until every pack is acknowledged.
    pub fn send<F: PageFile>(&self, files: &[&F], remote: &dyn Remote) -> Result<Vec<SealedFile>> {
        let pieces: Vec<Piece> = files
            .iter()
            .enumerate()
            .flat_map(|(index, file)| pieces_of(index, file.size()))
            .collect();
        let run = SealingRun {
            sealing: self,
            files,
            pieces: &pieces,
            remote,
            next_piece: AtomicUsize::new(0),
            stop: AtomicBool::new(false),
            ids: Mutex::new(vec![ChunkId([0; 32]); pieces.len()]),
            zero_chunks: Mutex::default(),
            open_pack: Mutex::new(PackWriter::new(self.keys.vault(), Vec::new())),
            spare: Mutex::default(),
            failure: Mutex::new(None),
        };
        let workers = self.workers.min(pieces.len()).max(1);
        std::thread::scope(|scope| {
            let run = &run;
            // The channel has no buffer: one pack is uploaded while the next is filled, and no third is in memory.
            let (full_packs, packs) = sync_channel(0);
            scope.spawn(move || run.record_failure(packs.into_iter().try_for_each(|pack| run.upload(pack))));
            for _ in 1..workers {
                let full_packs = full_packs.clone();
                scope.spawn(move || run.record_failure(run.seal_pieces(&full_packs)));
            }
            run.record_failure(run.seal_pieces(&full_packs));
        });
        run.finish()
    }
}

/// The state that the threads of one `send` call share.
struct SealingRun<'a, F> {
    sealing: &'a Sealing,
    files: &'a [&'a F],
    pieces: &'a [Piece],
    remote: &'a dyn Remote,
    /// The index in `pieces` of the next piece to seal.
    next_piece: AtomicUsize,
    stop: AtomicBool,
    /// The chunk ID of each piece, filled in as it is sealed.
    ids: Mutex<Vec<ChunkId>>,
    /// The length of each chunk that consists of zeros. These chunks are added to the last pack.
    zero_chunks: Mutex<BTreeMap<ChunkId, usize>>,
    open_pack: Mutex<PackWriter>,
    /// The buffer of an uploaded pack, for reuse.
    spare: Mutex<Vec<u8>>,
    failure: Mutex<Option<Fault>>,
}

impl<F: PageFile> SealingRun<'_, F> {
    /// Records a thread's failure, and stops the others.
    fn record_failure(&self, outcome: Result<()>) {
        if let Err(error) = outcome {
            self.stop.store(true, Ordering::Relaxed);
            self.failure.lock().get_or_insert(error);
        }
    }

    /// Seals pieces, and passes full packs to the uploading thread, so that no worker waits for the network.
    fn seal_pieces(&self, full_packs: &SyncSender<PackWriter>) -> Result<()> {
        let keys = &self.sealing.keys;
        let mut sealer = Sealer::new(Arc::clone(keys), self.sealing.level)?;
        let mut content = Vec::new();
        while !self.stop.load(Ordering::Relaxed) {
            let index = self.next_piece.fetch_add(1, Ordering::Relaxed);
            let Some(piece) = self.pieces.get(index) else {
                break;
            };
            let encoding = read_piece(self.files[piece.file], *piece, &mut content)?;
            let (id, is_zeros) = match encoding {
                Encoding::Plain => (keys.data_id(&content), zeros::is_zeros(&content)),
                Encoding::Compressed(piece) => (piece.id, piece.is_zeros),
            };
            self.ids.lock()[index] = id;
            if is_zeros {
                self.zero_chunks.lock().insert(id, piece.len);
                continue;
            }
            let blob = match encoding {
                Encoding::Plain => sealer.seal_data(id, &content)?,
                Encoding::Compressed(_) => sealer.seal_parts(id, piece.len, &content)?,
            };
            let mut open_pack = self.open_pack.lock();
            if open_pack.is_empty() {
                *open_pack = PackWriter::new(keys.vault(), std::mem::take(&mut *self.spare.lock()));
                open_pack.reserve(PACK_TARGET + CHUNK_MAX);
            }
            open_pack.push(&blob);
            if open_pack.is_full() {
                // The lock stays held, so that the next pack is not filled before the uploading thread has taken this
                // one.
                let pack = std::mem::replace(&mut *open_pack, PackWriter::new(keys.vault(), Vec::new()));
                if full_packs.send(pack).is_err() {
                    // The uploading thread records why it has ended.
                    break;
                }
            }
        }
        Ok(())
    }

    fn upload(&self, pack: PackWriter) -> Result<()> {
        let (id, bytes) = pack.finish();
        let bytes = Bytes::from(bytes);
        self.remote.upload(id, bytes.clone())?;
        // After the upload the buffer has no other references, so it is reused without copying.
        if bytes.is_unique() {
            *self.spare.lock() = Vec::from(bytes);
        }
        Ok(())
    }

    /// Builds the entry of each file from its pieces, and uploads the last data pack and the nodes.
    fn finish(self) -> Result<Vec<SealedFile>> {
        if let Some(failure) = self.failure.into_inner() {
            return Err(failure);
        }
        let keys = &self.sealing.keys;
        let piece_ids = self.ids.into_inner();
        let mut data_pack = self.open_pack.into_inner();
        // Nodes go into a separate pack, as they do in backups.
        let mut node_pack = PackWriter::new(keys.vault(), Vec::new());
        let mut sealer = Sealer::new(Arc::clone(keys), self.sealing.level)?;
        for (id, len) in self.zero_chunks.into_inner() {
            if data_pack.is_empty() {
                // A pack needs one new blob. Otherwise it could have the ID of a deleted pack, which cannot be reused.
                data_pack.push(&sealer.seal_data(id, &vec![0; len])?);
            } else {
                data_pack.push_verbatim(&zeros::blob(keys, &mut sealer, id, len)?)?;
            }
        }
        let mut sealed = Vec::with_capacity(self.files.len());
        let mut piece_index = 0;
        for (file_index, file) in self.files.iter().enumerate() {
            let first_piece = piece_index;
            let mut builder = FileBuilder::default();
            while let Some(piece) = self
                .pieces
                .get(piece_index)
                .filter(|piece| piece.file == file_index)
            {
                let chunk = ChunkRef {
                    id: piece_ids[piece_index],
                    len: u32::try_from(piece.len).unwrap_or(u32::MAX),
                };
                builder.push(keys, chunk)?;
                piece_index += 1;
            }
            let (content, drafts) = builder.finish(keys)?;
            for draft in drafts {
                node_pack.push(&sealer.seal_node(draft)?);
            }
            let (ids, metadata) = (piece_ids[first_piece..piece_index].to_vec(), file.about()?);
            sealed.push(SealedFile {
                tree: root_tree(&file.name(), file.size(), metadata, content),
                content: journal_content(keys, file.size(), &ids),
                len: file.size(),
                ids,
                metadata,
            });
        }
        for pack in [data_pack, node_pack] {
            if !pack.is_empty() {
                let (id, bytes) = pack.finish();
                self.remote.upload(id, Bytes::from(bytes))?;
            }
        }
        Ok(sealed)
    }
}

/// Builds the tree under which a file appears in the root object of its journal page.
fn root_tree(name: &str, len: u64, metadata: FileMetadata, content: holdfast_repo::Content) -> RootTree {
    let mtime = Timestamp {
        secs: metadata.secs,
        nanos: metadata.nanos,
    };
    RootTree {
        path: format!("/{name}").into_bytes(),
        entry: Entry {
            name: Vec::new(),
            mode: metadata.mode,
            uid: metadata.uid,
            gid: metadata.gid,
            mtime,
            ctime: mtime,
            inode: metadata.inode,
            changed_while_read: false,
            is_sparse: false,
            kind: EntryKind::File {
                size: len,
                strategy: Strategy::ContentDefined,
                content,
            },
            attributes: None,
        },
    }
}

fn read_piece(file: &impl PageFile, piece: Piece, out: &mut Vec<u8>) -> Result<Encoding> {
    file.read_piece(piece.offset, piece.len, out)
        .map_err(fault::io_at("read", file.name().as_ref()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_core::{PackId, VaultId};
    use holdfast_repo::PackDirectory;

    const VAULT: VaultId = VaultId([4; 16]);

    /// A segment that has this first byte, and zeros after it.
    struct Segment(u8);

    impl PageFile for Segment {
        fn name(&self) -> String {
            "segment".into()
        }

        fn size(&self) -> u64 {
            4 * PIECE_MIN
        }

        fn read_piece(&self, offset: u64, len: usize, out: &mut Vec<u8>) -> io::Result<Encoding> {
            *out = vec![0; len];
            out[0] = if offset == 0 { self.0 } else { 0 };
            Ok(Encoding::Plain)
        }

        fn about(&self) -> Result<FileMetadata> {
            Ok(FileMetadata::written_at(0))
        }
    }

    #[derive(Default)]
    struct Uploads(Mutex<Vec<(PackId, Bytes)>>);

    impl Remote for Uploads {
        fn known(&self, ids: &[ChunkId]) -> Result<Vec<bool>> {
            Ok(vec![false; ids.len()])
        }

        fn fetch(&self, ids: &[ChunkId]) -> Result<Vec<Option<Bytes>>> {
            Ok(vec![None; ids.len()])
        }

        fn upload(&self, pack: PackId, bytes: Bytes) -> Result<()> {
            self.0.lock().push((pack, bytes));
            Ok(())
        }
    }

    /// Seals a segment, checks that its only pack has each of its chunks, and returns that pack.
    fn pack_of(segment: &Segment) -> (PackId, PackDirectory) {
        let sealing = Sealing {
            keys: Arc::new(VaultKeys::from_secrets(VAULT, [5; 32], [6; 32])),
            level: 1,
            workers: 2,
        };
        let uploads = Uploads::default();
        let sealed = sealing.send(&[segment], &uploads).unwrap().remove(0);
        assert_eq!(sealed.content, sealing.content_hash(segment).unwrap());
        let [(pack, bytes)] = uploads.0.into_inner().try_into().unwrap();
        let directory = PackDirectory::verify(&bytes, pack, VAULT).unwrap();
        for id in sealed.ids {
            assert!(directory.entries.iter().any(|entry| entry.id == id));
        }
        (pack, directory)
    }

    #[test]
    fn the_zeros_of_all_segments_are_one_identical_blob() {
        let [first, second] = [1, 2].map(|byte| pack_of(&Segment(byte)).1.entries);
        assert_eq!((first.len(), second.len()), (2, 2));
        assert_eq!((first[1].id, first[1].check), (second[1].id, second[1].check));
    }

    #[test]
    fn a_pack_of_zeros_has_a_new_id() {
        assert_ne!(pack_of(&Segment(0)).0, pack_of(&Segment(0)).0);
    }

    #[test]
    fn pieces_cover_a_file_once_and_a_default_segment_has_eight() {
        for len in [0, 1, PIECE_MIN, PIECE_MIN + 1, 16 << 20, (16 << 20) + 1, 1 << 30] {
            let mut end = 0;
            for piece in pieces_of(3, len) {
                assert_eq!((piece.file, piece.offset), (3, end), "{len}");
                assert!(piece.len > 0 && piece.len <= CHUNK_MAX);
                end += piece.len as u64;
            }
            assert_eq!(end, len);
        }
        assert_eq!(pieces_of(0, 16 << 20).count(), 8);
    }

    #[test]
    fn content_hash_depends_on_length_and_pieces() {
        let keys = VaultKeys::from_secrets(holdfast_core::VaultId([1; 16]), [2; 32], [3; 32]);
        let ids = [ChunkId([1; 32]), ChunkId([2; 32])];
        let one = journal_content(&keys, 10, &ids);
        assert_eq!(one, journal_content(&keys, 10, &ids));
        assert_ne!(one, journal_content(&keys, 11, &ids));
        assert_ne!(one, journal_content(&keys, 10, &ids[..1]));
        assert_ne!(one, journal_content(&keys, 10, &[ids[1], ids[0]]));
    }
}
