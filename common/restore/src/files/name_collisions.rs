//! Names that differ in the snapshot and are one name to the target: FAT, NTFS and SMB ignore case and dots at the end, others the way in
//! which an accent is encoded.

use super::lookup::{self, magic};
use rustix::fs::{self, FileType, Mode, OFlags};
use std::{
    collections::HashMap,
    os::fd::{AsFd as _, BorrowedFd},
};
use unicode_normalization::UnicodeNormalization as _;

/// Names of one directory that are remembered: some 50 MiB.
const NAMES_MAX: usize = 500_000;
/// Directories above an empty one that are asked in its place.
const ABOVE_MAX: usize = 64;
/// `FS_CASEFOLD_FL`.
const CASEFOLD: u32 = 0x4000_0000;

/// The names of one directory of the snapshot, by their folded form.
#[derive(Default)]
pub(super) struct Twins {
    first: HashMap<Box<[u8]>, Box<[u8]>>,
    ignores_case: Option<bool>,
}

impl Twins {
    /// None for a directory that is known to tell all names apart.
    pub(super) fn of(dir: BorrowedFd<'_>) -> Option<Self> {
        let is_exact = matches!(
            lookup::file_system(dir),
            Some(magic::EXT | magic::XFS | magic::BTRFS | magic::TMPFS)
        ) && !fs::ioctl_getflags(dir).is_ok_and(|flags| flags.bits() & CASEFOLD != 0);
        (!is_exact).then(Self::default)
    }

    /// Remembers a name.
    pub(super) fn add(&mut self, name: &[u8]) {
        if !self.is_full() {
            self.first.entry(fold(name)).or_insert_with(|| name.into());
        }
    }

    /// Whether further names are forgotten.
    pub(super) fn is_full(&self) -> bool {
        self.first.len() >= NAMES_MAX
    }

    /// The remembered name that a directory takes this one for. `dir` is none where it is yet to be made; `probe` says whether it ignores
    /// case, and is asked once.
    pub(super) fn find(
        &mut self,
        dir: Option<BorrowedFd<'_>>,
        name: &[u8],
        probe: impl FnOnce() -> bool,
    ) -> Option<Vec<u8>> {
        let first = self.first.get(&fold(name)).filter(|first| first[..] != *name)?;
        let stat = |name| dir.and_then(|dir| lookup::stat(dir, name));
        // The first one first: it may appear at any moment.
        let is_one = match (stat(first), stat(name)) {
            (Some(_), None) => false,
            (Some(a), Some(b))
                if (a.st_dev, a.st_ino) == (b.st_dev, b.st_ino)
                    && (a.st_nlink == 1 || lookup::kind(&a) == FileType::Directory) =>
            {
                true
            }
            // Some file systems give one file another number under each spelling.
            _ => *self.ignores_case.get_or_insert_with(probe),
        };
        is_one.then(|| first.to_vec())
    }
}

/// The same for all names that some file system takes for one.
fn fold(name: &[u8]) -> Box<[u8]> {
    let end = name.iter().rposition(|byte| !matches!(byte, b'.' | b' '));
    let name = end.map_or(name, |end| &name[..=end]);
    match str::from_utf8(name) {
        Ok(text) if !text.is_ascii() => text
            .to_lowercase()
            .to_uppercase()
            .nfd()
            .collect::<String>()
            .into_bytes()
            .into(),
        _ => name.to_ascii_uppercase().into(),
    }
}

/// Whether a directory ignores case, found without writing: by a name in it, or above it on the same file system.
pub(super) fn ignores_case(dir: BorrowedFd<'_>) -> Option<bool> {
    let device = fs::fstat(dir).ok()?.st_dev;
    let mut dir = dir.try_clone_to_owned().ok()?;
    for _ in 0..ABOVE_MAX {
        let names = || {
            let entries = fs::Dir::read_from(&dir)
                .into_iter()
                .flatten()
                .map_while(Result::ok);
            entries.map(|entry| entry.file_name().to_bytes().to_vec())
        };
        if let Some(name) = names().find(|name| name.iter().any(u8::is_ascii_alphabetic)) {
            let upper = name.to_ascii_uppercase();
            let other = if upper == name {
                name.to_ascii_lowercase()
            } else {
                upper
            };
            return Some(lookup::stat(dir.as_fd(), &other).is_some() && !names().any(|name| name == other));
        }
        dir = fs::openat(
            &dir,
            "..",
            OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC,
            Mode::empty(),
        )
        .ok()?;
        if fs::fstat(&dir).ok()?.st_dev != device {
            break;
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_twins_only_where_the_directory_takes_them_for_one() {
        for (first, second, are_alike) in [
            ("Report.txt", "report.txt", true),
            ("ÄRGER", "ärger", true),
            ("cafe\u{301}", "café", true),
            ("notes", "notes.", true),
            ("cafe", "café", false),
            ("same", "same", false),
        ] {
            for ignores_case in [false, true] {
                let mut twins = Twins::default();
                twins.add(first.as_bytes());
                let found = twins.find(None, second.as_bytes(), || ignores_case);
                assert_eq!(found.is_some(), are_alike && ignores_case, "{first} {second}");
            }
        }
    }
}
