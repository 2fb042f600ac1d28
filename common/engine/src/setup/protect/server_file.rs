//! Edits a server's configuration file atomically, and preserves its owner, mode and extended attributes.
//!
//! The server reports the path, and any user can run a server. A file is therefore edited only if the server's account
//! owns it, and only through a handle of its directory.

use holdfast_core::{Result, fault};
use rustix::fs::{self, Access, AtFlags, Mode, OFlags, XattrFlags};
use std::{
    ffi::OsString,
    fs::File,
    io::{self, Read as _, Write as _},
    os::unix::fs::{MetadataExt as _, fchown},
    path::{Path, PathBuf},
};
use zeroize::Zeroizing;

/// Maximum size of a configuration file.
pub const FILE_MAX: usize = 16 << 20;
/// The kernel's limit for the list of extended attributes, and for each value.
const ATTRIBUTE_MAX: usize = 64 << 10;

/// A configuration file of a server.
#[derive(Clone)]
pub struct ServerFile {
    pub path: PathBuf,
    /// The user ID of the server.
    pub owner: u32,
}

struct Opened {
    dir: File,
    name: OsString,
    file: File,
    content: Zeroizing<Vec<u8>>,
}

impl ServerFile {
    /// Reads the file. Fails unless it can also be edited.
    pub fn read(&self) -> Result<Zeroizing<Vec<u8>>> {
        Ok(self.open().map_err(fault::io_at("edit", &self.path))?.content)
    }

    /// Replaces the current content with the result of `change`.
    pub fn edit(&self, change: impl FnOnce(&[u8]) -> Vec<u8>) -> Result<()> {
        let edited = self.open().and_then(|opened| {
            let content = Zeroizing::new(change(&opened.content));
            if content == opened.content {
                Ok(())
            } else {
                opened.replace(&content)
            }
        });
        edited.map_err(fault::io_at("edit", &self.path))
    }

    fn open(&self) -> io::Result<Opened> {
        let path = self.path.canonicalize()?;
        let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NOFOLLOW | OFlags::NONBLOCK;
        let dir = File::from(fs::open(
            holdfast_fs::parent_dir(&path),
            flags | OFlags::DIRECTORY,
            Mode::empty(),
        )?);
        let name = path.file_name().unwrap_or_default().to_owned();
        let file = File::from(fs::openat(&dir, &name, flags, Mode::empty())?);
        let metadata = file.metadata()?;
        if !metadata.is_file() || metadata.uid() != self.owner {
            let reason = "it is not a file that the server's account owns";
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, reason));
        }
        fs::accessat(&dir, Path::new("."), Access::WRITE_OK, AtFlags::empty())?;
        let mut content = Zeroizing::new(Vec::new());
        if (&file).take(FILE_MAX as u64 + 1).read_to_end(&mut content)? > FILE_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        Ok(Opened {
            dir,
            name,
            file,
            content,
        })
    }
}

impl Opened {
    fn replace(&self, content: &[u8]) -> io::Result<()> {
        let mut temporary = OsString::from(".");
        temporary.push(&self.name);
        temporary.push(".holdfast-new");
        let remove_temporary = || fs::unlinkat(&self.dir, &temporary, AtFlags::empty());
        // An interrupted run may have left the file behind.
        let _ = remove_temporary();
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let new = File::from(fs::openat(&self.dir, &temporary, flags, Mode::RUSR | Mode::WUSR)?);
        let replaced = self
            .fill(&new, content)
            .and_then(|()| Ok(fs::renameat(&self.dir, &temporary, &self.dir, &self.name)?));
        if replaced.is_err() {
            let _ = remove_temporary();
        }
        replaced.and_then(|()| self.dir.sync_all())
    }

    fn fill(&self, mut new: &File, content: &[u8]) -> io::Result<()> {
        let metadata = self.file.metadata()?;
        new.write_all(content)?;
        fchown(new, Some(metadata.uid()), Some(metadata.gid()))?;
        fs::fchmod(new, Mode::from_raw_mode(metadata.mode() & 0o777))?;
        // Without its ACL or SELinux label, the file could be unreadable for the server.
        let (mut names, mut value) = (vec![0_u8; ATTRIBUTE_MAX], vec![0_u8; ATTRIBUTE_MAX]);
        let len = fs::flistxattr(&self.file, &mut names[..]).unwrap_or(0);
        for name in names[..len].split(|byte| *byte == 0) {
            if name.starts_with(b"user.") || name.starts_with(b"system.") || name == b"security.selinux" {
                let len = fs::fgetxattr(&self.file, name, &mut value[..])?;
                fs::fsetxattr(new, name, &value[..len], XattrFlags::empty())?;
            }
        }
        new.sync_all()
    }
}

/// Returns `content` without the lines that `is_removed` accepts. All other bytes are preserved.
pub fn without_lines(content: &[u8], mut is_removed: impl FnMut(&str) -> bool) -> Vec<u8> {
    let lines = content.split_inclusive(|byte| *byte == b'\n');
    lines
        .filter(|line| !is_removed(String::from_utf8_lossy(line).trim()))
        .flatten()
        .copied()
        .collect()
}

/// Whether `is_wanted` accepts a trimmed line of `content`.
pub fn has_line(content: &[u8], is_wanted: impl Fn(&str) -> bool) -> bool {
    String::from_utf8_lossy(content)
        .lines()
        .any(|line| is_wanted(line.trim()))
}

/// Returns `content` with `lines` at its end.
pub fn with_lines(content: &[u8], lines: &str) -> Vec<u8> {
    let separator = if content.is_empty() || content.ends_with(b"\n") {
        ""
    } else {
        "\n"
    };
    [content, separator.as_bytes(), lines.as_bytes(), b"\n"].concat()
}
