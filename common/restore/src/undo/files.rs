//! Undoes a deletion of files: restores in place the entries that a snapshot has and the next one lacks, except those
//! that were moved. No existing entry is replaced.
//!
//! The agent compares the snapshots itself, so the job's size does not depend on the number of files.

use crate::{
    AllowedTargets, BlobOpener, Difference, Layout, RestoreError, RestoreOptions, RestoreReport, Result,
    Snapshot, TreeEntry, compare,
    files::{Destination, Totals, run_wanted},
    names,
    plan::{IfExists, OnPlan, Paths},
    read::wanted::Wanted,
    sqlite,
};
use holdfast_repo::{Content, Entry, EntryKind, RootTree};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, HashMap},
    ffi::OsStr,
    hash::{DefaultHasher, Hash as _, Hasher as _},
    ops::ControlFlow,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

/// Maximum number of removed entries, and of added entries that are remembered to recognise moves.
const ENTRIES_MAX: usize = 1_000_000;

/// The entries that an event removed.
#[derive(Default)]
pub struct Lost {
    /// Files, links, devices and empty directories, by path.
    entries: BTreeMap<Vec<u8>, Summary>,
    /// The number of entries that are omitted because they were moved.
    pub moved: u64,
    /// The files whose content changed in a directory that lost entries. They may have been deleted and recreated.
    pub changed: Paths,
}

/// The result of an undo or its preview.
#[derive(Default)]
pub struct Undone {
    /// The restored entries and the problems.
    pub report: RestoreReport,
    /// Some of the restored paths.
    pub examples: Vec<String>,
    /// The number of entries that exist as in the snapshot.
    pub same: u64,
    /// The entries that exist with other content.
    pub recreated: Paths,
    /// The SQLite databases that are not restored, because a log or journal with their name holds other changes.
    pub orphaned: Paths,
}

#[derive(Clone, Copy)]
struct Summary {
    /// A hash of the properties that a move preserves.
    identity: u64,
    inode: u64,
    /// Set for a regular file.
    size: Option<u64>,
}

/// The differences between the snapshots before and after an event.
#[derive(Default)]
struct Differences {
    removed: BTreeMap<Vec<u8>, Summary>,
    /// The entries that may be the destinations of moves.
    added: Vec<Summary>,
    /// The paths of the files whose content changed.
    changed: Vec<Vec<u8>>,
}

/// The lost entries of one tree.
struct LostInTree {
    wanted: Wanted,
    totals: Totals,
}

impl Differences {
    fn record(&mut self, difference: Difference) {
        match difference {
            Difference::Removed(TreeEntry { path, entry }) if self.removed.len() <= ENTRIES_MAX => {
                // A directory that is not empty is created with its first entry.
                let parent = as_path(&path).parent().unwrap_or(Path::new(""));
                self.removed.remove(parent.as_os_str().as_bytes());
                self.removed.insert(path, Summary::of(&entry));
            }
            Difference::Added(TreeEntry { entry, .. }) if self.added.len() < ENTRIES_MAX => {
                self.added.push(Summary::of(&entry));
            }
            // A move may have replaced a file.
            Difference::Changed {
                path, after, change, ..
            } if change.content && self.added.len() < ENTRIES_MAX => {
                self.added.push(Summary::of(&after));
                self.changed.push(path);
            }
            _ => {}
        }
    }
}

impl Summary {
    fn of(entry: &Entry) -> Self {
        let mut hasher = DefaultHasher::new();
        let kind = std::mem::discriminant(&entry.kind);
        (kind, entry.size(), entry.mtime.secs, entry.mtime.nanos).hash(&mut hasher);
        match &entry.kind {
            // The ID of a large file's content depends on its earlier versions, so it is not compared.
            EntryKind::File {
                content: Content::Inline(chunks),
                ..
            } => chunks.iter().for_each(|chunk| chunk.id.hash(&mut hasher)),
            EntryKind::Symlink { target } => target.hash(&mut hasher),
            _ => {}
        }
        Self {
            identity: hasher.finish(),
            inode: entry.inode,
            size: matches!(entry.kind, EntryKind::File { .. }).then(|| entry.size()),
        }
    }
}

impl Lost {
    /// Compares the last snapshot with the files and the first one without them.
    pub async fn between(before: &Snapshot, after: &Snapshot) -> Result<Self> {
        let mut found = Differences::default();
        fold(before, after, &mut found, Differences::record).await?;
        let mut entries = found.removed;
        if entries.len() > ENTRIES_MAX {
            return Err(RestoreError::Invalid(
                "the event removed more than a million files; restore them with --before, --in-place and --only-missing",
            ));
        }
        let count = entries.len();
        remove_moved(&mut entries, &found.added);
        let mut changed = Paths::default();
        for path in found.changed {
            let dir_len = path
                .iter()
                .rposition(|byte| *byte == b'/')
                .map_or(0, |index| index + 1);
            let next = entries.range(path[..dir_len].to_vec()..).next();
            if next.is_some_and(|(lost, _)| lost.starts_with(&path[..dir_len])) {
                changed.add(0, || path);
            }
        }
        Ok(Self {
            changed,
            moved: (count - entries.len()) as u64,
            entries,
        })
    }

    /// Omits the entries that existed again in `before`, and that `after` lacks. Returns their number.
    pub async fn omit_deleted(&mut self, before: &Snapshot, after: &Snapshot) -> Result<u64> {
        let count = self.entries.len();
        fold(before, after, &mut self.entries, |entries, difference| {
            if let Difference::Removed(found) = difference {
                entries.remove(&found.path);
            }
        })
        .await?;
        Ok((count - self.entries.len()) as u64)
    }

    /// The number of entries below a directory.
    pub fn count_in(&self, dir: &Path) -> usize {
        self.entries
            .keys()
            .filter(|path| as_path(path).starts_with(dir))
            .count()
    }

    /// The deepest directory that contains all entries; `None` if there are none.
    pub fn common_dir(&self) -> Option<PathBuf> {
        let (first, last) = (self.entries.keys().next()?, self.entries.keys().next_back()?);
        let mut parents = as_path(first).ancestors().skip(1);
        let common = parents.find(|dir| as_path(last).starts_with(dir) && as_path(last) != *dir);
        Some(common.unwrap_or(Path::new("/")).to_owned())
    }

    /// Restores the entries to their original paths. `snapshot` is the last one that has them.
    pub async fn restore(self, snapshot: &Snapshot, options: RestoreOptions) -> Result<Undone> {
        let this = snapshot.clone();
        let work = move |opener: &mut BlobOpener| self.restore_blocking(opener, &this, &options);
        snapshot.reader().blocking(work).await
    }

    fn restore_blocking(
        mut self,
        opener: &mut BlobOpener,
        snapshot: &Snapshot,
        options: &RestoreOptions,
    ) -> Result<Undone> {
        let trees = &snapshot.root().sealed.trees;
        let tree_of = |path: &[u8]| {
            let containing =
                (0..trees.len()).filter(|index| as_path(path).starts_with(as_path(&trees[*index].path)));
            containing.max_by_key(|index| trees[*index].path.len())
        };
        let mut affected: BTreeMap<usize, LostInTree> = BTreeMap::new();
        for index in self.entries.keys().filter_map(|path| tree_of(path)) {
            affected.entry(index).or_insert_with(|| LostInTree {
                wanted: Wanted::nothing(),
                totals: Totals::default(),
            });
        }
        // Every target is checked before the first one is examined or written.
        for target in affected.keys().map(|index| target_of(&trees[*index])) {
            let is_allowed =
                |allowed: &AllowedTargets| allowed.find(target).is_ok_and(|found| found.is_some());
            if !options.allowed.as_ref().is_none_or(is_allowed) {
                let place = target.display().to_string();
                return Err(RestoreError::NotAllowed { place });
            }
        }
        let mut undone = Undone::default();
        self.omit_unsafe_sqlite_files(opener, snapshot, &mut undone.orphaned);
        for (path, summary) in self.entries {
            let Some(index) = tree_of(&path) else { continue };
            if let Some(LostInTree { wanted, totals }) = affected.get_mut(&index) {
                wanted.add(&names(&path[trees[index].path.len().min(path.len())..]));
                totals.files += u64::from(summary.size.is_some());
                totals.bytes = totals.bytes.saturating_add(summary.size.unwrap_or(0));
            }
        }
        for (index, LostInTree { wanted, totals }) in affected {
            let tree = &trees[index];
            if !wanted.is_whole() && !matches!(tree.entry.kind, EntryKind::Dir { .. }) {
                continue;
            }
            let options = RestoreOptions {
                layout: Layout::Below(tree.path.clone()),
                in_place: true,
                if_exists: IfExists::Keep,
                on_plan: OnPlan::new(|plan| !plan.is_risky()),
                ..options.clone()
            };
            let target = Destination::path(target_of(tree));
            let mut report = run_wanted(opener, snapshot, tree, wanted, totals, &target, &options)?;
            let plan = report.plan.take().unwrap_or_default();
            undone.examples.extend(plan.new.listed);
            undone.same += plan.same;
            undone.recreated.count += plan.kept.count;
            undone.recreated.listed.extend(plan.kept.listed);
            undone.report.add(report);
        }
        Ok(undone)
    }

    /// SQLite applies a log or journal to whatever database has its name. So a missing database is not restored beside
    /// an existing log, and a log is restored only together with its database.
    fn omit_unsafe_sqlite_files(
        &mut self,
        opener: &mut BlobOpener,
        snapshot: &Snapshot,
        orphaned: &mut Paths,
    ) {
        self.entries.retain(|path, summary| {
            let is_orphaned =
                summary.size.is_some_and(sqlite::is_database_size) && has_only_side_files(as_path(path));
            if is_orphaned {
                orphaned.add(0, || path.clone());
            }
            !is_orphaned
        });
        let mut is_stray = |path: &[u8]| {
            let database = sqlite::database_of(path).filter(|database| !self.entries.contains_key(*database));
            let found = database.and_then(|database| snapshot.lookup_blocking(opener, database).ok());
            found.is_some_and(|found| sqlite::is_database_size(found.entry.size()))
        };
        let strays: Vec<Vec<u8>> = self
            .entries
            .keys()
            .filter(|path| is_stray(path))
            .cloned()
            .collect();
        for path in strays {
            self.entries.remove(&path);
        }
    }
}

/// Removes one entry for each added one with its identity. An equal inode number shows which of several it was.
fn remove_moved(removed: &mut BTreeMap<Vec<u8>, Summary>, added: &[Summary]) {
    let mut unmatched: HashMap<(u64, Option<u64>), u64> = HashMap::new();
    for key in added
        .iter()
        .flat_map(|new| [(new.identity, Some(new.inode)), (new.identity, None)])
    {
        *unmatched.entry(key).or_default() += 1;
    }
    let mut take = |key: (u64, Option<u64>)| {
        let count = unmatched.get_mut(&key).filter(|count| **count > 0);
        count.map(|count| *count -= 1).is_some()
    };
    removed.retain(|_, old| !(take((old.identity, Some(old.inode))) && take((old.identity, None))));
    removed.retain(|_, old| !take((old.identity, None)));
}

/// Passes `state` and each difference between two snapshots to `visit`.
async fn fold<T: Default + Send + 'static>(
    before: &Snapshot,
    after: &Snapshot,
    state: &mut T,
    visit: fn(&mut T, Difference),
) -> Result<()> {
    let lent = Arc::new(Mutex::new(std::mem::take(state)));
    let shared = Arc::clone(&lent);
    let compared = compare(before, after, move |difference| {
        visit(&mut shared.lock(), difference);
        ControlFlow::Continue(())
    })
    .await;
    *state = std::mem::take(&mut *lent.lock());
    compared
}

/// The directory that receives a tree's entries.
fn target_of(tree: &RootTree) -> &Path {
    let path = as_path(&tree.path);
    match tree.entry.kind {
        EntryKind::Dir { .. } => path,
        _ => path.parent().unwrap_or(path),
    }
}

fn has_only_side_files(path: &Path) -> bool {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
        return false;
    };
    let flags = rustix::fs::OFlags::DIRECTORY | rustix::fs::OFlags::CLOEXEC;
    let dir = rustix::fs::open(parent, flags, rustix::fs::Mode::empty());
    path.symlink_metadata().is_err() && dir.is_ok_and(|dir| sqlite::has_pending(&dir, name.as_bytes()))
}

fn as_path(path: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(path))
}
