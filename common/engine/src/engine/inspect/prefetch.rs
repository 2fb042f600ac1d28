//! Makes the kernel read several small files concurrently. A worker that read them one by one would wait for the disk
//! once per file.
//!
//! This opens each file a second time, so it is done only when a file turns out not to be cached. Errors are ignored,
//! because the actual read reports them.

use rustix::{
    fs::{Advice, fadvise},
    io::{Errno, ReadWriteFlags, Result, preadv2},
};
use std::{io::IoSliceMut, num::NonZeroU64, os::fd::OwnedFd};

/// Maximum number of files that one worker requests at once. Other programs' reads may have to queue behind them.
const FILES_MAX: usize = 16;
/// The size of the largest small file. A file may have grown since it was listed.
const LEN_MAX: Option<NonZeroU64> = NonZeroU64::new(holdfast_core::limits::CHUNK_MIN as u64);

/// The prefetch of one batch of files.
pub(crate) struct Prefetch {
    is_enabled: bool,
    /// The number of following files that have been requested.
    ahead: usize,
}

impl Prefetch {
    pub fn new(is_enabled: bool) -> Self {
        Self { is_enabled, ahead: 0 }
    }

    /// Starts to read the `following` files if `current` is neither cached nor requested.
    pub fn check(&mut self, current: &OwnedFd, following: impl ExactSizeIterator<Item = Result<OwnedFd>>) {
        if self.ahead > 0 {
            self.ahead -= 1;
        } else if self.is_enabled && following.len() > 0 {
            match preadv2(
                current,
                &mut [IoSliceMut::new(&mut [0])],
                0,
                ReadWriteFlags::NOWAIT,
            ) {
                Ok(_) => {}
                Err(Errno::AGAIN) => {
                    for file in following.take(FILES_MAX).flatten() {
                        let _ = fadvise(file, 0, LEN_MAX, Advice::WillNeed);
                        self.ahead += 1;
                    }
                }
                // The file system cannot tell, as with NFS.
                Err(_) => self.is_enabled = false,
            }
        }
    }
}
