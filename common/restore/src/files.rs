//! Restoring into a directory.
//!
//! Where things go: a tree that was backed up from `/srv/www` goes to `TARGET/srv/www`, whatever is
//! chosen of it, so that several trees never meet and a path tells where it came from;
//! [`Layout::Content`] puts the content of a single tree into the target itself.
//!
//! Everything is opened relative to handles of directories that this restore made or entered, by single
//! names, and never through a link: neither a link that the snapshot itself made nor one that someone
//! puts in the way meanwhile can lead out of the target.
//!
//! Nothing that is there gives way before what comes is safe: first the plan (`survey`), then each file beside its place and renamed when
//! it is whole and on disk, and last the deleting, unless something failed.

mod content;
mod delete;
mod dir;
mod dispatcher;
mod leftovers;
mod listing;
mod lookup;
mod metadata;
mod name_collisions;
pub(crate) mod read_back;
mod selection;
mod survey;
mod target;
mod worker;

use crate::{
    AllowedTargets, BlobOpener, ChunkReader, Progress, RestoreError, RestoreReport, Result, Snapshot,
    bounds::CONTENT_IN_FLIGHT,
    path::{PathLink, join_path, names, shown},
    plan::{IfExists, Mapping, OnPlan, Paths, Plan, Room, Rules},
    pool::{Pool, worker_count},
    read::{
        verify::CancelOnDrop,
        walk::{self, Visitor},
    },
};
pub(crate) use delete::is_mount;
pub use delete::on_removal::OnRemoval;
use dir::Dir;
pub use metadata::owners::{Owners, Renumbered};
use metadata::{ancestors::Above, owners::OwnerMap};
use selection::{Part, Place, choose};

use dispatcher::Dispatcher;
use holdfast_repo::EntryKind;
use std::{
    os::fd::AsFd as _,
    path::Path,
    sync::{Arc, atomic::AtomicBool},
};
pub(crate) use survey::room_of;
use survey::{Site, Survey};
pub(crate) use target::Destination;
use target::Target;
use worker::Worker;

/// How places below the target follow from paths in the snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Layout {
    /// `TARGET/` and the absolute path.
    #[default]
    Paths,
    /// The content of the only tree, straight in the target.
    Content,
    /// What lies below this path of the snapshot, straight in the target; a file of that path under its name.
    Below(Vec<u8>),
    /// One tree of a database cluster, alone. Who asks for this has a plan of its own, and keeps the result from being used before it is
    /// whole: what the snapshot lacks is removed first, even if the snapshot is partial, and large files are written over.
    Tree {
        /// The tree's path.
        path: Vec<u8>,
        /// Names that lead from the target to the directory that takes its content. Without any it is the target
        /// itself, which then gets the tree's attributes too.
        below: Vec<Vec<u8>>,
    },
}

/// What to restore, and how.
#[derive(Debug, Clone, Default)]
pub struct RestoreOptions {
    /// Paths as [`Snapshot::lookup`] reads them; none for everything. Directories on the way to them come back with their
    /// attributes and nothing else in them; those that are there stay as they are.
    pub paths: Vec<Vec<u8>>,
    /// Names below each tree that lead to what is left as it is, neither placed nor removed. Only without `paths`.
    pub except: Vec<Vec<Vec<u8>>>,
    /// Where things go.
    pub layout: Layout,
    /// The target may hold something: files, links and devices are replaced one by one, each at once;
    /// directories are merged; what the snapshot does not have stays. Content that is there already is
    /// not fetched: what was interrupted goes on where it was.
    pub in_place: bool,
    /// What becomes of what is there.
    pub if_exists: IfExists,
    /// Files beyond [`crate::bounds::REWRITE_MIN`] are written over where they lie, also where there is room for a copy.
    pub overwrite: bool,
    /// Begins also where the result seems not to fit.
    pub no_space_check: bool,
    /// Sees the plan, and may refuse it.
    pub on_plan: OnPlan,
    /// When everything is placed, what is in the restored directories and not in the snapshot is removed, save what the
    /// backup left out on purpose; in a dry run only told. Needs `in_place`.
    pub delete: bool,
    /// What the source excludes today, as people wrote it: no newer backup has that, so it is not removed either.
    pub excludes: Vec<String>,
    /// Is told of each removal.
    pub on_removal: OnRemoval,
    /// Whom things belong to.
    pub owners: Owners,
    /// Without what gives rights on this host: set-id bits of files, devices, capabilities. For snapshots that others made.
    pub unprivileged: bool,
    /// Where the target must lie, whatever its path leads to by then; none: wherever it is sent.
    pub allowed: Option<AllowedTargets>,
    /// Only plan: nothing is written, and no content is fetched.
    pub dry_run: bool,
    /// Threads; three times the number of cores unless set.
    pub workers: Option<usize>,
    /// Moved while the restore runs.
    pub progress: Arc<Progress>,
    /// Set it to stop; dropping the future sets it too.
    pub cancel: Arc<AtomicBool>,
}

impl RestoreOptions {
    fn rules(&self) -> Rules {
        Rules {
            if_exists: self.if_exists,
            delete: self.delete,
            by_pattern: self.paths.iter().any(|path| crate::pattern::is_pattern(path)),
        }
    }

    fn is_cluster(&self) -> bool {
        matches!(self.layout, Layout::Tree { .. })
    }
}

/// Restores a snapshot into the directory `target`, which must be empty or absent unless `in_place`.
/// What was written is on disk when it returns. Content that cannot be had right, and whatever the file
/// system refuses, is a problem in the report, and the rest is restored.
///
/// # Errors
/// `Conflict` for a target that is not empty, `NotFound` for a path that the snapshot does not have,
/// `NoSpace`, `Unavailable`, `Interrupted`, and `Io` where going on makes no sense.
pub async fn restore(snapshot: &Snapshot, target: &Path, options: RestoreOptions) -> Result<RestoreReport> {
    let (snapshot, target) = (snapshot.clone(), Destination::path(target));
    let guard = CancelOnDrop(Some(Arc::clone(&options.cancel)));
    let reader = snapshot.reader().clone();
    let outcome = reader
        .blocking(move |opener| run(opener, &snapshot, &target, &options))
        .await;
    guard.disarm();
    outcome
}

/// Checks that the snapshot has the paths that `options` select.
///
/// # Errors
/// `NotFound` or `Invalid`, as [`restore`] would return them.
pub async fn check_selection(snapshot: &Snapshot, options: RestoreOptions) -> Result<()> {
    let (reader, snapshot) = (snapshot.reader(), snapshot.clone());
    reader
        .blocking(move |opener| choose(opener, &snapshot, &options).map(drop))
        .await
}

/// The paths in the restored directories of `target` that the snapshot lacks, and that a restore without `delete` leaves in
/// place. Changes nothing.
///
/// # Errors
/// As [`restore`].
pub async fn extra_paths(snapshot: &Snapshot, target: &Path, options: RestoreOptions) -> Result<Paths> {
    let (reader, snapshot, target) = (snapshot.reader(), snapshot.clone(), Destination::path(target));
    reader
        .blocking(move |opener| {
            let Some(there) = target.look(options.allowed.as_ref())? else {
                return Ok(Paths::default());
            };
            let (parts, _) = choose(opener, &snapshot, &options)?;
            Ok(delete::preview(opener, &parts, &there, &options)?.1)
        })
        .await
}

/// [`restore`], on a thread that may wait.
pub(crate) fn run(
    opener: &mut BlobOpener,
    snapshot: &Snapshot,
    target: &Destination,
    options: &RestoreOptions,
) -> Result<RestoreReport> {
    let trees = &snapshot.root().sealed.trees;
    let (mut parts, totals) = choose(opener, snapshot, options)?;
    // Trees that contain each other meet in the target; the later one replaces the same by the same.
    let overlap = trees.iter().enumerate().any(|(at, tree)| {
        let path = names(&tree.path);
        trees[at + 1..].iter().any(|other| {
            let other = names(&other.path);
            other.starts_with(&path) || path.starts_with(&other)
        })
    });
    if options.delete {
        check_delete(snapshot, &parts, options, overlap)?;
    }
    let began = lookup::Began::now();
    let there = target.look(options.allowed.as_ref())?;
    let is_empty = there
        .as_ref()
        .map_or(Ok(true), |there| target.is_empty(there, options.in_place))?;
    if !is_empty
        && !options.delete
        && matches!(&options.layout, Layout::Below(prefix) if !target.is_at(prefix))
    {
        // Another directory, which only takes these files in, keeps its owner and mode.
        parts
            .iter_mut()
            .filter(|part| part.place == Place::Target)
            .for_each(|part| part.place = Place::Within);
    }
    let owners = |opener: &mut BlobOpener| {
        OwnerMap::find(
            opener,
            snapshot,
            &parts,
            there.as_ref().map(|there| there.as_fd()),
            options,
        )
    };
    let site = target.site(there.as_ref(), !options.is_cluster())?;
    let mut room = survey::room_of(site.nearest.as_fd(), site.path);
    room.written = totals.1;
    // With nothing in the way and room for everything, a walk would only cost time.
    let padding = totals.0.saturating_mul(survey::block_size(site.nearest.as_fd()));
    let inodes = survey::free_inodes(site.nearest.as_fd()).unwrap_or(u64::MAX);
    let is_plain = is_empty && totals.1.saturating_add(padding) <= room.free && totals.0 <= inodes;
    let mut found = if options.dry_run || !(is_plain || options.is_cluster()) {
        let owners = owners(opener);
        survey::survey(opener, &parts, &site, &owners, options)?
    } else {
        Survey::default()
    };
    let mut deletes = options.delete && (options.is_cluster() || found.report.problems.count == 0);

    if !options.is_cluster() {
        let mut plan = std::mem::take(&mut found.plan);
        if is_plain {
            let new = Paths {
                count: totals.0,
                bytes: totals.1,
                listed: Vec::new(),
            };
            plan = Plan {
                is_target_empty: true,
                new,
                room: vec![room],
                ..Plan::default()
            };
        }
        plan.trees = parts.iter().map(|part| mapping(part, &site)).collect();
        if let Some(there) = there.as_ref().filter(|_| deletes) {
            let silent = RestoreOptions {
                on_removal: OnRemoval::default(),
                ..options.clone()
            };
            let (preview, paths) = delete::preview(opener, &parts, there, &silent)?;
            deletes = !preview.is_delete_withheld;
            if deletes {
                plan.delete = paths;
            } else {
                for problem in &preview.problems.listed {
                    plan.conflicts.add(0, || problem.path.clone());
                }
                found.report.problems = preview.problems;
            }
        }
        // All files of an empty target are on one file system.
        if is_empty && found.inodes > inodes && !options.no_space_check {
            return Err(lack_of_inodes(&site, found.inodes, inodes));
        }
        approve(&plan, options)?;
        found.report.plan = Some(plan);
    }
    if options.dry_run {
        found.report.is_delete_withheld = options.delete && !deletes;
        if let Some(there) = there.as_ref().filter(|_| deletes) {
            found
                .report
                .add(delete::preview(opener, &parts, there, options)?.0);
        }
        return Ok(found.report);
    }
    let is_tight = found
        .report
        .plan
        .iter()
        .flat_map(|plan| &plan.room)
        .any(Room::is_tight);
    let options = &RestoreOptions {
        workers: is_tight.then_some(1).or(options.workers),
        ..options.clone()
    };
    let root = target.make(options.allowed.as_ref())?;
    let target = Target::new(target, root, options, overlap, owners(opener), found.large, began)?;
    let has_deleted = write(opener, snapshot, &parts, &target, deletes, options)?;
    Ok(RestoreReport {
        plan: found.report.plan,
        is_delete_withheld: options.delete && !has_deleted,
        ..target.report()
    })
}

fn mapping(part: &Part<'_>, site: &Site<'_>) -> Mapping {
    let way = part
        .way
        .iter()
        .chain((part.place == Place::Under).then_some(&part.entry.name));
    Mapping {
        from: shown(&part.path),
        to: shown(&way.fold(site.path.to_vec(), |path, name| join_path(&path, name))),
    }
}

fn lack_of_inodes(site: &Site<'_>, needed: u64, free: u64) -> RestoreError {
    let text = format!("{needed} inodes are needed, but only {free} are free");
    RestoreError::Io {
        doing: "restore to",
        what: shown(site.path),
        source: std::io::Error::new(std::io::ErrorKind::StorageFull, text),
    }
}

fn approve(plan: &Plan, options: &RestoreOptions) -> Result<()> {
    let lacking = plan.room.iter().find(|room| room.is_exact && !room.is_enough());
    match lacking.filter(|_| !options.no_space_check) {
        Some(room) => Err(RestoreError::NoRoom(room.clone())),
        None if options.on_plan.approves(plan) => Ok(()),
        None => Err(RestoreError::Declined),
    }
}

/// Carries the plan out; says whether it came to deleting.
fn write(
    opener: &mut BlobOpener,
    snapshot: &Snapshot,
    parts: &[Part<'_>],
    target: &Arc<Target>,
    deletes: bool,
    options: &RestoreOptions,
) -> Result<bool> {
    if deletes && target.is_cluster {
        delete::remove(opener, parts, target, options)?;
    }
    let mut above = Above::new(&snapshot.root().sealed.trees, &options.layout);
    let placed = place(opener, snapshot.reader(), parts, &mut above, target, options);
    target.links.finish(target);
    above.finish(target);
    let outcome = placed.and_then(|()| target.sync());
    if target.is_cluster {
        return outcome.map(|()| deletes);
    }
    let is_whole = outcome.is_ok() && target.problems.is_empty();
    target.deferred.drop_displaced(target, is_whole);
    if deletes && is_whole {
        // If this breaks off, what waits for its name stays: other copies of it may be gone already.
        delete::remove(opener, parts, target, options)?;
        target.sync()?;
    }
    target.deferred.finish(target);
    outcome.map(|()| deletes && is_whole)
}

/// Removing needs to be meant, and a snapshot that knows everything.
fn check_delete(
    snapshot: &Snapshot,
    parts: &[Part<'_>],
    options: &RestoreOptions,
    overlap: bool,
) -> Result<()> {
    if !options.in_place {
        return Err(RestoreError::Invalid(
            "files missing from the snapshot can only be deleted by an in-place restore",
        ));
    }
    if overlap {
        // To each of them, what only the other one has would be too much.
        return Err(RestoreError::Invalid(
            "the roots of this snapshot overlap, so the files to delete cannot be determined safely",
        ));
    }
    if snapshot.root().clear.partial && !options.is_cluster() {
        return Err(RestoreError::Invalid(
            "this snapshot is partial: files that the backup could not read would be deleted; choose a complete \
             snapshot, or omit --delete",
        ));
    }
    if parts.iter().any(|part| part.entry.left_out().is_some()) {
        return Err(RestoreError::Invalid(
            "the backup excluded this directory: all of its current content would be deleted; omit --delete",
        ));
    }
    if parts
        .iter()
        .any(|part| matches!(part.tree.entry.kind, EntryKind::Dir { files: 0, .. }))
    {
        return Err(RestoreError::Invalid(
            "a root of this snapshot has no files, so its disk may not have been mounted: all of its current \
             content would be deleted; omit --delete",
        ));
    }
    Ok(())
}

fn place(
    opener: &mut BlobOpener,
    reader: &ChunkReader,
    parts: &[Part<'_>],
    above: &mut Above<'_>,
    target: &Arc<Target>,
    options: &RestoreOptions,
) -> Result<()> {
    let threads = options.workers.unwrap_or_else(worker_count).max(1);
    let room = threads * crate::bounds::QUEUED_PER_WORKER;
    let cache = Arc::default();
    Pool::run(
        threads,
        room,
        CONTENT_IN_FLIGHT,
        &options.cancel,
        || Worker::new(reader, &cache),
        |worker, task, pool| worker.work(task, pool),
        |pool| {
            let mut dispatcher = Dispatcher::new(pool, target, threads + room);
            for part in parts {
                let path = &part.path;
                match place_tree(opener, part, above, target, &mut dispatcher) {
                    Err(error) if error.is_local() => target.problems.add(path.clone(), &error),
                    outcome => outcome?,
                }
            }
            dispatcher.finish(opener)
        },
    )
}

fn place_tree(
    opener: &mut BlobOpener,
    part: &Part<'_>,
    above: &mut Above<'_>,
    target: &Arc<Target>,
    dispatcher: &mut Dispatcher<'_>,
) -> Result<()> {
    let Some(mut dir) = above.go(Dir::of_target(target, part)?, &part.way)? else {
        return Ok(());
    };
    let EntryKind::Dir { node, .. } = part.entry.kind else {
        return dispatcher.entry(opener, &dir, part.entry.clone());
    };
    if part.place == Place::Under {
        if !dispatcher.wants(&dir, &part.entry)? {
            return Ok(());
        }
        // Its path is known from the tree, whatever lies between the target and it.
        dir = dir.enter(&part.entry, PathLink::root(&part.path), part.wanted.is_whole())?;
    }
    walk::walk(opener, dir, node, part.wanted.clone(), dispatcher)
}
