//! Backs up the discovered Git repositories, then their alternates and the manifest.
//!
//! An *alternate* is an object directory from which a repository borrows objects. The *manifest* is a file in the
//! snapshot that lists the repositories and their problems. A *tree* is a top-level path of the snapshot, not a Git
//! tree object.

use super::{
    alternates::host_path_of,
    discover::{Inventory, snapshot_path},
};
use crate::restore::manifest::{self, Manifest};
use holdfast_core::{Result, fault};
use holdfast_engine::{
    blocking::blocking,
    engine::{self, Outcome, StreamProducer},
    selection::{
        ROOTS_MAX, Root, Rules, Selection,
        git::{GitRules, ReadResult},
        open_allowed,
    },
    sources::writer::{Pass, SnapshotWriter},
};
use holdfast_policy::items::{Item, Size};
use holdfast_proto::v1::FileCount;
use holdfast_repo::EntryKind;
use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsStr,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering},
};

/// The snapshot path and the rules of each tree. The engine records its results in the rules.
type TreeRules = Vec<(String, Arc<GitRules>)>;

/// Backs up the repositories of an inventory.
pub(super) async fn store(writer: &SnapshotWriter<'_>, mut inventory: Inventory) -> Result<Outcome> {
    let (mut roots, mut trees) = (Vec::new(), TreeRules::new());
    for root in inventory.roots.drain(..) {
        let rules = Arc::new(root.rules);
        roots.push(Root::from_open_dir(
            &root.name,
            &root.dir,
            root.name.as_ref(),
            Rules::Git(Arc::clone(&rules)),
        )?);
        trees.push((root.name, rules));
    }
    let mut outcome = writer.files(Arc::new(Selection::of_roots(roots, &[]))).await?;

    // Record the first problem of each repository in the manifest.
    let mut results = take_results(&trees);
    outcome.measures.items = Some(results.values().map(|result| result.objects).sum());
    let (mut unchanged, mut repositories) = (0, Vec::new());
    for repository in &mut inventory.manifest.repositories {
        let result = results.remove(Path::new(&repository.path));
        repositories.extend(result.as_ref().map(|result| Item {
            path: repository.path.clone(),
            // The bytes are not reported, because repacking changes them.
            size: Size {
                count: result.objects,
                bytes: 0,
            },
            kept: Size::default(),
        }));
        unchanged += u64::from(result.as_ref().is_some_and(|result| result.is_unchanged));
        let unreadable = || unreadable_below(&outcome, &repository.path);
        repository.problem = repository
            .problem
            .take()
            .or(problem_of(result))
            .or_else(unreadable);
    }
    outcome.inventory = Some(holdfast_engine::sources::items::of_items(
        repositories.into_iter(),
    ));
    store_alternates_and_manifest(writer, &mut inventory.manifest, &mut outcome).await?;

    let stats = &writer.context.stats;
    for (path, reason) in inventory.all_problems() {
        engine::record_problem(stats, &mut outcome.problems, path.into(), &reason);
    }
    count_repositories(writer, &trees, &inventory, &mut outcome);
    // Count repositories instead of files. Controllers treat a large drop in the number of files as data loss, and `git
    // gc` causes such drops.
    stats
        .files
        .store(inventory.manifest.repositories.len() as u64, Ordering::Relaxed);
    stats.files_unchanged.store(unchanged, Ordering::Relaxed);
    stats.files_vanished.store(0, Ordering::Relaxed);
    // Recompute the size from the trees, because the bytes of restarted reads were counted more than once.
    let bytes = outcome.trees.iter().map(|tree| match tree.entry.kind {
        EntryKind::Dir { bytes, .. } => bytes,
        _ => tree.entry.size(),
    });
    stats.bytes.store(bytes.sum(), Ordering::Relaxed);
    Ok(outcome)
}

/// Stores the alternates and the manifest. Alternates are read after all refs, so they contain every object that those
/// refs need.
async fn store_alternates_and_manifest(
    writer: &SnapshotWriter<'_>,
    manifest: &mut Manifest,
    outcome: &mut Outcome,
) -> Result<()> {
    let names: BTreeSet<String> = manifest
        .repositories
        .iter()
        .flat_map(|repository| repository.alternates.iter().cloned())
        .collect();
    let allow = writer.context.config.allow.clone();
    // One tree is reserved for the manifest.
    let alternates_max = ROOTS_MAX - 1 - outcome.trees.len();
    let (roots, trees) = blocking(move || Ok(open_alternates(names, &allow, alternates_max))).await?;
    let selection = Arc::new(Selection::of_roots(roots, &[]));
    let mut alternates_pass = writer
        .run(Pass::Additional, selection, Some(manifest_producer(manifest)?))
        .await?;

    let results = take_results(&trees);
    let borrowed_objects: u64 = results.values().map(|result| result.objects).sum();
    // A repository inherits the first problem of its alternates. Alternates that were not read have no key here.
    let problem_by_alternate: BTreeMap<_, _> = results
        .into_iter()
        .map(|(tree, result)| (tree, result.problem))
        .collect();
    let mut is_manifest_outdated = false;
    for repository in &mut manifest.repositories {
        let problem =
            repository
                .alternates
                .iter()
                .find_map(|tree| match problem_by_alternate.get(Path::new(tree)) {
                    Some(problem) => problem
                        .clone()
                        .or_else(|| unreadable_below(&alternates_pass, tree)),
                    None => Some("it is missing, or the source has too many alternates".into()),
                });
        if let Some(problem) = problem {
            repository
                .alternates
                .retain(|tree| problem_by_alternate.contains_key(Path::new(tree)));
            repository.problem.get_or_insert(format!(
                "cannot back up an object directory that it borrows from: {problem}"
            ));
            is_manifest_outdated = true;
        }
    }
    // The manifest was stored before these problems were known, so store it again.
    if is_manifest_outdated {
        let empty_selection = Arc::new(Selection::of_roots(Vec::new(), &[]));
        let rewritten = writer
            .run(
                Pass::Additional,
                empty_selection,
                Some(manifest_producer(manifest)?),
            )
            .await?;
        alternates_pass
            .trees
            .retain(|tree| tree.path != manifest::PATH.as_bytes());
        alternates_pass.trees.extend(rewritten.trees);
    }

    // Merge the result of this pass into that of the repositories.
    outcome.trees.extend(alternates_pass.trees);
    outcome.measures.items = outcome
        .measures
        .items
        .map(|own_objects| own_objects + borrowed_objects);
    outcome.problems.extend(alternates_pass.problems);
    outcome
        .problems
        .truncate(holdfast_core::limits::LISTED_PROBLEMS_MAX);
    outcome.uids.extend(alternates_pass.uids);
    outcome.gids.extend(alternates_pass.gids);
    Ok(())
}

/// Opens up to `count` alternates. An alternate that cannot be opened is skipped. It then has no read result, so the
/// repositories that need it are reported as failed.
fn open_alternates(names: BTreeSet<String>, allow: &[PathBuf], count: usize) -> (Vec<Root>, TreeRules) {
    let open = |name: String| {
        let expected = host_path_of(&name);
        let (dir, _) = open_allowed(expected, allow)
            .ok()
            .filter(|(_, real_path)| real_path == expected)?;
        let rules = Arc::new(GitRules {
            is_alternate: true,
            ..GitRules::default()
        });
        let root = Root::from_open_dir(&name, &dir, expected, Rules::Git(Arc::clone(&rules))).ok()?;
        Some((root, (name, rules)))
    };
    names.into_iter().filter_map(open).take(count).unzip()
}

fn manifest_producer(manifest: &Manifest) -> Result<StreamProducer> {
    let json = serde_json::to_vec_pretty(manifest).map_err(fault::internal)?;
    if json.len() > manifest::LEN_MAX {
        return Err(fault::invalid(
            "the list of repositories is too long; use several sources",
        ));
    }
    Ok(Box::new(move |streams| streams.stream(manifest::PATH, &json[..])))
}

/// Removes the read results from the rules, and returns them by path in the snapshot.
fn take_results(trees: &TreeRules) -> BTreeMap<PathBuf, ReadResult> {
    let mut all = BTreeMap::new();
    for (name, rules) in trees {
        for (path, result) in std::mem::take(&mut *rules.results.lock()) {
            all.insert(
                snapshot_path(name.as_ref(), OsStr::from_bytes(&path).as_ref()),
                result,
            );
        }
    }
    all
}

/// The problem of a repository. A repository without a result was not found by the engine.
fn problem_of(result: Option<ReadResult>) -> Option<String> {
    result.map_or_else(
        || Some("it was moved or deleted during the backup".into()),
        |result| result.problem,
    )
}

/// Describes the first file below `dir` that could not be read, if there is one.
fn unreadable_below(outcome: &Outcome, dir: &str) -> Option<String> {
    let mut problems = outcome.problems.iter();
    let found = problems.find(|problem| Path::new(OsStr::from_bytes(&problem.path)).starts_with(dir))?;
    Some(format!("some of its files could not be read: {}", found.reason))
}

/// Records the number of repositories in each root. A root that has lost all its repositories is marked as lost, so
/// that retention keeps the last snapshot that has them.
fn count_repositories(
    writer: &SnapshotWriter<'_>,
    trees: &TreeRules,
    inventory: &Inventory,
    outcome: &mut Outcome,
) {
    let count = |path: &[u8], files, is_lost| FileCount {
        path: path.to_vec().into(),
        files,
        is_lost,
    };
    let has_failed = |root: &[u8]| inventory.problems.iter().any(|(path, _)| path.as_bytes() == root);
    for previous in writer.parent_trees() {
        if has_failed(&previous.path) && trees.iter().all(|(name, _)| name.as_bytes() != previous.path) {
            // The previous number of repositories is not known here; there was at least one.
            outcome.file_counts.push(count(&previous.path, 1, true));
        }
    }
    for (name, rules) in trees {
        outcome
            .file_counts
            .push(count(name.as_bytes(), rules.repositories.len() as u64, false));
    }
    // Sort the lost roots first, so that the truncation keeps them.
    outcome.file_counts.sort_by_key(|count| !count.is_lost);
    outcome
        .file_counts
        .truncate(holdfast_core::limits::FILE_COUNTS_MAX);
}
