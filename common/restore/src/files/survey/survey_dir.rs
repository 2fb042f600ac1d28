//! A directory as the plan sees it.

use crate::{
    files::{lookup, name_collisions::Twins},
    path::PathLink,
};
use holdfast_repo::{Entry, EntryKind};
use rustix::{
    fs::{self, AtFlags, FileType, Stat, StatxAttributes, StatxFlags},
    io::Errno,
};
use std::{
    cell::{OnceCell, RefCell},
    os::fd::{AsFd as _, BorrowedFd, OwnedFd},
    rc::Rc,
};

/// A directory of the snapshot, and its place in the target.
pub(super) struct Node {
    /// Itself, or the nearest one above it that is there.
    pub(super) nearest: Rc<OwnedFd>,
    pub(super) is_there: bool,
    pub(super) device: u64,
    /// Why nothing can be made in it.
    pub(super) refusal: Option<Errno>,
    pub(super) path: PathLink,
    pub(super) place: PathLink,
    pub(super) is_whole: bool,
    pub(super) twins: Option<RefCell<Twins>>,
    pub(super) leftovers: OnceCell<Vec<Vec<u8>>>,
    /// Shared by all nodes, which counts them.
    pub(super) open: Rc<()>,
}

impl Node {
    pub(super) fn fd(&self) -> Option<BorrowedFd<'_>> {
        self.is_there.then(|| self.nearest.as_fd())
    }

    /// A directory in it that is yet to be made.
    pub(super) fn absent(&self, name: &[u8], is_whole: bool) -> Self {
        Self {
            nearest: Rc::clone(&self.nearest),
            is_there: false,
            device: self.device,
            refusal: self.refusal,
            path: self.path.below(name),
            place: self.place.below(name),
            is_whole,
            twins: self.twins.as_ref().map(|_| RefCell::default()),
            leftovers: OnceCell::new(),
            open: Rc::clone(&self.open),
        }
    }
}

/// Whether it is the same as far as that shows without reading a file.
pub(super) fn looks_same(dir: &Node, entry: &Entry, there: &Stat) -> bool {
    match (&entry.kind, lookup::kind(there)) {
        (EntryKind::File { size, .. }, FileType::RegularFile) => {
            u64::try_from(there.st_size) == Ok(*size) && lookup::times(there).0 == entry.mtime
        }
        (EntryKind::Symlink { target }, FileType::Symlink) => {
            fs::readlinkat(&*dir.nearest, &entry.name[..], Vec::new())
                .is_ok_and(|now| now.as_bytes() == target)
        }
        (EntryKind::Fifo, FileType::Fifo) => true,
        (EntryKind::CharDevice { rdev }, FileType::CharacterDevice)
        | (EntryKind::BlockDevice { rdev }, FileType::BlockDevice) => there.st_rdev == *rdev,
        _ => false,
    }
}

pub(super) fn is_protected(dir: &Node, name: &[u8]) -> bool {
    let found = fs::statx(&*dir.nearest, name, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::TYPE);
    found.is_ok_and(|found| {
        found
            .stx_attributes
            .intersects(StatxAttributes::IMMUTABLE | StatxAttributes::APPEND)
    })
}
