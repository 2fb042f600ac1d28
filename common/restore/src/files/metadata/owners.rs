//! Maps the owners in a snapshot to the IDs of this host.
//!
//! Accounts are matched by name, as `tar` and `rsync` do, because hosts assign different IDs. An owner without a local
//! account keeps the numeric ID. That is reported, because the ID may belong to another account.

use crate::{
    BlobOpener, Snapshot,
    files::{
        options::{Layout, Owners, Renumbered, RestoreOptions},
        selection::SelectedTree,
    },
    path::names,
    report::OwnerInDoubt,
};
use holdfast_core::Accounts;
use holdfast_fs::{is_ours_alone, open_dir, open_file};
use holdfast_repo::acl::{self, AclPrincipal};
use std::{
    collections::{HashMap, HashSet},
    os::fd::{AsFd, BorrowedFd},
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

/// The owners in a snapshot that have a different ID on this host, or whose mapping is uncertain.
#[derive(Debug, Default)]
pub(crate) struct OwnerMap {
    users: IdMap,
    groups: IdMap,
}

/// Maps the user or group IDs of a snapshot. IDs without an entry are unchanged.
#[derive(Debug, Default)]
struct IdMap(HashMap<u32, LocalId>);

/// The local ID of an owner.
#[derive(Debug)]
struct LocalId {
    id: u32,
    mismatch: Option<NameMismatch>,
}

/// An ID whose name in the snapshot differs from its local name. A missing name is empty.
#[derive(Debug)]
struct NameMismatch {
    name: Vec<u8>,
    local_name: Vec<u8>,
    /// The number of restored entries with this owner.
    entries: AtomicU64,
}

impl IdMap {
    /// A map that changes only the ID `old`.
    fn single((old, new): (u32, u32)) -> Self {
        let local = LocalId {
            id: new,
            mismatch: None,
        };
        Self((old != new).then_some((old, local)).into_iter().collect())
    }

    /// Maps IDs by account name. ID 0 is never remapped, and no other ID is mapped to it.
    fn by_name<'s>(recorded: impl Iterator<Item = (u32, &'s [u8])>, accounts: &Accounts) -> Self {
        let mut mapping = HashMap::new();
        let mut named_ids = HashSet::from([0]);
        let mismatch = |name: &[u8], local: Option<&[u8]>| {
            Some(NameMismatch {
                name: name.to_vec(),
                local_name: local.unwrap_or_default().to_vec(),
                entries: AtomicU64::new(0),
            })
        };
        for (id, name) in recorded.filter(|(id, _)| *id != 0) {
            named_ids.insert(id);
            let local = match accounts.number(name).filter(|local| *local != 0) {
                Some(local) if local == id => continue,
                Some(local) => LocalId {
                    id: local,
                    mismatch: None,
                },
                None => LocalId {
                    id,
                    mismatch: mismatch(name, accounts.name(id)),
                },
            };
            mapping.insert(id, local);
        }
        // An ID that had no name on the source host, but belongs to an account on this one.
        for (id, local) in accounts.iter().filter(|(id, _)| !named_ids.contains(id)) {
            let mismatch = mismatch(b"", Some(local));
            mapping.insert(id, LocalId { id, mismatch });
        }
        Self(mapping)
    }

    fn local_id(&self, id: u32) -> u32 {
        self.0.get(&id).map_or(id, |local| local.id)
    }

    /// Whether an ID with a name mismatch has a name in the snapshot.
    fn has_name(&self, id: u32) -> bool {
        let mismatch = self.0.get(&id).and_then(|local| local.mismatch.as_ref());
        mismatch.is_some_and(|mismatch| !mismatch.name.is_empty())
    }

    /// Counts a restored entry with this ID, if the ID has a name mismatch.
    fn count(&self, id: u32) {
        if let Some(NameMismatch { entries, .. }) = self.0.get(&id).and_then(|local| local.mismatch.as_ref())
        {
            entries.fetch_add(1, Relaxed);
        }
    }

    /// Returns the IDs with a name mismatch, for the report.
    fn mismatches(&self, is_group: bool) -> impl Iterator<Item = OwnerInDoubt> {
        let mismatches = self
            .0
            .iter()
            .filter_map(|(id, local)| Some((*id, local.mismatch.as_ref()?)));
        mismatches.map(move |(id, mismatch)| OwnerInDoubt {
            is_group,
            id,
            name: mismatch.name.clone(),
            here: mismatch.local_name.clone(),
            entries: mismatch.entries.load(Relaxed),
        })
    }
}

impl OwnerMap {
    /// Builds the map for a restore. `target` is the target directory, if it exists.
    pub fn find(
        opener: &mut BlobOpener,
        snapshot: &Snapshot,
        selected_trees: &[SelectedTree<'_>],
        target: Option<BorrowedFd<'_>>,
        options: &RestoreOptions,
    ) -> Self {
        match options.owners {
            Owners::ByNumber => Self::default(),
            Owners::Renumbered(Renumbered { uid, gid }) => Self {
                users: IdMap::single(uid),
                groups: IdMap::single(gid),
            },
            Owners::ByName if restores_account_files(opener, snapshot, selected_trees, options) => {
                Self::default()
            }
            Owners::ByName => {
                let sealed = &snapshot.root().sealed;
                // The target can be a system's root directory only if the original paths are restored.
                let system_root = target.filter(|_| options.layout == Layout::Paths);
                let (users, groups) = read_accounts(system_root);
                Self {
                    users: IdMap::by_name(sealed.all_users(), &users),
                    groups: IdMap::by_name(sealed.all_groups(), &groups),
                }
            }
        }
    }

    /// The local user and group IDs for an owner in the snapshot.
    pub(crate) fn local_ids(&self, uid: u32, gid: u32) -> (u32, u32) {
        (self.users.local_id(uid), self.groups.local_id(gid))
    }

    /// Counts an entry with this owner, for the report of uncertain mappings.
    pub fn count(&self, uid: u32, gid: u32) {
        self.users.count(uid);
        self.groups.count(gid);
    }

    /// Rewrites an ACL with the local IDs of its users and groups.
    pub(super) fn map_acl(&self, list: &[u8]) -> Vec<u8> {
        acl::renumbered(list, |named| {
            let (id_map, id) = match named {
                AclPrincipal::User(id) => (&self.users, id),
                AclPrincipal::Group(id) => (&self.groups, id),
            };
            // Holdfast's first release did not record names for IDs that occur only in ACLs, so a missing name is not
            // reported.
            if id_map.has_name(id) {
                id_map.count(id);
            }
            id_map.local_id(id)
        })
    }

    /// The restored owners whose names do not match this host's accounts, most frequent first.
    pub(crate) fn in_doubt(&self) -> Vec<OwnerInDoubt> {
        let all = self.users.mismatches(false).chain(self.groups.mismatches(true));
        let mut restored: Vec<OwnerInDoubt> = all.filter(|owner| owner.entries > 0).collect();
        restored.sort_by_key(|owner| (std::cmp::Reverse(owner.entries), owner.is_group, owner.id));
        restored
    }
}

/// Whether the restore includes the source host's account files, in which case the snapshot's IDs are correct.
fn restores_account_files(
    opener: &mut BlobOpener,
    snapshot: &Snapshot,
    selected_trees: &[SelectedTree<'_>],
    options: &RestoreOptions,
) -> bool {
    let passwd_path = Accounts::USERS.as_bytes();
    let components = names(passwd_path);
    let includes_passwd = |selected: &SelectedTree<'_>| {
        let tree = names(&selected.tree.path);
        components.strip_prefix(&tree[..]).is_some_and(|below| {
            let mut below = below.iter();
            below
                .try_fold(selected.wanted.clone(), |wanted, name| wanted.below(name))
                .is_some()
        })
    };
    options.layout == Layout::Paths
        && selected_trees.iter().any(includes_passwd)
        && snapshot.lookup_blocking(opener, passwd_path).is_ok()
}

/// Reads the users and groups of the system that is mounted as the target, if any, and otherwise those of this host.
/// The target's files count only if no other user can change them, because that user could otherwise choose to own any
/// file.
fn read_accounts(target: Option<BorrowedFd<'_>>) -> (Accounts, Accounts) {
    let etc = target
        .filter(is_trusted)
        .and_then(|target| open_dir(target, b"etc").ok())
        .filter(is_trusted);
    let read_from_target = |name: &[u8]| {
        let file = open_file(etc.as_ref()?, name).ok()?;
        Accounts::of(Some(file).filter(is_trusted)?).ok()
    };
    if let (Some(users), Some(groups)) = (read_from_target(b"passwd"), read_from_target(b"group")) {
        return (users, groups);
    }
    let read_from_host = |path| {
        Accounts::read(path).unwrap_or_else(|error| {
            tracing::warn!(path, %error, "cannot read this host's accounts; owners are not mapped by name");
            Accounts::default()
        })
    };
    (read_from_host(Accounts::USERS), read_from_host(Accounts::GROUPS))
}

fn is_trusted(file: &impl AsFd) -> bool {
    rustix::fs::fstat(file).is_ok_and(|stat| is_ours_alone(&stat))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owners_are_mapped_by_name_and_mismatches_are_reported() {
        let accounts = Accounts::parse(b"root:x:0:\nben:x:1:\nanna:x:2:\nsame:x:3:\nadmin:x:0:\nnew:x:9:\n");
        let recorded: [(u32, &[u8]); 7] = [
            (0, b"toor"),
            (1, b"anna"),
            (3, b"same"),
            (4, b"gone"),
            (2, b"carl"),
            (5, b"admin"),
            (6, b"ben"),
        ];
        let id_map = IdMap::by_name(recorded.into_iter(), &accounts);
        let local: Vec<u32> = (0..10).map(|id| id_map.local_id(id)).collect();
        assert_eq!(local, [0, 2, 2, 3, 4, 5, 1, 7, 8, 9]);
        (0..10).for_each(|id| id_map.count(id));
        id_map.count(9);
        let map = OwnerMap {
            users: id_map,
            groups: IdMap::single((7, 8)),
        };
        assert_eq!(map.local_ids(1, 7), (2, 8));
        let reported: Vec<_> = map
            .in_doubt()
            .into_iter()
            .map(|owner| (owner.id, owner.name, owner.here))
            .collect();
        let mismatch =
            |id, name: &str, local: &str| (id, name.as_bytes().to_vec(), local.as_bytes().to_vec());
        assert_eq!(
            reported,
            [
                mismatch(9, "", "new"),
                mismatch(2, "carl", "anna"),
                mismatch(4, "gone", ""),
                mismatch(5, "admin", "")
            ]
        );
    }

    #[test]
    fn no_id_is_remapped_on_the_source_host() {
        let accounts = Accounts::parse(b"root:x:0:\nben:x:1:\nanna:x:2:\n");
        let id_map = IdMap::by_name(accounts.iter(), &accounts);
        assert!(id_map.0.is_empty());
    }
}
