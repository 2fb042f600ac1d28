//! Completes the entries of a directory, together with their other hard links.

use crate::{
    Result,
    files::{dir::Dir, metadata::attributes::Attributes},
};
use holdfast_repo::{Entry, EntryKind};
use rustix::{
    fs::{self, AtFlags, FileType, Mode},
    io::Errno,
};
use std::{
    os::fd::BorrowedFd,
    sync::{Arc, atomic::Ordering::Relaxed},
};

impl Dir {
    /// Gives a complete file its final name. Then creates its other hard links and sets its inode flags. The flags come
    /// last, because they could prevent the rename.
    pub(super) fn commit(
        self: &Arc<Self>,
        file: BorrowedFd<'_>,
        temporary: Option<&[u8]>,
        name: &[u8],
        attributes: &Attributes,
    ) -> Result<()> {
        let current_name = self
            .rename_into_place(temporary, name, attributes.flags)
            .map_err(|errno| self.entry_error("replace", name, errno))?;
        self.remove_side_files(name);
        if attributes.link.is_some() {
            self.links
                .record_created(self, current_name, attributes, fs::fstat(file));
        } else if current_name == name {
            attributes.set_flags(file, &self.target);
        }
        Ok(())
    }

    /// Creates a symlink, FIFO or device.
    pub(super) fn create_special(self: &Arc<Self>, entry: &Entry) -> Result<()> {
        let temporary = self.target.may_replace.then(|| self.target.temporary_name());
        let current_name = temporary.as_deref().unwrap_or(&entry.name);
        let mode = Mode::RUSR | Mode::WUSR;
        let (kind, device) = match &entry.kind {
            EntryKind::Symlink { .. } => (FileType::Symlink, 0),
            EntryKind::Fifo => (FileType::Fifo, 0),
            EntryKind::CharDevice { rdev } => (FileType::CharacterDevice, *rdev),
            EntryKind::BlockDevice { rdev } => (FileType::BlockDevice, *rdev),
            EntryKind::File { .. } | EntryKind::Dir { .. } => {
                return Err(self.entry_error("create", &entry.name, Errno::INVAL));
            }
        };
        let created = match &entry.kind {
            EntryKind::Symlink { target } => fs::symlinkat(&target[..], self.fd(), current_name),
            _ => fs::mknodat(self.fd(), current_name, kind, mode, device),
        };
        created.map_err(|errno| self.entry_error("create", &entry.name, errno))?;
        let attributes = Attributes::from(entry);
        let current_name = attributes
            .set_at(self.fd(), current_name, kind, &self.target)
            .map(|attribute_problem| self.report_attribute_problem(&entry.name, attribute_problem))
            .map_err(|errno| self.entry_error("set the attributes of", &entry.name, errno))
            .and_then(|()| {
                self.rename_into_place(temporary.as_deref(), &entry.name, 0)
                    .map_err(|errno| self.entry_error("replace", &entry.name, errno))
            })
            .inspect_err(|_| self.remove(current_name))?;
        let count = if kind == FileType::Symlink {
            &self.target.counts.symlinks
        } else {
            &self.target.counts.others
        };
        count.fetch_add(1, Relaxed);
        if attributes.link.is_some() {
            let stat = fs::statat(self.fd(), current_name, AtFlags::SYMLINK_NOFOLLOW);
            self.links.record_created(self, current_name, &attributes, stat);
        }
        Ok(())
    }
}
