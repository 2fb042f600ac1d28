//! Gives one account access to the files and servers of a drill, through POSIX access control lists (ACLs).
//!
//! Access is granted only to the private directories and the sockets. The restored files keep their own owners and
//! modes, so the account has the same rights as after a real recovery. Servers own some of these directories, so
//! symbolic links are never followed.

use super::directory;
use crate::restore::test_restore::files::TARGET_DIR;
use holdfast_core::{Name, Result, fault};
use holdfast_engine::test_restore::scratch::{PRIVATE_DIR, SOCKET_DIR};
use rustix::{
    fs::{self, FileType, Mode, OFlags, XattrFlags},
    io::Errno,
};
use std::{
    collections::BTreeMap,
    io,
    os::fd::{AsRawFd as _, OwnedFd},
    path::Path,
};

/// The extended attribute that holds an ACL. Its format version and entry tags follow; see `linux/posix_acl.h`.
const ACL_XATTR: &str = "system.posix_acl_access";
const ACL_VERSION: u32 = 2;
const TAG_OWNER: u16 = 1;
const TAG_USER: u16 = 2;
const TAG_GROUP_OWNER: u16 = 4;
const TAG_MASK: u16 = 16;
const TAG_OTHERS: u16 = 32;
const NO_ID: u32 = u32::MAX;
/// Maximum size of an ACL that is read: 511 entries.
const ACL_MAX: usize = 4096;
/// Permission bits, as in a file mode: `--x`, `r-x` and `rw-`.
const SEARCH: u16 = 1;
const READ_SEARCH: u16 = 5;
const READ_WRITE: u16 = 6;
/// The sockets of PostgreSQL and Redis.
const SOCKETS: [&str; 2] = [".s.PGSQL.5432", "redis.sock"];

/// Gives a user access to everything that the drill has restored so far. Blocks.
pub(crate) fn grant(root: &Path, plan: &Name, uid: u32) -> Result<()> {
    let Some(drill) = directory::open(root, plan)? else {
        return Ok(());
    };
    let granted = subdirectories(&drill.dir, "")
        .and_then(|steps| steps.iter().try_for_each(|step| grant_step(step, uid)));
    granted.map_err(|error| {
        fault::denied(format!(
            "cannot give user {uid} access to {}: {error}; `drill_access` requires `scratch` on a file system with POSIX \
             access control lists",
            directory::path(root, plan).display()
        ))
    })
}

/// Grants access to the directory of one restore step: to its server's sockets, or to its restored files.
fn grant_step(step: &OwnedFd, uid: u32) -> io::Result<()> {
    if let Some(sockets) = open(step, SOCKET_DIR, FileType::Directory) {
        grant_sockets(&sockets, uid)?;
    }
    let Some(private) = open(step, PRIVATE_DIR, FileType::Directory) else {
        return Ok(());
    };
    allow(&private, uid, SEARCH)?;
    let Some(target) = open(&private, TARGET_DIR, FileType::Directory) else {
        return Ok(());
    };
    // For a Redis server, the socket directory is a symlink to the target, which holds the sockets.
    if open(step, SOCKET_DIR, FileType::Symlink).is_some() {
        for shard in subdirectories(&target, "shard-")? {
            grant_sockets(&shard, uid)?;
        }
        grant_sockets(&target, uid)
    } else if holdfast_fs::is_ours(&fs::fstat(&target)?) {
        allow(&target, uid, READ_SEARCH)
    } else {
        Ok(())
    }
}

fn grant_sockets(dir: &OwnedFd, uid: u32) -> io::Result<()> {
    allow(dir, uid, SEARCH)?;
    for socket in SOCKETS
        .iter()
        .filter_map(|name| open(dir, name, FileType::Socket))
    {
        // A hard link could lead to the socket of another service.
        if fs::fstat(&socket)?.st_nlink == 1 {
            allow(&socket, uid, READ_WRITE)?;
        }
    }
    Ok(())
}

fn subdirectories(dir: &OwnedFd, prefix: &str) -> io::Result<Vec<OwnedFd>> {
    let names =
        std::fs::read_dir(path_of(dir))?.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    let names = names.filter(|name| name.starts_with(prefix));
    Ok(names
        .filter_map(|name| open(dir, &name, FileType::Directory))
        .collect())
}

/// Opens an entry without following symlinks. Returns `None` unless it has the type `kind`.
fn open(dir: &OwnedFd, name: &str, kind: FileType) -> Option<OwnedFd> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let entry = fs::openat(dir, name, flags, Mode::empty()).ok()?;
    (FileType::from_raw_mode(fs::fstat(&entry).ok()?.st_mode) == kind).then_some(entry)
}

/// A path to an open file. The xattr calls need one, because they do not accept an `O_PATH` descriptor.
fn path_of(file: &OwnedFd) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}

/// Adds `rights` for the user `uid` to the file's ACL.
fn allow(file: &OwnedFd, uid: u32, rights: u16) -> io::Result<()> {
    let (path, mut old_acl) = (path_of(file), [0; ACL_MAX]);
    let len = match fs::getxattr(&path, ACL_XATTR, &mut old_acl[..]) {
        Err(Errno::NODATA) => 0,
        len => len?,
    };
    let new_acl = with_user(&old_acl[..len], fs::fstat(file)?.st_mode, uid, rights);
    Ok(fs::setxattr(&path, ACL_XATTR, &new_acl, XattrFlags::empty())?)
}

/// Returns the ACL that results from granting `rights` to a user, given the file's current ACL and mode.
fn with_user(old_acl: &[u8], mode: u32, uid: u32, rights: u16) -> Vec<u8> {
    let mode_bits = |shift: u32| u16::try_from((mode >> shift) & 7).unwrap_or_default();
    // Maps (tag, ID) to permissions. The defaults come from the mode; each number is the shift of a class's bits in it.
    let mut entries: BTreeMap<(u16, u32), u16> = [
        (TAG_OWNER, 6),
        (TAG_GROUP_OWNER, 3),
        (TAG_MASK, 3),
        (TAG_OTHERS, 0),
    ]
    .map(|(tag, shift)| ((tag, NO_ID), mode_bits(shift)))
    .into();
    // After the 4-byte version, each entry has a 2-byte tag, 2 bytes of permissions and a 4-byte ID, all little-endian.
    for entry in old_acl.get(4..).unwrap_or_default().chunks(8) {
        if let &[tag, _, granted, _, a, b, c, d] = entry {
            entries.insert((tag.into(), u32::from_le_bytes([a, b, c, d])), granted.into());
        }
    }
    // The mask limits the rights of named users, so it needs the new rights too.
    for key in [(TAG_USER, uid), (TAG_MASK, NO_ID)] {
        *entries.entry(key).or_default() |= rights;
    }
    let mut new_acl = ACL_VERSION.to_le_bytes().to_vec();
    for ((tag, id), granted) in entries {
        new_acl.extend(
            tag.to_le_bytes()
                .into_iter()
                .chain(granted.to_le_bytes())
                .chain(id.to_le_bytes()),
        );
    }
    new_acl
}
