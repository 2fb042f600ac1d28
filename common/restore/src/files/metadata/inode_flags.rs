//! Sets the inode flags of a restored file.

use rustix::fs::IFlags;
use std::os::fd::BorrowedFd;

/// The inode flags that are restored. Other flags in a snapshot only describe how the source file system stored the
/// file.
pub(super) const RESTORED_FLAGS: [IFlags; 8] = [
    IFlags::NODUMP,
    IFlags::SYNC,
    IFlags::DIRSYNC,
    IFlags::NOATIME,
    IFlags::COMPRESSED,
    IFlags::NOCOW,
    IFlags::APPEND,
    IFlags::IMMUTABLE,
];

/// Sets a file's inode flags. Returns whether it now has all of them.
pub(super) fn set_flags(file: BorrowedFd<'_>, flags: u32) -> bool {
    let wanted = IFlags::from_bits_retain(flags);
    let wanted = RESTORED_FLAGS.into_iter().filter(|flag| wanted.contains(*flag));
    let all = wanted.clone().fold(IFlags::empty(), IFlags::union);
    if all.is_empty() {
        return true;
    }
    let Ok(current) = rustix::fs::ioctl_getflags(file) else {
        return false;
    };
    if current.contains(all) || rustix::fs::ioctl_setflags(file, current | all).is_ok() {
        return true;
    }
    // A file system rejects the call if one flag is unsupported. Retry them individually, with the flags that forbid
    // further changes last.
    let mut current = current;
    for flag in wanted {
        if rustix::fs::ioctl_setflags(file, current | flag).is_ok() {
            current |= flag;
        }
    }
    current.contains(all)
}
