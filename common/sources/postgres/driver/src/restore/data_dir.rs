//! Safe access to a data directory that belongs to another user.
//!
//! The owner can change its content at any moment while root reads it. Files are therefore never reached by an absolute
//! path or through a symlink, only the owner's own files are read, and reads are limited in length.

use super::{
    files::{self, Owner},
    wal::directory,
};
use crate::restore::error::PostgresError;
use holdfast_fs::{open_dir, open_file};
use holdfast_process::RunAs;
use holdfast_restore::{Result, error::io_error, target_dir};
use rustix::{
    fs::{self, Mode, OFlags},
    io::Errno,
};
use std::{
    fs::File,
    io::{self, Read as _, Seek as _, SeekFrom},
    os::{
        fd::{AsFd as _, OwnedFd},
        unix::fs::MetadataExt as _,
    },
    path::{Path, PathBuf},
};

/// An open data directory.
#[derive(Debug)]
pub struct DataDir {
    dir: OwnedFd,
    owner: RunAs,
    path: PathBuf,
    /// The directory of the server's log, if this directory is below a mount.
    separate_log_dir: Option<Box<Self>>,
}

impl DataDir {
    /// Opens a data directory.
    pub fn open(path: &Path) -> Result<Self> {
        let dir = target_dir::open_existing(path, None)?;
        let dir = dir.ok_or_else(|| io_error("open", path)(Errno::NOENT.into()))?;
        let stat = fs::fstat(&dir).map_err(|errno| io_error("inspect", path)(errno.into()))?;
        let owner = RunAs::owner_of(&stat);
        Ok(Self {
            dir,
            owner,
            path: path.to_owned(),
            separate_log_dir: None,
        })
    }

    /// Opens `dir`, the directory below the mount at `path`, for reading.
    ///
    /// A process that is killed during a request to its own mount waits forever for the reply, so it must read from
    /// below. A file is current there only once its writer has closed it, so the server must log to `log_dir`, outside
    /// the mount.
    pub(super) fn below_mount(dir: std::os::fd::BorrowedFd<'_>, path: &Path, log_dir: &Path) -> Result<Self> {
        let stat = fs::fstat(dir).map_err(|errno| io_error("inspect", path)(errno.into()))?;
        Ok(Self {
            dir: dir.try_clone_to_owned().map_err(io_error("open", path))?,
            owner: RunAs::owner_of(&stat),
            path: path.to_owned(),
            separate_log_dir: Some(Box::new(Self::open(log_dir)?)),
        })
    }

    pub(super) fn is_below_mount(&self) -> bool {
        self.separate_log_dir.is_some()
    }

    /// The directory that receives the server's output.
    pub(super) fn log_dir(&self) -> &Self {
        self.separate_log_dir.as_deref().unwrap_or(self)
    }

    pub(super) fn path_of(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    /// Opens `pg_wal`, the only entry that may be a symlink. As in the data directory, only files of the data
    /// directory's owner can be read through the result.
    pub(super) fn wal(&self) -> Result<Self> {
        let path = self.path.join(directory::NAME);
        let dir = directory::open_following_links(self.dir.as_fd(), directory::NAME)
            .map_err(|errno| io_error("open", &path)(errno.into()))?;
        Ok(Self {
            dir,
            owner: self.owner,
            path,
            separate_log_dir: None,
        })
    }

    /// Uses `path` in error messages instead of the path by which the directory was opened.
    #[must_use]
    pub fn shown_as(self, path: PathBuf) -> Self {
        Self { path, ..self }
    }

    /// The path of a file in this directory, for error messages.
    pub(super) fn display_path(&self, name: &str) -> String {
        self.path.join(name).display().to_string()
    }

    /// The directory's owner.
    pub fn owner(&self) -> RunAs {
        self.owner
    }

    pub(super) fn fd(&self) -> std::os::fd::BorrowedFd<'_> {
        self.dir.as_fd()
    }

    /// Whether a server uses it through a FUSE mount, like that of an instant restore.
    pub(super) fn is_mounted(&self) -> bool {
        self.is_below_mount()
            || rustix::fs::fstatfs(&self.dir)
                .is_ok_and(|stats| stats.f_type == holdfast_restore::fuse::FUSE_SUPER_MAGIC)
    }

    /// Lists the names in a subdirectory.
    pub(super) fn names(&self, dir: &str) -> Result<Vec<String>> {
        let listed = open_dir(&self.dir, dir.as_bytes()).and_then(|dir| files::list(dir.as_fd()));
        let listed = listed.map_err(|errno| io_error("list", &self.path.join(dir))(errno.into()))?;
        let names = listed.into_iter().map(|(name, _)| String::from_utf8(name));
        Ok(names.filter_map(std::result::Result::ok).collect())
    }

    /// Reads the first `max` bytes of a file. Returns `None` if it does not exist.
    pub fn read(&self, name: &str, max: usize) -> Result<Option<Vec<u8>>> {
        self.read_from(name, |_| 0, max as u64)
    }

    /// Reads the last `max` bytes of a file.
    pub(super) fn read_end(&self, name: &str, max: u64) -> Result<Option<Vec<u8>>> {
        self.read_from(name, |len| len.saturating_sub(max), max)
    }

    /// Reads up to `max` bytes. `start_of` computes the start offset from the file's length.
    fn read_from(&self, name: &str, start_of: impl FnOnce(u64) -> u64, max: u64) -> Result<Option<Vec<u8>>> {
        let Some(mut file) = self.file(name)? else {
            return Ok(None);
        };
        let path = self.path.join(name);
        let len = file.metadata().map_err(io_error("inspect", &path))?.len();
        let mut bytes = Vec::new();
        file.seek(SeekFrom::Start(start_of(len)))
            .and_then(|_| file.take(max).read_to_end(&mut bytes))
            .map_err(io_error("read", &path))?;
        Ok(Some(bytes))
    }

    /// Opens a file for reading. Returns `None` if it does not exist.
    pub(super) fn file(&self, name: &str) -> Result<Option<File>> {
        let path = || self.path.join(name);
        let file = match open_file(&self.dir, name.as_bytes()) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(io_error("open", &path())(error)),
        };
        let metadata = file.metadata().map_err(io_error("inspect", &path()))?;
        if metadata.uid() != self.owner.uid {
            return Err(PostgresError::NotTheirs {
                file: self.display_path(name),
            }
            .into());
        }
        Ok(Some(file))
    }

    /// Writes a file that belongs to the directory's owner, replacing the existing entry.
    pub fn write(&self, name: &str, bytes: &[u8]) -> Result<()> {
        let owner = Owner {
            uid: self.owner.uid,
            gid: self.owner.gid,
            group_reads: fs::fstat(&self.dir).is_ok_and(|stat| stat.st_mode & 0o040 != 0),
        };
        files::write(self.dir.as_fd(), name.as_bytes(), bytes, owner)
    }

    /// Fails if another user could replace this directory or one of its ancestors. A server would then be started from
    /// that user's files, as this directory's owner. Checked only when running as root.
    pub(super) fn refuse_replaceable(&self) -> Result<()> {
        const STICKY: u32 = 0o1000;
        if !rustix::process::geteuid().is_root() {
            return Ok(());
        }
        let failed = |errno: Errno| io_error("inspect the parent of", &self.path)(errno.into());
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let mut current = fs::fstat(&self.dir).map_err(failed)?;
        let mut dir = fs::openat(&self.dir, "..", flags, Mode::empty()).map_err(failed)?;
        loop {
            let parent = fs::fstat(&dir).map_err(failed)?;
            // Only the root directory is its own parent.
            if (parent.st_dev, parent.st_ino) == (current.st_dev, current.st_ino) {
                return Ok(());
            }
            // Write access for the group is harmless if the group is root's or the owner's.
            let untrusted_write_bits = if [0, self.owner.gid].contains(&parent.st_gid) {
                0o002
            } else {
                0o022
            };
            let is_safe = [0, self.owner.uid].contains(&parent.st_uid)
                && (parent.st_mode & untrusted_write_bits == 0 || parent.st_mode & STICKY != 0);
            if !is_safe {
                return Err(PostgresError::Replaceable {
                    dir: self.path.display().to_string(),
                    above: holdfast_fs::place_of(&dir)
                        .unwrap_or_default()
                        .display()
                        .to_string(),
                }
                .into());
            }
            current = parent;
            dir = fs::openat(&dir, "..", flags, Mode::empty()).map_err(failed)?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::fs::{CWD, FileType};
    use std::os::unix::fs::{PermissionsExt as _, chown, symlink};

    #[test]
    fn only_the_owners_files_are_read() {
        let temporary = tempfile::tempdir().unwrap();
        let (path, secret) = (temporary.path().join("data"), temporary.path().join("secret"));
        std::fs::create_dir(&path).unwrap();
        std::fs::write(&secret, "a secret of root's").unwrap();
        std::fs::write(path.join("file"), "0123456789").unwrap();
        symlink(&secret, path.join("link")).unwrap();
        symlink(temporary.path(), path.join("dir")).unwrap();
        std::fs::hard_link(&secret, path.join("name")).unwrap();
        rustix::fs::mknodat(CWD, path.join("pipe"), FileType::Fifo, Mode::RWXU, 0).unwrap();
        let is_root = chown(&path, Some(12_345), Some(12_345)).is_ok();
        if is_root {
            chown(path.join("file"), Some(12_345), None).unwrap();
        }
        let dir = DataDir::open(&path).unwrap();
        assert_eq!(dir.read("file", 4).unwrap().unwrap(), b"0123");
        assert_eq!(dir.read_end("file", 4).unwrap().unwrap(), b"6789");
        assert_eq!(dir.read_end("file", 40).unwrap().unwrap(), b"0123456789");
        assert!(dir.read("absent", 4).unwrap().is_none());
        for name in ["link", "dir/secret", "pipe", "", "../secret"] {
            let error = dir.read(name, 100).unwrap_err().to_string();
            assert!(!error.contains("root's"), "{name}: {error}");
        }
        assert_eq!(dir.read("name", 100).is_err(), is_root);
        dir.write("link", b"new").unwrap();
        assert_eq!(dir.read("link", 100).unwrap().unwrap(), b"new");
        assert_eq!(std::fs::read(&secret).unwrap(), b"a secret of root's");
    }

    #[test]
    fn directory_that_other_users_can_replace_is_refused() {
        let temporary = tempfile::tempdir().unwrap();
        let (parent, path) = (
            temporary.path().join("above"),
            temporary.path().join("above/data"),
        );
        std::fs::create_dir_all(&path).unwrap();
        let is_refused = || DataDir::open(&path).unwrap().refuse_replaceable().is_err();
        assert!(!is_refused());
        let mode = |mode| std::fs::set_permissions(&parent, std::fs::Permissions::from_mode(mode)).unwrap();
        chown(&path, Some(12_345), Some(12_345)).expect("this test needs root");
        for (owner, bits, refused) in [
            (0, 0o755, false),
            (12_345, 0o755, false),
            (54_321, 0o755, true),
            (0, 0o777, true),
            (0, 0o1777, false),
        ] {
            chown(&parent, Some(owner), Some(owner)).unwrap();
            mode(bits);
            assert_eq!(is_refused(), refused, "{owner} {bits:o}");
        }
    }
}
