//! A data directory with what its owner's server writes. That owner may put anything into it at any moment, while root looks: so
//! nothing in it is reached by its path or through a link, and only the owner's own files are read, up to a length.

use super::{
    RunAs,
    files::{self, Owner},
    wal::directory,
};
use crate::{RestoreError, Result, error::postgres::PostgresError, target_dir};
use holdfast_fs::open_file;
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

/// One that is held open.
#[derive(Debug)]
pub struct DataDir {
    dir: OwnedFd,
    owner: RunAs,
    path: PathBuf,
}

impl DataDir {
    /// Opens it.
    ///
    /// # Errors
    /// When it is not there.
    pub fn open(path: &Path) -> Result<Self> {
        let dir = target_dir::look(path, None)?;
        let dir = dir.ok_or_else(|| failed("open", path)(Errno::NOENT.into()))?;
        let about = fs::fstat(&dir).map_err(|errno| failed("inspect", path)(errno.into()))?;
        let owner = RunAs {
            uid: about.st_uid,
            gid: about.st_gid,
        };
        Ok(Self {
            dir,
            owner,
            path: path.to_owned(),
        })
    }

    /// Its `pg_wal`, the one name that may be a link. There, too, only the owner's own files are read.
    pub(super) fn wal(&self) -> Result<Self> {
        let path = self.path.join(directory::NAME);
        let dir = directory::follow(self.dir.as_fd(), directory::NAME)
            .map_err(|errno| failed("open", &path)(errno.into()))?;
        Ok(Self {
            dir,
            owner: self.owner,
            path,
        })
    }

    /// The same; errors name it by another path than the one by which it was reached.
    #[must_use]
    pub fn shown_as(self, path: PathBuf) -> Self {
        Self { path, ..self }
    }

    /// What a file in it is called in errors.
    pub(super) fn shown(&self, name: &str) -> String {
        self.path.join(name).display().to_string()
    }

    /// Whom it belongs to.
    #[must_use]
    pub fn owner(&self) -> RunAs {
        self.owner
    }

    /// The names in a directory of it.
    pub(super) fn names(&self, dir: &str) -> Result<Vec<String>> {
        let listed = files::open_dir(&self.dir, dir.as_bytes()).and_then(|dir| files::list(dir.as_fd()));
        let listed = listed.map_err(|errno| failed("list", &self.path.join(dir))(errno.into()))?;
        let names = listed.into_iter().map(|(name, _)| String::from_utf8(name));
        Ok(names.filter_map(std::result::Result::ok).collect())
    }

    /// The first `max` bytes of a file; none where there is no file of that name.
    ///
    /// # Errors
    /// When something else has that name.
    pub fn read(&self, name: &str, max: usize) -> Result<Option<Vec<u8>>> {
        self.read_from(name, |_| Ok(0), max as u64)
    }

    /// The last `max` bytes of a file.
    pub(super) fn read_end(&self, name: &str, max: u64) -> Result<Option<Vec<u8>>> {
        self.read_from(name, |len| Ok(len.saturating_sub(max)), max)
    }

    fn read_from(
        &self,
        name: &str,
        from: impl FnOnce(u64) -> io::Result<u64>,
        max: u64,
    ) -> Result<Option<Vec<u8>>> {
        let Some(mut file) = self.file(name)? else {
            return Ok(None);
        };
        let mut bytes = Vec::new();
        let read = from(
            file.metadata()
                .map_err(failed("inspect", &self.path.join(name)))?
                .len(),
        )
        .and_then(|from| file.seek(SeekFrom::Start(from)))
        .and_then(|_| file.take(max).read_to_end(&mut bytes));
        read.map_err(failed("read", &self.path.join(name)))?;
        Ok(Some(bytes))
    }

    /// A file to read; none where there is none.
    pub(super) fn file(&self, name: &str) -> Result<Option<File>> {
        let path = || self.path.join(name);
        let file = match open_file(&self.dir, name.as_bytes()) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(failed("open", &path())(error)),
        };
        let about = file.metadata().map_err(failed("inspect", &path()))?;
        if about.uid() != self.owner.uid {
            return Err(PostgresError::NotTheirs {
                file: self.shown(name),
            }
            .into());
        }
        Ok(Some(file))
    }

    /// Replaces a file by one of the owner's, whatever has its name.
    ///
    /// # Errors
    /// Those of the file system.
    pub fn write(&self, name: &str, bytes: &[u8]) -> Result<()> {
        let owner = Owner {
            uid: self.owner.uid,
            gid: self.owner.gid,
            group_reads: false,
        };
        files::write(self.dir.as_fd(), name.as_bytes(), bytes, owner)
    }

    /// Refuses a directory in whose place somebody else than its owner may put another one: that would be started in its stead, and
    /// as this one's owner.
    pub(super) fn refuse_replaceable(&self) -> Result<()> {
        const STICKY: u32 = 0o1000;
        if !rustix::process::geteuid().is_root() {
            return Ok(());
        }
        let failed = |errno: Errno| failed("inspect the parent of", &self.path)(errno.into());
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let mut about = fs::fstat(&self.dir).map_err(failed)?;
        let mut dir = fs::openat(&self.dir, "..", flags, Mode::empty()).map_err(failed)?;
        loop {
            let above = fs::fstat(&dir).map_err(failed)?;
            if (above.st_dev, above.st_ino) == (about.st_dev, about.st_ino) {
                return Ok(());
            }
            let theirs = if [0, self.owner.gid].contains(&above.st_gid) {
                0o002
            } else {
                0o022
            };
            let is_safe = [0, self.owner.uid].contains(&above.st_uid)
                && (above.st_mode & theirs == 0 || above.st_mode & STICKY != 0);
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
            about = above;
            dir = fs::openat(&dir, "..", flags, Mode::empty()).map_err(failed)?;
        }
    }
}

pub(super) fn failed(doing: &'static str, path: &Path) -> impl FnOnce(io::Error) -> RestoreError {
    let what = path.display().to_string();
    move |source| RestoreError::Io { doing, what, source }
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
    fn nobody_else_may_put_another_cluster_in_its_place() {
        let temporary = tempfile::tempdir().unwrap();
        let (above, path) = (
            temporary.path().join("above"),
            temporary.path().join("above/data"),
        );
        std::fs::create_dir_all(&path).unwrap();
        let is_refused = || DataDir::open(&path).unwrap().refuse_replaceable().is_err();
        assert!(!is_refused());
        let mode = |mode| std::fs::set_permissions(&above, std::fs::Permissions::from_mode(mode)).unwrap();
        if chown(&path, Some(12_345), Some(12_345)).is_err() {
            return;
        }
        for (owner, bits, refused) in [
            (0, 0o755, false),
            (12_345, 0o755, false),
            (54_321, 0o755, true),
            (0, 0o777, true),
            (0, 0o1777, false),
        ] {
            chown(&above, Some(owner), Some(owner)).unwrap();
            mode(bits);
            assert_eq!(is_refused(), refused, "{owner} {bits:o}");
        }
    }
}
