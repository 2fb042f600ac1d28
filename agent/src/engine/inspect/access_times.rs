//! Reading without moving access times, by which other programs go, and whose writing costs the host.
//!
//! `O_NOATIME` is for the owner of a file and for those with CAP_FOWNER, others get EPERM. So what holds for one file of an
//! owner holds for all, and only the first of them is opened twice.

use holdfast_core::limits::ATIME_OWNERS_MAX;
use parking_lot::RwLock;
use rustix::{
    fs::OFlags,
    io::{Errno, Result},
};
use std::collections::HashSet;

/// Owners whose files may only be read like everybody reads them.
#[derive(Default)]
pub(crate) struct AccessTimes(RwLock<HashSet<u32>>);

impl AccessTimes {
    /// Calls `open` with the flags for something of that owner.
    pub fn open<T>(&self, owner: u32, flags: OFlags, open: impl Fn(OFlags) -> Result<T>) -> Result<T> {
        if self.0.read().contains(&owner) {
            return open(flags);
        }
        match open(flags | OFlags::NOATIME) {
            Err(Errno::PERM) => {
                // What cannot be opened this way either was refused for another reason.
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
    fn what_an_owner_refuses_is_asked_once() {
        let (times, asked) = (AccessTimes::default(), RefCell::new(Vec::new()));
        let open = |owner: u32, is_there: bool| {
            times.open(owner, OFlags::RDONLY, |flags| {
                asked.borrow_mut().push((owner, flags.contains(OFlags::NOATIME)));
                if owner == 1 && flags.contains(OFlags::NOATIME) || !is_there {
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
        assert_eq!(*asked.borrow(), expected);
    }
}
