//! Measures how much of a backup's data looks encrypted or is zeroed. Controllers compare that with earlier backups.
//!
//! A file is judged by its first bytes, because photos and archives are incompressible too, and only their headers
//! distinguish them from ciphertext. Databases and streams have no such headers, so samples of them are compressed.
//! Data is *dense* if it hardly shrinks when compressed.

use crate::selection::Rules;
use holdfast_policy::{DENSITY_PERCENT, Measures, Tally, Zeroed};
use std::sync::atomic::{AtomicU64, Ordering};

/// The number of bytes at the start of a file that are examined.
const HEAD_LEN: usize = 1024;
/// Fewer bytes than this cannot be distinguished from random ones.
const HEAD_MIN: usize = 64;
/// The last `SAMPLE_LEN` bytes of every `SAMPLE_STRIDE` bytes are compressed, which limits the cost to 3% of the data.
const SAMPLE_LEN: usize = 8 << 10;
const SAMPLE_STRIDE: usize = 256 << 10;
/// The shorter stride at the start of an input, so that a small one also has enough samples.
const FIRST_STRIDE: usize = 32 << 10;

/// The signatures of compressed formats.
#[rustfmt::skip]
const SIGNATURES: &[&[u8]] = &[
    // Archives and compressors
    b"\x1f\x8b\x08", b"\x28\xb5\x2f\xfd", b"\xfd7zXZ", b"BZh", b"\x04\x22\x4d\x18", b"LZIP", b"\x89LZO", b"\x5d\0\0",
    b"PK\x03\x04", b"7z\xbc\xaf", b"Rar!", b"MSCF", b"!<arch>", b"\xed\xab\xee\xdb", b"hsqs", b"\xff\x06\0\0sNaPpY",
    // Images, sound, video and fonts
    b"\xff\xd8\xff", b"\x89PNG", b"GIF8", b"RIFF", b"II*\0", b"MM\0*", b"\xff\x0a", b"OggS", b"fLaC", b"ID3",
    b"\xff\xfb", b"\xff\xf3", b"\xff\xf1", b"\x1a\x45\xdf\xa3", b"FLV\x01", b"\0\0\x01\xba", b"wOFF", b"wOF2",
    // Documents and data
    b"%PDF", b"PAR1", b"ORC", b"Obj\x01", b"PGDMP", b"REDIS", b"VALKEY",
    // Git: loose objects, packs and their indexes
    b"\x78\x01", b"\x78\x5e", b"\x78\x9c", b"\x78\xda", b"PACK", b"\xfftOc", b"RIDX", b"BITM", b"DIRC",
];

/// How an input is examined.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Method {
    /// Not examined, because it is not user data.
    Skip,
    /// Examined by its first bytes.
    Head,
    /// Examined by compressing samples.
    Samples,
}

impl Method {
    pub fn of_file(rules: &Rules, name: &[u8]) -> Self {
        match rules {
            Rules::Database(rules) if rules.has_user_data(name) => Self::Samples,
            Rules::Database(_) => Self::Skip,
            Rules::Ignore(_) | Rules::Only(_) | Rules::Git(_) => Self::Head,
        }
    }
}

/// Examines one file or stream for data that looks encrypted.
pub(crate) struct Probe {
    method: Method,
    /// The first bytes look random and have no known signature.
    is_random: bool,
    /// The input has the signature of a compressed format, so it is not sampled.
    is_compressed: bool,
    /// The input has a byte other than zero.
    has_data: bool,
    /// For each threshold in `DENSITY_PERCENT`, the number of bytes whose sample retained at least that share of its
    /// size when compressed.
    dense: [u64; 4],
    /// The number of bytes that were taken from the previous snapshot instead of being read.
    kept: u64,
}

impl Probe {
    pub fn new(method: Method) -> Self {
        Self {
            method,
            is_random: false,
            is_compressed: false,
            has_data: false,
            dense: [0; 4],
            kept: 0,
        }
    }

    /// Counts bytes that are taken from the previous snapshot instead of being read.
    pub fn skip(&mut self, len: u64) {
        self.kept += len;
    }

    /// Whether any bytes were not read.
    pub fn has_skipped(&self) -> bool {
        self.kept > 0
    }

    /// Examines the bytes at an offset of the input.
    pub fn feed(&mut self, offset: u64, bytes: &[u8]) {
        // The bytes of a block are combined without a branch, which is fast for long runs of zeros.
        let is_data = |block: &[u8]| block.iter().fold(0, |all, byte| all | byte) != 0;
        self.has_data = self.has_data || bytes.chunks(HEAD_MIN).any(is_data);
        match self.method {
            Method::Head if offset == 0 => self.is_random = is_random(bytes) && !has_signature(bytes),
            Method::Samples => {
                // Database dumps and RDB files have a signature too, but are still sampled, because the values in them
                // can be encrypted.
                self.is_compressed |= offset == 0 && has_signature(bytes) && !is_database(bytes);
                if !self.is_compressed {
                    self.sample(if offset == 0 { FIRST_STRIDE } else { SAMPLE_STRIDE }, bytes);
                }
            }
            Method::Head | Method::Skip => {}
        }
    }

    fn sample(&mut self, stride: usize, bytes: &[u8]) {
        for part in bytes.chunks(stride) {
            // Sample the end of each part, because its start is often a header.
            let sample = &part[part.len().saturating_sub(SAMPLE_LEN)..];
            let compressed = zstd::bulk::compress(sample, 1).map_or(0, |compressed| compressed.len());
            let percent = (compressed * 100 / sample.len()) as u64;
            for (dense, threshold) in self.dense.iter_mut().zip(DENSITY_PERCENT) {
                *dense += if percent >= threshold {
                    part.len() as u64
                } else {
                    0
                };
            }
        }
    }
}

/// The totals of a run.
#[derive(Default)]
pub(crate) struct Density {
    bytes: Counters,
    files: Counters,
}

#[derive(Default)]
struct Counters {
    total: AtomicU64,
    /// The part of `total` that was reused from the previous snapshot.
    kept: AtomicU64,
    /// The part of `total` that reached each threshold in `DENSITY_PERCENT`.
    dense: [AtomicU64; 4],
    /// The part of `total` that was read and consists only of zeros.
    zeroed: AtomicU64,
}

impl Density {
    /// Adds an input to the totals. `is_reused` means that it comes from the previous snapshot instead of being read.
    pub fn count(&self, method: Method, size: u64, is_reused: bool) {
        if method != Method::Skip {
            self.bytes.count(size, is_reused);
        }
        if method == Method::Head {
            self.files.count(1, is_reused);
        }
    }

    /// Adds the result for an input that was read to its end.
    pub fn add(&self, probe: &Probe, size: u64) {
        if probe.method != Method::Skip {
            self.bytes.kept.fetch_add(probe.kept, Ordering::Relaxed);
        }
        if !probe.has_data && !probe.has_skipped() && size > 0 && probe.method != Method::Skip {
            self.bytes.zeroed.fetch_add(size, Ordering::Relaxed);
            let files = u64::from(probe.method == Method::Head);
            self.files.zeroed.fetch_add(files, Ordering::Relaxed);
        } else if probe.is_random {
            self.bytes.add_dense([size; 4]);
            self.files.add_dense([1; 4]);
        } else if probe.method == Method::Samples {
            self.bytes.add_dense(probe.dense);
        }
    }

    /// Examines and adds an input that is in memory.
    pub fn examine(&self, method: Method, bytes: &[u8]) {
        let mut probe = Probe::new(method);
        probe.feed(0, bytes);
        self.add(&probe, bytes.len() as u64);
    }

    pub fn into_measures(self) -> Measures {
        Measures {
            zeroed: Zeroed {
                files: self.files.zeroed.load(Ordering::Relaxed),
                bytes: self.bytes.zeroed.load(Ordering::Relaxed),
            },
            bytes: self.bytes.into_tally(),
            files: self.files.into_tally(),
            ..Measures::default()
        }
    }
}

impl Counters {
    fn count(&self, amount: u64, is_reused: bool) {
        self.total.fetch_add(amount, Ordering::Relaxed);
        if is_reused {
            self.kept.fetch_add(amount, Ordering::Relaxed);
        }
    }

    fn add_dense(&self, amounts: [u64; 4]) {
        for (counter, amount) in self.dense.iter().zip(amounts) {
            counter.fetch_add(amount, Ordering::Relaxed);
        }
    }

    fn into_tally(self) -> Tally {
        Tally {
            total: self.total.into_inner(),
            kept: self.kept.into_inner(),
            dense: self.dense.map(AtomicU64::into_inner),
        }
    }
}

fn has_signature(bytes: &[u8]) -> bool {
    // MP4, HEIC and related formats have their signature at offset 4.
    bytes.get(4..8) == Some(b"ftyp") || SIGNATURES.iter().any(|signature| bytes.starts_with(signature))
}

fn is_database(bytes: &[u8]) -> bool {
    bytes.starts_with(b"PGDMP") || bytes.starts_with(b"REDIS") || bytes.starts_with(b"VALKEY")
}

/// Whether the first bytes look random, judged by the share of equal byte pairs. Two random bytes are equal once in 256
/// times, and two bytes of text about once in 15.
fn is_random(bytes: &[u8]) -> bool {
    let head = &bytes[..bytes.len().min(HEAD_LEN)];
    let (mut counts, mut equal_pairs) = ([0_u16; 256], 0);
    for byte in head {
        let count = &mut counts[usize::from(*byte)];
        equal_pairs += usize::from(*count);
        *count += 1;
    }
    // At most one pair in 128 may be equal, which is twice the share in random data.
    head.len() >= HEAD_MIN && equal_pairs * 128 <= head.len() * (head.len() - 1) / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    fn random(len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        blake3::Hasher::new().finalize_xof().fill(&mut bytes);
        bytes
    }

    /// Returns how many of the four density thresholds more than half of the input reaches.
    fn thresholds_reached(method: Method, bytes: &[u8]) -> usize {
        let density = Density::default();
        density.examine(method, bytes);
        let dense = density.into_measures().bytes.dense;
        dense
            .iter()
            .filter(|dense| **dense * 2 > bytes.len() as u64)
            .count()
    }

    #[test]
    fn ciphertext_is_dense_and_known_formats_are_not() {
        let text = b"GET /index.html 200\n".repeat(5000);
        let prefixed = |prefix: &[u8]| [prefix, &random(100_000)].concat();
        for method in [Method::Head, Method::Samples] {
            assert_eq!(thresholds_reached(method, b""), 0);
            assert_eq!(thresholds_reached(method, &text), 0);
            assert_eq!(thresholds_reached(method, &random(300)), 4);
            assert_eq!(thresholds_reached(method, &prefixed(b"Salted__")), 4);
            for signature in [&b"\xff\xd8\xff\xe0"[..], b"\x1f\x8b\x08", b"\0\0\0\x18ftypheic"] {
                assert_eq!(thresholds_reached(method, &prefixed(signature)), 0);
            }
        }
        assert_eq!(thresholds_reached(Method::Samples, &prefixed(b"REDIS0010")), 4);
        assert_eq!(
            thresholds_reached(Method::Samples, hex::encode(random(100_000)).as_bytes()),
            2
        );
        assert_eq!(thresholds_reached(Method::Skip, &random(100_000)), 0);
    }
}
