//! Decides what happens to one path, given its entry in the snapshot and the existing entry. Both the plan and the
//! restore use this decision.

use crate::{Problem, shown};
use holdfast_core::{ErrorKind, shell};
use holdfast_repo::Timestamp;

/// How an in-place restore treats an existing entry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum IfExists {
    /// Replaces it.
    #[default]
    Replace,
    /// Replaces it only if it is older than in the snapshot.
    KeepNewer,
    /// Keeps it, so that only missing entries are restored.
    Keep,
}

impl IfExists {
    /// The behaviour that `--keep-newer` and `--only-missing` select.
    pub fn of(keep_newer: bool, only_missing: bool) -> Self {
        match (keep_newer, only_missing) {
            (_, true) => Self::Keep,
            (true, false) => Self::KeepNewer,
            (false, false) => Self::Replace,
        }
    }
}

/// The restore options that affect the decision.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Rules {
    pub if_exists: IfExists,
    pub delete: bool,
    /// Whether paths were selected by a pattern. Holdfast's own directories are restored only if named explicitly, and
    /// a pattern does not count as that.
    pub(crate) by_pattern: bool,
}

/// The entry that exists in the target under the same name.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ExistingEntry {
    pub kind: ExistingKind,
    pub mtime: Timestamp,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExistingKind {
    Dir,
    /// A directory with Holdfast's own state.
    HoldfastDir,
    LinkToDir,
    /// A dangling symlink, which may point to a disk that is not mounted.
    DanglingLink,
    Other,
}

/// The action for one path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Step {
    Create,
    /// Both entries are directories.
    Merge,
    /// Replace the existing entry, unless its content turns out to be identical.
    Replace {
        is_newer: bool,
    },
    Keep,
    KeepHoldfastDir,
    Refuse(Conflict),
}

/// Why an entry cannot be restored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Conflict {
    /// The target has a symlink where the snapshot has a directory.
    Link,
    /// The target has a directory where the snapshot has another type of entry.
    Dir,
    /// An ancestor of a tree exists but is not a directory.
    NotADir,
    /// The target treats this other name in the snapshot as equal.
    NameCollision(Vec<u8>),
    /// The existing entry is immutable or append-only, which it was not in the snapshot.
    Protected,
    /// The existing entry cannot be inspected.
    Unknown(rustix::io::Errno),
}

/// Decides the step for one path. `is_dir` and `mtime` describe the snapshot's entry. `is_named` means that the path
/// was requested explicitly or is the top of a snapshot tree, rather than merely being below such a path.
pub(crate) fn decide(
    is_dir: bool,
    mtime: Timestamp,
    existing: Option<ExistingEntry>,
    is_named: bool,
    rules: Rules,
) -> Step {
    use ExistingKind::{DanglingLink, Dir, HoldfastDir, LinkToDir};
    let Some(existing) = existing else {
        return Step::Create;
    };
    // Different content with an equal time counts as newer, because some programs reset the time after writing.
    let is_newer = existing.mtime >= mtime;
    let is_kept = match rules.if_exists {
        IfExists::Replace => false,
        IfExists::KeepNewer => is_newer,
        IfExists::Keep => true,
    };
    match (is_dir, existing.kind) {
        (true, HoldfastDir) if !is_named || rules.by_pattern => Step::KeepHoldfastDir,
        (true, Dir | HoldfastDir) => Step::Merge,
        (true, LinkToDir) => Step::Refuse(Conflict::Link),
        (true, DanglingLink) if is_named || !rules.delete => Step::Refuse(Conflict::Link),
        _ if is_kept => Step::Keep,
        (false, HoldfastDir) => Step::Refuse(Conflict::Dir),
        (false, Dir) if !rules.delete => Step::Refuse(Conflict::Dir),
        _ => Step::Replace { is_newer },
    }
}

impl Conflict {
    /// Describes the conflict for the report. `host_path` is the entry's path on this host.
    pub fn problem(&self, path: Vec<u8>, host_path: &str) -> Problem {
        let (reason, hint) = match self {
            Self::Link => (
                format!("{host_path} is a symbolic link where the snapshot has a directory, and restores do not follow links"),
                format!(
                    "to restore to the link's target, repeat the command with --strip-prefix {} --to {} --in-place; or remove the link",
                    shell::word(&shown(&path)),
                    shell::word(host_path)
                ),
            ),
            Self::Dir => (
                format!("{host_path} is a directory, but is not one in the snapshot"),
                "move that directory away, and run the same command again".into(),
            ),
            Self::NotADir => (
                format!("{host_path} is not a directory, but the snapshot has entries below it"),
                "move it away, and run the same command again".into(),
            ),
            Self::NameCollision(first) => (
                format!("the target file system treats this name as equal to {}, which is restored", shown(first)),
                "restore such names to another directory with --path, or to a file system that distinguishes them".into(),
            ),
            Self::Unknown(errno) => (
                format!("{host_path} cannot be looked up: {errno}"),
                "check that the target disk is healthy and supports such names".into(),
            ),
            Self::Protected => (
                format!("{host_path} is immutable or append-only"),
                "`chattr -i -a FILE` allows it to be replaced".into(),
            ),
        };
        Problem {
            path,
            kind: ErrorKind::Conflict,
            reason,
            hint: Some(hint),
            code: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{ExistingKind::*, IfExists::*, *};

    #[test]
    fn step_depends_on_entry_types_times_and_rules() {
        let at = |secs| Timestamp { secs, nanos: 0 };
        let replace = |is_newer| Step::Replace { is_newer };
        let (file, dir) = (false, true);
        for (is_dir, kind, mtime, if_exists, delete, step) in [
            (file, Other, 9, Replace, false, replace(false)),
            (file, Other, 10, Replace, false, replace(true)),
            (file, Other, 9, KeepNewer, false, replace(false)),
            (file, Other, 11, KeepNewer, false, Step::Keep),
            (file, Other, 9, Keep, false, Step::Keep),
            (file, LinkToDir, 11, Replace, false, replace(true)),
            (file, Dir, 11, Replace, false, Step::Refuse(Conflict::Dir)),
            (file, Dir, 11, Replace, true, replace(true)),
            (file, HoldfastDir, 11, Replace, true, Step::Refuse(Conflict::Dir)),
            (dir, Dir, 11, Keep, false, Step::Merge),
            (dir, HoldfastDir, 11, Replace, true, Step::KeepHoldfastDir),
            (dir, Other, 11, Replace, false, replace(true)),
            (dir, Other, 11, KeepNewer, false, Step::Keep),
            (dir, LinkToDir, 11, Replace, true, Step::Refuse(Conflict::Link)),
            (dir, LinkToDir, 11, Keep, false, Step::Refuse(Conflict::Link)),
            (
                dir,
                DanglingLink,
                11,
                Replace,
                false,
                Step::Refuse(Conflict::Link),
            ),
            (dir, DanglingLink, 11, Replace, true, replace(true)),
        ] {
            let (existing, rules) = (
                ExistingEntry {
                    kind,
                    mtime: at(mtime),
                },
                Rules {
                    if_exists,
                    delete,
                    by_pattern: false,
                },
            );
            assert_eq!(
                decide(is_dir, at(10), Some(existing), false, rules),
                step,
                "{is_dir} {existing:?} {rules:?}"
            );
            assert_eq!(decide(is_dir, at(10), None, false, rules), Step::Create);
        }
        let named = |kind, by_pattern| {
            let rules = Rules {
                if_exists: Replace,
                delete: true,
                by_pattern,
            };
            decide(
                dir,
                at(10),
                Some(ExistingEntry { kind, mtime: at(11) }),
                true,
                rules,
            )
        };
        assert_eq!(named(HoldfastDir, false), Step::Merge);
        assert_eq!(named(HoldfastDir, true), Step::KeepHoldfastDir);
        assert_eq!(named(DanglingLink, false), Step::Refuse(Conflict::Link));
    }
}
