//! The options of a restore into a directory.

use crate::{
    AllowedTargets, Progress,
    files::delete::on_removal::OnRemoval,
    plan::{IfExists, OnPlan, Rules},
};
use std::sync::{Arc, atomic::AtomicBool};

/// How snapshot paths map to paths below the target.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Layout {
    /// `TARGET/` followed by the absolute path.
    #[default]
    Paths,
    /// The content of the only tree, directly in the target.
    Content,
    /// The content of this snapshot directory, directly in the target. If the path is a file, it keeps its name.
    Below(Vec<u8>),
    /// A single tree of a database cluster, such as a PostgreSQL data directory. The caller does its own planning and
    /// prevents use of an incomplete result. Entries that the snapshot lacks are therefore deleted first, even if the
    /// snapshot is partial, and large files are overwritten in place.
    Tree {
        /// The tree's path.
        path: Vec<u8>,
        /// The path components from the target to the directory that receives the content. If empty, the target itself
        /// receives the content and the tree's attributes.
        below: Vec<Vec<u8>>,
    },
}

/// What to restore, and how.
#[derive(Debug, Clone, Default)]
pub struct RestoreOptions {
    /// The paths to restore, in the syntax of [`crate::Snapshot::lookup`]; empty for all. Missing ancestor directories are
    /// restored with their attributes but without their other entries. Existing ancestors are unchanged.
    pub paths: Vec<Vec<u8>>,
    /// Paths that are neither restored nor deleted, as components relative to each tree. Cannot be combined with
    /// `paths`.
    pub except: Vec<Vec<Vec<u8>>>,
    /// How snapshot paths map to the target.
    pub layout: Layout,
    /// Allows a target that is not empty. Each file, link and device is replaced atomically, directories are merged,
    /// and entries that the snapshot lacks are kept. Content that is already present is not fetched, so an interrupted
    /// restore resumes.
    pub in_place: bool,
    /// How to treat existing files.
    pub if_exists: IfExists,
    /// Overwrites files larger than [`crate::bounds::REWRITE_MIN`] in place, even if there is space for a temporary
    /// copy. Nothing is saved then.
    pub overwrite: bool,
    /// Where the entries that are replaced or deleted are saved.
    pub aside: Option<super::Aside>,
    /// Starts even if the target appears to lack free space.
    pub no_space_check: bool,
    /// Receives the restore plan and may decline it.
    pub on_plan: OnPlan,
    /// After everything is restored, deletes the entries in the restored directories that the snapshot lacks, except
    /// those that the backup excluded. A dry run only reports them. Requires `in_place`.
    pub delete: bool,
    /// The source's current exclude patterns, as the user wrote them. No newer backup contains these paths, so they are
    /// not deleted either.
    pub excludes: Vec<String>,
    /// Is notified of each deletion.
    pub on_removal: OnRemoval,
    /// How to map owners.
    pub owners: Owners,
    /// Omits attributes that grant privileges on this host: set-ID bits of files, devices and capabilities. For
    /// snapshots of other hosts.
    pub unprivileged: bool,
    /// The directories that the target must be inside when it is opened. `None` allows any target.
    pub allowed: Option<AllowedTargets>,
    /// Only plan: nothing is written, and no content is fetched.
    pub dry_run: bool,
    /// The number of worker threads. Defaults to three times the number of cores.
    pub workers: Option<usize>,
    /// Updated while the restore runs.
    pub progress: Arc<Progress>,
    /// Set this flag to cancel the restore. Dropping the future also sets it.
    pub cancel: Arc<AtomicBool>,
}

impl RestoreOptions {
    pub(super) fn rules(&self) -> Rules {
        Rules {
            if_exists: self.if_exists,
            delete: self.delete,
            by_pattern: self.paths.iter().any(|path| crate::pattern::is_pattern(path)),
        }
    }

    pub(super) fn aside(&self) -> Option<&super::Aside> {
        let saves = self.in_place && !self.overwrite && !self.is_database_cluster();
        self.aside.as_ref().filter(|_| saves)
    }

    pub(super) fn is_database_cluster(&self) -> bool {
        matches!(self.layout, Layout::Tree { .. })
    }
}

/// How the owners in a snapshot are mapped to this host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Owners {
    /// By account name. A restore that includes the source host's account files keeps the numeric IDs.
    #[default]
    ByName,
    /// By numeric ID.
    ByNumber,
    /// By numeric ID, except for one user and one group whose new IDs the caller specifies.
    Renumbered(Renumbered),
}

/// A user and a group whose IDs on this host differ from those in the snapshot, each as `(old, new)`. The default
/// changes nothing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Renumbered {
    pub uid: (u32, u32),
    pub gid: (u32, u32),
}
