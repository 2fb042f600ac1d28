//! A directory that somebody named. Its path leads there once; from then on a handle counts, whoever changes what lies on the way.

use rustix::{
    fd::{AsFd, AsRawFd as _, OwnedFd},
    fs::{self, Mode, OFlags},
    io::Errno,
};
use std::{
    io,
    path::{Path, PathBuf},
};

/// As far as a path leads to directories, and the rest of it.
#[derive(Debug)]
pub struct Named {
    there: OwnedFd,
    missing: PathBuf,
}

impl Named {
    /// Follows a path, also through links, as far as there is something.
    ///
    /// # Errors
    /// When something on the way is no directory, or may not be entered.
    pub fn find(path: &Path) -> io::Result<Self> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        for above in path.ancestors() {
            let is_here = above.as_os_str().is_empty();
            let way = if is_here { Path::new(".") } else { above };
            match fs::open(way, flags, Mode::empty()) {
                Ok(there) => {
                    let missing = path.strip_prefix(above).unwrap_or(path).to_owned();
                    return Ok(Self { there, missing });
                }
                Err(Errno::NOENT) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
        Err(Errno::NOENT.into())
    }

    /// Where the directory is, or would be: a path without links as far as there is something.
    ///
    /// # Errors
    /// Without `/proc`.
    pub fn place(&self) -> io::Result<PathBuf> {
        let there = place_of(&self.there)?;
        Ok(if self.is_there() {
            there
        } else {
            there.join(&self.missing)
        })
    }

    /// Whether nothing is missing.
    #[must_use]
    pub fn is_there(&self) -> bool {
        self.missing.as_os_str().is_empty()
    }

    /// Opens the directory. What is missing is made, each in the one before and through no link: it gets at least the mode `last`, those
    /// above it `above`, whatever this process would mask.
    ///
    /// # Errors
    /// Those of the file system; `NOTDIR` or `LOOP` where somebody put a link meanwhile.
    pub fn make(self, above: Mode, last: Mode) -> io::Result<OwnedFd> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let mut dir = self.there;
        let mut names = self.missing.components().peekable();
        while let Some(name) = names.next() {
            let mode = if names.peek().is_some() { above } else { last };
            let is_new = match fs::mkdirat(&dir, name.as_os_str(), mode) {
                Ok(()) => true,
                Err(Errno::EXIST) => false,
                Err(errno) => return Err(errno.into()),
            };
            let next = fs::openat(&dir, name.as_os_str(), flags, Mode::empty())?;
            if is_new {
                let has = Mode::from_raw_mode(fs::fstat(&next)?.st_mode);
                if !has.contains(mode) {
                    // Some file systems have no modes.
                    let _ = fs::fchmod(&next, has | mode);
                }
            }
            dir = next;
        }
        Ok(fs::openat(&dir, ".", flags, Mode::empty())?)
    }
}

/// Where an open directory is now, as the kernel says it.
///
/// # Errors
/// Without `/proc`.
pub fn place_of(dir: impl AsFd) -> io::Result<PathBuf> {
    std::fs::read_link(format!("/proc/self/fd/{}", dir.as_fd().as_raw_fd()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    const PASSAGE: Mode = Mode::from_raw_mode(0o755);

    fn make(path: &Path) -> io::Result<PathBuf> {
        let named = Named::find(path)?;
        let (place, made) = (named.place()?, named.make(PASSAGE, Mode::RWXU)?);
        assert_eq!(place, place_of(&made)?);
        Ok(place)
    }

    #[test]
    fn what_is_missing_is_made_where_the_path_leads() {
        let dir = tempfile::tempdir().unwrap();
        let real = dir.path().canonicalize().unwrap();
        std::fs::create_dir(real.join("there")).unwrap();
        symlink("there", real.join("link")).unwrap();
        assert_eq!(make(&real.join("link/a/./b")).unwrap(), real.join("there/a/b"));
        assert_eq!(make(&real.join("link/a/b")).unwrap(), real.join("there/a/b"));
        let mode = |path: &str| std::fs::metadata(real.join(path)).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode("there/a"), mode("there/a/b")), (0o755, 0o700));
    }

    #[test]
    fn a_link_that_comes_meanwhile_leads_nowhere() {
        let dir = tempfile::tempdir().unwrap();
        let (outside, to) = (dir.path().join("outside"), dir.path().join("to"));
        std::fs::create_dir(&outside).unwrap();
        for link in ["to", "to/parent", "to/parent/target"] {
            let named = Named::find(&to.join("parent/target")).unwrap();
            let link = dir.path().join(link);
            std::fs::create_dir_all(link.parent().unwrap()).unwrap();
            symlink(&outside, &link).unwrap();
            assert!(named.make(PASSAGE, Mode::RWXU).is_err(), "{}", link.display());
            assert_eq!(std::fs::read_dir(&outside).unwrap().count(), 0);
            std::fs::remove_file(link).unwrap();
        }
        std::fs::write(to.join("parent/file"), "").unwrap();
        let error = make(&to.join("parent/file/x")).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::NotADirectory);
    }
}
