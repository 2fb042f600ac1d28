//! What a snapshot's root says for restores onto other hosts: the directories above its trees, which may have to be made
//! there, and the names of owners, who may have other numbers.

use crate::engine::xattrs_above;
use holdfast_core::{Accounts, limits::ROOT_ABOVE_LEN_MAX};
use holdfast_repo::{DirAbove, RootSealed, RootTree, Timestamp};
use rustix::fs::{Mode, OFlags};
use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    ffi::OsStr,
    os::{fd::AsFd as _, unix::ffi::OsStrExt as _},
    path::Path,
};

/// Longest name of an owner: no system has longer ones.
const NAME_MAX: usize = 255;
/// What a directory takes besides its extended attributes, at most.
const DIR_LEN: usize = 40;

/// Notes the directories above each tree as they are now, once where trees share them. What cannot be had, or has no room, is left
/// out: a restore makes such a directory as it makes any other.
pub(super) fn note(trees: &mut [RootTree]) {
    let (mut known, mut room) = (HashSet::new(), ROOT_ABOVE_LEN_MAX);
    for tree in trees {
        let path = Path::new(OsStr::from_bytes(&tree.path));
        let mut above = Vec::new();
        // Its parent first. Behind one that an earlier tree has, that one has all.
        for dir in path.ancestors().skip(1) {
            if known.contains(dir) {
                break;
            }
            let Some(found) = look(dir, &mut room) else { break };
            known.insert(dir.to_owned());
            above.push(found);
        }
        if !above.is_empty() {
            above.reverse();
            tree.entry.tree_attributes().above = above;
        }
    }
}

/// The way to a root may lead through links, as it did when the root was opened.
fn look(dir: &Path, room: &mut usize) -> Option<DirAbove> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let dir = rustix::fs::open(dir, flags, Mode::empty()).ok()?;
    let stat = rustix::fs::fstat(&dir).ok()?;
    let mut left = room.checked_sub(DIR_LEN)?;
    let xattrs = xattrs_above(dir.as_fd(), &mut left)?;
    *room = left;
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

/// Notes the names of all owners that this host's accounts name: of what is in the trees, of the trees themselves, and of the
/// directories above them.
pub(crate) fn name_owners(sealed: &mut RootSealed, uids: &BTreeSet<u32>, gids: &BTreeSet<u32>) {
    let (mut uids, mut gids) = (uids.clone(), gids.clone());
    for tree in &sealed.trees {
        uids.insert(tree.entry.uid);
        gids.insert(tree.entry.gid);
        let more = tree
            .entry
            .attributes
            .as_ref()
            .and_then(|more| more.of_tree.as_ref());
        for dir in more.into_iter().flat_map(|more| &more.above) {
            uids.insert(dir.uid);
            gids.insert(dir.gid);
        }
    }
    let left_out = sealed.set_owners(names(Accounts::USERS, &uids), names(Accounts::GROUPS, &gids));
    if left_out > 0 {
        tracing::warn!(
            count = left_out,
            "too many owners to record all names in the snapshot; the rest are recorded by numeric ID only"
        );
    }
}

fn names(path: &str, ids: &BTreeSet<u32>) -> BTreeMap<u32, Vec<u8>> {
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

    fn above(tree: &RootTree) -> &[DirAbove] {
        let more = tree.entry.attributes.as_ref();
        more.and_then(|more| more.of_tree.as_deref())
            .map_or(&[], |more| &more.above)
    }

    #[test]
    fn each_directory_above_stands_with_the_first_tree_below_it() {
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
        note(&mut trees);
        let first = above(&trees[0]);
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
    fn owners_of_trees_and_above_them_are_named_too() {
        let mut sealed = RootSealed {
            trees: vec![tree(Path::new("/etc/hosts"))],
            ..RootSealed::default()
        };
        name_owners(&mut sealed, &BTreeSet::new(), &[4_000_000_000].into());
        assert_eq!(sealed.users, [(0, b"root".to_vec())].into());
        assert_eq!(sealed.groups, [(0, b"root".to_vec())].into());
    }
}
