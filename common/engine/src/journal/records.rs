//! The records of a frame, as a stream writer holds them until they are stored in a page.

use holdfast_core::{Result, StreamRange};
use holdfast_repo::stream::{Batch, CompressedRecord, Frame, FrameCodec};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Records {
    Plain(Batch),
    Compressed(CompressedRecord),
}

impl Records {
    pub fn range(&self) -> StreamRange {
        match self {
            Self::Plain(batch) => batch.range(),
            Self::Compressed(record) => record.range,
        }
    }

    pub fn cursor(&self) -> Option<&[u8]> {
        match self {
            Self::Plain(batch) => batch.cursor(),
            Self::Compressed(record) => Some(&record.cursor),
        }
    }

    /// The bytes that they occupy in memory.
    pub fn held_len(&self) -> usize {
        match self {
            Self::Plain(batch) => batch.encoded_len(),
            Self::Compressed(record) => record.compressed.len() + record.cursor.len(),
        }
    }

    /// The bytes that they occupy in a range entry.
    pub fn plain_len(&self) -> usize {
        self.held_len().max(self.range().len() as usize)
    }

    pub fn seal(&self, codec: &mut FrameCodec) -> Result<Frame> {
        Ok(match self {
            Self::Plain(batch) => codec.seal(batch)?,
            Self::Compressed(record) => codec.seal_compressed(record)?,
        })
    }

    pub fn into_batch(self) -> Result<Batch> {
        match self {
            Self::Plain(batch) => Ok(batch),
            Self::Compressed(record) => Ok(record.decompress()?),
        }
    }
}
