//! A stream record whose bytes were compressed before they reached the stream.

use super::batch::Batch;
use crate::{
    codec::{put_bytes, put_varint},
    error::RepoError,
    seal::decompress_parts,
};
use holdfast_core::StreamRange;
use std::fmt;

/// A batch that has one record and a cursor.
#[derive(Clone, PartialEq, Eq)]
pub struct CompressedRecord {
    /// The record's offsets and time.
    pub range: StreamRange,
    pub cursor: Vec<u8>,
    /// The record's bytes, from [`crate::ChunkParts`].
    pub compressed: Vec<u8>,
}

impl CompressedRecord {
    pub fn decompress(&self) -> Result<Batch, RepoError> {
        let bytes = decompress_parts(&self.compressed, self.range.len() as usize)?;
        let mut batch = Batch::new(self.range.stream, self.range.start);
        batch.push(self.range.last_time, &bytes)?;
        batch.set_cursor(&self.cursor)?;
        Ok(batch)
    }

    /// The bytes that precede the record's own in the encoding of its batch.
    pub(super) fn encode_prefix(&self) -> Vec<u8> {
        let mut prefix = vec![u8::from(true)];
        put_bytes(&mut prefix, &self.cursor);
        put_varint(&mut prefix, self.range.last_time);
        put_varint(&mut prefix, self.range.len());
        prefix
    }
}

impl fmt::Debug for CompressedRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "CompressedRecord({:?})", self.range)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ChunkParts, VaultKeys, stream::FrameCodec};
    use holdfast_core::{StreamId, VaultId};
    use std::sync::Arc;

    #[test]
    fn its_frame_opens_as_an_ordinary_batch() {
        let keys = Arc::new(VaultKeys::from_secrets(VaultId([1; 16]), [2; 32], [3; 32]));
        let bytes = b"change ".repeat(50_000);
        let mut expected = Batch::new(StreamId(2), 300);
        expected.push(1_000_000, &bytes).unwrap();
        expected.set_cursor(b"cursor").unwrap();
        let record = CompressedRecord {
            range: expected.range(),
            cursor: b"cursor".to_vec(),
            compressed: ChunkParts::new(&keys, 1).unwrap().add(&bytes).unwrap().to_vec(),
        };
        let mut codec = FrameCodec::new(keys, &"db1/main".parse().unwrap(), 0).unwrap();
        let frame = codec.seal_compressed(&record).unwrap();
        assert!(frame.sealed.len() < 1000);
        assert_eq!(codec.open(&frame).unwrap(), expected);
        assert_eq!(record.decompress().unwrap(), expected);
    }
}
