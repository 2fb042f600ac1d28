//! Restores hard links: the first name of a file is created normally, and later names are linked to it. A *group* here
//! is the set of names of one file.
//!
//! The link source is never trusted by name. It is opened below the target without following symlinks, and must be the
//! inode that this restore created. If linking fails, or the entries of two names differ, the name is restored as a
//! separate file.

use super::{attributes::Attributes, link_groups::State};
use crate::{
    files::{
        dir::Dir,
        metadata::{
            inode_flags::set_flags,
            link_groups::{Fingerprint, FirstLink, Group, HardLinks, LinkSource},
            link_key::LinkKey,
        },
        target::Target,
    },
    path::join_path,
};
use holdfast_core::ErrorKind;
use holdfast_fs::open_below;
use holdfast_repo::{Entry, EntryKind};
use rustix::{
    fs::{self, AtFlags, CWD, Mode, OFlags, Stat},
    io::Errno,
};
use std::{
    os::fd::{AsFd as _, AsRawFd as _, OwnedFd},
    sync::{Arc, atomic::Ordering::Relaxed},
};

/// Maximum number of files for which more links are expected (about 50 MiB). Links of other files are restored as
/// separate files.
const GROUPS_MAX: usize = 256 * 1024;
impl HardLinks<Dir> {
    /// Links or queues an entry that is an additional link of a known file. Returns the entry if the caller must create
    /// it. Call [`Self::wait_for_capacity`] first.
    pub(crate) fn link_or_queue(&self, dir: &Arc<Dir>, entry: Entry) -> Option<Entry> {
        let Some(key) = LinkKey::of(&entry) else {
            return Some(entry);
        };
        let source = {
            let mut state = self.state.lock();
            let state = &mut *state;
            let Some(group) = state.groups.get_mut(&key) else {
                return Some(state.start_group(key, dir, entry));
            };
            if group.fingerprint != Fingerprint::of(&entry) {
                return Some(without_hard_link(entry));
            }
            group.unvisited_links = group.unvisited_links.saturating_sub(1);
            match &mut group.first {
                FirstLink::Pending(waiting) => {
                    waiting.push((Arc::clone(dir), entry));
                    state.waiting_links += 1;
                    return None;
                }
                FirstLink::Created(source) => Arc::clone(source),
            }
        };
        let linked = source.link(dir, &entry).is_ok();
        let mut state = self.state.lock();
        if !linked {
            // The first name is gone or cannot be linked from here. This entry becomes the first name.
            let previous = state.groups.remove(&key);
            let first = state.start_group(key, dir, entry);
            drop(state);
            if let Some(Group {
                first: FirstLink::Created(source),
                ..
            }) = previous
            {
                source.set_flags(&dir.target);
            }
            return Some(first);
        }
        if state
            .groups
            .get(&key)
            .is_some_and(|group| group.unvisited_links == 0)
        {
            state.groups.remove(&key);
            drop(state);
            source.set_flags(&dir.target);
        }
        None
    }

    /// Records that a first name is complete, and creates the links that wait for it. `stat` describes the new file.
    pub(crate) fn record_created(
        &self,
        dir: &Arc<Dir>,
        name: &[u8],
        attributes: &Attributes,
        stat: rustix::io::Result<Stat>,
    ) {
        let Some(key) = attributes.link else { return };
        let Ok(stat) = stat else {
            return self.record_failed(key);
        };
        let source = Arc::new(LinkSource {
            dir: Arc::downgrade(dir),
            relative_path: dir.relative_path_of(name),
            name: name.to_vec(),
            device: stat.st_dev,
            inode: stat.st_ino,
            flags: attributes.flags,
        });
        loop {
            // Links are created without the lock, so more may be queued meanwhile. Repeat until none is waiting.
            let waiting = {
                let mut state = self.state.lock();
                let state = &mut *state;
                let Some(group) = state.groups.get_mut(&key) else {
                    return;
                };
                match &mut group.first {
                    FirstLink::Pending(waiting) if !waiting.is_empty() => std::mem::take(waiting),
                    _ => {
                        group.first = FirstLink::Created(Arc::clone(&source));
                        let is_complete = group.unvisited_links == 0;
                        if is_complete {
                            state.groups.remove(&key);
                        }
                        state.pending_groups -= 1;
                        self.changed.notify_all();
                        if !is_complete {
                            return;
                        }
                        break;
                    }
                }
            };
            let count = waiting.len();
            let failed: Vec<_> = waiting
                .into_iter()
                .filter(|(dir, entry)| source.link(dir, entry).is_err())
                .collect();
            let mut state = self.state.lock();
            state.waiting_links -= count;
            state.retries.extend(failed);
            self.changed.notify_all();
        }
        source.set_flags(&dir.target);
    }

    /// Sets the flags that were deferred for links that never appeared, and clears the state.
    pub fn finish(&self, target: &Target) {
        let state = std::mem::replace(&mut *self.state.lock(), State::new());
        for group in state.groups.into_values() {
            if let FirstLink::Created(source) = group.first {
                source.set_flags(target);
            }
        }
    }
}

impl State<Dir> {
    /// Registers `entry` as the first name of its file, and returns the entry to create.
    fn start_group(&mut self, key: LinkKey, dir: &Dir, entry: Entry) -> Entry {
        if self.groups.len() >= GROUPS_MAX {
            if !std::mem::replace(&mut self.is_full, true) {
                let reason =
                    "too many hard links to track: this file and later ones are restored as separate files";
                let path = dir.path.path_of(&entry.name);
                dir.target.add_problem(path, ErrorKind::TooLarge, reason);
            }
            return without_hard_link(entry);
        }
        let hard_link = entry.attributes.as_ref().and_then(|attrs| attrs.hard_link);
        let group = Group {
            fingerprint: Fingerprint::of(&entry),
            unvisited_links: hard_link.map_or(0, |link| link.names.saturating_sub(1)),
            first: FirstLink::Pending(Vec::new()),
        };
        self.groups.insert(key, group);
        self.pending_groups += 1;
        entry
    }
}

/// The entry without its hard link attribute.
fn without_hard_link(mut entry: Entry) -> Entry {
    if let Some(mut attributes) = entry.attributes.take() {
        attributes.hard_link = None;
        entry.attributes = attributes.boxed();
    }
    entry
}

impl LinkSource<Dir> {
    /// Opens the created file. Fails if another file has taken its name.
    fn open(&self, target: &Target, flags: OFlags) -> rustix::io::Result<OwnedFd> {
        let file = match self.dir.upgrade() {
            Some(dir) => open_below(dir.fd(), &self.name, flags, Mode::empty())?,
            None => open_below(target.root(), &self.relative_path, flags, Mode::empty())?,
        };
        let stat = fs::fstat(&file)?;
        if (stat.st_dev, stat.st_ino) == (self.device, self.inode) {
            Ok(file)
        } else {
            Err(Errno::STALE)
        }
    }

    /// Creates the hard link `entry` in `dir`, replacing an existing entry if the restore may do so.
    fn add_name(&self, dir: &Dir, entry: &Entry) -> rustix::io::Result<()> {
        let target = &dir.target;
        let source = self.open(target, OFlags::PATH)?;
        let temporary = target.may_replace.then(|| target.temporary_name());
        let current_name = temporary.as_deref().unwrap_or(&entry.name);
        // Link by descriptor, because the name may refer to another file by now. Only root can do that without `/proc`.
        fs::linkat(&source, c"", dir.fd(), current_name, AtFlags::EMPTY_PATH).or_else(|_| {
            let proc_path = join_path(b"/proc/self/fd", source.as_raw_fd().to_string().as_bytes());
            fs::linkat(CWD, proc_path, dir.fd(), current_name, AtFlags::SYMLINK_FOLLOW)
        })?;
        if let Some(temporary) = &temporary {
            let renamed = dir.rename_into_place(Some(temporary), &entry.name, self.flags);
            // Renaming onto another link of the same file succeeds but leaves the temporary name in place.
            if renamed != Ok(&temporary[..]) {
                let _ = fs::unlinkat(dir.fd(), &temporary[..], AtFlags::empty());
            }
            renamed?;
        }
        Ok(())
    }

    /// Creates a hard link to the file, unless that link already exists.
    fn link(&self, dir: &Dir, entry: &Entry) -> rustix::io::Result<()> {
        let target = &dir.target;
        let existing = target
            .reuses_existing
            .then(|| crate::files::lookup::stat(dir.fd(), &entry.name))
            .flatten();
        if existing.is_some_and(|existing| (existing.st_dev, existing.st_ino) == (self.device, self.inode)) {
            target.counts.bytes_kept.fetch_add(entry.size(), Relaxed);
        } else {
            self.add_name(dir, entry)?;
        }
        dir.remove_side_files(&entry.name);
        let counts = &target.counts;
        match entry.kind {
            EntryKind::File { size, .. } => target.count_file(size),
            EntryKind::Symlink { .. } => {
                counts.symlinks.fetch_add(1, Relaxed);
            }
            _ => {
                counts.others.fetch_add(1, Relaxed);
            }
        }
        Ok(())
    }

    /// Sets the inode flags, now that no more links will be created.
    fn set_flags(&self, target: &Target) {
        if self.flags == 0 {
            return;
        }
        let flags = OFlags::RDONLY | OFlags::NONBLOCK;
        let is_set = self
            .open(target, flags)
            .is_ok_and(|file| set_flags(file.as_fd(), self.flags));
        if !is_set {
            target.counts.attributes_left.fetch_add(1, Relaxed);
        }
    }
}
