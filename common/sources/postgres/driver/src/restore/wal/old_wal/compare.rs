//! Compares the content of WAL files.

use super::READ_BUFFER_LEN;
use std::{
    fs::File,
    io::{self, Read as _, Write},
};

/// Whether `short` is a proper prefix of `long`, padded with zeros to the same length.
pub(super) fn is_zero_padded_prefix(short: &File, long: &File) -> io::Result<bool> {
    let (mut short_buffer, mut long_buffer) = (
        Vec::with_capacity(READ_BUFFER_LEN),
        Vec::with_capacity(READ_BUFFER_LEN),
    );
    let mut differs = false;
    loop {
        for (file, buffer) in [(short, &mut short_buffer), (long, &mut long_buffer)] {
            buffer.clear();
            file.take(READ_BUFFER_LEN as u64).read_to_end(buffer)?;
        }
        if short_buffer.is_empty() || short_buffer.len() != long_buffer.len() {
            return Ok(differs && short_buffer.len() == long_buffer.len());
        }
        // After the first difference, the rest of `short` must be zeros.
        let common_len = if differs {
            0
        } else {
            short_buffer
                .iter()
                .zip(&long_buffer)
                .take_while(|(short_buffer, long_buffer)| short_buffer == long_buffer)
                .count()
        };
        differs |= common_len < short_buffer.len();
        if short_buffer[common_len..].iter().any(|byte| *byte != 0) {
            return Ok(false);
        }
    }
}

/// A writer that compares the bytes it receives with a file.
pub(super) struct FileComparer {
    pub(super) file: File,
    /// The number of bytes that remain to be compared.
    pub(super) remaining: u64,
    pub(super) is_same: bool,
}

impl Write for FileComparer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let accepted = &bytes[..bytes.len().min(READ_BUFFER_LEN)];
        let compared = &accepted[..accepted
            .len()
            .min(usize::try_from(self.remaining).unwrap_or(usize::MAX))];
        if self.is_same && !compared.is_empty() {
            let mut expected = Vec::with_capacity(compared.len());
            (&self.file)
                .take(compared.len() as u64)
                .read_to_end(&mut expected)?;
            self.is_same = expected == compared;
            self.remaining -= compared.len() as u64;
        }
        Ok(accepted.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
