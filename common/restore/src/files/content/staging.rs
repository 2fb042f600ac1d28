//! Collects the content of a large file in an aligned buffer, for direct writes.

use crate::{
    Result,
    files::content::{big_file::BigFile, direct::ALIGNMENT},
};

/// The size of one direct write. Larger writes are no faster, and each worker has a buffer of this size.
const WRITE_LEN: usize = 1024 * 1024;

/// Collects one worker's consecutive content into large aligned writes.
#[derive(Default)]
pub(crate) struct Staging {
    /// Longer than one write, so that it contains an aligned range wherever it is allocated.
    buffer: Vec<u8>,
    /// The number of bytes collected.
    len: usize,
    /// The file offset of the first collected byte.
    offset: u64,
}

impl Staging {
    /// Writes content at `offset`, either now or together with the content that follows. Regions do not overlap.
    pub fn write(&mut self, file: &BigFile, offset: u64, mut bytes: &[u8]) -> Result<()> {
        if !file.is_direct() {
            self.flush(file)?;
            return file.write(offset, bytes);
        }
        if self.len > 0 && offset != self.offset + self.len as u64 {
            self.flush(file)?;
        }
        if self.len == 0 {
            self.offset = offset;
        }
        while !bytes.is_empty() {
            let len = self.len;
            let free = &mut self.aligned_buffer()[len..];
            let copied = free.len().min(bytes.len());
            free[..copied].copy_from_slice(&bytes[..copied]);
            self.len += copied;
            bytes = &bytes[copied..];
            if self.len == WRITE_LEN {
                self.flush(file)?;
            }
        }
        Ok(())
    }

    /// Writes the collected content.
    pub fn flush(&mut self, file: &BigFile) -> Result<()> {
        let len = std::mem::take(&mut self.len);
        if len == 0 {
            return Ok(());
        }
        let offset = self.offset;
        self.offset += len as u64;
        file.write_staged(offset, &self.aligned_buffer()[..len])
    }

    /// Discards the collected content.
    pub fn clear(&mut self) {
        self.len = 0;
    }

    /// The aligned range of the buffer.
    fn aligned_buffer(&mut self) -> &mut [u8] {
        if self.buffer.is_empty() {
            self.buffer = vec![0; WRITE_LEN + ALIGNMENT];
        }
        let start = self.buffer.as_ptr().align_offset(ALIGNMENT);
        // `align_offset` is documented to be able to fail, although it does not for bytes. Direct writes would then be
        // rejected and fall back to buffered I/O.
        let start = if start > ALIGNMENT { 0 } else { start };
        &mut self.buffer[start..start + WRITE_LEN]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::content::direct::{DIRECT_MIN, FileWriter};
    use rustix::fs::{self, OFlags};
    use std::{os::fd::AsFd as _, os::unix::fs::FileExt as _};

    const SIZE: usize = 16 * 1024 * 1024;

    /// An aligned buffer that is filled with one value.
    fn filled_staging(value: u8) -> Staging {
        let mut staging = Staging::default();
        staging.aligned_buffer().fill(value);
        staging
    }

    #[test]
    fn aligned_and_unaligned_writes_land_at_their_offsets() {
        let file = tempfile::tempfile().unwrap();
        let writer = FileWriter::new(file.as_fd(), true, SIZE as u64);
        rustix::fs::ftruncate(&file, SIZE as u64).unwrap();
        let mut expected = vec![0; SIZE];
        let writes = [
            (0, WRITE_LEN),
            (3 * WRITE_LEN, WRITE_LEN - 1),
            (5 * WRITE_LEN + 7, 70_000),
            (WRITE_LEN, 3 * ALIGNMENT + 9),
            (9 * WRITE_LEN, ALIGNMENT),
            (SIZE - 100, 100),
        ];
        for (n, (offset, len)) in writes.into_iter().enumerate() {
            let value = n as u8 + 1;
            let mut staging = filled_staging(value);
            writer
                .write_aligned(file.as_fd(), offset as u64, &staging.aligned_buffer()[..len])
                .unwrap();
            expected[offset..offset + len].fill(value);
            // A write of complete blocks leaves `O_DIRECT` set, unless the file system is unsuitable or rejected it.
            if offset.is_multiple_of(ALIGNMENT) && len.is_multiple_of(ALIGNMENT) {
                let flags = fs::fcntl_getfl(&file).unwrap();
                assert_eq!(flags.contains(OFlags::DIRECT), writer.is_direct());
            }
            // Switch the descriptor back to buffered I/O. Write to a separate range, so that a wrong or missing direct
            // write remains visible.
            let buffered_offset = 12 * WRITE_LEN + n;
            writer
                .write(file.as_fd(), buffered_offset as u64, &[value])
                .unwrap();
            expected[buffered_offset] = value;
        }
        let mut found = vec![0; SIZE];
        file.read_exact_at(&mut found, 0).unwrap();
        assert!(found == expected);
    }

    #[test]
    fn small_and_sparse_files_use_the_page_cache() {
        let file = tempfile::tempfile().unwrap();
        assert!(!FileWriter::new(file.as_fd(), true, DIRECT_MIN - 1).is_direct());
        assert!(!FileWriter::new(file.as_fd(), false, DIRECT_MIN).is_direct());
    }

    #[test]
    fn the_staging_buffer_is_aligned() {
        let mut staging = Staging::default();
        assert_eq!(staging.aligned_buffer().as_ptr().align_offset(ALIGNMENT), 0);
        assert_eq!(staging.aligned_buffer().len(), WRITE_LEN);
    }
}
