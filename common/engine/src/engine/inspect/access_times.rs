//! Opens files without updating their access times. Other programs rely on those times, and updating them costs the
//! host writes.
//!
//! `O_NOATIME` requires owning the file or having `CAP_FOWNER`, and fails with `EPERM` otherwise. The result is the
//! same for all files of one owner, so only the first file of each owner is opened twice.

use holdfast_core::limits::ATIME_OWNERS_MAX;
use parking_lot::RwLock;
use rustix::{
    fs::OFlags,
    io::{Errno, Result},
};
use std::collections::HashSet;

/// The owners whose files cannot be opened with `O_NOATIME`.
#[derive(Default)]
pub(crate) struct AccessTimes(RwLock<HashSet<u32>>);

impl AccessTimes {
    /// Calls `open` for a file that belongs to `owner`, adding `O_NOATIME` to `flags` if that is permitted.
    pub fn open<T>(&self, owner: u32, flags: OFlags, open: impl Fn(OFlags) -> Result<T>) -> Result<T> {
        if self.0.read().contains(&owner) {
            return open(flags);
        }
        match open(flags | OFlags::NOATIME) {
            Err(Errno::PERM) => {
                // If this fails too, `O_NOATIME` was not the cause, so the owner is not remembered.
                let opened = open(flags)?;
                let mut owners = self.0.write();
                if owners.len() < ATIME_OWNERS_MAX {
                    owners.insert(owner);
                }
                Ok(opened)
            }
            outcome => outcome,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::RefCell;

    #[test]
    fn noatime_is_not_retried_for_an_owner_after_eperm() {
        let (times, calls) = (AccessTimes::default(), RefCell::new(Vec::new()));
        let open = |owner: u32, is_readable: bool| {
            times.open(owner, OFlags::RDONLY, |flags| {
                calls.borrow_mut().push((owner, flags.contains(OFlags::NOATIME)));
                if owner == 1 && flags.contains(OFlags::NOATIME) || !is_readable {
                    Err(Errno::PERM)
                } else {
                    Ok(())
                }
            })
        };
        assert!(open(1, false).is_err() && open(1, true).is_ok() && open(1, true).is_ok());
        assert!(open(2, true).is_ok() && open(2, true).is_ok());
        let expected = [
            (1, true),
            (1, false),
            (1, true),
            (1, false),
            (1, false),
            (2, true),
            (2, true),
        ];
        assert_eq!(*calls.borrow(), expected);
    }
}
