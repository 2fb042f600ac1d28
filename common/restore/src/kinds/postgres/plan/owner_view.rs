//! The file system as a cluster's owner may read it.
//!
//! Whoever controls a server decides which paths its configuration names, and root reads them. So each directory on the way and the
//! file itself are checked against the owner's rights, on open handles. The agent cannot become that user: its unit forbids it.

use crate::kinds::postgres::{RunAs, files};
use holdfast_core::limits::PG_SETTINGS_MAX;
use holdfast_fs::{open_below, open_file};
use holdfast_postgres::ConfigFiles;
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
/// Longest access control list that is read: 511 entries.
const ACL_MAX: usize = 4096;
/// Tags of its entries; see acl(5) and `linux/posix_acl.h`.
const ACL_USER: u8 = 2;
const ACL_GROUP_OBJ: u8 = 4;
const ACL_GROUP: u8 = 8;

/// A user with all its groups.
pub(crate) struct OwnerView {
    uid: u32,
    groups: Vec<u32>,
}

impl OwnerView {
    pub(crate) fn of(owner: RunAs) -> Self {
        let mut groups = owner.further_groups();
        // Not the directory's group: after `chown postgres DIR` that is still root's.
        groups.extend(owner.login_group().or((owner.gid != 0).then_some(owner.gid)));
        Self {
            uid: owner.uid,
            groups,
        }
    }

    /// Opens a regular file.
    pub(crate) fn open(&self, path: &Path) -> io::Result<File> {
        let path = path.canonicalize()?;
        let (dir, name) = path
            .parent()
            .zip(path.file_name())
            .ok_or(io::ErrorKind::IsADirectory)?;
        let dir = self.enter(dir)?;
        // Opening a device may already do something.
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
    pub(super) fn can_write_in(&self, dir: &Path) -> bool {
        let dir = dir.canonicalize().and_then(|dir| self.enter(&dir));
        dir.and_then(|dir| self.require(&dir, WRITE)).is_ok()
    }

    /// Walks an absolute path that has no links.
    fn enter(&self, path: &Path) -> io::Result<OwnedFd> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let mut dir = fs::open("/", flags, Mode::empty())?;
        for name in path.iter().skip(1) {
            dir = open_below(&dir, name.as_bytes(), flags, Mode::empty())?;
            self.require(&dir, SEARCH)?;
        }
        Ok(dir)
    }

    fn require(&self, file: impl AsFd, right: u32) -> io::Result<()> {
        let about = fs::fstat(&file)?;
        let mut acl = [0; ACL_MAX];
        let path = format!("/proc/self/fd/{}", file.as_fd().as_raw_fd());
        let len = match fs::getxattr(path, "system.posix_acl_access", &mut acl[..]) {
            Err(Errno::NODATA | Errno::NOTSUP) => 0,
            len => len?,
        };
        if self.rights((about.st_mode, about.st_uid, about.st_gid), &acl[..len]) & right == 0 {
            return Err(io::Error::new(
                io::ErrorKind::PermissionDenied,
                "the cluster's owner cannot read it",
            ));
        }
        Ok(())
    }

    /// The user's three permission bits. With a list, the group's bits of the mode are its mask.
    fn rights(&self, (mode, uid, gid): (u32, u32, u32), acl: &[u8]) -> u32 {
        if uid == self.uid {
            return (mode >> 6) & 7;
        }
        let mask = (mode >> 3) & 7;
        let mut by_group = (acl.is_empty() && self.groups.contains(&gid)).then_some(7);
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
        // Files of /proc, whose content depends on who reads, have no length.
        let len = file.metadata()?.len();
        if len > PG_SETTINGS_MAX as u64 {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        let mut bytes = Vec::new();
        file.take(len).read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<OsString>> {
        let dir = files::open_dir(self.enter(&dir.canonicalize()?)?, b"")?;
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
    fn rights_are_those_that_the_kernel_gives() {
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
            assert_eq!(user().rights(file, &acl), rights, "{file:?} {acl:?}");
        }
    }

    #[test]
    fn only_regular_files_within_the_owners_reach_are_read() {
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
