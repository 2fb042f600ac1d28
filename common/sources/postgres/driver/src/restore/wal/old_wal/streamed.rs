//! Compares the replaced cluster's segments with streamed ones, so that a shorter local copy never hides acknowledged WAL.

use super::{OldWal, READ_BUFFER_LEN, read_error};
use crate::restore::{WalJournal as _, wal::available_wal::AvailableWal};
use holdfast_postgres::{Segment, WalFile, WalSurvey};
use holdfast_restore::{BlobOpener, Result, read::journal::Journal};
use std::{
    collections::BTreeSet,
    fs::File,
    io::{self, Write},
    os::unix::fs::FileExt as _,
};

impl OldWal {
    /// Forgets each local segment that does not start with all the bytes that were streamed for it, so that the
    /// streamed copy is used instead. Returns those segments of the replaced cluster that have a commit after the first
    /// differing byte. Such commits conflict with the stream.
    pub(super) fn drop_outdated(
        &mut self,
        opener: &mut BlobOpener,
        journal: &Journal,
        available: &AvailableWal,
    ) -> Result<BTreeSet<Segment>> {
        let mut overwritten = BTreeSet::new();
        for (index, dir) in self.dirs.iter_mut().enumerate() {
            let local = dir
                .segments
                .keys()
                .copied()
                .filter(|segment| !available.has(*segment));
            let streamed: Vec<_> = local
                .filter_map(|segment| journal.streamed_file(&WalFile::Partial(segment).to_string()))
                .map(|file| file.streamed)
                .collect();
            for streamed in streamed {
                let (segment, len) = (streamed.segment, streamed.filled());
                let mut prefix = CommonPrefix {
                    file: dir.open(segment)?,
                    len: 0,
                    remaining: len,
                };
                journal.write(opener, &WalFile::Partial(segment).to_string(), &mut prefix)?;
                if prefix.len == len {
                    continue;
                }
                dir.segments.remove(&segment);
                let mut survey = WalSurvey::default();
                survey.begin(segment);
                io::copy(&mut prefix.file, &mut survey).map_err(read_error(&segment.to_string()))?;
                // Directory 0 is the replaced cluster's.
                if index == 0 && survey.last_chained_commit() >= segment.start().checked_add(prefix.len) {
                    overwritten.insert(segment);
                }
            }
        }
        Ok(overwritten)
    }
}

/// A writer that measures the common prefix of the bytes it receives and a file.
struct CommonPrefix {
    file: File,
    len: u64,
    /// Bytes that remain to be compared; 0 after a difference.
    remaining: u64,
}

impl Write for CommonPrefix {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.remaining == 0 {
            return Ok(bytes.len());
        }
        let count = bytes
            .len()
            .min(READ_BUFFER_LEN)
            .min(usize::try_from(self.remaining).unwrap_or(usize::MAX));
        let mut local = vec![0; count];
        self.file.read_exact_at(&mut local, self.len)?;
        let equal = local
            .iter()
            .zip(bytes)
            .take_while(|(one, other)| one == other)
            .count();
        self.len += equal as u64;
        self.remaining = if equal == count {
            self.remaining - count as u64
        } else {
            0
        };
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
