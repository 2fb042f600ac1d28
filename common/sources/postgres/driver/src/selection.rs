//! Decides which entries of a PostgreSQL cluster's directories are backed up, and which files consist of pages.

pub mod increments;
pub mod pages;

use holdfast_engine::selection::{
    EntryAction,
    paged::{ChecksumResult, DatabaseRules, Page, PagedFile},
};
use holdfast_postgres::{EntryKind, Fork, Layout, PgVersion, Place, RelationFile, Treatment};
use increments::{Audit, MainFork, ReadPlan};
use pages::PageWatch;
use rustix::fs::{Access, AtFlags, FileType};
use std::{
    os::{fd::OwnedFd, unix::ffi::OsStrExt as _},
    path::Path,
    sync::Arc,
};

/// PostgreSQL gives lower numbers to the relations that `initdb` creates.
const FIRST_USER_RELATION: u32 = 16384;

/// The rules for the data directory or one tablespace of a running cluster.
#[derive(Debug)]
pub struct ClusterRules {
    layout: Layout,
    /// Whether the directory is the data directory or a tablespace.
    place: Place,
    /// The prefix of this directory's file paths in the list of damaged pages.
    name: String,
    blocks_per_file: u32,
    /// The checksum verifier, or `None` if the cluster has no page checksums.
    watch: Option<Arc<PageWatch>>,
    /// Without a plan, every changed file is read.
    pub(super) plan: Option<Arc<ReadPlan>>,
}

/// A relation file, which consists of pages.
#[derive(Debug)]
pub struct RelationPages<'r> {
    pub(super) watch: Option<&'r PageWatch>,
    /// The file's name in the list of damaged pages.
    pub(crate) name: String,
    /// The block number of the file's first page within its fork.
    pub(super) first_block: u32,
    /// Set if the file is part of a main fork, and the backup has a plan.
    pub(crate) main_fork: Option<MainFork<'r>>,
}

impl ClusterRules {
    /// Creates the rules for a directory that appears as `name` in the list of damaged pages.
    pub fn new(
        version: PgVersion,
        place: Place,
        name: String,
        blocks_per_file: u32,
        watch: Option<Arc<PageWatch>>,
    ) -> Self {
        Self {
            layout: Layout::new(version),
            place,
            name,
            blocks_per_file,
            watch,
            plan: None,
        }
    }

    /// Sets how much of the files is read.
    #[must_use]
    pub fn with_plan(self, plan: Option<Arc<ReadPlan>>) -> Self {
        Self { plan, ..self }
    }

    /// Returns the relation file at `path`, if it is one.
    fn relation(&self, path: &Path) -> Option<RelationPages<'_>> {
        let file = self
            .layout
            .relation_file(self.place, path.as_os_str().as_bytes())?;
        Some(RelationPages {
            watch: self.watch.as_deref(),
            name: format!("{}/{}", self.name, path.display()),
            first_block: file.first_block(self.blocks_per_file)?,
            main_fork: (self.plan.as_deref())
                .and_then(|plan| MainFork::new(plan, path, file, self.blocks_per_file)),
        })
    }

    /// Whether a file belongs to an unlogged relation, which PostgreSQL recovery recreates from its `_init` fork. The
    /// fork is looked up for each file, so no list is kept in memory however many relations there are.
    fn is_unlogged(&self, path: &[u8], dir: &OwnedFd) -> bool {
        let Some(slash) = path.iter().rposition(|byte| *byte == b'/') else {
            return false;
        };
        let (directory, name) = (&path[..slash], &path[slash + 1..]);
        let Some(file) = RelationFile::parse(name).filter(|file| file.fork != Fork::Init) else {
            return false;
        };
        let init = format!("{}_init", file.relation);
        self.layout.holds_relations(self.place, directory)
            && rustix::fs::accessat(dir, init, Access::EXISTS, AtFlags::empty()).is_ok()
    }
}

impl DatabaseRules for ClusterRules {
    fn action(&self, path: &Path, kind: FileType, dir: &OwnedFd) -> EntryAction {
        let path = path.as_os_str().as_bytes();
        let kind = match kind {
            FileType::Directory => EntryKind::Directory,
            FileType::RegularFile => EntryKind::File,
            FileType::Symlink => EntryKind::Link,
            _ => EntryKind::Special,
        };
        if let Some(plan) = &self.plan {
            plan.see(&self.layout, self.place, path);
        }
        match self.layout.treatment(self.place, path, kind) {
            Treatment::Keep if kind == EntryKind::File && self.is_unlogged(path, dir) => EntryAction::Leave,
            Treatment::Keep | Treatment::Tablespace(_) => EntryAction::Take,
            Treatment::KeepEmpty => EntryAction::Empty,
            // `pg_control` is read separately, after all other files.
            Treatment::Omit | Treatment::KeepLast => EntryAction::Leave,
        }
    }

    fn is_moved_part(&self, path: &Path) -> bool {
        self.layout.is_moved_part(self.place, path.as_os_str().as_bytes())
    }

    fn paged_file(&self, path: &Path) -> Option<Box<dyn PagedFile + '_>> {
        Some(Box::new(self.relation(path)?))
    }

    fn has_user_data(&self, name: &[u8]) -> bool {
        RelationFile::parse(name).is_some_and(|file| file.relation >= FIRST_USER_RELATION)
    }

    fn reads_unchanged_files(&self) -> Option<bool> {
        Some(self.plan.as_ref()?.reads_unchanged_files)
    }
}

impl RelationPages<'_> {
    /// The backup's audit, and the number of the block at `offset`.
    fn audit_at(&self, offset: u64) -> Option<(&Audit, u32)> {
        let fork = self.main_fork.as_ref()?;
        fork.plan.audit.as_ref().zip(fork.first_block(offset))
    }
}

impl PagedFile for RelationPages<'_> {
    fn check(
        &self,
        fd: &OwnedFd,
        offset: u64,
        bytes: &mut [u8],
        result: &mut ChecksumResult,
    ) -> rustix::io::Result<()> {
        self.verify(fd, offset, bytes, result)
    }

    fn check_once(&self, offset: u64, bytes: &[u8]) {
        self.verify_once(offset, bytes);
    }

    fn has_known_changes(&self, is_modified: bool) -> bool {
        (self.main_fork.as_ref())
            .is_some_and(|fork| fork.plan.changes.is_some() && (!is_modified || fork.has_changes()))
    }

    fn changed(&self, offset: u64) -> u128 {
        self.main_fork
            .as_ref()
            .map_or(u128::MAX, |fork| fork.changed(offset))
    }

    fn audited(&self, offset: u64, pages: &[Page]) -> u128 {
        let Some((audit, first_block)) = self.audit_at(offset) else {
            return 0;
        };
        let indexed = (0..u128::BITS).zip(pages);
        let covered = indexed.filter(|(index, page)| audit.covers(page, first_block + index));
        covered.fold(0, |mask, (index, _)| mask | (1 << index))
    }

    fn may_fetch(&self) -> bool {
        self.audit_at(0).is_some_and(|(audit, _)| audit.may_fetch())
    }

    fn compare(&self, offset: u64, index: usize, page: &Page, stored: &Page) {
        if let Some((audit, first_block)) = self.audit_at(offset) {
            audit.compare(&self.name, first_block + index as u32, page, stored);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{fs, fs::File};

    fn rules(place: Place) -> ClusterRules {
        ClusterRules::new(PgVersion::V15, place, "data".into(), 131_072, None)
    }

    #[test]
    fn only_the_init_fork_of_an_unlogged_relation_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["16384", "16384_fsm", "16384.1", "16384_init", "16385"] {
            fs::write(dir.path().join(name), b"").unwrap();
        }
        let open = OwnedFd::from(File::open(dir.path()).unwrap());
        let rules = rules(Place::DataDirectory);
        let action = |path: &str| rules.action(Path::new(path), FileType::RegularFile, &open);
        for name in ["16384", "16384_fsm", "16384.1"] {
            assert_eq!(action(&format!("base/5/{name}")), EntryAction::Leave, "{name}");
        }
        for path in ["base/5/16384_init", "base/5/16385", "other/16384", "16384"] {
            assert_eq!(action(path), EntryAction::Take, "{path}");
        }
    }

    #[test]
    fn pages_are_numbered_within_their_fork() {
        let rules = rules(Place::DataDirectory);
        let file = rules.relation(Path::new("base/5/16384_vm.2")).unwrap();
        assert_eq!(
            (file.first_block, file.name.as_str()),
            (262_144, "data/base/5/16384_vm.2")
        );
        assert!(rules.relation(Path::new("base/5/PG_VERSION")).is_none());
        assert!(rules.relation(Path::new("pg_xact/0000")).is_none());
    }
}
