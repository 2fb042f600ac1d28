//! What waits for the end of a restore, because something would be lost by it that the rest of the restore may fail to make up for.

use super::{
    attributes::set_flags,
    unlocked::{PROTECTING, quietly},
};
use crate::{
    files::{
        dir::{Dir, open_dir},
        target::Target,
    },
    path::names,
    shown,
};
use holdfast_core::ErrorKind;
use parking_lot::Mutex;
use rustix::{
    fs::{self, AtFlags},
    io::Errno,
};
use std::{
    collections::BTreeMap,
    os::fd::{AsFd as _, BorrowedFd},
};

/// Things that wait, at most.
const DEFERRED_MAX: usize = 100_000;

/// Something under another name than its own.
pub(crate) enum Waiting {
    /// Of the snapshot, whole, with these flags to come: it takes its name when the directory that has it is deleted.
    Replacement(u32),
    /// What had the name of a directory of the snapshot: removed when everything is restored.
    Displaced,
    /// A part of a file, of an earlier restore: removed unless this one goes on with it.
    Partial,
}

struct Item {
    what: Waiting,
    /// Its name for now.
    now: Vec<u8>,
    /// Path in the snapshot.
    path: Vec<u8>,
}

/// By the way from the target to the name that they are about.
#[derive(Default)]
pub(crate) struct Deferred(Mutex<BTreeMap<Vec<u8>, Item>>);

impl Deferred {
    /// False when there are too many.
    #[must_use]
    pub(crate) fn add(&self, dir: &Dir, name: &[u8], now: &[u8], what: Waiting) -> bool {
        let mut items = self.0.lock();
        let has_room = items.len() < DEFERRED_MAX;
        if has_room {
            items.insert(
                dir.way_to(name),
                Item {
                    what,
                    now: now.to_vec(),
                    path: dir.path.path_of(name),
                },
            );
        }
        has_room
    }

    /// A name in a directory has become free; `way` leads to it from the target.
    pub(crate) fn vacated(&self, dir: BorrowedFd<'_>, way: &[u8], name: &[u8]) {
        let mut items = self.0.lock();
        if let Some(Item {
            what: Waiting::Replacement(flags),
            now,
            ..
        }) = items.get(way)
            && fs::renameat(dir, &now[..], dir, name).is_ok()
        {
            if *flags != 0
                && let Ok(file) = holdfast_fs::open_file(dir, name)
            {
                set_flags(file.as_fd(), *flags);
            }
            items.remove(way);
        }
    }

    /// Removes what made way, if the restore `is_whole`; otherwise says where it is.
    pub(crate) fn drop_displaced(&self, target: &Target, is_whole: bool) {
        self.0.lock().retain(|way, item| {
            match item.what {
                Waiting::Replacement(_) => return true,
                _ if is_whole && remove(target, way, &item.now) => {}
                Waiting::Partial => {}
                Waiting::Displaced => {
                    let reason = format!(
                        "the previous entry with this name was kept as {}",
                        shown(&item.now)
                    );
                    tracing::warn!(path = %shown(&item.path), "{reason}");
                    target.add_problem(item.path.clone(), ErrorKind::Conflict, reason);
                }
            }
            false
        });
    }

    /// Gives up what never got its name.
    pub(crate) fn finish(&self, target: &Target) {
        for (way, item) in std::mem::take(&mut *self.0.lock()) {
            remove(target, &way, &item.now);
            target.add_problem(
                item.path,
                ErrorKind::Conflict,
                "a directory with this name exists and was not deleted",
            );
        }
    }
}

/// Removes `name` from the directory in which `way` ends; whether it is gone.
fn remove(target: &Target, way: &[u8], name: &[u8]) -> bool {
    let mut way = names(way);
    way.pop();
    let open = |root| {
        way.iter()
            .try_fold(root, |dir: std::os::fd::OwnedFd, name| {
                open_dir(dir.as_fd(), name)
            })
            .ok()
    };
    target.handle().ok().and_then(open).is_some_and(|dir| {
        let removed = quietly(dir.as_fd(), PROTECTING.bits(), || {
            fs::unlinkat(&dir, name, AtFlags::empty())
        });
        matches!(removed, Ok(()) | Err(Errno::NOENT))
    })
}
