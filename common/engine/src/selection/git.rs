//! The rules that select which files of Git repositories are backed up, while the repositories may be in use.
//!
//! Reading runs no Git process, so the agent needs no privilege to change users, and nothing in a repository's
//! configuration or hooks is executed.

mod stages;

pub use stages::{ALTERNATES_FILE, read_small};
pub(crate) use stages::{StagedRead, Step};

use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// The directories in which Git creates `*.lock` files, besides the Git directory itself.
const LOCKED_DIRS: [&[u8]; 6] = [b"info", b"logs", b"objects", b"refs", b"reftable", b"worktrees"];

/// The rules for reading the Git repositories below one root. Paths are relative to the root.
#[derive(Debug, Default)]
pub struct GitRules {
    /// The Git directories, each with the content of its alternates file.
    pub repositories: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The paths outside Git directories that are backed up.
    pub outside: BTreeSet<Vec<u8>>,
    /// Whether the root is an *alternate*: an object directory that repositories borrow objects from.
    pub is_alternate: bool,
    /// The result for each repository or alternate that has been read, by its path.
    pub results: Mutex<BTreeMap<Vec<u8>, ReadResult>>,
}

/// The result of reading one repository or alternate to its end.
#[derive(Debug, Default)]
pub struct ReadResult {
    pub problem: Option<String>,
    pub is_unchanged: bool,
    /// The number of its loose and packed objects. Repacking does not change it.
    pub objects: u64,
}

impl GitRules {
    /// Whether a path is backed up.
    pub fn includes(&self, path: &[u8]) -> bool {
        if self.is_alternate {
            return match split_first_component(path) {
                (dir, None) => is_object_dir(dir),
                (dir, Some(name)) => is_object_file(dir, name) && has_object_name(dir, name),
            };
        }
        // Repositories can be nested, and the innermost one applies.
        let slashes = (0..path.len()).rev().filter(|at| path[*at] == b'/');
        let mut splits = slashes
            .map(|at| (&path[..at], &path[at + 1..]))
            .chain([(&b""[..], path)]);
        match splits.find(|(dir, _)| self.repositories.contains_key(*dir)) {
            Some((_, inner)) => !is_disposable(inner),
            None => self.outside.contains(path),
        }
    }

    /// Returns the read order for a directory whose entries must be read in stages.
    pub(crate) fn staged_read(self: &Arc<Self>, path: &[u8]) -> Option<StagedRead> {
        let is_staged = self.repositories.contains_key(path) || self.is_alternate && path.is_empty();
        is_staged.then(|| StagedRead::new(Arc::clone(self), path))
    }
}

/// Whether a path in a Git directory is omitted from the backup. Locks and temporary files would block or clutter a
/// restored repository. Commit graphs and multi-pack indexes are caches that may describe objects newer than the
/// backup.
fn is_disposable(path: &[u8]) -> bool {
    let name = path.rsplit(|byte| *byte == b'/').next().unwrap_or(path);
    let begins = |prefixes: &[&[u8]]| prefixes.iter().any(|prefix| name.starts_with(prefix));
    match split_first_component(path) {
        (_, None) => name.ends_with(b".lock") || begins(&[b"tmp_", b"gc.pid", b"packed-refs.new"]),
        (dir, _) if name.ends_with(b".lock") => LOCKED_DIRS.contains(&dir),
        (b"objects", _) => begins(&[
            b"tmp_",
            b".tmp-",
            b"incoming-",
            b"commit-graph",
            b"multi-pack-index",
        ]),
        (b"lfs", Some(rest)) => matches!(rest, b"tmp" | b"incomplete"),
        _ => false,
    }
}

/// Splits a path into its first component and the rest.
fn split_first_component(path: &[u8]) -> (&[u8], Option<&[u8]>) {
    match path.iter().position(|byte| *byte == b'/') {
        Some(at) => (&path[..at], Some(&path[at + 1..])),
        None => (path, None),
    }
}

fn is_object_dir(name: &[u8]) -> bool {
    name == b"pack" || name.len() == 2 && name.iter().all(u8::is_ascii_hexdigit)
}

/// Whether a file in a subdirectory of `objects` is a loose object, a pack or its index.
fn is_object_file(dir: &[u8], name: &[u8]) -> bool {
    let is_temporary = name.starts_with(b".") || name.starts_with(b"tmp_");
    let is_pack = || name.ends_with(b".pack") || name.ends_with(b".idx") || name.ends_with(b".promisor");
    !is_temporary && (dir != b"pack" || is_pack())
}

/// Whether a file in an alternate is named like an object. A repository's owner chooses its alternates and receives
/// their files in a restore, so only objects may be read there.
fn has_object_name(dir: &[u8], name: &[u8]) -> bool {
    /// The length of a SHA-1 or SHA-256 ID, less the two digits in the directory's name.
    const LOOSE_NAME_LENS: [usize; 2] = [38, 62];
    if dir == b"pack" {
        return !name.contains(&b'/');
    }
    LOOSE_NAME_LENS.contains(&name.len()) && name.iter().all(u8::is_ascii_hexdigit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_objects_are_read_from_an_alternate() {
        let rules = GitRules {
            is_alternate: true,
            ..GitRules::default()
        };
        for path in [format!("db/{}", "a".repeat(38)), "pack/pack-1.pack".into()] {
            assert!(rules.includes(path.as_bytes()), "{path}");
        }
        for path in ["db/passwords", "db/inner/file", "pack/inner/a.pack", "config"] {
            assert!(!rules.includes(path.as_bytes()), "{path}");
        }
    }

    #[test]
    fn only_durable_parts_of_repositories_are_included() {
        let rules = GitRules {
            repositories: [&b"a/.git"[..], b"a/.git/modules/m"]
                .map(|path| (path.to_vec(), Vec::new()))
                .into(),
            outside: [b"a".to_vec(), b"a/.git".to_vec()].into(),
            ..GitRules::default()
        };
        for path in [
            "",
            "/HEAD",
            "/refs/heads/tmp_x",
            "/hooks/Gemfile.lock",
            "/lfs/objects",
            "/modules/m",
        ] {
            assert!(rules.includes(format!("a/.git{path}").as_bytes()), "{path}");
        }
        for path in [
            "ignore",
            "/index.lock",
            "/refs/heads/main.lock",
            "/objects/tmp_objdir-incoming-x",
            "/objects/info/commit-graphs",
            "/objects/pack/.tmp-1-pack-x.pack",
            "/lfs/tmp",
            "/modules/m/gc.pid",
        ] {
            assert!(!rules.includes(format!("a/.git{path}").as_bytes()), "{path}");
        }
    }
}
