//! What a restore of files will do, known before its first write. Nothing here touches a disk: `place/survey.rs` gathers the facts.

mod disk_space;
mod step;

pub use disk_space::Room;
pub use step::IfExists;
pub(crate) use step::{Conflict, Rules, Step, There, ThereKind, decide};

use crate::shown;
use holdfast_core::{format_size, limits::LISTED_PROBLEMS_MAX};
use serde::Serialize;
use std::{fmt, sync::Arc};

/// Paths that the same happens to. Directories count only where they take the place of something else, or cannot be entered.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Paths {
    /// All of them.
    pub count: u64,
    /// The sizes that they have in the snapshot.
    pub bytes: u64,
    /// The first `limits::LISTED_PROBLEMS_MAX`, as the snapshot names them.
    pub listed: Vec<String>,
}

impl Paths {
    pub(crate) fn add(&mut self, bytes: u64, path: impl FnOnce() -> Vec<u8>) {
        self.count += 1;
        self.bytes = self.bytes.saturating_add(bytes);
        if self.listed.len() < LISTED_PROBLEMS_MAX {
            self.listed.push(shown(&path()));
        }
    }
}

/// Where a tree of the snapshot goes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Mapping {
    /// Its path in the snapshot.
    pub from: String,
    /// Its path on the host that is written to.
    pub to: String,
}

/// The plan of a restore of files; the same in a dry run and in the run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Plan {
    /// Where things go.
    pub trees: Vec<Mapping>,
    /// Nothing is in the target: `new` then counts regular files alone, and lists none.
    pub is_target_empty: bool,
    /// Not there, and made.
    pub new: Paths,
    /// There with the same content.
    pub same: u64,
    /// Those of them, and directories, whose mode or owner is set back.
    pub permissions: Paths,
    /// There in an older state, and replaced.
    pub older: Paths,
    /// Changed since the snapshot, and replaced.
    pub newer: Paths,
    /// Those of `older` and `newer` that are written over where they lie, instead of beside.
    pub overwritten: Paths,
    /// There in another state, and kept as was asked for.
    pub kept: Paths,
    /// Stores, catalogs and keys of Holdfast, which stay as they are unless they are asked for by name.
    pub own: Paths,
    /// Not restored, since something is in the way.
    pub conflicts: Paths,
    /// Not restored, since the store lacks content of them.
    pub missing: Paths,
    /// Paths that the snapshot does not have, and that are deleted in the end; by their paths below the target, without sizes.
    pub delete: Paths,
    /// Of each file system that is written to.
    pub room: Vec<Room>,
}

impl Plan {
    /// Whether something is lost that may be in no backup.
    #[must_use]
    pub fn is_risky(&self) -> bool {
        self.newer.count + self.older.count + self.delete.count > 0
    }

    /// For people: a line for each kind of thing that happens. With it up to `named` paths where they need a look, and up to
    /// `named_harmless` elsewhere.
    #[must_use]
    pub fn sections(&self, named: usize, named_harmless: usize) -> Vec<(String, Vec<String>)> {
        let mapped: Vec<String> = self
            .trees
            .iter()
            .map(|tree| format!("{} -> {}", tree.from, tree.to))
            .collect();
        let alone = |line| (line, Vec::new());
        let mut sections = vec![alone(mapped.join(", "))];
        if self.same > 0 {
            sections.push(alone(format!("unchanged: {}", self.same)));
        }
        for (what, paths, most) in [
            ("mode or owner reset", &self.permissions, named),
            ("new", &self.new, named_harmless),
            ("older than in the snapshot, replaced", &self.older, named),
            (
                "CHANGED SINCE THE SNAPSHOT, replaced (--keep-newer keeps them)",
                &self.newer,
                named,
            ),
            (
                "OVERWRITTEN without a temporary copy; if interrupted, they are unusable until the restore is \
                 run again",
                &self.overwritten,
                named,
            ),
            ("different, but kept", &self.kept, named_harmless),
            (
                "Holdfast's own store, catalog or keys, kept unless selected with --path",
                &self.own,
                named,
            ),
            (
                "NOT RESTORED, blocked by a conflicting entry",
                &self.conflicts,
                named,
            ),
            (
                "NOT RESTORED, content missing from the store",
                &self.missing,
                named,
            ),
            (
                "not in the snapshot, DELETED from the target after everything else is restored",
                &self.delete,
                named,
            ),
        ] {
            if paths.count == 0 {
                continue;
            }
            let mut listed: Vec<String> = paths.listed.iter().take(most).cloned().collect();
            let more = paths.count - listed.len() as u64;
            if more > 0 && !listed.is_empty() {
                listed.push(format!("and {more} more"));
            }
            let size = (paths.bytes > 0).then(|| format!(" ({})", format_size(paths.bytes)));
            sections.push((
                format!("{what}: {}{}", paths.count, size.unwrap_or_default()),
                listed,
            ));
        }
        let tight = self.room.iter().filter(|room| !room.is_enough());
        sections.extend(tight.map(|room| alone(format!("space may run out: {room}"))));
        sections
    }
}

type Approve = dyn Fn(&Plan) -> bool + Send + Sync;

/// Who sees the plan before the first write.
#[derive(Clone, Default)]
pub struct OnPlan(Option<Arc<Approve>>);

impl OnPlan {
    /// Calls `approve`, on a thread that may wait. Unless it answers true, nothing is written.
    #[must_use]
    pub fn new(approve: impl Fn(&Plan) -> bool + Send + Sync + 'static) -> Self {
        Self(Some(Arc::new(approve)))
    }

    pub(crate) fn approves(&self, plan: &Plan) -> bool {
        self.0.as_ref().is_none_or(|approve| approve(plan))
    }
}

impl fmt::Debug for OnPlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("OnPlan").field(&self.0.is_some()).finish()
    }
}
