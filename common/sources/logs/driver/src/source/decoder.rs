//! Reads ranges of a compressed log file in ascending order.

use holdfast_logs::{Encoding, Stamp};
use std::{
    fs::File,
    io::{self, Read},
};
use tokio_util::sync::CancellationToken;

/// A zstd window of 16 MiB covers compression levels up to 19.
const ZSTD_WINDOW_LOG_MAX: u32 = 24;

/// A decompressor that can only read forwards.
pub(super) struct Decoder {
    /// Identifies the version of the file that is being decoded.
    pub stamp: Stamp,
    /// The offset of `buffer` in the decompressed content. Reading earlier data needs a new decoder.
    pub start: u64,
    buffer: Vec<u8>,
    reader: Box<dyn Read + Send>,
}

impl Decoder {
    pub fn new(file: File, encoding: Encoding, stamp: Stamp, stop: CancellationToken) -> io::Result<Self> {
        let input = Input { file, stop };
        let reader: Box<dyn Read + Send> = match encoding {
            Encoding::Gzip => Box::new(flate2::read::MultiGzDecoder::new(input)),
            Encoding::Zstd => {
                let mut reader = zstd::stream::read::Decoder::new(input)?;
                reader.window_log_max(ZSTD_WINDOW_LOG_MAX)?;
                Box::new(reader)
            }
            Encoding::Plain | Encoding::Unsupported => return Err(io::ErrorKind::InvalidData.into()),
        };
        Ok(Self {
            stamp,
            start: 0,
            buffer: Vec::new(),
            reader,
        })
    }

    /// Reads up to `len` bytes at an offset that is not before `start`.
    pub fn read_at(&mut self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        let distance = offset.saturating_sub(self.start);
        let buffered = distance.min(self.buffer.len() as u64);
        self.buffer.drain(..buffered as usize);
        io::copy(
            &mut self.reader.by_ref().take(distance - buffered),
            &mut io::sink(),
        )?;
        self.start = offset;
        let missing = len.saturating_sub(self.buffer.len()) as u64;
        self.reader.by_ref().take(missing).read_to_end(&mut self.buffer)?;
        Ok(self.buffer[..len.min(self.buffer.len())].to_vec())
    }

    /// Returns the decompressed length of the file. The decoder must not have been read from.
    pub fn content_len(mut self) -> io::Result<u64> {
        io::copy(&mut self.reader, &mut io::sink())
    }
}

/// A file reader that fails once the follower stops, which aborts the decoding of a large file.
struct Input {
    file: File,
    stop: CancellationToken,
}

impl Read for Input {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.stop.is_cancelled() {
            return Err(rustix::io::Errno::CANCELED.into());
        }
        self.file.read(buffer)
    }
}
