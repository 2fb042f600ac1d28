//! Verifies the received files against the server's backup manifest, which lists the size and CRC-32C of each.
//!
//! Both sides are reduced to a digest that does not depend on the order, so memory use does not grow with the number of
//! files. Source: the PostgreSQL manual, "Backup Manifest Format".

use super::invalid_response;
use aws_lc_rs::digest::{Context, SHA256};
use holdfast_core::Result;
use serde::{
    Deserialize, Deserializer,
    de::{Error as _, SeqAccess, Visitor},
};
use std::{
    fmt,
    io::{self, BufRead as _, BufReader, Read},
};

/// Maximum length of a line. The server writes one line for each file.
const LINE_MAX: u64 = 16 << 10;
/// The manifest may take this many bytes for each received file, and `BASE_LEN_MAX` in addition.
const LEN_PER_FILE_MAX: u64 = 1 << 10;
const BASE_LEN_MAX: u64 = 1 << 20;

/// The digest of a set of files.
#[derive(Debug, Default)]
pub(super) struct Listing {
    /// The number of files, including those in `pg_wal`.
    total: u64,
    /// The number of files in the digest.
    count: u64,
    digest: u128,
}

impl Listing {
    /// Adds a file by its path in the data directory. `pg_wal` is not compared, because the manifest does not list its
    /// segments. WAL records have checksums of their own.
    pub fn add(&mut self, path: &[u8], size: u64, checksum: u32) {
        self.total += 1;
        if path.starts_with(b"pg_wal/") {
            return;
        }
        let mut hasher = blake3::Hasher::new();
        hasher
            .update(&size.to_le_bytes())
            .update(&checksum.to_le_bytes())
            .update(path);
        let mut hash = [0; 16];
        hasher.finalize_xof().fill(&mut hash);
        self.count += 1;
        self.digest = self.digest.wrapping_add(u128::from_le_bytes(hash));
    }
}

/// Reads the manifest to its end, and checks its own checksum and that it lists exactly the `received` files.
pub(super) fn verify(input: impl Read, received: &Listing) -> Result<()> {
    let len_max = BASE_LEN_MAX.saturating_add(received.total.saturating_mul(LEN_PER_FILE_MAX));
    let mut lines = HashedLines {
        input: BufReader::new(input.take(len_max)),
        line: io::Cursor::default(),
        hash: Context::new(&SHA256),
    };
    let manifest: BackupManifest = serde_json::from_reader(BufReader::new(&mut lines))
        .map_err(|error| invalid_response(format!("the backup manifest cannot be read: {error}")))?;
    if !manifest
        .checksum
        .eq_ignore_ascii_case(&hex::encode(lines.hash.finish()))
    {
        return Err(invalid_response("the backup manifest has a wrong checksum"));
    }
    let listed = manifest.files;
    if (listed.count, listed.digest) != (received.count, received.digest) {
        return Err(invalid_response(format!(
            "the {} received files differ from the {} in the backup manifest, so data changed in transit",
            received.count, listed.count
        )));
    }
    Ok(())
}

#[derive(Deserialize)]
struct BackupManifest {
    #[serde(rename = "Files", deserialize_with = "read_files")]
    files: Listing,
    /// The SHA-256 of all lines but the last.
    #[serde(rename = "Manifest-Checksum")]
    checksum: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ListedFile {
    path: Option<String>,
    /// In hexadecimal; replaces a path that is not UTF-8.
    #[serde(rename = "Encoded-Path")]
    encoded_path: Option<String>,
    size: u64,
    /// In hexadecimal, in the server's byte order. Only little-endian servers are supported.
    checksum: String,
}

fn read_files<'de, D: Deserializer<'de>>(deserializer: D) -> std::result::Result<Listing, D::Error> {
    deserializer.deserialize_seq(Listing::default())
}

impl<'de> Visitor<'de> for Listing {
    type Value = Self;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a list of files")
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut files: A) -> std::result::Result<Self, A::Error> {
        while let Some(file) = files.next_element::<ListedFile>()? {
            let path = match file.path {
                Some(path) => path.into_bytes(),
                None => hex::decode(file.encoded_path.unwrap_or_default()).map_err(A::Error::custom)?,
            };
            let mut checksum = [0; 4];
            hex::decode_to_slice(&file.checksum, &mut checksum).map_err(A::Error::custom)?;
            self.add(&path, file.size, u32::from_le_bytes(checksum));
        }
        Ok(self)
    }
}

/// Passes its input on, and hashes every line that is followed by another.
struct HashedLines<R> {
    input: BufReader<R>,
    line: io::Cursor<Vec<u8>>,
    hash: Context,
}

impl<R: Read> Read for HashedLines<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.line.fill_buf()?.is_empty() {
            let mut next = Vec::new();
            match (&mut self.input).take(LINE_MAX).read_until(b'\n', &mut next)? {
                0 => return Ok(0),
                len if len as u64 == LINE_MAX => return Err(io::Error::other("a line is too long")),
                _ => self.hash.update(self.line.get_ref()),
            }
            self.line = io::Cursor::new(next);
        }
        self.line.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const FILES: &str = r#"{ "PostgreSQL-Backup-Manifest-Version": 2,
"Files": [
{ "Path": "base/5/1", "Size": 3, "Checksum-Algorithm": "CRC32C", "Checksum": "01000000" },
{ "Encoded-Path": "ff", "Size": 0, "Checksum-Algorithm": "CRC32C", "Checksum": "00000000" },
{ "Path": "pg_wal/00000002.history", "Size": 9, "Checksum-Algorithm": "CRC32C", "Checksum": "07000000" }
],
"#;

    fn manifest() -> Vec<u8> {
        let checksum = hex::encode(aws_lc_rs::digest::digest(&SHA256, FILES.as_bytes()));
        format!("{FILES}\"Manifest-Checksum\": \"{checksum}\"}}\n").into_bytes()
    }

    fn listing(files: &[(&[u8], u64, u32)]) -> Listing {
        let mut listing = Listing::default();
        files
            .iter()
            .for_each(|(path, size, checksum)| listing.add(path, *size, *checksum));
        listing
    }

    const SENT: [(&[u8], u64, u32); 2] = [(b"\xff", 0, 0), (b"base/5/1", 3, 1)];

    #[test]
    fn only_the_listed_files_are_accepted() {
        let check = |files: &[(&[u8], u64, u32)]| verify(&manifest()[..], &listing(files));
        check(&SENT).unwrap();
        for other in [(&b"base/5/2"[..], 3, 1), (b"base/5/1", 4, 1), (b"base/5/1", 3, 2)] {
            assert!(check(&[SENT[0], other]).is_err());
        }
        assert!(check(&SENT[..1]).is_err());
        assert!(check(&[SENT[0], SENT[1], SENT[1]]).is_err());
    }

    #[test]
    fn endless_manifests_are_refused() {
        let start = &br#"{"Other": "#[..];
        for filler in *b"[\n" {
            assert!(verify(start.chain(io::repeat(filler)), &Listing::default()).is_err());
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn changed_or_truncated_manifests_are_refused(at in 0..FILES.len(), change in 1..=u8::MAX) {
            let mut bytes = manifest();
            prop_assert!(verify(&bytes[..at], &listing(&SENT)).is_err());
            bytes[at] ^= change;
            prop_assert!(verify(&bytes[..], &listing(&SENT)).is_err());
        }
    }
}
