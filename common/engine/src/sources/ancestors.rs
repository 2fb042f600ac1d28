//! Records the metadata that a restore onto another host needs: the ancestor directories of each tree, which may have
//! to be created there, and the names of owners, whose numeric IDs may differ.

use crate::engine::ancestor_xattrs;
use holdfast_core::{Accounts, limits::ROOT_ABOVE_LEN_MAX};
use holdfast_repo::{DirAbove, RootSealed, RootTree, Timestamp};
use rustix::fs::{Mode, OFlags};
use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    ffi::OsStr,
    os::{fd::AsFd as _, unix::ffi::OsStrExt as _},
    path::Path,
};

/// Maximum length of a user or group name. No system has longer ones.
const NAME_MAX: usize = 255;
/// Maximum encoded size of a directory's metadata, excluding its extended attributes.
const DIR_LEN_MAX: usize = 40;

/// Records the current metadata of each tree's ancestor directories. A shared ancestor is recorded once. Directories
/// that are unreadable or exceed the size budget are omitted, and a restore creates them with default attributes.
pub fn record_ancestors(trees: &mut [RootTree]) {
    let (mut recorded, mut budget) = (HashSet::new(), ROOT_ABOVE_LEN_MAX);
    for tree in trees {
        let path = Path::new(OsStr::from_bytes(&tree.path));
        let mut above = Vec::new();
        // Walk up from the parent. If an earlier tree has recorded a directory, it covers that directory's ancestors
        // too.
        for dir in path.ancestors().skip(1) {
            if recorded.contains(dir) {
                break;
            }
            let Some(metadata) = read_dir_metadata(dir, &mut budget) else {
                break;
            };
            recorded.insert(dir.to_owned());
            above.push(metadata);
        }
        if !above.is_empty() {
            above.reverse();
            tree.entry.tree_attributes().above = above;
        }
    }
}

/// Reads a directory's metadata and deducts its size from `budget`. Follows symlinks, as opening the root did.
fn read_dir_metadata(dir: &Path, budget: &mut usize) -> Option<DirAbove> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let dir = rustix::fs::open(dir, flags, Mode::empty()).ok()?;
    let stat = rustix::fs::fstat(&dir).ok()?;
    let mut remaining = budget.checked_sub(DIR_LEN_MAX)?;
    let xattrs = ancestor_xattrs(dir.as_fd(), &mut remaining)?;
    *budget = remaining;
    Some(DirAbove {
        mode: stat.st_mode & 0o7777,
        uid: stat.st_uid,
        gid: stat.st_gid,
        mtime: Timestamp {
            secs: stat.st_mtime,
            nanos: stat.st_mtime_nsec as u32,
        },
        xattrs,
    })
}

/// Records this host's names for the owners of the files in the trees, of the trees themselves, and of their ancestor
/// directories.
pub fn record_owner_names(sealed: &mut RootSealed, uids: &BTreeSet<u32>, gids: &BTreeSet<u32>) {
    let (mut uids, mut gids) = (uids.clone(), gids.clone());
    for tree in &sealed.trees {
        uids.insert(tree.entry.uid);
        gids.insert(tree.entry.gid);
        let attributes = tree
            .entry
            .attributes
            .as_ref()
            .and_then(|attributes| attributes.of_tree.as_ref());
        for dir in attributes.into_iter().flat_map(|attributes| &attributes.above) {
            uids.insert(dir.uid);
            gids.insert(dir.gid);
        }
    }
    let omitted = sealed.set_owners(
        account_names(Accounts::USERS, &uids),
        account_names(Accounts::GROUPS, &gids),
    );
    if omitted > 0 {
        tracing::warn!(
            count = omitted,
            "too many owners to record all names in the snapshot; the rest are recorded by numeric ID only"
        );
    }
}

/// Records `name` as the user and the group that own the first tree.
pub fn record_foreign_owner(sealed: &mut RootSealed, name: &str) {
    if let Some((uid, gid)) = sealed.trees.first().map(|tree| (tree.entry.uid, tree.entry.gid)) {
        sealed.set_owners([(uid, name.into())].into(), [(gid, name.into())].into());
    }
}

fn account_names(path: &str, ids: &BTreeSet<u32>) -> BTreeMap<u32, Vec<u8>> {
    let accounts = Accounts::read(path).unwrap_or_else(|error| {
        tracing::warn!(path, %error, "cannot read this host's accounts; owners are recorded by numeric ID only");
        Accounts::default()
    });
    let named = ids.iter().filter_map(|id| Some((*id, accounts.name(*id)?)));
    let named = named.filter(|(_, name)| name.len() <= NAME_MAX);
    named.map(|(id, name)| (id, name.to_vec())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_repo::{Entry, EntryKind};
    use std::{
        fs,
        os::unix::fs::{MetadataExt as _, PermissionsExt as _},
    };

    fn tree(path: &Path) -> RootTree {
        RootTree {
            path: path.as_os_str().as_bytes().to_vec(),
            entry: Entry {
                name: Vec::new(),
                mode: 0o644,
                uid: 0,
                gid: 0,
                mtime: Timestamp::default(),
                ctime: Timestamp::default(),
                inode: 1,
                changed_while_read: false,
                is_sparse: false,
                kind: EntryKind::Fifo,
                attributes: None,
            },
        }
    }

    fn ancestors_of(tree: &RootTree) -> &[DirAbove] {
        let attributes = tree.entry.attributes.as_ref();
        attributes
            .and_then(|attributes| attributes.of_tree.as_deref())
            .map_or(&[], |attributes| &attributes.above)
    }

    #[test]
    fn shared_ancestors_are_recorded_only_with_the_first_tree() {
        let dir = tempfile::tempdir().unwrap();
        let real = dir.path().canonicalize().unwrap();
        let home = real.join("home");
        fs::create_dir_all(home.join("anna")).unwrap();
        fs::set_permissions(home.join("anna"), fs::Permissions::from_mode(0o2710)).unwrap();
        let mut trees = [
            tree(&home.join("anna/docs")),
            tree(&home.join("./anna//mail")),
            tree(&home.join("ben")),
            tree(&real.join("gone/away/x")),
            tree(Path::new("/")),
        ];
        record_ancestors(&mut trees);
        let first = ancestors_of(&trees[0]);
        assert_eq!(first.len(), home.components().count() + 1);
        let (anna, stat) = (&first[first.len() - 1], fs::metadata(home.join("anna")).unwrap());
        assert_eq!((anna.mode, anna.uid), (0o2710, stat.uid()));
        assert_eq!(
            (anna.mtime.secs, i64::from(anna.mtime.nanos)),
            (stat.mtime(), stat.mtime_nsec())
        );
        assert_eq!(first[0].mode, fs::metadata("/").unwrap().mode() & 0o7777);
        assert!(trees[1..].iter().all(|tree| tree.entry.attributes.is_none()));
    }

    #[test]
    fn owner_names_cover_trees_and_their_ancestors() {
        let mut sealed = RootSealed {
            trees: vec![tree(Path::new("/etc/hosts"))],
            ..RootSealed::default()
        };
        record_owner_names(&mut sealed, &BTreeSet::new(), &[4_000_000_000].into());
        assert_eq!(sealed.users, [(0, b"root".to_vec())].into());
        assert_eq!(sealed.groups, [(0, b"root".to_vec())].into());
    }
}
