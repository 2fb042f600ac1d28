//! A read position in a log file, with hashes that recognise the file's content after it is renamed or copied.

use crate::file::{File, Files, ReadError};
use serde::{Deserialize, Serialize};

/// Number of bytes hashed at the start of a file, and before the offset.
const WINDOW: usize = 1024;
/// Bytes kept verbatim, to recognise a copy that is shorter than the hashed start.
const PREFIX_LEN: usize = 64;

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Position {
    /// All content before this offset has been stored.
    pub offset: u64,
    head_len: u16,
    /// Hash of the first `head_len` bytes of the file.
    head: u64,
    /// Hash of the up to `WINDOW` bytes before `offset`.
    tail: u64,
    /// The first bytes of the file, at most `PREFIX_LEN`.
    #[serde(with = "serde_bytes")]
    prefix: Vec<u8>,
}

impl Position {
    /// The position at the start of a file.
    pub fn start(files: &mut dyn Files, file: &File) -> Result<Self, ReadError> {
        let mut position = Self::default();
        position.extend_head(&files.read(file, 0, WINDOW)?);
        Ok(position)
    }

    /// The position at the end of a file.
    pub fn end(files: &mut dyn Files, file: &File) -> Result<Self, ReadError> {
        let mut position = Self {
            offset: files.content_len(file)?,
            ..Self::default()
        };
        let (start, len) = position.window();
        position.extend_head(&files.read(file, 0, len)?);
        position.tail = hash(&files.read(file, start, len)?);
        Ok(position)
    }

    /// Number of content bytes that have been seen. A position that has seen none matches every file.
    pub fn known_len(&self) -> u64 {
        self.offset.max(self.head_len.into())
    }

    /// Whether both positions have the same offset, with the same bytes before it.
    pub fn ends_like(&self, other: &Self) -> bool {
        (self.offset, self.tail) == (other.offset, other.tail)
    }

    /// Whether `file` has the same hashed bytes, at its start and before the offset, as the file that was read.
    pub fn is_in(&self, files: &mut dyn Files, file: &File) -> Result<bool, ReadError> {
        if self.head_len > 0 && hash(&files.read(file, 0, self.head_len.into())?) != self.head {
            return Ok(false);
        }
        let (start, len) = self.window();
        Ok(len == 0 || hash(&files.read(file, start, len)?) == self.tail)
    }

    /// If `file` is a copy that was made before all of the seen content was written, returns the position in that copy.
    pub fn in_shorter_copy(&self, files: &mut dyn Files, file: &File) -> Result<Option<Self>, ReadError> {
        if self.prefix.is_empty() {
            return Ok(None);
        }
        let head = files.read(file, 0, self.head_len.into())?;
        let starts_alike = if head.len() == usize::from(self.head_len) {
            hash(&head) == self.head
        } else {
            !head.is_empty()
                && head
                    .iter()
                    .zip(&self.prefix)
                    .all(|(copied, original)| copied == original)
        };
        if !starts_alike {
            return Ok(None);
        }
        let mut end = Self::end(files, file)?;
        if end.offset >= self.known_len() {
            return Ok(None);
        }
        if end.offset > self.offset {
            (end.offset, end.tail) = (self.offset, self.tail);
        }
        Ok(Some(end))
    }

    /// Stops recognising shorter copies, which saves space in the cursor.
    pub fn forget_prefix(&mut self) {
        self.prefix = Vec::new();
    }

    /// Reverses [`Self::forget_prefix`] for a file that has grown again.
    pub fn recall_prefix(&mut self, files: &mut dyn Files, file: &File) -> Result<(), ReadError> {
        self.prefix = files.read(file, 0, PREFIX_LEN.min(self.head_len.into()))?;
        Ok(())
    }

    /// The offset and length of the hashed bytes before the offset.
    pub fn window(&self) -> (u64, usize) {
        let len = self.offset.min(WINDOW as u64);
        (self.offset - len, len as usize)
    }

    /// Whether `buffer`, which was read from the start of [`Self::window`], still has the hashed bytes before the
    /// offset.
    pub fn precedes(&self, buffer: &[u8]) -> bool {
        let (_, len) = self.window();
        len == 0 || buffer.get(..len).is_some_and(|window| hash(window) == self.tail)
    }

    /// Advances by `len` bytes. `buffer` was read from the start of the window and includes them.
    pub fn advance(&mut self, buffer: &[u8], len: usize) {
        let (start, window) = self.window();
        if start == 0 {
            self.extend_head(buffer);
        }
        let end = window + len;
        self.tail = hash(&buffer[end.saturating_sub(WINDOW)..end]);
        self.offset += len as u64;
    }

    fn extend_head(&mut self, bytes: &[u8]) {
        let head = &bytes[..bytes.len().min(WINDOW)];
        if head.len() > usize::from(self.head_len) {
            self.head_len = head.len() as u16;
            self.head = hash(head);
            self.prefix = head[..head.len().min(PREFIX_LEN)].to_vec();
        }
    }
}

fn hash(bytes: &[u8]) -> u64 {
    let mut first = [0; 8];
    first.copy_from_slice(&blake3::hash(bytes).as_bytes()[..8]);
    u64::from_le_bytes(first)
}
