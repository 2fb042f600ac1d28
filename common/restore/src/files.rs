//! Restores the files of a snapshot into a directory.
//!
//! A tree that was backed up from `/srv/www` is restored to `TARGET/srv/www`, even if only part of it is selected. This
//! keeps trees apart and shows where each path came from. [`Layout::Content`] restores the content of a single tree
//! directly into the target.
//!
//! Every entry is opened by a single name, relative to the handle of a directory that this restore created or entered,
//! and never through a symlink. Neither a symlink in the snapshot nor one that another process creates meanwhile can
//! lead out of the target.
//!
//! An existing file is replaced only after its replacement is safe. First, a read-only walk (the *survey*) builds the
//! restore plan. Each file is then written under a temporary name and renamed once it is complete and durable.
//! Deletions come last, and only if nothing failed.

mod aside;
mod content;
mod delete;
mod dir;
mod dispatcher;
mod entries;
mod leftovers;
mod listing;
mod lookup;
mod metadata;
mod name_collisions;
mod options;
mod read_ahead;
pub mod read_back;
mod selection;
mod side_files;
mod survey;
mod target;
mod worker;

use crate::{
    BlobOpener, ChunkReader, RestoreError, RestoreReport, Result, Snapshot,
    bounds::CONTENT_IN_FLIGHT,
    files::{metadata::link_groups::HardLinks, target::RestoreLocation},
    path::{PathLink, join_path, shown},
    plan::{DiskSpace, Mapping, Paths, Plan},
    pool::{Pool, worker_count},
    read::{
        verify::CancelOnDrop,
        walk::{self, Visitor},
        wanted::Wanted,
    },
};
pub use aside::Aside;
pub use delete::is_mount;
pub use delete::on_removal::OnRemoval;
use dir::Dir;
use dispatcher::Dispatcher;
use holdfast_repo::{EntryKind, RootTree};
use metadata::{ancestors::Ancestors, owners::OwnerMap};
pub use options::{Layout, Owners, Renumbered, RestoreOptions};
pub(crate) use selection::Totals;
use selection::{Placement, SelectedTree, select_trees};
use std::{
    os::fd::{AsFd as _, OwnedFd},
    path::Path,
    sync::Arc,
};
use survey::Survey;
pub use survey::disk_space_of;
pub use target::Destination;
use target::Target;
use worker::Worker;

/// If the approval of a plan takes longer, the SQLite databases that it replaces are examined again.
const SURVEY_AGE_MAX: std::time::Duration = std::time::Duration::from_secs(1);

/// Restores a snapshot into the directory `target`, which must be empty or absent unless `in_place` is set. All written
/// data is durable on return. Unrecoverable content and entries that the file system rejects are listed as problems in
/// the report, and the rest is restored.
///
/// # Errors
/// `Conflict` if the target is not empty, `NotFound` if the snapshot lacks a selected path, `NoSpace`, `Unavailable`,
/// `Interrupted`, and `Io` for an error that prevents continuing.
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

/// The paths in the restored directories of `target` that the snapshot lacks, and that a restore without `delete` leaves in
/// place. Changes nothing.
pub async fn extra_paths(snapshot: &Snapshot, target: &Path, options: RestoreOptions) -> Result<Paths> {
    let (reader, snapshot, target) = (snapshot.reader(), snapshot.clone(), Destination::path(target));
    reader
        .blocking(move |opener| {
            let Some(target_fd) = target.open_existing(options.allowed.as_ref())? else {
                return Ok(Paths::default());
            };
            let (selected_trees, _) = select_trees(opener, &snapshot, &options)?;
            Ok(delete::preview(opener, &selected_trees, &target_fd, &options)?.1)
        })
        .await
}

/// The blocking implementation of [`restore`].
pub fn run(
    opener: &mut BlobOpener,
    snapshot: &Snapshot,
    destination: &Destination,
    options: &RestoreOptions,
) -> Result<RestoreReport> {
    let (selected_trees, totals) = select_trees(opener, snapshot, options)?;
    run_selected(
        opener,
        snapshot,
        selected_trees,
        totals,
        selection::has_nested_trees(snapshot),
        destination,
        options,
    )
}

/// Like [`run`], for the entries of one tree that the caller has selected.
pub(crate) fn run_wanted(
    opener: &mut BlobOpener,
    snapshot: &Snapshot,
    tree: &RootTree,
    wanted: Wanted,
    totals: Totals,
    destination: &Destination,
    options: &RestoreOptions,
) -> Result<RestoreReport> {
    let selected = vec![SelectedTree::new(opener, tree, wanted, &options.layout)?];
    options.progress.add_totals(totals.files, totals.bytes);
    run_selected(opener, snapshot, selected, totals, false, destination, options)
}

fn run_selected(
    opener: &mut BlobOpener,
    snapshot: &Snapshot,
    mut selected_trees: Vec<SelectedTree<'_>>,
    totals: Totals,
    trees_overlap: bool,
    destination: &Destination,
    options: &RestoreOptions,
) -> Result<RestoreReport> {
    if options.delete {
        check_delete(snapshot, &selected_trees, options, trees_overlap)?;
    }
    let start_time = lookup::StartTime::now();
    let target_fd = destination.open_existing(options.allowed.as_ref())?;
    let is_empty = target_fd.as_ref().map_or(Ok(true), |target_fd| {
        destination.is_empty(target_fd, options.in_place)
    })?;
    if !is_empty
        && !options.delete
        && matches!(&options.layout, Layout::Below(prefix) if !destination.is_at(prefix))
    {
        // An unrelated directory that merely receives these files keeps its owner and mode.
        selected_trees
            .iter_mut()
            .filter(|selected| selected.placement == Placement::AsTarget)
            .for_each(|selected| selected.placement = Placement::ContentOnly);
    }
    let find_owner_map = |opener: &mut BlobOpener| {
        OwnerMap::find(
            opener,
            snapshot,
            &selected_trees,
            target_fd.as_ref().map(|target_fd| target_fd.as_fd()),
            options,
        )
    };

    // Survey the target.
    let location = destination.location(target_fd.as_ref(), !options.is_database_cluster())?;
    let mut space = survey::disk_space_of(location.nearest.as_fd(), location.path);
    space.written = totals.bytes;
    // If the target is empty and everything fits, the survey can be skipped. Each file may waste up to one block.
    let padding = totals
        .files
        .saturating_mul(survey::block_size(location.nearest.as_fd()));
    let free_inodes = survey::free_inodes(location.nearest.as_fd()).unwrap_or(u64::MAX);
    let can_skip_survey = is_empty
        && totals.bytes.saturating_add(padding) <= space.free.saturating_sub(space.reserve)
        && totals.files <= free_inodes;
    let needs_survey = !can_skip_survey && !options.is_database_cluster();
    let mut surveyed = if options.dry_run || needs_survey {
        let owner_map = find_owner_map(opener);
        survey::survey(opener, &selected_trees, &location, &owner_map, options)?
    } else {
        Survey::default()
    };
    // Nothing is deleted if the survey found problems.
    let mut will_delete =
        options.delete && (options.is_database_cluster() || surveyed.report.problems.count == 0);

    // Complete the restore plan, and let the caller approve it.
    if !options.is_database_cluster() {
        let mut plan = std::mem::take(&mut surveyed.plan);
        if can_skip_survey {
            let new_paths = Paths {
                count: totals.files,
                bytes: totals.bytes,
                listed: Vec::new(),
            };
            plan = Plan {
                is_target_empty: true,
                new: new_paths,
                room: vec![space],
                ..Plan::default()
            };
        }
        plan.trees = selected_trees
            .iter()
            .map(|selected| path_mapping(selected, &location))
            .collect();
        if will_delete && let Some(target_fd) = &target_fd {
            will_delete = plan_deletions(
                opener,
                &selected_trees,
                target_fd,
                options,
                &mut plan,
                &mut surveyed.report,
            )?;
        }
        // Check the free inodes only for an empty target, because all of its files are then on one file system.
        if is_empty && surveyed.inodes > free_inodes && !options.no_space_check {
            return Err(out_of_inodes_error(&location, surveyed.inodes, free_inodes));
        }
        let asked_at = std::time::Instant::now();
        approve_plan(&plan, options)?;
        if let Some(aside) = options.aside().filter(|_| plan.is_risky() && !options.dry_run) {
            aside.prepare()?;
        }
        // While a person read the plan, an application may have opened a database or left a log.
        if plan.databases.count > 0 && !options.dry_run && asked_at.elapsed() > SURVEY_AGE_MAX {
            let owner_map = find_owner_map(opener);
            surveyed.side_files =
                survey::survey(opener, &selected_trees, &location, &owner_map, options)?.side_files;
        }
        surveyed.report.plan = Some(plan);
    }
    if options.dry_run {
        surveyed.report.is_delete_withheld = options.delete && !will_delete;
        if will_delete && let Some(target_fd) = &target_fd {
            let (deletions, _) = delete::preview(opener, &selected_trees, target_fd, options)?;
            surveyed.report.add(deletions);
        }
        return Ok(surveyed.report);
    }

    // Execute the plan. If space is low, use a single worker, so that old and new copies exist for only one file at a
    // time.
    let is_space_tight = surveyed
        .report
        .plan
        .iter()
        .flat_map(|plan| &plan.room)
        .any(DiskSpace::is_tight);
    let options = &RestoreOptions {
        workers: is_space_tight.then_some(1).or(options.workers),
        ..options.clone()
    };
    let original_path = destination.original_path(&options.layout);
    let mut ancestors = Ancestors::new(&snapshot.root().sealed.trees, &options.layout, original_path);
    if let Some(path) = original_path {
        ancestors.create_target(opener, snapshot, &selected_trees, path, options)?;
    }
    let root = destination.open_or_create(options.allowed.as_ref())?;
    let target = Target::new(
        destination,
        root,
        options,
        trees_overlap,
        find_owner_map(opener),
        (surveyed.large, surveyed.side_files),
        start_time,
    )?;
    let has_deleted = execute_plan(
        opener,
        snapshot,
        &selected_trees,
        ancestors,
        &target,
        will_delete,
        options,
    )?;
    Ok(RestoreReport {
        plan: surveyed.report.plan,
        is_delete_withheld: options.delete && !has_deleted,
        ..target.report()
    })
}

/// Adds the deletions to the plan, without notifying the caller of each one. If a conflict prevents deleting, records
/// the conflicts in `plan` and `report` instead, and returns false.
fn plan_deletions(
    opener: &mut BlobOpener,
    selected_trees: &[SelectedTree<'_>],
    target_fd: &OwnedFd,
    options: &RestoreOptions,
    plan: &mut Plan,
    report: &mut RestoreReport,
) -> Result<bool> {
    let silent = RestoreOptions {
        on_removal: OnRemoval::default(),
        ..options.clone()
    };
    let (preview, paths) = delete::preview(opener, selected_trees, target_fd, &silent)?;
    if preview.is_delete_withheld {
        for problem in &preview.problems.listed {
            plan.conflicts.add(0, || problem.path.clone());
        }
        report.problems = preview.problems;
        return Ok(false);
    }
    plan.delete = paths;
    Ok(true)
}

fn path_mapping(selected: &SelectedTree<'_>, location: &RestoreLocation<'_>) -> Mapping {
    let components = selected
        .ancestors
        .iter()
        .chain((selected.placement == Placement::AsEntry).then_some(&selected.entry.name));
    Mapping {
        from: shown(&selected.path),
        to: shown(&components.fold(location.path.to_vec(), |path, name| join_path(&path, name))),
    }
}

fn out_of_inodes_error(location: &RestoreLocation<'_>, needed: u64, free: u64) -> RestoreError {
    let text = format!("{needed} inodes are needed, but only {free} are free");
    RestoreError::io(
        "restore to",
        shown(location.path),
        std::io::Error::new(std::io::ErrorKind::StorageFull, text),
    )
}

/// Fails if the target lacks free space (`plan.room` has an entry per file system), or if the caller declines the plan.
fn approve_plan(plan: &Plan, options: &RestoreOptions) -> Result<()> {
    let too_small = plan
        .room
        .iter()
        .find(|space| space.is_exact && !space.is_enough());
    match too_small {
        Some(space) if !options.no_space_check => Err(RestoreError::NoRoom(space.clone())),
        _ if options.on_plan.approves(plan) => Ok(()),
        _ => Err(RestoreError::Declined),
    }
}

/// Executes the plan. Returns whether the deletions were performed.
fn execute_plan(
    opener: &mut BlobOpener,
    snapshot: &Snapshot,
    selected_trees: &[SelectedTree<'_>],
    mut ancestors: Ancestors<'_>,
    target: &Arc<Target>,
    will_delete: bool,
    options: &RestoreOptions,
) -> Result<bool> {
    if will_delete && target.is_database_cluster {
        delete::remove(opener, selected_trees, target, options)?;
    }
    ancestors.start(target);
    let links = Arc::new(HardLinks::new());
    let written = write_trees(
        opener,
        snapshot.reader(),
        selected_trees,
        &mut ancestors,
        target,
        &links,
        options,
    );
    links.finish(target);
    ancestors.finish(target);
    let outcome = written.and_then(|()| target.sync());
    if target.is_database_cluster {
        return outcome.map(|()| will_delete);
    }
    let succeeded = outcome.is_ok() && target.problems.is_empty();
    target
        .deferred
        .remove_displaced(target.root(), &target.problems, succeeded);
    if will_delete && succeeded {
        // If deleting fails, the early return keeps the files that still have a temporary name. The entries that they
        // replace may already be deleted.
        delete::remove(opener, selected_trees, target, options)?;
        target.sync()?;
    }
    target.deferred.finish(target.root(), &target.problems);
    outcome.map(|()| will_delete && succeeded)
}

/// Checks that deleting is safe: it requires an in-place restore and a complete snapshot.
fn check_delete(
    snapshot: &Snapshot,
    selected_trees: &[SelectedTree<'_>],
    options: &RestoreOptions,
    trees_overlap: bool,
) -> Result<()> {
    if !options.in_place {
        return Err(RestoreError::Invalid(
            "files missing from the snapshot can only be deleted by an in-place restore",
        ));
    }
    if trees_overlap {
        // Each tree would delete the entries that only the other one contains.
        return Err(RestoreError::Invalid(
            "the roots of this snapshot overlap, so the files to delete cannot be determined safely",
        ));
    }
    if snapshot.root().clear.partial && !options.is_database_cluster() {
        return Err(RestoreError::Invalid(
            "this snapshot is partial: files that the backup could not read would be deleted; choose a complete \
             snapshot, or omit --delete",
        ));
    }
    if selected_trees
        .iter()
        .any(|selected| selected.entry.left_out().is_some())
    {
        return Err(RestoreError::Invalid(
            "the backup excluded this directory: all of its current content would be deleted; omit --delete",
        ));
    }
    if selected_trees
        .iter()
        .any(|selected| matches!(selected.tree.entry.kind, EntryKind::Dir { files: 0, .. }))
    {
        return Err(RestoreError::Invalid(
            "a root of this snapshot has no files, so its disk may not have been mounted: all of its current \
             content would be deleted; omit --delete",
        ));
    }
    Ok(())
}

fn write_trees(
    opener: &mut BlobOpener,
    reader: &ChunkReader,
    selected_trees: &[SelectedTree<'_>],
    ancestors: &mut Ancestors<'_>,
    target: &Arc<Target>,
    links: &Arc<HardLinks<Dir>>,
    options: &RestoreOptions,
) -> Result<()> {
    let threads = options.workers.unwrap_or_else(worker_count).max(1);
    let queue_capacity = threads * crate::bounds::QUEUED_PER_WORKER;
    let cache = Arc::default();
    Pool::run(
        threads,
        queue_capacity,
        CONTENT_IN_FLIGHT,
        &options.cancel,
        || Worker::new(reader, &cache),
        |worker, task, pool| worker.work(task, pool),
        |pool| {
            let mut dispatcher = Dispatcher::new(pool, target, links, reader, threads + queue_capacity);
            for selected in selected_trees {
                let path = &selected.path;
                match Dir::of_target(target, links, selected)
                    .and_then(|root| write_tree(opener, selected, ancestors, root, &mut dispatcher))
                {
                    Err(error) if error.is_local() => target.problems.add(path.clone(), &error),
                    outcome => outcome?,
                }
            }
            dispatcher.finish(opener)
        },
    )
}

fn write_tree(
    opener: &mut BlobOpener,
    selected: &SelectedTree<'_>,
    ancestors: &mut Ancestors<'_>,
    root: Arc<Dir>,
    dispatcher: &mut Dispatcher<'_>,
) -> Result<()> {
    let Some(mut dir) = ancestors.descend(root, &selected.ancestors)? else {
        return Ok(());
    };
    let EntryKind::Dir { node, .. } = selected.entry.kind else {
        return dispatcher.entry(opener, &dir, selected.entry.clone());
    };
    if selected.placement == Placement::AsEntry {
        if !dispatcher.wants(&dir, &selected.entry)? {
            return Ok(());
        }
        // The snapshot path comes from the tree, regardless of the directories between the target and this one.
        dir = dir.enter(
            &selected.entry,
            PathLink::root(&selected.path),
            selected.wanted.is_whole(),
        )?;
    }
    let wanted = selected.wanted.clone();
    if read_ahead::is_useful(opener, &dir) {
        read_ahead::walk(opener, dir, node, wanted, dispatcher)
    } else {
        walk::walk(opener, dir, node, wanted, dispatcher)
    }
}
