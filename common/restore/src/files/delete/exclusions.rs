//! What a backup left out on purpose, while `--delete` looks through a tree: the snapshot does not know it, so that it stays.

use crate::{
    ExcludeRules,
    files::selection::Part,
    path::{PathLink, names},
    report::ProblemList,
};
use holdfast_core::ErrorKind;
use holdfast_fs::open_dir_of_same_mount;

use rustix::{fs::fstat, io::Errno};
use std::{
    ffi::OsStr,
    os::{
        fd::{BorrowedFd, OwnedFd},
        unix::ffi::OsStrExt as _,
    },
    path::Path,
};

/// What stays in one tree.
#[derive(Default)]
pub(super) struct Kept {
    /// Those of the snapshot, and those of today.
    rules: Vec<ExcludeRules>,
    /// Length of the path that the tree has below the target.
    top: usize,
    /// The way from the root, which excludes speak of, to what lies at that path.
    above: Vec<u8>,
    /// Left-out directories are not marked: agents of before took another device number for another file system.
    by_device: bool,
}

impl Kept {
    /// Of a tree that lies at that path below the target.
    pub(super) fn of(part: &Part<'_>, today: &[String], top: &PathLink, problems: &ProblemList) -> Self {
        let recorded = part
            .tree
            .entry
            .attributes
            .as_ref()
            .and_then(|more| more.excludes.as_ref());
        let rules = recorded.map(|lines| ExcludeRules::new(lines.iter().map(String::as_str)));
        let rules = match rules.transpose() {
            Ok(rules) => rules,
            Err(why) => {
                let reason = format!(
                    "nothing is deleted here, because the paths excluded from the backup cannot be \
                         determined: {why}"
                );
                problems.add_text(top.path(), ErrorKind::Invalid, reason);
                ExcludeRules::new(["*"]).ok()
            }
        };
        let root = Path::new(OsStr::from_bytes(&part.tree.path));
        // How an absolute pattern is read depends on what the root has: both ways count. One that is no pattern excludes nothing.
        let today = [false, true].map(|has| {
            let lines: Vec<String> = today
                .iter()
                .map(|pattern| ExcludeRules::line(pattern, [root; 2], |_| has))
                .collect();
            ExcludeRules::new(lines.iter().map(String::as_str)).ok()
        });
        Self {
            rules: today
                .into_iter()
                .chain([rules])
                .flatten()
                .filter(|rules| !rules.is_empty())
                .collect(),
            top: top.path().len(),
            above: names(&part.path)
                .split_off(names(&part.tree.path).len())
                .join(&b'/'),
            by_device: recorded.is_none(),
        }
    }

    /// Whether the backup left out what has that path, or would have.
    pub(super) fn has(&self, path: &PathLink, is_dir: bool) -> bool {
        if self.rules.is_empty() {
            return false;
        }
        let path = path.path();
        let below = path.get(self.top..).unwrap_or_default();
        let below = below.strip_prefix(b"/").unwrap_or(below);
        let whole = PathLink::root(&self.above).path_of(below);
        // A directory of the snapshot may be excluded today.
        let way = || {
            Path::new(OsStr::from_bytes(&whole))
                .ancestors()
                .filter(|path| !path.as_os_str().is_empty())
                .enumerate()
        };
        !below.is_empty()
            && self
                .rules
                .iter()
                .any(|rules| way().any(|(up, path)| rules.leave_out(path, is_dir || up > 0)))
    }

    /// Enters a directory that is in the snapshot as well; `XDEV` for one that was left out of it, or may have been.
    pub(super) fn enter(
        &self,
        above: BorrowedFd<'_>,
        name: &[u8],
        is_empty: bool,
    ) -> rustix::io::Result<OwnedFd> {
        let dir = open_dir_of_same_mount(above, name)?;
        if self.by_device && is_empty && fstat(&dir)?.st_dev != fstat(above)?.st_dev {
            return Err(Errno::XDEV);
        }
        Ok(dir)
    }
}
