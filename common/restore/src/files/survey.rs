//! The survey: a read-only walk before the first write, which compares the snapshot, the target and the store to build
//! a [`Plan`]. The *target* is the directory that is restored to, and a [`Step`] is the action for one path in it.

mod free_space;
mod space_needed;
mod survey_dir;

pub use free_space::disk_space_of;
pub(super) use free_space::{block_size, free_inodes};

use super::{
    content::{existing::ExistingFile, large::LargeFiles},
    lookup,
    metadata::{attributes::Attributes, owners::OwnerMap, unlocked::PROTECTION_FLAGS},
    name_collisions::{NameCollisions, ignores_case},
    selection::{Placement, SelectedTree},
    side_files::SideFiles,
};
use crate::{
    BlobOpener, RestoreError, RestoreReport, Result,
    bounds::{BATCH_DIRS, REWRITE_MIN},
    error::check_cancelled,
    files::{options::RestoreOptions, target::RestoreLocation},
    path::{PathLink, shown},
    plan::{Conflict, DiskSpace, IfExists, Plan, Rules, Step},
    read::{
        content::chunks_of,
        file_segments,
        walk::{self, Visitor},
        wanted::totals,
    },
    report::ProblemList,
    server_files::ServerFiles,
};
use holdfast_core::{ChunkId, limits::IDS_PER_QUERY};
use holdfast_fs::open_dir;
use holdfast_repo::{Content, Entry, EntryKind, Segment};
use rustix::{
    fs::{self, Access, AtFlags, Stat},
    io::Errno,
};
use std::{
    cell::{OnceCell, RefCell},
    collections::{BTreeMap, HashSet},
    os::fd::{AsFd as _, OwnedFd},
    rc::Rc,
};
use survey_dir::{SurveyDir, is_protected, looks_same};

/// The result of a survey.
#[derive(Default)]
pub(super) struct Survey {
    pub(super) plan: Plan,
    /// The report that the real restore would produce.
    pub(super) report: RestoreReport,
    pub(super) large: LargeFiles,
    pub(super) side_files: SideFiles,
    /// The number of new files without other hard links. Each needs an inode.
    pub(super) inodes: u64,
}

/// An entry that will be written if the store has its content.
struct PlannedWrite {
    dir: Rc<SurveyDir>,
    entry: Entry,
    step: Step,
    existing: Option<Stat>,
}

struct Surveyor<'s> {
    options: &'s RestoreOptions,
    /// `None` unless this process is root, because only root can change owners.
    owners: Option<&'s OwnerMap>,
    rules: Rules,
    server_files: ServerFiles,
    result: Survey,
    problems: ProblemList,
    /// The space on each file system, by device number.
    spaces: BTreeMap<u64, DiskSpace>,
    /// The allocation unit of each file system.
    block_sizes: BTreeMap<u64, u64>,
    /// Small files whose chunks will be looked up in one query.
    pending_writes: Vec<PlannedWrite>,
    /// Each open `SurveyDir` holds a clone, so the reference count tracks the number of open directories.
    open_count: Rc<()>,
    open_dirs_max: usize,
    compare_buffer: Vec<u8>,
}

/// Surveys all selected entries.
pub(super) fn survey(
    opener: &mut BlobOpener,
    selected_trees: &[SelectedTree<'_>],
    location: &RestoreLocation<'_>,
    owners: &OwnerMap,
    options: &RestoreOptions,
) -> Result<Survey> {
    let mut surveyor = Surveyor {
        options,
        owners: rustix::process::geteuid().is_root().then_some(owners),
        rules: options.rules(),
        server_files: match options.is_database_cluster() {
            true => ServerFiles::default(),
            false => ServerFiles::find(),
        },
        result: Survey::default(),
        problems: ProblemList::default(),
        spaces: BTreeMap::new(),
        block_sizes: BTreeMap::new(),
        pending_writes: Vec::new(),
        open_count: Rc::default(),
        open_dirs_max: super::target::open_dirs_max(),
        compare_buffer: Vec::new(),
    };
    for selected in selected_trees {
        surveyor.survey_tree(opener, selected, location)?;
    }
    surveyor.check_pending_writes(opener)?;
    let Surveyor {
        mut result,
        problems,
        mut spaces,
        ..
    } = surveyor;
    options
        .aside()
        .inspect(|aside| aside.account(&mut spaces, result.large.largest_replacement()));
    if options.overwrite {
        result.plan.overwritten = result.large.overwrite_all();
    }
    result.side_files.finish_plan(&mut result.plan);
    result.plan.room = spaces.into_values().filter(|space| space.written > 0).collect();
    result.report.problems = problems.take();
    result.report.owners_in_doubt = owners.in_doubt();
    Ok(result)
}

impl Surveyor<'_> {
    fn survey_tree(
        &mut self,
        opener: &mut BlobOpener,
        selected: &SelectedTree<'_>,
        location: &RestoreLocation<'_>,
    ) -> Result<()> {
        let handle = rustix::io::fcntl_dupfd_cloexec(&location.nearest, 0)
            .map_err(|errno| RestoreError::io("open", shown(location.path), errno))?;
        let mut dir = self.existing_dir(
            handle,
            PathLink::root(&selected.base),
            PathLink::root(location.path),
            0,
        );
        dir.exists = location.exists;
        for name in &selected.ancestors {
            if let Some(conflict) = dir.fd().and_then(|fd| lookup::ancestor_conflict(fd, name)) {
                self.report_conflict(&dir, name, &selected.entry, &conflict);
                return Ok(());
            }
            let Some(next) = self.subdir(&dir, name, 0, false) else {
                return Ok(());
            };
            dir = next;
        }
        let is_entry = matches!(selected.placement, Placement::AsEntry);
        dir.is_fully_selected = !is_entry && selected.wanted.is_whole();
        let dir = Rc::new(dir);
        let EntryKind::Dir { node, .. } = selected.entry.kind else {
            return self.entry(opener, &dir, selected.entry.clone());
        };
        let top = if !is_entry {
            self.add_to_report(&selected.entry);
            Some(dir)
        } else if self.wants(&dir, &selected.entry)? {
            self.enter(&dir, &selected.entry, selected.wanted.is_whole())?
        } else {
            None
        };
        top.map_or(Ok(()), |top| {
            walk::walk(opener, top, node, selected.wanted.clone(), self)
        })
    }

    /// Describes an existing directory, which has these inode flags in the snapshot.
    fn existing_dir(
        &mut self,
        handle: OwnedFd,
        path: PathLink,
        host_path: PathLink,
        flags: u32,
    ) -> SurveyDir {
        let stat = fs::fstat(&handle).ok();
        let device = stat.map_or(0, |stat| stat.st_dev);
        self.spaces
            .entry(device)
            .or_insert_with(|| disk_space_of(handle.as_fd(), &host_path.path()));
        let block_size_entry = self.block_sizes.entry(device);
        block_size_entry.or_insert_with(|| block_size(handle.as_fd()));
        // Ignore denials that the restore lifts itself: the mode of a directory that it owns, and protection flags.
        let write_error = fs::accessat(&handle, ".", Access::WRITE_OK, AtFlags::empty())
            .err()
            .filter(|errno| match *errno {
                Errno::ACCESS => stat.is_some_and(|stat| stat.st_uid != rustix::process::geteuid().as_raw()),
                Errno::PERM => !self.lifts_protection(flags),
                errno => errno == Errno::ROFS,
            });
        SurveyDir {
            collisions: NameCollisions::of(handle.as_fd()).map(RefCell::new),
            is_in_use: stat.is_some_and(|stat| self.server_files.contains(&stat))
                || (!self.options.is_database_cluster() && lookup::has_running_server(handle.as_fd())),
            nearest: Rc::new(handle),
            exists: true,
            device,
            write_error: write_error.filter(|_| !self.options.is_database_cluster()),
            path,
            host_path,
            is_fully_selected: false,
            leftovers: OnceCell::new(),
            open_count: Rc::clone(&self.open_count),
        }
    }

    /// Whether the restore lifts the immutable and append-only flags of an entry that has these flags in the snapshot.
    fn lifts_protection(&self, flags: u32) -> bool {
        flags & PROTECTION_FLAGS.bits() != 0 && !self.options.unprivileged
    }

    /// Describes a subdirectory, which need not exist. Returns `None` and reports a problem if it cannot be opened or
    /// created.
    fn subdir(
        &mut self,
        parent: &SurveyDir,
        name: &[u8],
        flags: u32,
        is_fully_selected: bool,
    ) -> Option<SurveyDir> {
        let errno = match parent.fd().map(|fd| open_dir(fd, name)) {
            Some(Ok(handle)) => {
                let subdir = self.existing_dir(
                    handle,
                    parent.path.below(name),
                    parent.host_path.below(name),
                    flags,
                );
                return Some(SurveyDir {
                    is_fully_selected,
                    is_in_use: subdir.is_in_use || parent.is_in_use,
                    ..subdir
                });
            }
            None | Some(Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP)) => match parent.write_error {
                None => return Some(parent.missing_subdir(name, is_fully_selected)),
                Some(errno) => errno,
            },
            Some(Err(errno)) => errno,
        };
        self.report_denied(parent, name, 0, errno);
        None
    }

    fn report_denied(&mut self, dir: &SurveyDir, name: &[u8], bytes: u64, errno: Errno) {
        let error = RestoreError::io("write", shown(&dir.host_path.path_of(name)), errno);
        self.result.plan.conflicts.add(bytes, || dir.path.path_of(name));
        self.problems.add(dir.path.path_of(name), &error);
    }

    fn report_conflict(&mut self, dir: &SurveyDir, name: &[u8], entry: &Entry, conflict: &Conflict) {
        let (_, bytes) = totals(entry);
        self.result.plan.conflicts.add(bytes, || dir.path.path_of(name));
        self.problems
            .push(conflict.problem(dir.path.path_of(name), &shown(&dir.host_path.path_of(name))));
    }

    /// Returns an entry's step and the status of the existing entry. Returns `None` if the entry is kept or refused,
    /// which is recorded in the plan.
    fn plan_step(&mut self, dir: &SurveyDir, entry: &Entry) -> Option<(Step, Option<Stat>)> {
        let name = &entry.name;
        let collision = dir.collisions.as_ref().and_then(|collisions| {
            let mut collisions = collisions.borrow_mut();
            collisions.add(name);
            collisions.find(dir.fd(), name, || {
                ignores_case(dir.nearest.as_fd()).unwrap_or(false)
            })
        });
        let (step, existing) = match (collision, dir.fd()) {
            (Some(first), _) => (Step::Refuse(Conflict::NameCollision(first)), None),
            (None, Some(fd)) if self.result.side_files.is_withheld(fd, name) => {
                (Step::Keep, lookup::stat(fd, name))
            }
            (None, Some(fd)) => lookup::decide_step(fd, entry, !dir.is_fully_selected, self.rules),
            (None, None) => (Step::Create, None),
        };
        let plan = &mut self.result.plan;
        match &step {
            Step::Refuse(conflict) => self.report_conflict(dir, name, entry, conflict),
            Step::KeepHoldfastDir => plan.own.add(totals(entry).1, || dir.path.path_of(name)),
            // The entry is kept in any case, so its content is not read; its metadata decides how it is counted.
            Step::Keep if existing.is_some_and(|existing| looks_same(dir, entry, &existing)) => {
                plan.same += 1
            }
            Step::Keep => plan.kept.add(totals(entry).1, || dir.path.path_of(name)),
            Step::Create | Step::Merge | Step::Replace { .. } => return Some((step, existing)),
        }
        None
    }

    fn has_same_content(
        &mut self,
        opener: &mut BlobOpener,
        dir: &SurveyDir,
        entry: &Entry,
        stat: &Stat,
    ) -> Result<bool> {
        let EntryKind::File { size, content, .. } = &entry.kind else {
            return Ok(looks_same(dir, entry, stat));
        };
        // If this is the unchanged inode that was backed up, a small file need not be read, because the restore
        // compares it again. For large files the restore trusts this survey, so they are always compared here.
        let (_, ctime) = lookup::times(stat);
        let is_untouched = (stat.st_ino, ctime) == (entry.inode, entry.ctime) && !entry.changed_while_read;
        if *size <= REWRITE_MIN && is_untouched && looks_same(dir, entry, stat) {
            return Ok(true);
        }
        let existing = dir.fd().and_then(|fd| ExistingFile::open(fd, &entry.name));
        let Some(existing) = existing.filter(|existing| existing.len() == *size) else {
            return Ok(false);
        };
        let (reader, mut is_same) = (opener.reader().clone(), true);
        file_segments::visit(opener, content, *size, &mut |offset, segment: Segment| {
            is_same = is_same
                && existing.matches_segment(offset, &segment, reader.keys(), &mut self.compare_buffer);
            self.check()
        })?;
        if is_same {
            self.result.large.record_same(existing.stat(), entry);
        }
        Ok(is_same)
    }

    /// Checks that the store has the chunks of the pending small files, and adds those files to the plan.
    fn check_pending_writes(&mut self, opener: &mut BlobOpener) -> Result<()> {
        let writes = std::mem::take(&mut self.pending_writes);
        let ids = |write: &PlannedWrite| {
            super::worker::inline_chunks(&write.entry)
                .iter()
                .map(|chunk| chunk.id)
                .collect::<Vec<_>>()
        };
        let missing = opener.missing(&writes.iter().flat_map(ids).collect::<Vec<_>>())?;
        for write in writes {
            let missing_chunk = ids(&write).into_iter().find(|id| missing.contains(id));
            self.record_write(
                &write,
                missing_chunk.map_or(Ok(()), |id| Err(opener.why_missing(id))),
            )?;
        }
        Ok(())
    }

    /// Checks that each segment of a large file is in the store or in the existing file.
    fn check_stored(
        &mut self,
        opener: &mut BlobOpener,
        write: &PlannedWrite,
        content: &Content,
    ) -> Result<()> {
        let existing = write
            .dir
            .fd()
            .and_then(|fd| ExistingFile::open(fd, &write.entry.name));
        let query_opener = opener.reader().opener()?;
        let mut check_batch = |segments: Vec<(u64, Segment)>| {
            let ids: HashSet<ChunkId> = segments
                .iter()
                .flat_map(|(_, segment)| chunks_of(segment))
                .collect();
            let missing = query_opener.missing(&Vec::from_iter(ids))?;
            for (offset, segment) in segments {
                if let Some(id) = chunks_of(&segment).into_iter().find(|id| missing.contains(id))
                    && !existing.as_ref().is_some_and(|file| {
                        file.matches_segment(offset, &segment, query_opener.keys(), &mut self.compare_buffer)
                    })
                {
                    return Err(query_opener.why_missing(id));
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
                    check_batch(std::mem::take(&mut segments))
                }
            },
        )?;
        check_batch(segments)
    }

    /// Adds a write to the plan, or records why its content is unavailable.
    fn record_write(&mut self, write: &PlannedWrite, stored: Result<()>) -> Result<()> {
        let (dir, entry) = (&write.dir, &write.entry);
        let (plan, size) = (&mut self.result.plan, totals(entry).1);
        let path = || dir.path.path_of(&entry.name);
        match (stored, &write.step) {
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
        self.add_to_report(entry);
        self.record_space(dir, entry, write.existing.as_ref());
        Ok(())
    }

    /// Lists the entry in the plan if its existing mode or owner will be reset.
    fn compare_permissions(&mut self, dir: &SurveyDir, entry: &Entry, existing: Option<Stat>) {
        let Some(existing) = existing else { return };
        let owner = self.owners.map(|owners| owners.local_ids(entry.uid, entry.gid));
        if existing.st_mode & 0o7777 != entry.mode
            || owner.is_some_and(|owner| owner != (existing.st_uid, existing.st_gid))
        {
            let plan = &mut self.result.plan;
            plan.permissions.add(0, || dir.path.path_of(&entry.name));
        }
    }

    fn add_to_report(&mut self, entry: &Entry) {
        if let Some(owners) = self.owners {
            owners.count(entry.uid, entry.gid);
        }
        let report = &mut self.result.report;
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
    type Dir = Rc<SurveyDir>;

    fn wants(&mut self, parent: &Rc<SurveyDir>, entry: &Entry) -> Result<bool> {
        // The snapshot has no content for an excluded directory, so an existing entry with its name is kept.
        let is_excluded = entry.left_out().is_some();
        if is_excluded && parent.fd().and_then(|fd| lookup::stat(fd, &entry.name)).is_some() {
            return Ok(false);
        }
        let step = self.plan_step(parent, entry);
        if let Some((Step::Replace { is_newer }, _)) = step {
            let plan = &mut self.result.plan;
            let paths = if is_newer {
                &mut plan.newer
            } else {
                &mut plan.older
            };
            paths.add(0, || parent.path.path_of(&entry.name));
        }
        Ok(step.is_some())
    }

    fn enter(
        &mut self,
        parent: &Rc<SurveyDir>,
        entry: &Entry,
        is_fully_selected: bool,
    ) -> Result<Option<Rc<SurveyDir>>> {
        let subdir = self.subdir(
            parent,
            &entry.name,
            Attributes::flags_of(entry),
            is_fully_selected,
        );
        if is_fully_selected && self.rules.if_exists == IfExists::Replace {
            let existing = subdir.as_ref().and_then(|subdir| fs::fstat(subdir.fd()?).ok());
            self.compare_permissions(parent, entry, existing);
        }
        Ok(subdir.inspect(|_| self.add_to_report(entry)).map(Rc::new))
    }

    fn entry(&mut self, opener: &mut BlobOpener, dir: &Rc<SurveyDir>, entry: Entry) -> Result<()> {
        let Some((step, existing)) = self.plan_step(dir, &entry) else {
            if let Some(fd) = dir.fd() {
                self.result.side_files.plan_keep(fd, &entry);
            }
            return Ok(());
        };
        let is_same = existing.map_or(Ok(false), |existing| {
            self.has_same_content(opener, dir, &entry, &existing)
        });
        let is_in_use = dir.is_in_use || existing.is_some_and(|stat| self.server_files.contains(&stat));
        if is_in_use && !matches!(is_same, Ok(true)) && !entry.name.ends_with(b".conf") {
            return Err(RestoreError::Target {
                target: shown(&dir.host_path.path_of(&entry.name)),
                reason: "it belongs to a running database server; select other files with --path, and restore the database from its own source",
            });
        }
        let (side_files, path) = (&mut self.result.side_files, || dir.path.path_of(&entry.name));
        if let (Some(fd), Ok(is_same)) = (dir.fd(), &is_same)
            && !side_files.plan_restore(fd, &entry, existing.as_ref(), *is_same, path)
        {
            // Restoring the other files would leave the running application with data from two times.
            return Err(RestoreError::Target {
                target: shown(&dir.host_path.path_of(&entry.name)),
                reason: "it is a SQLite database that is in use; stop its application, or select other files with --path",
            });
        }
        let write = PlannedWrite {
            dir: Rc::clone(dir),
            entry,
            step,
            existing,
        };
        let entry = &write.entry;
        match is_same {
            Err(error) => return self.record_write(&write, Err(error)),
            Ok(true) => {
                self.result.plan.same += 1;
                self.compare_permissions(dir, entry, existing);
                self.result.report.bytes_kept += entry.size();
                self.add_to_report(entry);
                return Ok(());
            }
            Ok(false) => {}
        }
        if let Some(errno) = dir.write_error {
            self.report_denied(dir, &entry.name, entry.size(), errno);
        } else if existing.is_some()
            && !self.lifts_protection(Attributes::flags_of(entry))
            && is_protected(dir, &entry.name)
        {
            self.report_conflict(dir, &entry.name, entry, &Conflict::Protected);
        } else if let EntryKind::File { content, .. } = &entry.kind
            && matches!(content, Content::Node(_))
        {
            let stored = self.check_stored(opener, &write, content);
            self.record_write(&write, stored)?;
        } else {
            self.pending_writes.push(write);
            // Each pending write keeps its directory open.
            let limit = if self.is_crowded() {
                BATCH_DIRS.min(self.open_dirs_max)
            } else {
                IDS_PER_QUERY
            };
            if self.pending_writes.len() >= limit {
                self.check_pending_writes(opener)?;
            }
        }
        Ok(())
    }

    fn damaged(&mut self, dir: &Rc<SurveyDir>, _node: ChunkId, error: RestoreError) -> Result<()> {
        self.result.plan.missing.add(0, || dir.path.path());
        self.problems.add(dir.path.path(), &error);
        Ok(())
    }

    fn is_crowded(&self) -> bool {
        Rc::strong_count(&self.open_count) > self.open_dirs_max
    }

    fn check(&self) -> Result<()> {
        check_cancelled(&self.options.cancel)
    }
}
