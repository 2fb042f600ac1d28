//! Directories of the target in the order of their names, within one bound on memory however wide and deep they are.

use holdfast_core::Names;
use rustix::{
    fs::{self, AtFlags, FileType},
    io::Errno,
};
use std::os::fd::BorrowedFd;

/// Bytes of names in directories of the target that are held together. A directory takes at most half of what is
/// left of it, and reads further names once those are through.
const NAMES_HELD_MAX: usize = 32 * 1024 * 1024;
/// What each may take in any case, to get on.
const NAMES_MIN: usize = 128 * 1024;
/// Tag of the name of a directory.
const IS_DIR: u8 = 1;

/// What is in a directory of the target, in the order of names: of very wide ones a part at a time.
pub(super) struct Listing {
    names: Names,
    at: usize,
    /// Bytes counted for the names.
    held: usize,
}

/// Something in a directory of the target.
pub(super) struct DirEntry {
    pub(super) name: Vec<u8>,
    pub(super) is_dir: bool,
}

/// Reads directories, and counts the bytes of the names that are held.
#[derive(Default)]
pub(super) struct Lister {
    held: usize,
}

impl Lister {
    /// Reads what is in a directory, or begins to.
    pub(super) fn list(&mut self, dir: BorrowedFd<'_>) -> rustix::io::Result<Listing> {
        let mut there = Listing {
            names: Names::default(),
            at: 0,
            held: 0,
        };
        self.read(&mut there, dir, None)?;
        Ok(there)
    }

    /// What comes next in a directory.
    pub(super) fn next(
        &mut self,
        there: &mut Listing,
        dir: BorrowedFd<'_>,
    ) -> rustix::io::Result<Option<DirEntry>> {
        if there.at >= there.names.len() && there.names.is_cut() {
            let after = there.names.last().unwrap_or_default().to_vec();
            self.read(there, dir, Some(&after))?;
        }
        let Some((name, tag)) = there.names.get(there.at) else {
            return Ok(None);
        };
        there.at += 1;
        Ok(Some(DirEntry {
            name: name.to_vec(),
            is_dir: tag == IS_DIR,
        }))
    }

    fn read(
        &mut self,
        there: &mut Listing,
        dir: BorrowedFd<'_>,
        after: Option<&[u8]>,
    ) -> rustix::io::Result<()> {
        self.held -= std::mem::take(&mut there.held);
        let left = NAMES_HELD_MAX.saturating_sub(self.held);
        there.at = 0;
        there.names.begin((left / 2).max(NAMES_MIN));
        read_names(dir, after, &mut there.names)?;
        there.names.shrink();
        there.held = there.names.capacity();
        self.held += there.held;
        Ok(())
    }

    /// The names of a directory are not needed any more.
    pub(super) fn end(&mut self, there: Option<Listing>) {
        self.held -= there.map_or(0, |there| there.held);
    }
}

/// Reads the names behind `after`, each with whether it is a directory.
fn read_names(dir: BorrowedFd<'_>, after: Option<&[u8]>, names: &mut Names) -> rustix::io::Result<()> {
    for entry in fs::Dir::read_from(dir)? {
        let entry = entry?;
        let name = entry.file_name().to_bytes();
        if matches!(name, b"." | b"..") || after.is_some_and(|after| name <= after) {
            continue;
        }
        let kind = match entry.file_type() {
            FileType::Unknown => match fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW) {
                Ok(stat) => FileType::from_raw_mode(stat.st_mode),
                Err(Errno::NOENT) => continue,
                Err(errno) => return Err(errno),
            },
            kind => kind,
        };
        let tag = if kind == FileType::Directory { IS_DIR } else { 0 };
        if !names.push(name, tag) {
            return Err(Errno::NAMETOOLONG);
        }
    }
    names.finish();
    Ok(())
}
