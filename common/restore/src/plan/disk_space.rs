//! Room on one file system of the target. What is needed is estimated from below: a restore that runs out of room loses nothing, and one
//! that would have fitted is never refused.

use holdfast_core::format_size;
use serde::Serialize;
use std::fmt;

/// Kept free beside a copy, for the other files that are being written at that time.
const MARGIN: u64 = 4 * 1024 * 1024;

/// With less to spare than this, the copies that several workers make at once may not fit.
const TIGHT: u64 = 256 * 1024 * 1024;

/// Bytes on one file system.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Room {
    /// A directory on it.
    pub at: String,
    /// Free now. Not in what is printed of a plan that fits: it changes from one moment to the next.
    #[serde(skip)]
    pub free: u64,
    /// Of what is made.
    pub written: u64,
    /// Of what that replaces.
    pub freed: u64,
    /// The file system stores what it is given, without compression.
    #[serde(skip)]
    pub is_exact: bool,
}

impl Room {
    fn growth(&self) -> u64 {
        self.written.saturating_sub(self.freed)
    }

    /// Whether the result fits.
    #[must_use]
    pub fn is_enough(&self) -> bool {
        self.growth() <= self.free
    }

    /// Whether files should be replaced one after the other.
    pub(crate) fn is_tight(&self) -> bool {
        self.freed > 0 && !self.holds_both(TIGHT)
    }

    /// Whether it also fits while an old file and its replacement are both there, the smaller of which takes so many bytes.
    pub(crate) fn holds_both(&self, bytes: u64) -> bool {
        self.growth().saturating_add(bytes).saturating_add(MARGIN) <= self.free
    }
}

impl fmt::Display for Room {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (needed, free) = (format_size(self.growth()), format_size(self.free));
        write!(
            f,
            "the file system of {} needs {needed} and has {free} free",
            self.at
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_replaced_counts_as_room_but_not_for_a_copy() {
        for (free, written, freed, is_enough, holds_both) in [
            (500, 100, 100, true, true),
            (50, 100, 100, true, false),
            (150, 200, 100, true, false),
            (99, 200, 100, false, false),
            (0, 100, 900, true, false),
        ] {
            let room = Room {
                free: free << 20,
                written: written << 20,
                freed: freed << 20,
                ..Room::default()
            };
            assert_eq!(
                (room.is_enough(), room.holds_both(100 << 20)),
                (is_enough, holds_both),
                "{room:?}"
            );
        }
    }
}
