//! Seals chunks into blobs (compress, encrypt) and opens them again (decrypt, decompress within a limit, verify the
//! ID).

use crate::{
    blob::{BlobHeader, Codec, Kind, Links, NONCE_LEN, RAW_LEN_LEN, TAG_LEN},
    block_hashes::BlockHashes,
    error::RepoError,
    keys::VaultKeys,
    node::NodeDraft,
};
use aws_lc_rs::{
    aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey},
    rand,
};
use holdfast_core::{ChunkId, limits::NODE_LINKS_MAX};
use std::sync::Arc;
use zstd::{
    bulk::{Compressor, Decompressor},
    zstd_safe::CParameter,
};

/// Compression must save more than one byte in this many to be worth the later decompression.
const MIN_SAVING_DIVISOR: usize = 32;
/// Minimum chunk size for compression. Below it, a zstd frame costs more than it saves.
const COMPRESS_MIN: usize = 48;
/// The bytes before the content in the sealed part of a blob.
const PREFIX_LEN: usize = NONCE_LEN + RAW_LEN_LEN;

/// Parameters that override zstd's defaults for some levels.
const TUNED_PARAMETERS: [(i32, &[CParameter]); 2] = [
    // Level 1 is tuned for whole segments of databases and images: a 16 KiB hash table, which fits in the L1 cache, and
    // a minimum match of 6 bytes instead of 7. This takes 7% less time for 0.2% more output on PostgreSQL pages and
    // WAL, and 3% less time for 1.7% more output on executables.
    (1, &[CParameter::HashLog(12), CParameter::MinMatch(6)]),
    // At level 3, the short-match index hashes 5 bytes and takes 64 KiB. The long-match index keeps the size used for
    // large inputs, which zstd would reduce for small ones. This takes 7% less time for 0.2% more output on source code
    // of all sizes.
    (
        3,
        &[
            CParameter::HashLog(17),
            CParameter::ChainLog(14),
            CParameter::MinMatch(5),
        ],
    ),
];
/// A value of zero resets a parameter to the level's default.
const DEFAULT_PARAMETERS: &[CParameter] = &[
    CParameter::HashLog(0),
    CParameter::ChainLog(0),
    CParameter::MinMatch(0),
];

/// Compresses and encrypts chunks into blobs. Use one per thread, because it reuses its compressor and buffers.
pub struct Sealer {
    keys: Arc<VaultKeys>,
    compressor: Compressor<'static>,
    level: i32,
    /// The sealed part under construction: nonce, raw length, content and tag.
    scratch: Vec<u8>,
    header: Vec<u8>,
}

/// A finished blob. It borrows the sealer's buffers until the next blob is sealed.
#[derive(Debug)]
pub struct SealedBlob<'a> {
    /// The decoded header.
    pub header: BlobHeader,
    /// The encoded header.
    pub header_bytes: &'a [u8],
    /// Nonce, ciphertext, tag.
    pub sealed: &'a [u8],
}

impl Sealer {
    /// Creates a sealer that compresses at the given zstd level.
    pub fn new(keys: Arc<VaultKeys>, level: i32) -> Result<Self, RepoError> {
        Ok(Self {
            keys,
            compressor: compressor(level)?,
            level,
            scratch: Vec::new(),
            header: Vec::new(),
        })
    }

    /// Sets the zstd level for subsequent chunks.
    pub fn set_level(&mut self, level: i32) -> Result<(), RepoError> {
        if level != self.level {
            let set = self.compressor.set_compression_level(level);
            set.and_then(|()| tune(&mut self.compressor, level))
                .map_err(|_| RepoError::Primitive("the compressor"))?;
            self.level = level;
        }
        Ok(())
    }

    /// Seals a data chunk whose ID is already known.
    pub fn seal_data(&mut self, id: ChunkId, raw: &[u8]) -> Result<SealedBlob<'_>, RepoError> {
        self.seal(Kind::Data, id, Links::default(), raw)
    }

    /// Seals a data chunk of `raw_len` bytes that [`crate::ChunkParts`] has compressed.
    pub fn seal_parts(
        &mut self,
        id: ChunkId,
        raw_len: usize,
        parts: &[u8],
    ) -> Result<SealedBlob<'_>, RepoError> {
        check_len(Kind::Data, raw_len)?;
        if saves_enough(parts.len(), raw_len) {
            self.content(parts.len()).copy_from_slice(parts);
            self.encrypt(
                Kind::Data,
                id,
                Links::default(),
                raw_len,
                (Codec::Zstd, parts.len()),
            )
        } else {
            self.content(raw_len)
                .copy_from_slice(&decompress_parts(parts, raw_len)?);
            self.encrypt(Kind::Data, id, Links::default(), raw_len, (Codec::Raw, raw_len))
        }
    }

    /// Seals a node.
    pub fn seal_node(&mut self, node: NodeDraft) -> Result<SealedBlob<'_>, RepoError> {
        self.seal(node.kind, node.id, node.links, &node.payload)
    }

    fn seal(
        &mut self,
        kind: Kind,
        id: ChunkId,
        links: Links,
        raw: &[u8],
    ) -> Result<SealedBlob<'_>, RepoError> {
        check_len(kind, raw.len())?;
        if links.0.len() > NODE_LINKS_MAX {
            return Err(RepoError::TooLarge {
                what: "a list of links",
                limit: NODE_LINKS_MAX,
            });
        }
        let coded = self.encode(raw)?;
        self.encrypt(kind, id, links, raw.len(), coded)
    }

    /// The place in the scratch buffer for `len` bytes of encoded content.
    fn content(&mut self, len: usize) -> &mut [u8] {
        let capacity = PREFIX_LEN + len + TAG_LEN;
        if self.scratch.len() < capacity {
            self.scratch.resize(capacity, 0);
        }
        &mut self.scratch[PREFIX_LEN..PREFIX_LEN + len]
    }

    /// Encrypts the encoded content in the scratch buffer.
    fn encrypt(
        &mut self,
        kind: Kind,
        id: ChunkId,
        links: Links,
        raw_len: usize,
        (codec, coded_len): (Codec, usize),
    ) -> Result<SealedBlob<'_>, RepoError> {
        let sealed_len = PREFIX_LEN + coded_len + TAG_LEN;
        let header = BlobHeader {
            codec,
            kind,
            epoch: self.keys.current_epoch(),
            id,
            size_class: BlobHeader::size_class_of(raw_len),
            sealed_len: sealed_len as u32,
            links,
        };
        self.header.clear();
        header.encode_into(&mut self.header);
        self.scratch[NONCE_LEN..PREFIX_LEN].copy_from_slice(&(raw_len as u32).to_le_bytes());
        let mut nonce = [0; NONCE_LEN];
        rand::fill(&mut nonce).map_err(|_| RepoError::Primitive("the random number generator"))?;
        self.scratch[..NONCE_LEN].copy_from_slice(&nonce);
        let key = self.keys.blob_key(header.epoch, id.as_bytes())?;
        let (body, tag_slot) =
            self.scratch[NONCE_LEN..sealed_len].split_at_mut(sealed_len - NONCE_LEN - TAG_LEN);
        let tag = cipher(&key)?
            .seal_in_place_separate_tag(Nonce::assume_unique_for_key(nonce), Aad::from(&self.header), body)
            .map_err(|_| RepoError::Primitive("the cipher"))?;
        tag_slot.copy_from_slice(tag.as_ref());
        Ok(SealedBlob {
            header,
            header_bytes: &self.header,
            sealed: &self.scratch[..sealed_len],
        })
    }

    /// Writes the content to the scratch buffer, compressed if that saves enough. Returns the codec and the encoded
    /// length.
    fn encode(&mut self, raw: &[u8]) -> Result<(Codec, usize), RepoError> {
        if raw.len() >= COMPRESS_MIN {
            self.content(zstd::zstd_safe::compress_bound(raw.len()));
            let len = self
                .compressor
                .compress_to_buffer(raw, &mut self.scratch[PREFIX_LEN..])
                .map_err(|_| RepoError::Primitive("the compressor"))?;
            if saves_enough(len, raw.len()) {
                return Ok((Codec::Zstd, len));
            }
        }
        self.content(raw.len()).copy_from_slice(raw);
        Ok((Codec::Raw, raw.len()))
    }
}

fn check_len(kind: Kind, raw_len: usize) -> Result<(), RepoError> {
    if raw_len > kind.raw_max() {
        return Err(RepoError::TooLarge {
            what: "a chunk",
            limit: kind.raw_max(),
        });
    }
    Ok(())
}

pub(crate) fn compressor(level: i32) -> Result<Compressor<'static>, RepoError> {
    let tuned =
        Compressor::new(level).and_then(|mut compressor| tune(&mut compressor, level).map(|()| compressor));
    tuned.map_err(|_| RepoError::Primitive("the compressor"))
}

/// Decompresses consecutive parts that have `raw_len` bytes in total.
pub fn decompress_parts(parts: &[u8], raw_len: usize) -> Result<Vec<u8>, RepoError> {
    let raw = zstd::bulk::decompress(parts, raw_len).ok();
    raw.filter(|raw| raw.len() == raw_len)
        .ok_or(RepoError::Primitive("the decompressor"))
}

fn saves_enough(compressed_len: usize, raw_len: usize) -> bool {
    compressed_len + raw_len / MIN_SAVING_DIVISOR < raw_len
}

fn tune(compressor: &mut Compressor<'_>, level: i32) -> std::io::Result<()> {
    let tuned = TUNED_PARAMETERS
        .iter()
        .find(|(tuned_level, _)| *tuned_level == level);
    let tuned = tuned.map_or(&[][..], |(_, parameters)| parameters);
    DEFAULT_PARAMETERS
        .iter()
        .chain(tuned)
        .try_for_each(|parameter| compressor.set_parameter(*parameter))
}

/// Decrypts and decompresses blobs into chunks. Use one per thread.
pub struct Opener {
    keys: Arc<VaultKeys>,
    decompressor: Decompressor<'static>,
    plain: Vec<u8>,
    link_section: Vec<u8>,
}

impl Opener {
    /// Creates an opener for the vault that `keys` belong to.
    pub fn new(keys: Arc<VaultKeys>) -> Result<Self, RepoError> {
        let decompressor = Decompressor::new().map_err(|_| RepoError::Primitive("the decompressor"))?;
        Ok(Self {
            keys,
            decompressor,
            plain: Vec::new(),
            link_section: Vec::new(),
        })
    }

    /// Returns the vault's keys.
    pub fn keys(&self) -> &Arc<VaultKeys> {
        &self.keys
    }

    /// Authenticates a complete blob, decodes it within its size limit, and verifies the content against its ID. Writes
    /// the content to `raw` and returns the header.
    ///
    /// # Errors
    /// Any damage or forgery is an error; wrong bytes are never returned.
    pub fn open(
        &mut self,
        expected: ChunkId,
        blob: &[u8],
        raw: &mut Vec<u8>,
    ) -> Result<BlobHeader, RepoError> {
        let header = self.decode(expected, blob, raw)?;
        self.verify(header, raw)
    }

    /// Like [`Self::open`], for a data chunk that the caller will edit. Also returns the hashes of its blocks.
    pub fn open_to_edit(
        &mut self,
        expected: ChunkId,
        blob: &[u8],
        raw: &mut Vec<u8>,
    ) -> Result<(BlobHeader, BlockHashes), RepoError> {
        let (header, mut hashes) = (self.decode(expected, blob, raw)?, BlockHashes::default());
        if header.kind == Kind::Data && hashes.is_content(&self.keys, &expected, raw) {
            return Ok((header, hashes));
        }
        Ok((self.verify(header, raw)?, hashes))
    }

    /// Authenticates and decodes a blob whose header has the `expected` ID. The content is not verified yet.
    fn decode(&mut self, expected: ChunkId, blob: &[u8], raw: &mut Vec<u8>) -> Result<BlobHeader, RepoError> {
        let header = BlobHeader::decode(blob)?;
        if header.id != expected {
            return Err(RepoError::WrongContent(expected));
        }
        let (head, sealed) = blob.split_at(header.encoded_len());
        if sealed.len() != header.sealed_len as usize {
            return Err(crate::error::malformed(
                "a blob",
                "its length does not match its header",
            ));
        }
        let (nonce, body) = sealed
            .split_first_chunk::<NONCE_LEN>()
            .ok_or(RepoError::NotAuthentic(expected))?;
        let (body, tag) = body
            .split_last_chunk::<TAG_LEN>()
            .ok_or(RepoError::NotAuthentic(expected))?;
        let key = self.keys.blob_key(header.epoch, expected.as_bytes())?;
        // The buffer only grows, because zeroing it for each blob would take as long as the decryption.
        if self.plain.len() < body.len() {
            self.plain.resize(body.len(), 0);
        }
        let plain = &mut self.plain[..body.len()];
        cipher(&key)?
            .open_separate_gather(
                Nonce::assume_unique_for_key(*nonce),
                Aad::from(head),
                body,
                tag,
                plain,
            )
            .map_err(|_| RepoError::NotAuthentic(expected))?;
        let (raw_len, coded) = plain
            .split_first_chunk::<RAW_LEN_LEN>()
            .ok_or(RepoError::NotAuthentic(expected))?;
        let raw_len = u32::from_le_bytes(*raw_len) as usize;
        if raw_len > header.kind.raw_max() || BlobHeader::size_class_of(raw_len) != header.size_class {
            return Err(crate::error::malformed(
                "a blob",
                "its uncompressed length does not match its class",
            ));
        }
        raw.clear();
        match header.codec {
            Codec::Raw => raw.extend_from_slice(coded),
            Codec::Zstd => {
                raw.reserve_exact(raw_len);
                // Decompresses into the spare capacity. Output longer than `raw_len` is rejected below.
                self.decompressor
                    .decompress_to_buffer(coded, raw)
                    .map_err(|_| crate::error::malformed("a blob", "its content cannot be decompressed"))?;
            }
        }
        if raw.len() != raw_len {
            return Err(crate::error::malformed(
                "a blob",
                "its content does not have the recorded length",
            ));
        }
        Ok(header)
    }

    /// Verifies decoded content against the ID in its header.
    fn verify(&mut self, header: BlobHeader, raw: &[u8]) -> Result<BlobHeader, RepoError> {
        self.link_section.clear();
        header.links.encode_into(&mut self.link_section);
        if !self
            .keys
            .matches_id(header.kind, &header.id, &self.link_section, raw)
        {
            return Err(RepoError::WrongContent(header.id));
        }
        Ok(header)
    }
}

/// Creates an AES-256-GCM cipher for `key`.
pub(crate) fn cipher(key: &[u8; 32]) -> Result<LessSafeKey, RepoError> {
    let key = UnboundKey::new(&AES_256_GCM, key).map_err(|_| RepoError::Primitive("the cipher"))?;
    Ok(LessSafeKey::new(key))
}

impl std::fmt::Debug for Sealer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Sealer")
    }
}

impl std::fmt::Debug for Opener {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Opener")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_core::VaultId;
    use proptest::prelude::*;

    fn keys() -> Arc<VaultKeys> {
        Arc::new(VaultKeys::from_secrets(VaultId([1; 16]), [2; 32], [3; 32]))
    }

    fn blob_of(raw: &[u8]) -> (ChunkId, Vec<u8>) {
        let keys = keys();
        let id = keys.data_id(raw);
        let mut sealer = Sealer::new(keys, 3).unwrap();
        let sealed = sealer.seal_data(id, raw).unwrap();
        (id, [sealed.header_bytes, sealed.sealed].concat())
    }

    #[test]
    fn changing_the_level_resets_tuned_parameters() {
        let text: Vec<u8> = (0..60_000_u32)
            .flat_map(|n| (n * n % 8_191).to_string().into_bytes())
            .collect();
        let keys = keys();
        let id = keys.data_id(&text);
        let len = |sealer: &mut Sealer| sealer.seal_data(id, &text).unwrap().sealed.len();
        let fresh_len = |level| len(&mut Sealer::new(Arc::clone(&keys), level).unwrap());
        let mut sealer = Sealer::new(Arc::clone(&keys), 3).unwrap();
        for level in [1, 3, 2, 1, 2, 3, 1] {
            sealer.set_level(level).unwrap();
            assert_eq!(len(&mut sealer), fresh_len(level), "level {level}");
        }
        assert_ne!(fresh_len(1), fresh_len(3));
    }

    proptest! {
        #[test]
        fn any_bytes_round_trip(raw in proptest::collection::vec(any::<u8>(), 0..3000), repeat in 1_usize..20) {
            let raw = raw.repeat(repeat);
            let (id, blob) = blob_of(&raw);
            let mut back = Vec::new();
            Opener::new(keys()).unwrap().open(id, &blob, &mut back).unwrap();
            prop_assert_eq!(back, raw);
        }

        #[test]
        fn any_flipped_bit_or_cut_is_an_error(
            raw in proptest::collection::vec(any::<u8>(), 0..300),
            at: proptest::sample::Index,
            bit in 0_u8..8,
        ) {
            let (id, blob) = blob_of(&raw);
            let at = at.index(blob.len());
            let mut flipped = blob.clone();
            flipped[at] ^= 1 << bit;
            let mut opener = Opener::new(keys()).unwrap();
            let mut back = Vec::new();
            prop_assert!(opener.open(id, &flipped, &mut back).is_err());
            prop_assert!(opener.open(id, &blob[..at], &mut back).is_err());
        }
    }

    #[test]
    fn another_chunks_blob_is_refused() {
        let (_, blob) = blob_of(b"one");
        let other = keys().data_id(b"two");
        let mut opened = Vec::new();
        let error = Opener::new(keys())
            .unwrap()
            .open(other, &blob, &mut opened)
            .unwrap_err();
        assert_eq!(error, RepoError::WrongContent(other));
    }

    #[test]
    fn content_sealed_under_a_false_id_is_refused() {
        // A holder of the vault's key stores different content under an existing ID.
        let keys = keys();
        let id = keys.data_id(b"what it should be");
        let mut sealer = Sealer::new(keys.clone(), 3).unwrap();
        let sealed = sealer.seal_data(id, b"what was planted there").unwrap();
        let blob = [sealed.header_bytes, sealed.sealed].concat();
        let mut opened = Vec::new();
        let error = Opener::new(keys)
            .unwrap()
            .open(id, &blob, &mut opened)
            .unwrap_err();
        assert_eq!(error, RepoError::WrongContent(id));
    }

    #[test]
    fn a_foreign_vault_cannot_open() {
        let (id, blob) = blob_of(b"secret");
        let other = Arc::new(VaultKeys::from_secrets(VaultId([1; 16]), [2; 32], [4; 32]));
        let mut opened = Vec::new();
        let error = Opener::new(other)
            .unwrap()
            .open(id, &blob, &mut opened)
            .unwrap_err();
        assert_eq!(error, RepoError::NotAuthentic(id));
    }

    #[test]
    fn a_zstd_bomb_is_bounded_by_its_declared_length() {
        // A zstd frame of 4 MiB of zeros that is declared as 100 bytes must be rejected without being inflated.
        let keys = keys();
        let raw = vec![0; 4 << 20];
        let id = keys.data_id(&raw);
        let frame = zstd::bulk::compress(&raw, 3).unwrap();
        let header = BlobHeader {
            codec: Codec::Zstd,
            kind: Kind::Data,
            epoch: 1,
            id,
            size_class: BlobHeader::size_class_of(100),
            sealed_len: (NONCE_LEN + RAW_LEN_LEN + frame.len() + TAG_LEN) as u32,
            links: Links::default(),
        };
        let mut blob = Vec::new();
        header.encode_into(&mut blob);
        let mut body = 100_u32.to_le_bytes().to_vec();
        body.extend_from_slice(&frame);
        let key = keys.blob_key(1, id.as_bytes()).unwrap();
        cipher(&key)
            .unwrap()
            .seal_in_place_append_tag(Nonce::assume_unique_for_key([0; 12]), Aad::from(&blob), &mut body)
            .unwrap();
        blob.extend_from_slice(&[0; 12]);
        blob.extend_from_slice(&body);
        let mut opened = Vec::new();
        assert!(Opener::new(keys).unwrap().open(id, &blob, &mut opened).is_err());
        assert!(opened.capacity() < 4096);
    }
}
