//! Whom restored things belong to. Accounts go by their names, as with `tar` and `rsync`: another host gives them other
//! numbers. Who has no name here keeps the number, which is told, since it may be somebody else's.

use crate::{
    BlobOpener, Snapshot,
    files::{Layout, RestoreOptions, dir::open_dir, selection::Part},
    path::names,
    report::OwnerInDoubt,
};
use holdfast_core::Accounts;
use holdfast_fs::{is_ours_alone, open_file};
use holdfast_repo::acl::{self, Named};
use std::{
    collections::{HashMap, HashSet},
    os::fd::{AsFd, BorrowedFd},
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

/// How the owners of a snapshot are found on this host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Owners {
    /// By their names. A restore that brings the accounts of its host along keeps their numbers.
    #[default]
    ByName,
    /// By their numbers.
    ByNumber,
    /// By their numbers, but for those whose new ones the caller knows.
    Renumbered(Renumbered),
}

/// A user and a group that have other numbers here than where a snapshot was made: each the old and the new one. By default
/// nobody has.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Renumbered {
    /// The user.
    pub uid: (u32, u32),
    /// The group.
    pub gid: (u32, u32),
}

/// Those owners of a snapshot who are not simply the same here.
#[derive(Debug, Default)]
pub(crate) struct OwnerMap {
    users: Known,
    groups: Known,
}

#[derive(Debug, Default)]
struct Known(HashMap<u32, Here>);

/// What an owner is here.
#[derive(Debug)]
struct Here {
    id: u32,
    doubt: Option<Doubt>,
}

/// Names that do not fit; empty where there is none.
#[derive(Debug)]
struct Doubt {
    name: Vec<u8>,
    here: Vec<u8>,
    entries: AtomicU64,
}

impl Known {
    fn one((old, new): (u32, u32)) -> Self {
        let here = Here { id: new, doubt: None };
        Self((old != new).then_some((old, here)).into_iter().collect())
    }

    /// Root is root everywhere, and nobody else becomes it.
    fn by_name<'s>(recorded: impl Iterator<Item = (u32, &'s [u8])>, accounts: &Accounts) -> Self {
        let mut known = HashMap::new();
        let mut named = HashSet::from([0]);
        let doubt = |name: &[u8], here: Option<&[u8]>| {
            Some(Doubt {
                name: name.to_vec(),
                here: here.unwrap_or_default().to_vec(),
                entries: AtomicU64::new(0),
            })
        };
        for (id, name) in recorded.filter(|(id, _)| *id != 0) {
            named.insert(id);
            let here = match accounts.number(name).filter(|here| *here != 0) {
                Some(here) if here == id => continue,
                Some(here) => Here {
                    id: here,
                    doubt: None,
                },
                None => Here {
                    id,
                    doubt: doubt(name, accounts.name(id)),
                },
            };
            known.insert(id, here);
        }
        // A number that was nobody's there, and is somebody's here.
        for (id, here) in accounts.iter().filter(|(id, _)| !named.contains(id)) {
            let doubt = doubt(b"", Some(here));
            known.insert(id, Here { id, doubt });
        }
        Self(known)
    }

    fn here(&self, id: u32) -> u32 {
        self.0.get(&id).map_or(id, |here| here.id)
    }

    /// Whether someone in doubt has a name in the snapshot.
    fn has_name(&self, id: u32) -> bool {
        let doubt = self.0.get(&id).and_then(|here| here.doubt.as_ref());
        doubt.is_some_and(|doubt| !doubt.name.is_empty())
    }

    fn count(&self, id: u32) {
        if let Some(Doubt { entries, .. }) = self.0.get(&id).and_then(|here| here.doubt.as_ref()) {
            entries.fetch_add(1, Relaxed);
        }
    }

    fn in_doubt(&self, is_group: bool) -> impl Iterator<Item = OwnerInDoubt> {
        let doubts = self
            .0
            .iter()
            .filter_map(|(id, here)| Some((*id, here.doubt.as_ref()?)));
        doubts.map(move |(id, doubt)| OwnerInDoubt {
            is_group,
            id,
            name: doubt.name.clone(),
            here: doubt.here.clone(),
            entries: doubt.entries.load(Relaxed),
        })
    }
}

impl OwnerMap {
    /// Finds out who the owners of a snapshot are where it is restored to: in `target`, if that is there.
    pub(crate) fn find(
        opener: &mut BlobOpener,
        snapshot: &Snapshot,
        parts: &[Part<'_>],
        target: Option<BorrowedFd<'_>>,
        options: &RestoreOptions,
    ) -> Self {
        match options.owners {
            Owners::ByNumber => Self::default(),
            Owners::Renumbered(Renumbered { uid, gid }) => Self {
                users: Known::one(uid),
                groups: Known::one(gid),
            },
            Owners::ByName if brings_accounts(opener, snapshot, parts, options) => Self::default(),
            Owners::ByName => {
                let sealed = &snapshot.root().sealed;
                let (users, groups) = accounts(target.filter(|_| options.layout == Layout::Paths));
                Self {
                    users: Known::by_name(sealed.all_users(), &users),
                    groups: Known::by_name(sealed.all_groups(), &groups),
                }
            }
        }
    }

    /// Whom something belongs to here.
    pub(crate) fn here(&self, uid: u32, gid: u32) -> (u32, u32) {
        (self.users.here(uid), self.groups.here(gid))
    }

    /// Counts something that belongs to them.
    pub(crate) fn count(&self, uid: u32, gid: u32) {
        self.users.count(uid);
        self.groups.count(gid);
    }

    /// An access control list with the numbers that its users and groups have here.
    pub(super) fn list(&self, list: &[u8]) -> Vec<u8> {
        acl::renumbered(list, |named| {
            let (known, id) = match named {
                Named::User(id) => (&self.users, id),
                Named::Group(id) => (&self.groups, id),
            };
            // The first release recorded no names of those who only stand in a list.
            if known.has_name(id) {
                known.count(id);
            }
            known.here(id)
        })
    }

    /// Owners that were met and are not known here as they were there, the most frequent first.
    pub(crate) fn in_doubt(&self) -> Vec<OwnerInDoubt> {
        let all = self.users.in_doubt(false).chain(self.groups.in_doubt(true));
        let mut met: Vec<OwnerInDoubt> = all.filter(|owner| owner.entries > 0).collect();
        met.sort_by_key(|owner| (std::cmp::Reverse(owner.entries), owner.is_group, owner.id));
        met
    }
}

/// Whether the accounts of the snapshot's host are restored too, so that its numbers are right.
fn brings_accounts(
    opener: &mut BlobOpener,
    snapshot: &Snapshot,
    parts: &[Part<'_>],
    options: &RestoreOptions,
) -> bool {
    let users = Accounts::USERS.as_bytes();
    let way = names(users);
    let holds_them = |part: &Part<'_>| {
        let tree = names(&part.tree.path);
        way.strip_prefix(&tree[..]).is_some_and(|below| {
            let mut below = below.iter();
            below
                .try_fold(part.wanted.clone(), |wanted, name| wanted.below(name))
                .is_some()
        })
    };
    options.layout == Layout::Paths
        && parts.iter().any(holds_them)
        && snapshot.lookup_blocking(opener, users).is_ok()
}

/// Users and groups: those of the system that is mounted as the target, if there is one, or else this host's. A system's accounts are
/// root's: in a directory of his own anybody could write whose files he would like to have.
fn accounts(target: Option<BorrowedFd<'_>>) -> (Accounts, Accounts) {
    let system = target
        .filter(is_of_system)
        .and_then(|target| open_dir(target, b"etc").ok())
        .filter(is_of_system);
    let of_system = |name: &[u8]| {
        let file = open_file(system.as_ref()?, name).ok()?;
        Accounts::of(Some(file).filter(is_of_system)?).ok()
    };
    if let (Some(users), Some(groups)) = (of_system(b"passwd"), of_system(b"group")) {
        return (users, groups);
    }
    let here = |path| {
        Accounts::read(path).unwrap_or_else(|error| {
            tracing::warn!(path, %error, "cannot read this host's accounts; owners are not mapped by name");
            Accounts::default()
        })
    };
    (here(Accounts::USERS), here(Accounts::GROUPS))
}

fn is_of_system(file: &impl AsFd) -> bool {
    rustix::fs::fstat(file).is_ok_and(|about| is_ours_alone(&about))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_count_and_what_does_not_fit_is_told() {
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
        let known = Known::by_name(recorded.into_iter(), &accounts);
        let here: Vec<u32> = (0..10).map(|id| known.here(id)).collect();
        assert_eq!(here, [0, 2, 2, 3, 4, 5, 1, 7, 8, 9]);
        (0..10).for_each(|id| known.count(id));
        known.count(9);
        let map = OwnerMap {
            users: known,
            groups: Known::one((7, 8)),
        };
        assert_eq!(map.here(1, 7), (2, 8));
        let told: Vec<_> = map
            .in_doubt()
            .into_iter()
            .map(|owner| (owner.id, owner.name, owner.here))
            .collect();
        let doubt = |id, name: &str, here: &str| (id, name.as_bytes().to_vec(), here.as_bytes().to_vec());
        assert_eq!(
            told,
            [
                doubt(9, "", "new"),
                doubt(2, "carl", "anna"),
                doubt(4, "gone", ""),
                doubt(5, "admin", "")
            ]
        );
    }

    #[test]
    fn on_the_same_host_nobody_has_another_number() {
        let accounts = Accounts::parse(b"root:x:0:\nben:x:1:\nanna:x:2:\n");
        let known = Known::by_name(accounts.iter(), &accounts);
        assert!(known.0.is_empty());
    }
}
