//! Free and required space on one file system of the target.
//!
//! The requirement is a lower bound. A restore that runs out of space loses nothing, and one that would fit is never
//! refused.

use holdfast_core::format_size;
use serde::Serialize;
use std::fmt;

/// Space reserved next to a temporary copy, for the other files that are being written at the same time.
const MARGIN: u64 = 4 * 1024 * 1024;

/// With less spare space than this, the copies that several workers make concurrently may not fit.
const LOW_SPACE_THRESHOLD: u64 = 256 * 1024 * 1024;

/// The space on one file system, in bytes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct DiskSpace {
    /// A directory on the file system.
    pub at: String,
    /// The free space. It is omitted from the output of a plan that fits, because it changes constantly.
    #[serde(skip)]
    pub free: u64,
    /// The part of the free space that is left to other programs.
    #[serde(skip)]
    pub reserve: u64,
    /// The size of the files that are written.
    pub written: u64,
    /// The size of the files that they replace.
    pub freed: u64,
    /// Whether the file system stores data uncompressed, so that these numbers are reliable.
    #[serde(skip)]
    pub is_exact: bool,
}

impl DiskSpace {
    fn growth(&self) -> u64 {
        self.written.saturating_sub(self.freed)
    }

    /// Whether the result fits.
    pub fn is_enough(&self) -> bool {
        self.growth() <= self.free.saturating_sub(self.reserve)
    }

    /// Whether space is so low that files should be replaced one at a time.
    pub(crate) fn is_tight(&self) -> bool {
        self.freed > 0 && !self.fits_with_copy(LOW_SPACE_THRESHOLD)
    }

    /// Whether the result also fits while an old file and its replacement both exist. `bytes` is the size of the
    /// smaller one.
    pub(crate) fn fits_with_copy(&self, bytes: u64) -> bool {
        self.growth().saturating_add(bytes).saturating_add(MARGIN) <= self.free
    }
}

impl fmt::Display for DiskSpace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (needed, free) = (format_size(self.growth()), format_size(self.free));
        write!(
            f,
            "the file system of {} needs {needed} and has {free} free, of which {} are reserved for other programs",
            self.at,
            format_size(self.reserve)
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaced_files_free_space_for_the_result_but_not_for_a_copy() {
        for (free, written, freed, is_enough, copy_fits) in [
            (500, 100, 100, true, true),
            (50, 100, 100, true, false),
            (150, 200, 100, true, false),
            (99, 200, 100, false, false),
            (0, 100, 900, true, false),
        ] {
            let space = DiskSpace {
                free: free << 20,
                written: written << 20,
                freed: freed << 20,
                ..DiskSpace::default()
            };
            assert_eq!(
                (space.is_enough(), space.fits_with_copy(100 << 20)),
                (is_enough, copy_fits),
                "{space:?}"
            );
        }
    }
}
