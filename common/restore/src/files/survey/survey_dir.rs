//! The survey's view of a directory in the target, and cheap comparisons of its entries with the snapshot.

use crate::{
    files::{lookup, name_collisions::NameCollisions},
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

/// A directory of the snapshot, and its counterpart in the target.
pub(super) struct SurveyDir {
    /// The directory itself, or its nearest existing ancestor.
    pub(super) nearest: Rc<OwnedFd>,
    pub(super) exists: bool,
    pub(super) device: u64,
    /// The error that prevents creating entries in it, if any.
    pub(super) write_error: Option<Errno>,
    /// The path in the snapshot.
    pub(super) path: PathLink,
    pub(super) host_path: PathLink,
    pub(super) is_fully_selected: bool,
    /// Whether it is, or is below, a directory with the data of a running database server.
    pub(super) is_in_use: bool,
    pub(super) collisions: Option<RefCell<NameCollisions>>,
    /// The temporary files of earlier restores, listed on first use.
    pub(super) leftovers: OnceCell<Vec<Vec<u8>>>,
    /// Shared by all directories, so that its reference count is the number of open ones.
    pub(super) open_count: Rc<()>,
}

impl SurveyDir {
    pub(super) fn fd(&self) -> Option<BorrowedFd<'_>> {
        self.exists.then(|| self.nearest.as_fd())
    }

    /// Describes a subdirectory that does not exist yet.
    pub(super) fn missing_subdir(&self, name: &[u8], is_fully_selected: bool) -> Self {
        Self {
            nearest: Rc::clone(&self.nearest),
            exists: false,
            device: self.device,
            write_error: self.write_error,
            path: self.path.below(name),
            host_path: self.host_path.below(name),
            is_fully_selected,
            is_in_use: self.is_in_use,
            collisions: self.collisions.as_ref().map(|_| RefCell::default()),
            leftovers: OnceCell::new(),
            open_count: Rc::clone(&self.open_count),
        }
    }
}

/// Whether an existing entry appears identical, without reading file content.
pub(super) fn looks_same(dir: &SurveyDir, entry: &Entry, existing: &Stat) -> bool {
    match (&entry.kind, lookup::kind(existing)) {
        (EntryKind::File { size, .. }, FileType::RegularFile) => {
            u64::try_from(existing.st_size) == Ok(*size) && lookup::times(existing).0 == entry.mtime
        }
        (EntryKind::Symlink { target }, FileType::Symlink) => {
            fs::readlinkat(&*dir.nearest, &entry.name[..], Vec::new())
                .is_ok_and(|current| current.as_bytes() == target)
        }
        (EntryKind::Fifo, FileType::Fifo) => true,
        (EntryKind::CharDevice { rdev }, FileType::CharacterDevice)
        | (EntryKind::BlockDevice { rdev }, FileType::BlockDevice) => existing.st_rdev == *rdev,
        _ => false,
    }
}

/// Whether an existing entry is immutable or append-only.
pub(super) fn is_protected(dir: &SurveyDir, name: &[u8]) -> bool {
    let found = fs::statx(&*dir.nearest, name, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::TYPE);
    found.is_ok_and(|found| {
        found
            .stx_attributes
            .intersects(StatxAttributes::IMMUTABLE | StatxAttributes::APPEND)
    })
}
