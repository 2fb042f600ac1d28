//! Changes the size, the times, the owner and the mode of a file below the mount.

use super::{Overlay, replies::timespec};
use crate::fuse::ROOT_INODE;
use fuser::SetAttr;
use rustix::fs::{self, AtFlags, Gid, Timestamps, Uid};
use std::{
    fs::Metadata,
    io::{ErrorKind, Result},
};

impl Overlay {
    /// Returns the new attributes.
    pub(super) fn set_attributes(&self, ino: u64, changes: SetAttr) -> Result<Metadata> {
        match self.change(ino, changes) {
            // The kernel sends the times that it has cached even after it has removed the file. It ignores the
            // attributes in the reply, but would report an error to the next `syncfs`.
            Err(error) if error.kind() == ErrorKind::NotFound && are_cached_times(changes) => {
                self.metadata(ROOT_INODE)
            }
            outcome => outcome,
        }
    }

    fn change(&self, ino: u64, changes: SetAttr) -> Result<Metadata> {
        let entry = || self.entry(&self.path(ino)?);
        if let Some(len) = changes.size {
            self.set_len(ino, len)?;
        } else if changes.atime.is_some() || changes.mtime.is_some() {
            let times = Timestamps {
                last_access: timespec(changes.atime),
                last_modification: timespec(changes.mtime),
            };
            // An open file may have lost its name. A failure would be reported by its `fsync` or `close`.
            if let Ok((file, _)) = self.file(ino) {
                fs::futimens(&*file, &times)?;
            } else {
                let entry = entry()?;
                fs::utimensat(&entry.dir, &entry.name[..], &times, AtFlags::SYMLINK_NOFOLLOW)?;
            }
        }
        if changes.uid.is_some() || changes.gid.is_some() {
            let entry = entry()?;
            let uid = changes.uid.map(Uid::from_raw);
            let gid = changes.gid.map(Gid::from_raw);
            fs::chownat(&entry.dir, &entry.name[..], uid, gid, AtFlags::SYMLINK_NOFOLLOW)?;
        }
        if let Some(mode) = changes.mode {
            entry()?.set_mode(mode.bits().into())?;
        }
        self.metadata(ino)
    }
}

/// Whether a request contains only the times that a cached write changes.
fn are_cached_times(changes: SetAttr) -> bool {
    matches!(
        changes,
        SetAttr {
            mode: None,
            uid: None,
            gid: None,
            size: None,
            atime: None,
            mtime: Some(_),
            ctime: Some(_),
            ..
        }
    )
}
