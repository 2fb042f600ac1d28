//! What happens to one path, given what the snapshot has and what is there. The plan and the run both ask here.

use crate::{Problem, shown};
use holdfast_core::ErrorKind;
use holdfast_repo::Timestamp;

/// What a restore in place does with what is there.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum IfExists {
    /// Replaces it.
    #[default]
    Replace,
    /// Replaces it only where it is older than in the snapshot.
    KeepNewer,
    /// Keeps it: only what is missing comes back.
    Keep,
}

impl IfExists {
    /// What the options of these names ask for.
    #[must_use]
    pub fn of(keep_newer: bool, only_missing: bool) -> Self {
        match (keep_newer, only_missing) {
            (_, true) => Self::Keep,
            (true, false) => Self::KeepNewer,
            (false, false) => Self::Replace,
        }
    }
}

/// What was asked for.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Rules {
    pub(crate) if_exists: IfExists,
    pub(crate) delete: bool,
    /// Paths were chosen by a pattern, which names nothing in particular.
    pub(crate) by_pattern: bool,
}

/// What has the name in the target.
#[derive(Debug, Clone, Copy)]
pub(crate) struct There {
    pub(crate) kind: ThereKind,
    pub(crate) mtime: Timestamp,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ThereKind {
    Dir,
    /// A directory with Holdfast's own state.
    OwnDir,
    LinkToDir,
    /// A link that leads nowhere, perhaps to a disk that is not mounted.
    DanglingLink,
    Other,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Step {
    Create,
    /// Both are directories.
    Merge,
    /// Unless its content turns out to be the same.
    Replace {
        is_newer: bool,
    },
    Keep,
    KeepOwn,
    Refuse(Conflict),
}

/// What is in the way.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Conflict {
    /// A link, where the snapshot has a directory.
    Link,
    /// A directory, where the snapshot has none.
    Dir,
    /// Something else than a directory on the way to a tree.
    NoDir,
    /// The target takes this other name of the snapshot for the same one.
    Twin(Vec<u8>),
    /// Immutable or append-only, which it was not in the snapshot.
    Protected,
    /// The target does not say what has the name.
    Unknown(rustix::io::Errno),
}

/// `is_named`: the path itself was asked for, or is a root; it does not merely lie below such a one.
pub(crate) fn decide(
    is_dir: bool,
    mtime: Timestamp,
    there: Option<There>,
    is_named: bool,
    rules: Rules,
) -> Step {
    use ThereKind::{DanglingLink, Dir, LinkToDir, OwnDir};
    let Some(there) = there else { return Step::Create };
    // Other content under the same time was written later: some programs put the time back.
    let is_newer = there.mtime >= mtime;
    let is_kept = match rules.if_exists {
        IfExists::Replace => false,
        IfExists::KeepNewer => is_newer,
        IfExists::Keep => true,
    };
    match (is_dir, there.kind) {
        (true, OwnDir) if !is_named || rules.by_pattern => Step::KeepOwn,
        (true, Dir | OwnDir) => Step::Merge,
        (true, LinkToDir) => Step::Refuse(Conflict::Link),
        (true, DanglingLink) if is_named || !rules.delete => Step::Refuse(Conflict::Link),
        _ if is_kept => Step::Keep,
        (false, OwnDir) => Step::Refuse(Conflict::Dir),
        (false, Dir) if !rules.delete => Step::Refuse(Conflict::Dir),
        _ => Step::Replace { is_newer },
    }
}

impl Conflict {
    /// In words. `place` is where the path lies on this host.
    pub(crate) fn problem(&self, path: Vec<u8>, place: &str) -> Problem {
        let (reason, hint) = match self {
            Self::Link => (
                format!("{place} is a symbolic link where the snapshot has a directory, and restores do not follow links"),
                format!(
                    "to restore to the link's target, use --strip-prefix {} --to {} --in-place; or remove the link",
                    quoted(&shown(&path)),
                    quoted(place)
                ),
            ),
            Self::Dir => (
                format!("{place} is a directory, but is not one in the snapshot"),
                "move that directory away, or use --delete to remove it".into(),
            ),
            Self::NoDir => (
                format!("{place} is not a directory, but the snapshot has entries below it"),
                "move it away, and run the same command again".into(),
            ),
            Self::Twin(first) => (
                format!("the target file system treats this name as equal to {}, which is restored", shown(first)),
                "restore such names to another directory with --path, or to a file system that distinguishes them".into(),
            ),
            Self::Unknown(errno) => (format!("{place} cannot be looked up: {errno}"), "check that the target disk is healthy and supports such names".into()),
Self::Protected => (
                format!("{place} is immutable or append-only"),
                "`chattr -i -a FILE` allows it to be replaced".into(),
            ),
        };
        Problem {
            path,
            kind: ErrorKind::Conflict,
            reason,
            hint: Some(hint),
        }
    }
}

/// As one word of a shell.
fn quoted(path: &str) -> String {
    if path.chars().all(|c| c.is_alphanumeric() || "/._-".contains(c)) {
        path.to_owned()
    } else {
        format!("'{}'", path.replace('\'', r"'\''"))
    }
}

#[cfg(test)]
mod tests {
    use super::{IfExists::*, ThereKind::*, *};

    #[test]
    fn each_pair_of_kinds_has_its_step() {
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
            (file, OwnDir, 11, Replace, true, Step::Refuse(Conflict::Dir)),
            (dir, Dir, 11, Keep, false, Step::Merge),
            (dir, OwnDir, 11, Replace, true, Step::KeepOwn),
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
            let (there, rules) = (
                There {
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
                decide(is_dir, at(10), Some(there), false, rules),
                step,
                "{is_dir} {there:?} {rules:?}"
            );
            assert_eq!(decide(is_dir, at(10), None, false, rules), Step::Create);
        }
        let named = |kind, by_pattern| {
            let rules = Rules {
                if_exists: Replace,
                delete: true,
                by_pattern,
            };
            decide(dir, at(10), Some(There { kind, mtime: at(11) }), true, rules)
        };
        assert_eq!(named(OwnDir, false), Step::Merge);
        assert_eq!(named(OwnDir, true), Step::KeepOwn);
        assert_eq!(named(DanglingLink, false), Step::Refuse(Conflict::Link));
    }
}
