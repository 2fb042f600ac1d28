//! Resolves the object directories that a repository borrows from.

use crate::restore::manifest::ALTERNATES_DIR;
use holdfast_engine::selection::{git::read_small, open_allowed};
use std::{
    os::{fd::OwnedFd, unix::fs::MetadataExt as _},
    path::{Path, PathBuf},
};

/// Maximum number of alternates of one repository, including nested ones.
const ALTERNATES_MAX: usize = 16;

/// Returns the snapshot paths of the alternates of the repository `dir`, whose real path is `real_path`. `listed` is
/// the content of its alternates file.
pub(super) fn resolve(
    dir: &OwnedFd,
    real_path: &Path,
    listed: &[u8],
    allow: &[PathBuf],
) -> Result<Vec<String>, String> {
    let (mut trees, own_objects) = (Vec::new(), real_path.join("objects"));
    let mut pending = vec![(own_objects.clone(), listed.to_vec())];
    while let Some((objects, listed)) = pending.pop() {
        let listed = String::from_utf8(listed).map_err(|_| "the path of an alternate is not valid UTF-8")?;
        for line in listed
            .lines()
            .filter(|line| !line.is_empty() && !line.starts_with('#'))
        {
            let unusable = |why: String| format!("cannot back up the objects that it borrows: {why}");
            let (opened, real) =
                open_allowed(&objects.join(line), allow).map_err(|error| unusable(error.to_string()))?;
            let tree = format!("{ALTERNATES_DIR}{}", real.display());
            if real == own_objects || trees.contains(&tree) {
                continue;
            }
            if trees.len() == ALTERNATES_MAX {
                return Err(unusable(format!("it has more than {ALTERNATES_MAX} alternates")));
            }
            if !is_shared_with(dir, &real) {
                return Err(unusable(format!(
                    "{real:?} belongs to another user and is not world-readable"
                )));
            }
            let nested =
                read_small(&opened, "info/alternates").map_err(|error| unusable(error.to_string()))?;
            trees.push(tree);
            pending.push((real, nested));
        }
    }
    Ok(trees)
}

/// Returns the directory on this host that corresponds to an alternate's path in the snapshot.
pub(super) fn host_path_of(tree: &str) -> &Path {
    Path::new(tree.strip_prefix(ALTERNATES_DIR).unwrap_or(tree))
}

/// Whether the repository's owner may read the object directory.
///
/// A restore copies borrowed objects into the repository. Without this check, its owner could obtain another user's
/// private objects by listing their directory as an alternate.
fn is_shared_with(repository: &OwnedFd, objects: &Path) -> bool {
    let (Ok(repository), Ok(metadata)) = (rustix::fs::fstat(repository), objects.metadata()) else {
        return false;
    };
    let is_traversable = |dir: &Path| dir.metadata().is_ok_and(|metadata| metadata.mode() & 0o001 != 0);
    // The repository belongs to root or to the directory's owner, or every user can reach and read the directory.
    [0, metadata.uid()].contains(&repository.st_uid)
        || metadata.mode() & 0o004 != 0 && objects.ancestors().all(is_traversable)
}
