//! Compresses a journal file while its bytes arrive, so that the stream and the archived file share one compression.

use super::sealing::{CompressedPiece, Sealing, piece_len};
use super::zeros::is_zeros;
use bytes::Bytes;
use holdfast_core::{Fault, Result, fault};
use holdfast_repo::{ChunkParts, decompress_parts};
use parking_lot::Mutex;
use std::{
    io::{self, Read as _, Seek as _, SeekFrom, Write},
    mem,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
};
use tempfile::{SpooledTempFile, spooled_tempfile_in};
use tokio::sync::Mutex as AsyncMutex;

/// A file that has more compressed bytes moves from memory to a temporary file without a name.
const IN_MEMORY_MAX: usize = 6 << 20;

/// Receives files of one length, one after another. Compression runs on another thread, in the order of the calls.
pub struct IncomingFile {
    len: u64,
    received: u64,
    /// The received bytes that are not being compressed yet.
    pending: Vec<u8>,
    compression: Arc<AsyncMutex<Compression>>,
}

/// A complete file, as compressed pieces.
pub struct CompressedFile {
    len: u64,
    pieces: Vec<(CompressedPiece, Range<u64>)>,
    spool: Mutex<SpooledTempFile>,
}

struct Compression {
    dir: PathBuf,
    chunk: ChunkParts,
    file: CompressedFile,
    /// The number of bytes that were added, before and after compression.
    raw_len: u64,
    spooled_len: u64,
    /// Whether the current piece has only zeros so far.
    is_zeros: bool,
    /// An empty buffer for `IncomingFile::pending`.
    spare: Vec<u8>,
    /// The first error, which makes the file unusable.
    failure: Option<Fault>,
}

impl IncomingFile {
    /// `dir` receives the temporary files.
    pub(super) fn new(sealing: &Sealing, dir: &Path, len: u64) -> Result<Self> {
        let compression = Compression {
            dir: dir.to_owned(),
            chunk: ChunkParts::new(&sealing.keys, sealing.level)?,
            file: CompressedFile::new(dir, len),
            raw_len: 0,
            spooled_len: 0,
            is_zeros: true,
            spare: Vec::new(),
            failure: None,
        };
        Ok(Self {
            len,
            received: 0,
            pending: Vec::new(),
            compression: Arc::new(AsyncMutex::new(compression)),
        })
    }

    /// The number of bytes that the current file has.
    pub fn received(&self) -> u64 {
        self.received
    }

    /// The most bytes that one call can add, which is the rest of the current piece.
    pub fn capacity(&self) -> usize {
        let piece_len = piece_len(self.len);
        (piece_len - self.received % piece_len).min(self.len - self.received) as usize
    }

    /// Adds bytes, which are compressed together with later ones.
    pub async fn add(&mut self, bytes: &[u8]) {
        let ends_piece = bytes.len() == self.capacity();
        self.pending.extend_from_slice(bytes);
        self.received += bytes.len() as u64;
        if ends_piece {
            // A failure is reported by the next call that has a result.
            drop(self.compress(|_| Ok(())).await);
        }
    }

    /// Adds bytes, and returns them compressed.
    pub async fn add_compressed(&mut self, bytes: Bytes) -> Result<Vec<u8>> {
        self.received += bytes.len() as u64;
        let compressed = self.compress(move |compression| compression.add(&bytes, <[u8]>::to_vec));
        compressed.await.await
    }

    /// Begins the next file. The complete one is available once its compression has finished.
    pub async fn finish(&mut self) -> impl Future<Output = Result<CompressedFile>> + use<> {
        self.received = 0;
        self.compress(Compression::finish).await
    }

    /// Adds a whole file.
    pub async fn read_from(mut self, mut input: impl io::Read + Send + 'static) -> Result<CompressedFile> {
        let (len, piece_len) = (self.len, piece_len(self.len));
        let read = self.compress(move |compression| {
            let mut piece = vec![0; piece_len.min(len) as usize];
            while compression.raw_len < len {
                piece.truncate(piece_len.min(len - compression.raw_len) as usize);
                input
                    .read_exact(&mut piece)
                    .map_err(fault::io("read a journal file"))?;
                compression.add(&piece, |_| ())?;
            }
            compression.finish()
        });
        read.await.await
    }

    /// Waits for the previous compression, and starts that of the pending bytes, followed by `then`.
    async fn compress<T, F>(&mut self, then: F) -> impl Future<Output = Result<T>> + use<T, F>
    where
        T: Send + 'static,
        F: FnOnce(&mut Compression) -> Result<T> + Send + 'static,
    {
        let mut compression = Arc::clone(&self.compression).lock_owned().await;
        let mut pending = mem::replace(&mut self.pending, mem::take(&mut compression.spare));
        let task = tokio::task::spawn_blocking(move || {
            let mut result = compression.failure.clone().map_or(Ok(()), Err);
            if !pending.is_empty() {
                result = result.and_then(|()| compression.add(&pending, |_| ()));
            }
            pending.clear();
            compression.spare = pending;
            let result = result.and_then(|()| then(&mut compression));
            result.inspect_err(|error| compression.failure = Some(error.clone()))
        });
        async { task.await.map_err(fault::internal)? }
    }
}

impl Compression {
    /// Adds bytes within the current piece, and passes their compressed form to `inspect`.
    fn add<T>(&mut self, raw: &[u8], inspect: impl FnOnce(&[u8]) -> T) -> Result<T> {
        let compressed = self.chunk.add(raw)?;
        let written = self.file.spool.get_mut().write_all(compressed);
        written.map_err(fault::io_at("write a temporary file in", &self.dir))?;
        self.spooled_len += compressed.len() as u64;
        let result = inspect(compressed);
        self.raw_len += raw.len() as u64;
        self.is_zeros = self.is_zeros && is_zeros(raw);
        if self.raw_len.is_multiple_of(piece_len(self.file.len)) || self.raw_len == self.file.len {
            let piece = CompressedPiece {
                id: self.chunk.finish(),
                is_zeros: mem::replace(&mut self.is_zeros, true),
            };
            let start = self.file.pieces.last().map_or(0, |(_, range)| range.end);
            self.file.pieces.push((piece, start..self.spooled_len));
        }
        Ok(result)
    }

    fn finish(&mut self) -> Result<CompressedFile> {
        let len = self.file.len;
        if mem::take(&mut self.raw_len) != len {
            return Err(fault::internal("a journal file is incomplete"));
        }
        self.spooled_len = 0;
        Ok(mem::replace(&mut self.file, CompressedFile::new(&self.dir, len)))
    }
}

impl CompressedFile {
    fn new(dir: &Path, len: u64) -> Self {
        Self {
            len,
            pieces: Vec::new(),
            spool: Mutex::new(spooled_tempfile_in(IN_MEMORY_MAX, dir)),
        }
    }

    pub(super) fn len(&self) -> u64 {
        self.len
    }

    /// Writes the uncompressed content. Blocks.
    pub fn write_to(&self, out: &mut impl Write) -> io::Result<()> {
        let piece_len = piece_len(self.len);
        let mut compressed = Vec::new();
        for offset in (0..self.len).step_by(piece_len as usize) {
            self.read_piece(offset, &mut compressed)?;
            let raw = decompress_parts(&compressed, piece_len.min(self.len - offset) as usize);
            out.write_all(&raw.map_err(io::Error::other)?)?;
        }
        Ok(())
    }

    /// Replaces the content of `out` with the compressed piece that starts at `offset`. Blocks.
    pub(super) fn read_piece(&self, offset: u64, out: &mut Vec<u8>) -> io::Result<CompressedPiece> {
        let found = self.pieces.get((offset / piece_len(self.len)) as usize);
        let (piece, range) = found.ok_or(io::ErrorKind::UnexpectedEof)?;
        out.resize((range.end - range.start) as usize, 0);
        let mut spool = self.spool.lock();
        spool.seek(SeekFrom::Start(range.start))?;
        spool.read_exact(out)?;
        Ok(*piece)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_core::VaultId;
    use holdfast_repo::VaultKeys;

    #[tokio::test]
    async fn the_pieces_do_not_depend_on_how_the_bytes_arrive() {
        const LEN: usize = 10 << 20;
        let sealing = Sealing {
            keys: Arc::new(VaultKeys::from_secrets(VaultId([4; 16]), [5; 32], [6; 32])),
            level: 1,
            workers: 1,
        };
        // The random part exceeds the memory, and the last piece has only zeros.
        let mut content = vec![0; LEN];
        blake3::Hasher::new().finalize_xof().fill(&mut content[..8 << 20]);
        let content = Bytes::from(content);
        let dir = tempfile::tempdir().unwrap();
        let mut incoming = IncomingFile::new(&sealing, dir.path(), LEN as u64).unwrap();
        let mut files = Vec::new();
        for lengths in [[1, 300_000, 70_000], [LEN, 8, LEN]] {
            let mut rest = content.clone();
            for (index, len) in lengths.into_iter().cycle().enumerate() {
                let part = rest.split_to(len.min(incoming.capacity()));
                match index % 2 {
                    _ if part.is_empty() => break,
                    0 => incoming.add(&part).await,
                    _ => {
                        let compressed = incoming.add_compressed(part.clone()).await.unwrap();
                        assert!(decompress_parts(&compressed, part.len()).unwrap() == part);
                    }
                }
            }
            files.push(incoming.finish().await.await.unwrap());
        }
        files.push(
            incoming
                .read_from(io::Cursor::new(content.clone()))
                .await
                .unwrap(),
        );
        let pieces = content.chunks(piece_len(LEN as u64) as usize);
        let expected = Vec::from_iter(pieces.map(|raw| (sealing.keys.data_id(raw), is_zeros(raw))));
        for file in files {
            let found = file.pieces.iter().map(|(piece, _)| (piece.id, piece.is_zeros));
            assert_eq!(Vec::from_iter(found), expected);
            let mut written = Vec::new();
            file.write_to(&mut written).unwrap();
            assert!(written == content);
        }
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
