//! Removing what is in the restored directories and not in the snapshot.
//!
//! One walk, side by side over the snapshot's directories and those of the target, finds what is to be
//! removed; the preview is the same walk without the removing. Only directories that are wanted whole are
//! looked through. What is entered is entered by single names and never through a link or into another
//! mounted file system, and a node of the snapshot that cannot be read keeps what is in its place, and all behind.
//! What the backup left out on purpose stays too.

mod exclusions;
pub(super) mod on_removal;

use super::{
    OnRemoval, RestoreOptions,
    dir::open_dir,
    leftovers::is_temporary,
    listing::{DirEntry, Lister, Listing},
    lookup::{self, is_own},
    metadata::{
        attributes::Attributes,
        unlocked::{Unlocked, quietly},
    },
    name_collisions::{Twins, ignores_case},
    selection::{Part, Place},
    target::Target,
};
use crate::{
    BlobOpener, RestoreError, RestoreReport, Result,
    path::{PathLink, shown},
    plan::Paths,
    read::{
        tree::{Search, child, entries},
        wanted::Wanted,
    },
    report::ProblemList,
};
use exclusions::Kept;
use holdfast_core::{ChunkId, ErrorKind, limits::DIR_DEPTH_MAX};
use holdfast_fs::open_dir_of_same_mount;
use holdfast_repo::{Entry, EntryKind};
use holdfast_store::is_foreign;
use rustix::{
    fs::{self, AtFlags, FileType, StatxAttributes, StatxFlags},
    io::Errno,
};
use std::{
    ffi::OsStr,
    os::{
        fd::{AsFd as _, BorrowedFd, OwnedFd},
        unix::ffi::OsStrExt as _,
    },
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

/// Subdirectories that are noted before they are entered.
const BELOW_MAX: usize = 1024;

/// Removes.
pub(super) fn remove(
    opener: &mut BlobOpener,
    parts: &[Part<'_>],
    target: &Target,
    options: &RestoreOptions,
) -> Result<()> {
    let mut cleaner = Cleaner::new(opener, &target.problems, options, Some(target));
    cleaner.clean(parts, &target.handle()?)?;
    target.counts.removed.store(cleaner.removed.count, Relaxed);
    target.counts.mounts_kept.store(cleaner.mounts, Relaxed);
    target.counts.left_out_kept.store(cleaner.left_out, Relaxed);
    Ok(())
}

/// Finds what [`remove`] would remove.
pub(super) fn preview(
    opener: &mut BlobOpener,
    parts: &[Part<'_>],
    target: &OwnedFd,
    options: &RestoreOptions,
) -> Result<(RestoreReport, Paths)> {
    let problems = ProblemList::default();
    let mut cleaner = Cleaner::new(opener, &problems, options, None);
    cleaner.clean(parts, target)?;
    let report = RestoreReport {
        is_delete_withheld: cleaner.is_blocked,
        removed: cleaner.removed.count,
        mounts_kept: cleaner.mounts,
        left_out_kept: cleaner.left_out,
        problems: problems.take(),
        ..RestoreReport::default()
    };
    Ok((report, cleaner.removed))
}

struct Cleaner<'c> {
    opener: &'c mut BlobOpener,
    problems: &'c ProblemList,
    tell: &'c OnRemoval,
    cancel: &'c AtomicBool,
    /// None in a preview.
    target: Option<&'c Target>,
    removed: Paths,
    /// A directory cannot be removed whole, and the snapshot has something else under its name.
    is_blocked: bool,
    mounts: u64,
    /// Things that stay since the backup left them out.
    left_out: u64,
    kept: Kept,
    excludes: &'c [String],
    lister: Lister,
}

/// A directory that is both in the snapshot and in the target, while it is looked through.
struct Both {
    handle: OwnedFd,
    path: PathLink,
    node: ChunkId,
    wanted: Wanted,
    /// Its flags in the snapshot.
    flags: u32,
    /// Its names in the snapshot, once they were needed, if the target may take others for them.
    twins: Option<Option<Twins>>,
    depth: usize,
    there: Listing,
    /// Directories in both that are yet to be entered, the first one last.
    below: Vec<Below>,
    is_over: bool,
}

/// A directory in both, which is yet to be entered.
struct Below {
    name: Vec<u8>,
    node: ChunkId,
    /// The snapshot has no file in it.
    is_empty: bool,
    flags: u32,
    wanted: Wanted,
}

/// A directory that is being emptied.
struct Emptied {
    handle: OwnedFd,
    there: Listing,
    name: Vec<u8>,
    path: PathLink,
    /// Something in it stays.
    kept: bool,
    unlocked: Unlocked,
}

/// What became of something that is to be removed.
enum Taken {
    Gone,
    Kept,
    /// A directory, which has to be emptied first.
    Entered(Emptied),
}

impl<'c> Cleaner<'c> {
    fn new(
        opener: &'c mut BlobOpener,
        problems: &'c ProblemList,
        options: &'c RestoreOptions,
        target: Option<&'c Target>,
    ) -> Self {
        Self {
            opener,
            problems,
            tell: &options.on_removal,
            cancel: &options.cancel,
            target,
            removed: Paths::default(),
            is_blocked: false,
            mounts: 0,
            left_out: 0,
            kept: Kept::default(),
            excludes: &options.excludes,
            lister: Lister::default(),
        }
    }

    fn clean(&mut self, parts: &[Part<'_>], target: &OwnedFd) -> Result<()> {
        for part in parts {
            let is_dir = matches!(part.entry.kind, EntryKind::Dir { .. });
            let last = match &part.place {
                Place::Under => Some(&part.entry.name),
                Place::Target | Place::Within => None,
            };
            // The way to a tree is the operator's, and may lead over mounts; where it ends there is nothing.
            let (mut dir, mut path) = (target.try_clone().map_err(opening)?, PathLink::root(b"/"));
            let mut is_there = true;
            for name in part.way.iter().chain(last.filter(|_| is_dir)) {
                match open_dir(dir.as_fd(), name) {
                    Ok(next) => (dir, path) = (next, path.below(name)),
                    Err(_) => {
                        is_there = false;
                        break;
                    }
                }
            }
            self.kept = Kept::of(part, self.excludes, &path, self.problems);
            match (&part.entry.kind, last) {
                _ if !is_there => {}
                (EntryKind::Dir { node, .. }, _) => {
                    let top = Below {
                        name: Vec::new(),
                        node: *node,
                        is_empty: false,
                        flags: Attributes::flags_of(&part.entry),
                        wanted: part.wanted.clone(),
                    };
                    self.tree(dir, path, top)?;
                }
                (_, Some(name)) => self.make_way(dir.as_fd(), 0, name, &path)?,
                _ => {}
            }
        }
        Ok(())
    }

    fn tree(&mut self, dir: OwnedFd, path: PathLink, top: Below) -> Result<()> {
        let mut stack = Vec::new();
        self.begin(dir, path, top, 1, &mut stack);
        while let Some(both) = stack.last_mut() {
            self.check()?;
            let Some(below) = both.below.pop() else {
                if both.is_over {
                    self.lister.end(stack.pop().map(|both| both.there));
                } else {
                    self.look(both)?;
                }
                continue;
            };
            let (path, depth) = (both.path.below(&below.name), both.depth + 1);
            let entered = self.kept.enter(both.handle.as_fd(), &below.name, below.is_empty);
            if both.is_over && both.below.is_empty() {
                // Not held any longer than needed: directories may be nested deeper than files may be open.
                self.lister.end(stack.pop().map(|both| both.there));
            }
            match entered {
                Ok(dir) => self.begin(dir, path, below, depth, &mut stack),
                Err(Errno::XDEV) => self.mounts += 1,
                // A link or a file is in its place: that one is replaced, and what is behind it is not ours.
                Err(Errno::LOOP | Errno::NOTDIR | Errno::NOENT) => {}
                Err(errno) => self.problem(&path, "enter", errno),
            }
        }
        Ok(())
    }

    /// Begins to look through a directory that is in both.
    fn begin(
        &mut self,
        handle: OwnedFd,
        path: PathLink,
        Below {
            node, flags, wanted, ..
        }: Below,
        depth: usize,
        stack: &mut Vec<Both>,
    ) {
        if depth > DIR_DEPTH_MAX {
            return;
        }
        if is_own(handle.as_fd(), b".") {
            self.left_out += 1;
            return;
        }
        match self.lister.list(handle.as_fd()) {
            Ok(there) => stack.push(Both {
                handle,
                path,
                node,
                wanted,
                flags,
                twins: None,
                depth,
                there,
                below: Vec::new(),
                is_over: false,
            }),
            Err(errno) => self.problem(&path, "list", errno),
        }
    }

    /// Removes what is not in the snapshot from a directory, and notes the directories that are in both, until
    /// there are enough of those.
    fn look(&mut self, both: &mut Both) -> Result<()> {
        let mut known = Search::new(both.node);
        while both.below.len() < BELOW_MAX {
            self.check()?;
            let found = match self.lister.next(&mut both.there, both.handle.as_fd()) {
                Ok(Some(found)) => found,
                Ok(None) => {
                    both.is_over = true;
                    break;
                }
                Err(errno) => {
                    self.problem(&both.path, "list", errno);
                    both.is_over = true;
                    break;
                }
            };
            // Restores tidy these up themselves, and one may wait for its name.
            if !found.is_dir && is_temporary(&found.name) {
                continue;
            }
            let entry = known.take(self.opener, &found.name).and_then(|entry| {
                entry.map_or_else(|| self.twin(both, &found.name), |entry| Ok(Some(entry)))
            });
            let entry = match entry {
                Ok(entry) => entry,
                // What else is there stays: the snapshot may have it.
                Err(error) if error.is_local() => {
                    self.problems.add(both.path.path(), &error);
                    both.is_over = true;
                    break;
                }
                Err(error) => return Err(error),
            };
            let wanted = both
                .wanted
                .below(entry.as_ref().map_or(&found.name, |entry| &entry.name));
            let flags = entry.as_ref().map_or(0, Attributes::flags_of);
            let is_left_out = entry.as_ref().is_some_and(|entry| entry.left_out().is_some());
            if is_left_out && wanted.is_some() {
                // An empty one may have been made just now.
                self.left_out += u64::from(!is_empty_dir(both.handle.as_fd(), &found.name));
                continue;
            }
            let dir = both.handle.as_fd();
            match (entry.map(|entry| entry.kind), wanted) {
                (None, Some(Wanted::All)) if both.wanted.is_whole() => {
                    self.remove(dir, both.flags, found, &both.path)?
                }
                (None, _) => {}
                (Some(EntryKind::Dir { node, files, .. }), Some(wanted)) if found.is_dir => {
                    both.below.push(Below {
                        name: found.name,
                        node,
                        is_empty: files == 0,
                        flags,
                        wanted,
                    });
                }
                // The snapshot has something else there, which finds no place while there is a directory.
                (Some(_), Some(Wanted::All)) if found.is_dir => {
                    self.make_way(dir, both.flags, &found.name, &both.path)?
                }
                _ => {}
            }
        }
        both.below.reverse();
        Ok(())
    }

    /// Removes a directory where a tree has something else.
    fn make_way(&mut self, dir: BorrowedFd<'_>, flags: u32, name: &[u8], path: &PathLink) -> Result<()> {
        let is_dir = lookup::stat(dir, name).is_some_and(|stat| lookup::kind(&stat) == FileType::Directory);
        let kept = self.mounts + self.left_out;
        if is_dir {
            self.remove(
                dir,
                flags,
                DirEntry {
                    name: name.to_vec(),
                    is_dir,
                },
                path,
            )?;
        }
        if self.mounts + self.left_out > kept {
            self.is_blocked = true;
            let reason = "a directory with this name contains files that the backup excludes: move it away";
            self.problems
                .add_text(path.path_of(name), ErrorKind::Conflict, reason.into());
        }
        Ok(())
    }

    /// The snapshot's entry that a name of the target stands for although it is spelled otherwise, as where case is ignored.
    fn twin(&mut self, both: &mut Both, name: &[u8]) -> Result<Option<Entry>> {
        let dir = both.handle.as_fd();
        if both.twins.is_none() {
            let mut twins = Twins::of(dir);
            if let Some(twins) = &mut twins {
                entries(self.opener, both.node, 1, &mut |entry| twins.add(&entry.name))?;
                if twins.is_full() && ignores_case(dir) != Some(false) {
                    return Err(RestoreError::io(
                        "distinguish the names in",
                        shown(&both.path.path()),
                        Errno::FBIG,
                    ));
                }
            }
            both.twins = Some(twins);
        }
        let twins = both.twins.as_mut().and_then(Option::as_mut);
        let twin = twins.and_then(|twins| twins.find(Some(dir), name, || ignores_case(dir).unwrap_or(true)));
        twin.map_or(Ok(None), |twin| child(self.opener, both.node, &twin))
    }

    /// Removes something from a restored directory that has these flags, and gives its name to what waits for it.
    fn remove(&mut self, dir: BorrowedFd<'_>, flags: u32, found: DirEntry, path: &PathLink) -> Result<()> {
        let Some(target) = self.target else {
            return self.remove_all(dir, found, path);
        };
        quietly(dir, target.trusted(flags), || {
            let name = found.name.clone();
            let outcome = self.remove_all(dir, found, path);
            target.deferred.vacated(dir, &path.path_of(&name)[1..], &name);
            outcome
        })
    }

    /// Removes one thing with everything in it, deepest first, but nothing that is mounted in it.
    fn remove_all(&mut self, dir: BorrowedFd<'_>, found: DirEntry, path: &PathLink) -> Result<()> {
        let mut stack: Vec<Emptied> = Vec::new();
        if let Taken::Entered(entered) = self.take(dir, found, path) {
            stack.push(entered);
        }
        loop {
            self.check()?;
            let is_deep = stack.len() >= DIR_DEPTH_MAX;
            let Some(top) = stack.last_mut() else { break };
            match self.lister.next(&mut top.there, top.handle.as_fd()) {
                Ok(Some(found)) => {
                    match self.take(top.handle.as_fd(), found, &top.path) {
                        Taken::Gone => {}
                        Taken::Kept => top.kept = true,
                        Taken::Entered(entered) if is_deep => {
                            top.kept = true;
                            self.lister.end(Some(entered.there));
                        }
                        Taken::Entered(entered) => stack.push(entered),
                    }
                    continue;
                }
                Ok(None) => {}
                Err(errno) => {
                    self.problem(&top.path, "list", errno);
                    top.kept = true;
                }
            }
            let Some(done) = stack.pop() else { break };
            let Emptied {
                handle,
                there,
                name,
                path,
                kept,
                unlocked,
            } = done;
            unlocked.lock(handle.as_fd());
            drop(handle);
            self.lister.end(Some(there));
            let above = stack.last().map_or(dir, |above| above.handle.as_fd());
            let removed = !kept && self.unlink(above, &name, &path, true);
            if !removed && let Some(above) = stack.last_mut() {
                above.kept = true;
            }
        }
        Ok(())
    }

    /// Removes something that is no directory, or enters one to be emptied.
    fn take(&mut self, dir: BorrowedFd<'_>, found: DirEntry, above: &PathLink) -> Taken {
        let DirEntry { name, is_dir } = found;
        let path = above.below(&name);
        if is_mount(dir, &name) {
            self.mounts += 1;
            return Taken::Kept;
        }
        // Sockets are in no snapshot, and what file systems, NAS and Holdfast keep for themselves is not missed by one.
        let is_nobodys = if is_dir {
            is_foreign(OsStr::from_bytes(&name)) || is_own(dir, &name)
        } else {
            is_socket(dir, &name)
        };
        if is_nobodys || self.kept.has(&path, is_dir) {
            self.left_out += 1;
            return Taken::Kept;
        }
        if !is_dir {
            if let Some(target) = self.target.filter(|target| !target.is_cluster)
                && lookup::stat(dir, &name).is_some_and(|stat| target.began.precedes(&stat))
            {
                self.problems
                    .add(path.path(), &RestoreError::Changed(shown(&path.path())));
                return Taken::Kept;
            }
            let gone = self.unlink(dir, &name, &path, false);
            return if gone { Taken::Gone } else { Taken::Kept };
        }
        let entered = open_dir_of_same_mount(dir, &name).and_then(|handle| {
            // A subvolume that the snapshot does not know, perhaps a snapshot itself: that is nothing to be emptied.
            if fs::fstat(&handle)?.st_dev != fs::fstat(dir)?.st_dev {
                return Err(Errno::XDEV);
            }
            Ok((self.lister.list(handle.as_fd())?, handle))
        });
        match entered {
            Ok((there, handle)) => Taken::Entered(Emptied {
                unlocked: self
                    .target
                    .map(|_| Unlocked::dir(handle.as_fd(), 0))
                    .unwrap_or_default(),
                handle,
                there,
                name,
                path,
                kept: false,
            }),
            Err(Errno::XDEV) => {
                self.mounts += 1;
                Taken::Kept
            }
            Err(errno) => {
                self.problem(&path, "enter", errno);
                Taken::Kept
            }
        }
    }

    /// Whether it is gone, or would be.
    fn unlink(&mut self, dir: BorrowedFd<'_>, name: &[u8], path: &PathLink, is_dir: bool) -> bool {
        if self.target.is_some() {
            let flags = if is_dir {
                AtFlags::REMOVEDIR
            } else {
                AtFlags::empty()
            };
            match fs::unlinkat(dir, name, flags) {
                Ok(()) => {}
                Err(Errno::NOENT) => return true,
                Err(errno) => {
                    self.problem(path, "remove", errno);
                    return false;
                }
            }
        }
        let path = path.path();
        self.tell.call(&path, is_dir);
        self.removed.add(0, || path);
        true
    }

    fn problem(&self, path: &PathLink, doing: &'static str, errno: Errno) {
        let path = path.path();
        let error = RestoreError::io(doing, shown(&path), errno);
        self.problems.add(path, &error);
    }

    fn check(&self) -> Result<()> {
        if self.cancel.load(Relaxed) {
            Err(RestoreError::Interrupted)
        } else {
            Ok(())
        }
    }
}

fn opening(source: std::io::Error) -> RestoreError {
    RestoreError::Io {
        doing: "open",
        what: "the target".into(),
        source,
    }
}

/// Whether something is mounted under that name, which the preview must know as well as the effect.
pub(crate) fn is_mount(dir: BorrowedFd<'_>, name: &[u8]) -> bool {
    let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT;
    fs::statx(dir, name, flags, StatxFlags::TYPE)
        .is_ok_and(|stat| stat.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}

/// A mount is not asked: it may hang.
fn is_empty_dir(above: BorrowedFd<'_>, name: &[u8]) -> bool {
    let entries = open_dir_of_same_mount(above, name).and_then(fs::Dir::new);
    entries.is_ok_and(|mut entries| {
        entries.all(|entry| entry.is_ok_and(|entry| matches!(entry.file_name().to_bytes(), b"." | b"..")))
    })
}

fn is_socket(dir: BorrowedFd<'_>, name: &[u8]) -> bool {
    fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW)
        .is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode) == FileType::Socket)
}
