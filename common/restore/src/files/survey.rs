//! The walk before the first write: snapshot, target and store side by side, into a [`Plan`]. It changes nothing.

mod survey_dir;

use super::{
    RestoreOptions,
    content::{existing::Existing, large::LargeFiles},
    dir::open_dir,
    leftovers,
    lookup::{self, magic},
    metadata::{attributes::Attributes, hard_links::LinkKey, owners::OwnerMap, unlocked::PROTECTING},
    name_collisions::{Twins, ignores_case},
    selection::{Part, Place},
};
use crate::{
    BlobOpener, RestoreError, RestoreReport, Result,
    bounds::{BATCH_DIRS, REWRITE_MIN},
    path::{PathLink, shown},
    plan::{Conflict, IfExists, Plan, Room, Rules, Step},
    read::{
        content::chunks_of,
        file_segments,
        walk::{self, Visitor},
        wanted::totals,
    },
    report::ProblemList,
};
use holdfast_core::{ChunkId, limits::IDS_PER_QUERY};
use holdfast_repo::{Content, Entry, EntryKind, Segment};
use rustix::{
    fs::{self, Access, AtFlags, Stat},
    io::Errno,
};
use std::{
    cell::{OnceCell, RefCell},
    collections::{BTreeMap, HashSet},
    os::fd::{AsFd as _, BorrowedFd, OwnedFd},
    rc::Rc,
    sync::atomic::Ordering::Relaxed,
};
use survey_dir::{Node, is_protected, looks_same};

/// What the walk found.
#[derive(Default)]
pub(super) struct Survey {
    pub(super) plan: Plan,
    /// What the run would report.
    pub(super) report: RestoreReport,
    pub(super) large: LargeFiles,
    /// New files without further hard links. Each needs an inode.
    pub(super) inodes: u64,
}

/// The target as it is before the restore.
pub(super) struct Site<'s> {
    pub(super) path: &'s [u8],
    /// The target, or the nearest directory above it that is there.
    pub(super) nearest: OwnedFd,
    pub(super) is_there: bool,
}

/// Something that is written if the store has its content.
struct Write {
    dir: Rc<Node>,
    entry: Entry,
    step: Step,
    there: Option<Stat>,
}

struct Surveyor<'s> {
    options: &'s RestoreOptions,
    /// Only root gives anything to them.
    owners: Option<&'s OwnerMap>,
    rules: Rules,
    found: Survey,
    problems: ProblemList,
    rooms: BTreeMap<u64, Room>,
    /// The allocation unit of each file system.
    block_sizes: BTreeMap<u64, u64>,
    /// Small files whose chunks are asked for together.
    waiting: Vec<Write>,
    open: Rc<()>,
    open_max: usize,
    raw: Vec<u8>,
}

/// Walks everything that is wanted.
pub(super) fn survey(
    opener: &mut BlobOpener,
    parts: &[Part<'_>],
    site: &Site<'_>,
    owners: &OwnerMap,
    options: &RestoreOptions,
) -> Result<Survey> {
    let mut surveyor = Surveyor {
        options,
        owners: rustix::process::geteuid().is_root().then_some(owners),
        rules: options.rules(),
        found: Survey::default(),
        problems: ProblemList::default(),
        rooms: BTreeMap::new(),
        block_sizes: BTreeMap::new(),
        waiting: Vec::new(),
        open: Rc::default(),
        open_max: super::target::open_dirs_max(),
        raw: Vec::new(),
    };
    for part in parts {
        surveyor.part(opener, part, site)?;
    }
    surveyor.flush(opener)?;
    let Surveyor {
        mut found,
        problems,
        rooms,
        ..
    } = surveyor;
    found.plan.overwritten = found.large.choose(&rooms, options.overwrite);
    found.plan.room = rooms.into_values().filter(|room| room.written > 0).collect();
    found.report.problems = problems.take();
    found.report.owners_in_doubt = owners.in_doubt();
    Ok(found)
}

/// The unit in which a directory's file system allocates space. It is 1 for those that pack or compress small files.
pub(super) fn block_size(dir: BorrowedFd<'_>) -> u64 {
    let found = fs::fstatvfs(dir).ok().filter(|_| is_exact(dir));
    found.map_or(1, |found| found.f_frsize.max(1))
}

/// The number of files that can be created in a directory's file system, if that is fixed.
pub(super) fn free_inodes(dir: BorrowedFd<'_>) -> Option<u64> {
    let found = fs::fstatvfs(dir).ok().filter(|found| found.f_files > 0)?;
    matches!(lookup::file_system(dir), Some(magic::EXT | magic::TMPFS)).then_some(found.f_ffree)
}

fn is_exact(dir: BorrowedFd<'_>) -> bool {
    matches!(
        lookup::file_system(dir),
        Some(magic::EXT | magic::XFS | magic::TMPFS | magic::FAT | magic::EXFAT)
    )
}

/// The room of a directory's file system, with nothing written yet.
pub(crate) fn room_of(dir: BorrowedFd<'_>, at: &[u8]) -> Room {
    // Some have no size, or do not tell it.
    let free = fs::fstatvfs(dir)
        .ok()
        .filter(|found| found.f_blocks > 0)
        .map(|found| {
            let blocks = if rustix::process::geteuid().is_root() {
                found.f_bfree
            } else {
                found.f_bavail
            };
            blocks.saturating_mul(found.f_frsize)
        });
    Room {
        at: shown(at),
        free: free.unwrap_or(u64::MAX),
        is_exact: is_exact(dir),
        ..Room::default()
    }
}

impl Surveyor<'_> {
    fn part(&mut self, opener: &mut BlobOpener, part: &Part<'_>, site: &Site<'_>) -> Result<()> {
        let handle = rustix::io::fcntl_dupfd_cloexec(&site.nearest, 0)
            .map_err(|errno| RestoreError::io("open", shown(site.path), errno))?;
        let mut dir = self.node(handle, PathLink::root(&part.base), PathLink::root(site.path), 0);
        dir.is_there = site.is_there;
        for name in &part.way {
            if let Some(conflict) = dir.fd().and_then(|fd| lookup::in_the_way(fd, name)) {
                self.refuse(&dir, name, &part.entry, &conflict);
                return Ok(());
            }
            let Some(next) = self.below(&dir, name, 0, false) else {
                return Ok(());
            };
            dir = next;
        }
        let is_under = matches!(part.place, Place::Under);
        dir.is_whole = !is_under && part.wanted.is_whole();
        let dir = Rc::new(dir);
        let EntryKind::Dir { node, .. } = part.entry.kind else {
            return self.entry(opener, &dir, part.entry.clone());
        };
        let top = if !is_under {
            self.count(&part.entry);
            Some(dir)
        } else if self.wants(&dir, &part.entry)? {
            self.enter(&dir, &part.entry, part.wanted.is_whole())?
        } else {
            None
        };
        top.map_or(Ok(()), |top| {
            walk::walk(opener, top, node, part.wanted.clone(), self)
        })
    }

    /// A directory that is there, and has these flags in the snapshot.
    fn node(&mut self, handle: OwnedFd, path: PathLink, place: PathLink, flags: u32) -> Node {
        let stat = fs::fstat(&handle).ok();
        let device = stat.map_or(0, |stat| stat.st_dev);
        self.rooms
            .entry(device)
            .or_insert_with(|| room_of(handle.as_fd(), &place.path()));
        (self.block_sizes.entry(device)).or_insert_with(|| block_size(handle.as_fd()));
        let refusal = fs::accessat(&handle, ".", Access::WRITE_OK, AtFlags::empty())
            .err()
            .filter(|errno| match *errno {
                Errno::ACCESS => stat.is_some_and(|stat| stat.st_uid != rustix::process::geteuid().as_raw()),
                Errno::PERM => !self.lifts(flags),
                errno => errno == Errno::ROFS,
            });
        Node {
            twins: Twins::of(handle.as_fd()).map(RefCell::new),
            nearest: Rc::new(handle),
            is_there: true,
            device,
            refusal: refusal.filter(|_| !self.options.is_cluster()),
            path,
            place,
            is_whole: false,
            leftovers: OnceCell::new(),
            open: Rc::clone(&self.open),
        }
    }

    /// Whether the run lifts the protection of something that has these flags in the snapshot.
    fn lifts(&self, flags: u32) -> bool {
        flags & PROTECTING.bits() != 0 && !self.options.unprivileged
    }

    fn below(&mut self, above: &Node, name: &[u8], flags: u32, is_whole: bool) -> Option<Node> {
        let errno = match above.fd().map(|fd| open_dir(fd, name)) {
            Some(Ok(handle)) => {
                let node = self.node(handle, above.path.below(name), above.place.below(name), flags);
                return Some(Node { is_whole, ..node });
            }
            None | Some(Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP)) => match above.refusal {
                None => return Some(above.absent(name, is_whole)),
                Some(errno) => errno,
            },
            Some(Err(errno)) => errno,
        };
        self.denied(above, name, 0, errno);
        None
    }

    fn denied(&mut self, dir: &Node, name: &[u8], bytes: u64, errno: Errno) {
        let error = RestoreError::io("write", shown(&dir.place.path_of(name)), errno);
        self.found.plan.conflicts.add(bytes, || dir.path.path_of(name));
        self.problems.add(dir.path.path_of(name), &error);
    }

    fn refuse(&mut self, dir: &Node, name: &[u8], entry: &Entry, conflict: &Conflict) {
        self.found
            .plan
            .conflicts
            .add(totals(entry).1, || dir.path.path_of(name));
        self.problems
            .push(conflict.problem(dir.path.path_of(name), &shown(&dir.place.path_of(name))));
    }

    /// The step of an entry, and what is there; none when that is all, and is noted.
    fn step(&mut self, dir: &Node, entry: &Entry) -> Option<(Step, Option<Stat>)> {
        let name = &entry.name;
        let twin = dir.twins.as_ref().and_then(|twins| {
            let mut twins = twins.borrow_mut();
            twins.add(name);
            twins.find(dir.fd(), name, || {
                ignores_case(dir.nearest.as_fd()).unwrap_or(false)
            })
        });
        let (step, there) = match (twin, dir.fd()) {
            (Some(first), _) => (Step::Refuse(Conflict::Twin(first)), None),
            (None, Some(fd)) => lookup::step(fd, entry, !dir.is_whole, self.rules),
            (None, None) => (Step::Create, None),
        };
        let plan = &mut self.found.plan;
        match &step {
            Step::Refuse(conflict) => self.refuse(dir, name, entry, conflict),
            Step::KeepOwn => plan.own.add(totals(entry).1, || dir.path.path_of(name)),
            // What stays anyway is not worth reading.
            Step::Keep if there.is_some_and(|there| looks_same(dir, entry, &there)) => plan.same += 1,
            Step::Keep => plan.kept.add(totals(entry).1, || dir.path.path_of(name)),
            Step::Create | Step::Merge | Step::Replace { .. } => return Some((step, there)),
        }
        None
    }

    fn is_same(&mut self, opener: &mut BlobOpener, dir: &Node, entry: &Entry, there: &Stat) -> Result<bool> {
        let EntryKind::File { size, content, .. } = &entry.kind else {
            return Ok(looks_same(dir, entry, there));
        };
        // The very file that was saved, untouched. The run reads small ones all the same; of large ones it believes this walk.
        let is_untouched =
            (there.st_ino, lookup::times(there).1) == (entry.inode, entry.ctime) && !entry.changed_while_read;
        if *size <= REWRITE_MIN && is_untouched && looks_same(dir, entry, there) {
            return Ok(true);
        }
        let existing = dir.fd().and_then(|fd| Existing::open(fd, &entry.name));
        let Some(existing) = existing.filter(|existing| existing.len() == *size) else {
            return Ok(false);
        };
        let (reader, mut is_same) = (opener.reader().clone(), true);
        file_segments::visit(opener, content, *size, &mut |offset, segment: Segment| {
            is_same = is_same && existing.holds(offset, &segment, reader.keys(), &mut self.raw);
            self.check()
        })?;
        if is_same {
            self.found.large.same(existing.stat(), entry);
        }
        Ok(is_same)
    }

    /// Asks the store for the chunks of the small files that wait.
    fn flush(&mut self, opener: &mut BlobOpener) -> Result<()> {
        let waiting = std::mem::take(&mut self.waiting);
        let ids = |write: &Write| {
            super::worker::inline(&write.entry)
                .iter()
                .map(|chunk| chunk.id)
                .collect::<Vec<_>>()
        };
        let missing = opener.missing(&waiting.iter().flat_map(ids).collect::<Vec<_>>())?;
        for write in waiting {
            let lost = ids(&write).into_iter().find(|id| missing.contains(id));
            self.note(&write, lost.map_or(Ok(()), |id| Err(opener.why_missing(id))))?;
        }
        Ok(())
    }

    /// Whether each segment of a large file is in the store, or in the file that is there.
    fn check_stored(&mut self, opener: &mut BlobOpener, write: &Write, content: &Content) -> Result<()> {
        let existing = write
            .dir
            .fd()
            .and_then(|fd| Existing::open(fd, &write.entry.name));
        let asker = opener.reader().opener()?;
        let mut ask = |segments: Vec<(u64, Segment)>| {
            let ids: HashSet<ChunkId> = segments
                .iter()
                .flat_map(|(_, segment)| chunks_of(segment))
                .collect();
            let missing = asker.missing(&Vec::from_iter(ids))?;
            for (offset, segment) in segments {
                if let Some(id) = chunks_of(&segment).into_iter().find(|id| missing.contains(id))
                    && !existing
                        .as_ref()
                        .is_some_and(|file| file.holds(offset, &segment, asker.keys(), &mut self.raw))
                {
                    return Err(asker.why_missing(id));
                }
            }
            self.check()
        };
        let mut segments = Vec::new();
        file_segments::visit(
            opener,
            content,
            write.entry.size(),
            &mut |offset, segment: Segment| {
                segments.push((offset, segment));
                if segments.len() < IDS_PER_QUERY {
                    Ok(())
                } else {
                    ask(std::mem::take(&mut segments))
                }
            },
        )?;
        ask(segments)
    }

    /// Enters a write into the plan, or why there will be none.
    fn note(
        &mut self,
        Write {
            dir,
            entry,
            step,
            there,
        }: &Write,
        stored: Result<()>,
    ) -> Result<()> {
        let (plan, size) = (&mut self.found.plan, totals(entry).1);
        let path = || dir.path.path_of(&entry.name);
        match (stored, step) {
            (Err(error), _) if !error.is_local() => return Err(error),
            (Err(error), _) => {
                plan.missing.add(size, path);
                self.problems.add(path(), &error);
                return Ok(());
            }
            (Ok(()), Step::Replace { is_newer: true }) => plan.newer.add(size, path),
            (Ok(()), Step::Replace { is_newer: false }) => plan.older.add(size, path),
            (Ok(()), _) => plan.new.add(size, path),
        }
        self.count(entry);
        let allocated = |stat: &Stat| u64::try_from(stat.st_blocks).unwrap_or(0).saturating_mul(512);
        let old = there
            .as_ref()
            .filter(|there| there.st_nlink == 1 || LinkKey::of(entry).is_some())
            .map_or(0, allocated);
        let names = entry
            .attributes
            .as_ref()
            .and_then(|more| more.hard_link)
            .map_or(1, |link| link.names.max(1));
        self.found.inodes += u64::from(names == 1 && there.is_none());
        // How much of a sparse file is stored is not recorded.
        let new = if entry.is_sparse {
            old.min(size)
        } else {
            let block = self.block_sizes.get(&dir.device).copied().unwrap_or(1);
            size.checked_next_multiple_of(block).unwrap_or(size) / names
        };
        let begun = dir.fd().filter(|_| size > REWRITE_MIN).and_then(|fd| {
            let left = dir.leftovers.get_or_init(|| leftovers::left_in(fd));
            lookup::stat(fd, leftovers::partial_of(left, &entry.name)?)
        });
        let new = new.saturating_sub(begun.as_ref().map_or(0, allocated));
        let room = self.rooms.entry(dir.device).or_default();
        room.written = room.written.saturating_add(new);
        room.freed = room.freed.saturating_add(old / names);
        if let Some(there) = there {
            self.found
                .large
                .replaced(there, entry, (dir.device, old.min(new)), path);
        }
        Ok(())
    }

    fn compare_permissions(&mut self, dir: &Node, entry: &Entry, there: Option<Stat>) {
        let Some(there) = there else { return };
        let owner = self.owners.map(|owners| owners.here(entry.uid, entry.gid));
        if there.st_mode & 0o7777 != entry.mode
            || owner.is_some_and(|owner| owner != (there.st_uid, there.st_gid))
        {
            self.found
                .plan
                .permissions
                .add(0, || dir.path.path_of(&entry.name));
        }
    }

    fn count(&mut self, entry: &Entry) {
        if let Some(owners) = self.owners {
            owners.count(entry.uid, entry.gid);
        }
        let report = &mut self.found.report;
        match entry.kind {
            EntryKind::File { size, .. } => {
                report.files += 1;
                report.bytes = report.bytes.saturating_add(size);
            }
            EntryKind::Dir { .. } => report.dirs += 1,
            EntryKind::Symlink { .. } => report.symlinks += 1,
            _ => report.others += 1,
        }
    }
}

impl Visitor for Surveyor<'_> {
    type Dir = Rc<Node>;

    fn wants(&mut self, above: &Rc<Node>, entry: &Entry) -> Result<bool> {
        if entry.left_out().is_some()
            && above
                .fd()
                .is_some_and(|fd| lookup::stat(fd, &entry.name).is_some())
        {
            return Ok(false);
        }
        let step = self.step(above, entry);
        if let Some((Step::Replace { is_newer }, _)) = step {
            let plan = &mut self.found.plan;
            let paths = if is_newer {
                &mut plan.newer
            } else {
                &mut plan.older
            };
            paths.add(0, || above.path.path_of(&entry.name));
        }
        Ok(step.is_some())
    }

    fn enter(&mut self, above: &Rc<Node>, entry: &Entry, is_whole: bool) -> Result<Option<Rc<Node>>> {
        let node = self.below(above, &entry.name, Attributes::flags_of(entry), is_whole);
        if is_whole && self.rules.if_exists == IfExists::Replace {
            let there = node.as_ref().and_then(|node| fs::fstat(node.fd()?).ok());
            self.compare_permissions(above, entry, there);
        }
        Ok(node.inspect(|_| self.count(entry)).map(Rc::new))
    }

    fn entry(&mut self, opener: &mut BlobOpener, dir: &Rc<Node>, entry: Entry) -> Result<()> {
        let Some((step, there)) = self.step(dir, &entry) else {
            return Ok(());
        };
        let is_same = there.map_or(Ok(false), |there| self.is_same(opener, dir, &entry, &there));
        let write = Write {
            dir: Rc::clone(dir),
            entry,
            step,
            there,
        };
        let entry = &write.entry;
        match (is_same, dir.refusal, &entry.kind) {
            (Err(error), ..) => self.note(&write, Err(error))?,
            (Ok(true), ..) => {
                self.found.plan.same += 1;
                self.compare_permissions(dir, entry, there);
                self.found.report.bytes_kept += entry.size();
                self.count(entry);
            }
            (_, Some(errno), _) => self.denied(dir, &entry.name, entry.size(), errno),
            _ if there.is_some()
                && !self.lifts(Attributes::flags_of(entry))
                && is_protected(dir, &entry.name) =>
            {
                self.refuse(dir, &entry.name, entry, &Conflict::Protected);
            }
            (
                ..,
                EntryKind::File {
                    content: content @ Content::Node(_),
                    ..
                },
            ) => {
                let stored = self.check_stored(opener, &write, content);
                self.note(&write, stored)?;
            }
            _ => {
                self.waiting.push(write);
                // Each holds its directory open.
                let most = if self.is_crowded() {
                    BATCH_DIRS.min(self.open_max)
                } else {
                    IDS_PER_QUERY
                };
                if self.waiting.len() >= most {
                    self.flush(opener)?;
                }
            }
        }
        Ok(())
    }

    fn damaged(&mut self, dir: &Rc<Node>, _node: ChunkId, error: RestoreError) -> Result<()> {
        self.found.plan.missing.add(0, || dir.path.path());
        self.problems.add(dir.path.path(), &error);
        Ok(())
    }

    fn is_crowded(&self) -> bool {
        Rc::strong_count(&self.open) > self.open_max
    }

    fn check(&self) -> Result<()> {
        if self.options.cancel.load(Relaxed) {
            Err(RestoreError::Interrupted)
        } else {
            Ok(())
        }
    }
}
