//! Reads files with the permissions of a cluster's owner.
//!
//! Whoever controls a server chooses the paths in its configuration, but the agent reads them as root. So every
//! directory in a path, and the file itself, is checked against the owner's permissions, using open handles. The agent
//! cannot switch to that user, because its systemd unit forbids it.

use crate::restore::files;
use holdfast_core::limits::PG_SETTINGS_MAX;
use holdfast_fs::{open_below, open_dir, open_file};
use holdfast_postgres::ConfigFiles;
use holdfast_process::RunAs;
use rustix::{
    fs::{self, FileType, Mode, OFlags},
    io::Errno,
};
use std::{
    ffi::OsString,
    fs::File,
    io::{self, Read as _},
    os::{
        fd::{AsFd, AsRawFd as _, OwnedFd},
        unix::ffi::{OsStrExt as _, OsStringExt as _},
    },
    path::Path,
};

const READ: u32 = 4;
const WRITE: u32 = 2;
const SEARCH: u32 = 1;
/// Maximum size of an access control list (ACL), enough for 511 entries.
const ACL_MAX: usize = 4096;
/// ACL entry tags; see acl(5) and `linux/posix_acl.h`.
const ACL_USER: u8 = 2;
const ACL_GROUP_OBJ: u8 = 4;
const ACL_GROUP: u8 = 8;

/// The user and groups whose permissions are checked.
pub(crate) struct OwnerView {
    uid: u32,
    groups: Vec<u32>,
}

impl OwnerView {
    pub fn of(owner: RunAs) -> Self {
        let mut groups = owner.supplementary_groups();
        // Prefer the login group to the directory's group, which is still root's after `chown postgres DIR`.
        groups.extend(owner.login_group().or((owner.gid != 0).then_some(owner.gid)));
        Self {
            uid: owner.uid,
            groups,
        }
    }

    /// Opens a regular file.
    pub fn open(&self, path: &Path) -> io::Result<File> {
        let path = path.canonicalize()?;
        let (dir, name) = path
            .parent()
            .zip(path.file_name())
            .ok_or(io::ErrorKind::IsADirectory)?;
        let dir = self.enter(dir)?;
        // Check the type first, because opening a device can have side effects.
        match FileType::from_raw_mode(fs::statat(&dir, name, fs::AtFlags::SYMLINK_NOFOLLOW)?.st_mode) {
            FileType::RegularFile => {}
            FileType::Directory => return Err(io::ErrorKind::IsADirectory.into()),
            _ => return Err(io::Error::other("it is not a regular file")),
        }
        let file = open_file(dir, name.as_bytes())?;
        self.require(&file, READ)?;
        Ok(file)
    }

    /// Whether the user can create files in a directory.
    pub(crate) fn can_write_in(&self, dir: &Path) -> bool {
        let dir = dir.canonicalize().and_then(|dir| self.enter(&dir));
        dir.and_then(|dir| self.require(&dir, WRITE)).is_ok()
    }

    /// Opens a directory by an absolute path without symlinks, checking search permission on each component.
    fn enter(&self, path: &Path) -> io::Result<OwnedFd> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let mut dir = fs::open("/", flags, Mode::empty())?;
        for name in path.iter().skip(1) {
            dir = open_below(&dir, name.as_bytes(), flags, Mode::empty())?;
            self.require(&dir, SEARCH)?;
        }
        Ok(dir)
    }

    fn require(&self, file: impl AsFd, permission: u32) -> io::Result<()> {
        let stat = fs::fstat(&file)?;
        let mut acl = [0; ACL_MAX];
        let path = format!("/proc/self/fd/{}", file.as_fd().as_raw_fd());
        let len = match fs::getxattr(path, "system.posix_acl_access", &mut acl[..]) {
            Err(Errno::NODATA | Errno::NOTSUP) => 0,
            len => len?,
        };
        if self.permissions(stat.st_mode, stat.st_uid, stat.st_gid, &acl[..len]) & permission == 0 {
            return Err(io::Error::new(
                io::ErrorKind::PermissionDenied,
                "the cluster's owner cannot read it",
            ));
        }
        Ok(())
    }

    /// The user's `rwx` bits for a file. With an ACL, the mode's group bits are the ACL mask.
    fn permissions(&self, mode: u32, uid: u32, gid: u32, acl: &[u8]) -> u32 {
        if uid == self.uid {
            return (mode >> 6) & 7;
        }
        let mask = (mode >> 3) & 7;
        // The bits granted by matching groups, before the mask. `None` if no group matches, in which case the bits for
        // others apply.
        let mut by_group = (acl.is_empty() && self.groups.contains(&gid)).then_some(7);
        // An ACL is a 4-byte version followed by 8-byte entries: tag (2 bytes), permissions (2) and ID (4), all
        // little-endian.
        for entry in acl.get(4..).unwrap_or_default().chunks(8) {
            let &[tag, _, bits, _, a, b, c, d] = entry else {
                return 0;
            };
            let id = if tag == ACL_GROUP_OBJ {
                gid
            } else {
                u32::from_le_bytes([a, b, c, d])
            };
            match tag {
                ACL_USER if id == self.uid => return u32::from(bits) & mask,
                ACL_GROUP_OBJ | ACL_GROUP if self.groups.contains(&id) => {
                    *by_group.get_or_insert(0) |= u32::from(bits)
                }
                _ => {}
            }
        }
        by_group.map_or(mode & 7, |bits| bits & mask)
    }
}

impl ConfigFiles for OwnerView {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let file = self.open(path)?;
        // Read only the reported length. Files in /proc, whose content depends on the reader, report zero.
        let len = file.metadata()?.len();
        if len > PG_SETTINGS_MAX as u64 {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        let mut bytes = Vec::new();
        file.take(len).read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<OsString>> {
        let dir = open_dir(self.enter(&dir.canonicalize()?)?, b"")?;
        self.require(&dir, READ)?;
        Ok(files::list(dir.as_fd())?
            .into_iter()
            .map(|(name, _)| OsString::from_vec(name))
            .collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    fn user() -> OwnerView {
        OwnerView {
            uid: 77,
            groups: vec![78],
        }
    }

    #[test]
    fn permissions_match_the_kernels_rules() {
        let acl = |tag, bits, id| vec![2, 0, 0, 0, tag, 0, bits, 0, id, 0, 0, 0];
        for (file, acl, rights) in [
            ((0o640, 77, 0), vec![], 6),
            ((0o640, 0, 78), vec![], 4),
            ((0o640, 0, 0), vec![], 0),
            ((0o604, 0, 78), vec![], 0),
            ((0o640, 0, 0), acl(ACL_USER, 6, 77), 4),
            ((0o644, 0, 0), acl(ACL_USER, 0, 77), 0),
            ((0o640, 0, 78), acl(ACL_GROUP_OBJ, 0, 255), 0),
            ((0o640, 0, 0), acl(ACL_GROUP, 4, 78), 4),
        ] {
            let (mode, uid, gid) = file;
            assert_eq!(
                user().permissions(mode, uid, gid, &acl),
                rights,
                "{file:?} {acl:?}"
            );
        }
    }

    #[test]
    fn only_regular_files_the_owner_may_read_are_read() {
        let temporary = tempfile::tempdir().unwrap();
        let at = |name: &str| temporary.path().join(name);
        std::fs::create_dir(at("closed")).unwrap();
        for name in ["open", "private", "closed/open"] {
            std::fs::write(at(name), name).unwrap();
        }
        for (name, mode) in [
            ("", 0o755),
            ("closed", 0o700),
            ("open", 0o644),
            ("private", 0o600),
            ("closed/open", 0o644),
        ] {
            std::fs::set_permissions(at(name), std::fs::Permissions::from_mode(mode)).unwrap();
        }
        symlink(at("open"), at("to-open")).unwrap();
        symlink(at("private"), at("to-private")).unwrap();
        fs::mknodat(fs::CWD, at("pipe"), FileType::Fifo, Mode::from_raw_mode(0o644), 0).unwrap();
        assert_eq!(user().read(&at("to-open")).unwrap(), b"open");
        for name in ["private", "to-private", "closed/open", "pipe", ""] {
            assert!(user().read(&at(name)).is_err(), "{name}");
        }
        assert!(user().list(&at("")).is_ok() && user().list(&at("closed")).is_err());
    }
}
