//! Writes a file sequentially with direct I/O, for data that is written once and then synced. The page cache would
//! evict more useful data, and copying into it would account for a fifth of the work.

use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl, fstatfs};
use std::{
    fs::File,
    io::{self, Write as _},
};

/// An alignment of addresses, offsets and lengths that every disk accepts.
const ALIGNMENT: usize = 4096;
/// The size of one write. Larger writes are no faster.
const BLOCK_LEN: usize = 1 << 20;
/// The `f_type` of ext2, ext3 and ext4, and of XFS, where direct I/O is known to be as good as buffered I/O.
const DIRECT_IO_FS_TYPES: [u64; 2] = [0xef53, 0x5846_5342];

/// A sequential writer that uses direct I/O. It falls back to buffered I/O if the file system refuses.
pub(super) struct DirectWriter {
    file: File,
    is_direct: bool,
    /// Holds one aligned block. It is longer than a block, because its own address may be unaligned.
    buffer: Vec<u8>,
    buffered_len: usize,
}

impl DirectWriter {
    /// Wraps an empty file.
    pub fn new(file: File) -> Self {
        // The type of `f_type` differs between architectures, but the values of interest fit in 32 bits.
        let fs_type = fstatfs(&file).map(|stat| stat.f_type as u64 & 0xffff_ffff);
        let is_direct = fs_type.is_ok_and(|fs_type| DIRECT_IO_FS_TYPES.contains(&fs_type))
            && set_direct(&file, true).is_ok();
        Self {
            file,
            is_direct,
            buffer: Vec::new(),
            buffered_len: 0,
        }
    }

    /// Appends bytes.
    pub fn write_all(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while self.is_direct && !bytes.is_empty() {
            let len = self.buffered_len;
            let free = &mut self.aligned_block()[len..];
            let count = free.len().min(bytes.len());
            free[..count].copy_from_slice(&bytes[..count]);
            bytes = &bytes[count..];
            self.buffered_len += count;
            if self.buffered_len == BLOCK_LEN {
                self.write_block()?;
            }
        }
        self.file.write_all(bytes)
    }

    /// Writes the remaining bytes and returns the file, without syncing it.
    pub fn finish(mut self) -> io::Result<File> {
        if self.is_direct {
            // The remainder is less than a full block.
            self.switch_to_buffered()?;
        }
        Ok(self.file)
    }

    /// Writes the full block. Switches to buffered I/O if the write is short, refused or interrupted.
    fn write_block(&mut self) -> io::Result<()> {
        let mut file = self.file.try_clone()?;
        match file.write(self.aligned_block()) {
            Ok(BLOCK_LEN) => self.buffered_len = 0,
            // After a short write, the remainder may be unaligned.
            Ok(written) => {
                self.aligned_block().copy_within(written.., 0);
                self.buffered_len -= written;
                self.switch_to_buffered()?;
            }
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => self.switch_to_buffered()?,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => self.switch_to_buffered()?,
            Err(error) => return Err(error),
        }
        Ok(())
    }

    fn switch_to_buffered(&mut self) -> io::Result<()> {
        set_direct(&self.file, false)?;
        self.is_direct = false;
        let len = std::mem::take(&mut self.buffered_len);
        let mut file = self.file.try_clone()?;
        file.write_all(&self.aligned_block()[..len])
    }

    /// The aligned block within the buffer.
    fn aligned_block(&mut self) -> &mut [u8] {
        if self.buffer.is_empty() {
            self.buffer = vec![0; BLOCK_LEN + ALIGNMENT];
        }
        let start = self.buffer.as_ptr().align_offset(ALIGNMENT);
        // `align_offset` is documented as fallible, although it never fails for bytes. The write would then be refused
        // and fall back to buffered I/O.
        let start = if start > ALIGNMENT { 0 } else { start };
        &mut self.buffer[start..start + BLOCK_LEN]
    }
}

fn set_direct(file: &File, on: bool) -> rustix::io::Result<()> {
    let mut flags = fcntl_getfl(file)?;
    flags.set(OFlags::DIRECT, on);
    fcntl_setfl(file, flags)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn written_bytes_are_read_back_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let memory = tempfile::tempdir_in("/dev/shm").unwrap();
        for (dir, parts) in [
            (&dir, vec![0, 1, BLOCK_LEN - 1, 3 * BLOCK_LEN + 5, ALIGNMENT, 77]),
            (&dir, vec![2 * BLOCK_LEN]),
            (&dir, vec![]),
            (&memory, vec![BLOCK_LEN + 1, 9]),
        ] {
            let path = dir.path().join("file");
            let mut file = DirectWriter::new(File::create(&path).unwrap());
            let mut expected = Vec::new();
            for (value, len) in parts.into_iter().enumerate() {
                let part: Vec<u8> = (0..len).map(|at| (at / 7 + value) as u8).collect();
                file.write_all(&part).unwrap();
                expected.extend(part);
            }
            file.finish().unwrap().sync_data().unwrap();
            assert!(std::fs::read(&path).unwrap() == expected);
        }
    }
}
