//! Stream frames. A frame is a batch of stream records that is compressed and encrypted. Its journal and its position
//! in the stream are authenticated, so it cannot be opened anywhere else.

use super::{batch::Batch, compressed::CompressedRecord};
use crate::{
    blob::TAG_LEN,
    codec::{Reader, put_bytes, put_range},
    error::{RepoError, malformed},
    keys::VaultKeys,
    seal::cipher,
};
use aws_lc_rs::{
    aead::{Aad, Nonce},
    rand,
};
use holdfast_core::{SourceRef, StreamRange, limits::STREAM_FRAME_MAX};
use std::{fmt, sync::Arc};
use zstd::bulk::{Compressor, Decompressor};

const FRAME_LABEL: &str = "a stream frame";
const VERSION: u8 = 1;
const RAW: u8 = 0;
const ZSTD: u8 = 1;
const SALT_LEN: usize = 24;
const HEADER_LEN: usize = 12 + SALT_LEN;
/// The longest plaintext, which fits a frame even if it does not compress.
const BODY_MAX: usize = STREAM_FRAME_MAX - HEADER_LEN - TAG_LEN;
/// Smaller frames are sealed uncompressed: a synchronous PostgreSQL commit waits for them, and compressing them takes
/// longer than writing them.
const COMPRESS_MIN: usize = 64 << 10;
/// Frames are short-lived, so speed matters more than size.
const COMPRESSION_LEVEL: i32 = 1;
/// Compression is used only if it saves more than the body's length divided by this.
const MIN_SAVINGS_DIVISOR: usize = 32;
/// Each key encrypts one frame, so the nonce is constant.
const NONCE: [u8; 12] = [0; 12];

/// A sealed batch. The range is readable without keys, and is authenticated when the frame is opened.
#[derive(Clone, PartialEq, Eq)]
pub struct Frame {
    /// The batch's offsets and last time.
    pub range: StreamRange,
    /// Header, ciphertext and tag.
    pub sealed: Vec<u8>,
}

impl Frame {
    /// Checks the range and the length, which needs no keys.
    pub fn check(&self) -> Result<(), RepoError> {
        if !self.range.is_valid() || self.range.len() > BODY_MAX as u64 {
            return Err(malformed(FRAME_LABEL, "its offsets or time are out of range"));
        }
        if !(HEADER_LEN + TAG_LEN..=STREAM_FRAME_MAX).contains(&self.sealed.len()) {
            return Err(malformed(FRAME_LABEL, "its length is out of range"));
        }
        Ok(())
    }

    /// Encodes the frame for transmission: its range, then the sealed part.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(size_of::<StreamRange>() + self.sealed.len());
        put_range(&mut out, &self.range);
        out.extend_from_slice(&self.sealed);
        out
    }

    /// Reverses [`Self::to_bytes`], which needs no keys.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, RepoError> {
        let mut reader = Reader::new(FRAME_LABEL, bytes);
        let frame = Self {
            range: reader.range()?,
            sealed: reader.take(reader.remaining())?.to_vec(),
        };
        frame.check()?;
        Ok(frame)
    }

    /// The key epoch in its header, or `None` if the header is invalid.
    pub fn epoch(&self) -> Option<u32> {
        Header::decode(&self.sealed).ok().map(|header| header.epoch)
    }
}

/// Seals and opens the frames of one generation of a source's journal.
pub struct FrameCodec {
    keys: Arc<VaultKeys>,
    /// The vault, source and journal generation, as they appear in the cipher's associated data.
    journal: Vec<u8>,
    compressor: Compressor<'static>,
    decompressor: Decompressor<'static>,
    /// Reused for each frame, because a new buffer of this size would be mapped page by page.
    body: Vec<u8>,
}

impl FrameCodec {
    /// Creates a codec for this journal. If `keys` later adopts a new epoch, subsequent frames use that epoch.
    pub fn new(keys: Arc<VaultKeys>, source: &SourceRef, generation: u64) -> Result<Self, RepoError> {
        let mut journal = keys.vault().as_bytes().to_vec();
        put_bytes(&mut journal, source.agent.as_str().as_bytes());
        put_bytes(&mut journal, source.source.as_str().as_bytes());
        journal.extend_from_slice(&generation.to_le_bytes());
        Ok(Self {
            keys,
            journal,
            compressor: Compressor::new(COMPRESSION_LEVEL)
                .map_err(|_| RepoError::Primitive("the compressor"))?,
            decompressor: Decompressor::new().map_err(|_| RepoError::Primitive("the decompressor"))?,
            body: Vec::new(),
        })
    }

    /// Seals a batch with the current key epoch.
    pub fn seal(&mut self, batch: &Batch) -> Result<Frame, RepoError> {
        let body = &mut self.body;
        body.clear();
        body.reserve_exact(batch.encoded_len());
        batch.encode_body(body)?;
        if body.len() >= COMPRESS_MIN {
            let compressed = self.compressor.compress(body);
            let compressed = compressed.map_err(|_| RepoError::Primitive("the compressor"))?;
            if compressed.len() + body.len() / MIN_SAVINGS_DIVISOR < body.len() {
                return self.encrypt(batch.range(), ZSTD, self.body.len(), &[&compressed]);
            }
        }
        self.encrypt(batch.range(), RAW, self.body.len(), &[&self.body])
    }

    /// Like [`Self::seal`], without compressing the record's bytes again.
    pub fn seal_compressed(&mut self, record: &CompressedRecord) -> Result<Frame, RepoError> {
        let prefix = record.encode_prefix();
        let compressed = self.compressor.compress(&prefix);
        let compressed = compressed.map_err(|_| RepoError::Primitive("the compressor"))?;
        let raw_len = prefix.len().saturating_add(record.range.len() as usize);
        self.encrypt(record.range, ZSTD, raw_len, &[&compressed, &record.compressed])
    }

    /// Encrypts the concatenation of `parts`, which is a body of `raw_len` bytes in the encoding `codec`.
    fn encrypt(
        &self,
        range: StreamRange,
        codec: u8,
        raw_len: usize,
        parts: &[&[u8]],
    ) -> Result<Frame, RepoError> {
        let coded_len: usize = parts.iter().map(|part| part.len()).sum();
        if raw_len.max(coded_len) > BODY_MAX {
            return Err(RepoError::TooLarge {
                what: FRAME_LABEL,
                limit: STREAM_FRAME_MAX,
            });
        }
        let mut header = Header {
            codec,
            epoch: self.keys.current_epoch(),
            raw_len: raw_len as u32,
            salt: [0; SALT_LEN],
        };
        rand::fill(&mut header.salt).map_err(|_| RepoError::Primitive("the random number generator"))?;
        let mut sealed = Vec::with_capacity(HEADER_LEN + coded_len + TAG_LEN);
        header.encode(&mut sealed);
        let associated = self.associated_data(&sealed, &range);
        parts.iter().for_each(|part| sealed.extend_from_slice(part));
        let key = self.keys.frame_key(header.epoch, &header.salt)?;
        let tag = cipher(&key)?
            .seal_in_place_separate_tag(
                Nonce::assume_unique_for_key(NONCE),
                Aad::from(&associated),
                &mut sealed[HEADER_LEN..],
            )
            .map_err(|_| RepoError::Primitive("the cipher"))?;
        sealed.extend_from_slice(tag.as_ref());
        Ok(Frame { range, sealed })
    }

    /// Authenticates and decodes a frame.
    pub fn open(&mut self, frame: &Frame) -> Result<Batch, RepoError> {
        frame.check()?;
        let header = Header::decode(&frame.sealed)?;
        let (head, ciphertext) = frame.sealed.split_at(HEADER_LEN);
        let associated = self.associated_data(head, &frame.range);
        let key = self.keys.frame_key(header.epoch, &header.salt)?;
        let mut buffer = ciphertext.to_vec();
        let coded: &[u8] = cipher(&key)?
            .open_in_place(
                Nonce::assume_unique_for_key(NONCE),
                Aad::from(&associated),
                &mut buffer,
            )
            .map_err(|_| {
                malformed(
                    FRAME_LABEL,
                    "it cannot be decrypted, or belongs to another journal or position",
                )
            })?;
        let mut decompressed = Vec::new();
        let body = if header.codec == ZSTD {
            decompressed.reserve_exact(header.raw_len as usize);
            self.decompressor
                .decompress_to_buffer(coded, &mut decompressed)
                .map_err(|_| malformed(FRAME_LABEL, "its content cannot be decompressed"))?;
            decompressed.as_slice()
        } else {
            coded
        };
        if body.len() != header.raw_len as usize {
            return Err(malformed(
                FRAME_LABEL,
                "its content does not have the recorded length",
            ));
        }
        Batch::decode_body(&frame.range, body)
    }

    fn associated_data(&self, header: &[u8], range: &StreamRange) -> Vec<u8> {
        let mut data = [header, self.journal.as_slice()].concat();
        put_range(&mut data, range);
        data
    }
}

struct Header {
    codec: u8,
    epoch: u32,
    raw_len: u32,
    salt: [u8; SALT_LEN],
}

impl Header {
    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&[VERSION, self.codec, 0, 0]);
        out.extend_from_slice(&self.epoch.to_le_bytes());
        out.extend_from_slice(&self.raw_len.to_le_bytes());
        out.extend_from_slice(&self.salt);
    }

    fn decode(bytes: &[u8]) -> Result<Self, RepoError> {
        let mut reader = Reader::new(FRAME_LABEL, bytes);
        let (version, codec, flags) = (reader.u8()?, reader.u8()?, reader.u16()?);
        if (version, flags) != (VERSION, 0) {
            return Err(RepoError::TooNew {
                what: FRAME_LABEL,
                version: version.into(),
                flags,
            });
        }
        let header = Self {
            codec,
            epoch: reader.u32()?,
            raw_len: reader.u32()?,
            salt: reader.array()?,
        };
        if codec > ZSTD || header.raw_len as usize > BODY_MAX {
            return Err(reader.malformed_error("its codec or length is invalid"));
        }
        Ok(header)
    }
}

impl fmt::Debug for Frame {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Frame({:?}, {} sealed bytes)", self.range, self.sealed.len())
    }
}

impl fmt::Debug for FrameCodec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FrameCodec")
    }
}
