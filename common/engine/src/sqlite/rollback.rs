//! Copies a busy database with a rollback journal, without a lock. A reader's lock would make the commits of an
//! application without a busy timeout fail.
//!
//! The copy is compared with the database in a cycle, and corrected where it differs. It is complete once a whole cycle
//! has passed without a write.

use crate::settled_stat::is_changed;
use holdfast_restore::sqlite::{has_pending, is_in_wal_mode, is_locked_against};
use rustix::{
    fs::{Stat, fstat},
    process::{Flock, FlockType, fcntl_getlk},
};
use std::{
    fs::File,
    io,
    os::{fd::BorrowedFd, unix::fs::FileExt as _},
    time::{Duration, Instant},
};

/// The unit of comparison. Two of them fit in a processor's cache.
const PIECE_LEN: u64 = 128 << 10;
/// How much is compared between two checks for a write.
const STEP_LEN: u64 = 8 * PIECE_LEN;
/// The offset of the header field that every commit increments.
const CHANGE_COUNTER_OFFSET: u64 = 24;
/// The start and the length of the bytes that a connection locks exclusively while it writes to the database.
const SHARED_LOCK_RANGE: (u64, u64) = (0x4000_0002, 510);
/// The pause while a commit is being written.
const COMMIT_POLL: Duration = Duration::from_micros(200);

/// Identifies a committed state.
struct Version {
    stat: Stat,
    counter: [u8; 4],
}

pub(super) struct Database<'d> {
    pub dir: BorrowedFd<'d>,
    pub name: &'d [u8],
    pub file: &'d File,
}

impl Database<'_> {
    /// Makes `copy` equal to a committed state. Returns false at the first write after `patience`.
    pub fn converge(&self, copy: &File, patience: Duration) -> io::Result<bool> {
        let started = Instant::now();
        let mut buffers = [vec![0; PIECE_LEN as usize], vec![0; PIECE_LEN as usize]];
        let mut offset = 0;
        while started.elapsed() < patience && !is_in_wal_mode(self.file) {
            let Some(version) = self.committed()? else {
                std::thread::park_timeout(COMMIT_POLL);
                continue;
            };
            let len = version.stat.st_size.cast_unsigned();
            copy.set_len(len)?;
            let mut compared = 0;
            let mut is_current = true;
            while is_current && compared < len {
                if offset >= len {
                    offset = 0;
                }
                let end = len.min(offset + STEP_LEN);
                is_current = self.correct(copy, offset..end, &mut buffers)? && self.is_still(&version)?;
                compared += end - offset;
                offset += STEP_LEN;
            }
            if is_current {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns false if the database has become shorter.
    fn correct(
        &self,
        copy: &File,
        range: std::ops::Range<u64>,
        [wanted, found]: &mut [Vec<u8>; 2],
    ) -> io::Result<bool> {
        for offset in range.clone().step_by(PIECE_LEN as usize) {
            let len = PIECE_LEN.min(range.end - offset) as usize;
            match self.file.read_exact_at(&mut wanted[..len], offset) {
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(false),
                read => read?,
            }
            copy.read_exact_at(&mut found[..len], offset)?;
            if wanted[..len] != found[..len] {
                copy.write_all_at(&wanted[..len], offset)?;
            }
        }
        Ok(true)
    }

    fn is_still(&self, version: &Version) -> io::Result<bool> {
        let now = self.committed()?;
        Ok(now.is_some_and(|now| now.counter == version.counter && !is_changed(&version.stat, &now.stat)))
    }

    /// Returns `None` if the file may contain part of a transaction.
    fn committed(&self) -> io::Result<Option<Version>> {
        let before = self.version()?;
        let (start, length) = SHARED_LOCK_RANGE;
        let reading = Flock {
            start,
            length,
            ..Flock::from(FlockType::ReadLock)
        };
        if fcntl_getlk(self.file, &reading)?.is_some() {
            return Ok(None);
        }
        // A writer that has only reserved the database has not changed it yet. Any other journal is that of a crash, or
        // of a writer that ignores locks.
        if has_pending(self.dir, self.name) && !is_locked_against(self.file, FlockType::ReadLock) {
            return Ok(None);
        }
        let after = self.version()?;
        Ok((after.counter == before.counter && !is_changed(&before.stat, &after.stat)).then_some(after))
    }

    fn version(&self) -> io::Result<Version> {
        let mut counter = [0; 4];
        self.file.read_exact_at(&mut counter, CHANGE_COUNTER_OFFSET)?;
        Ok(Version {
            stat: fstat(self.file)?,
            counter,
        })
    }
}
