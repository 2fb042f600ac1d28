//! The owner names and the source kind that a root records in the attributes of its trees.

use crate::{
    entry::tree_attributes::{OWNERS_MAX, Owners, TreeAttributes},
    root::RootSealed,
};
use holdfast_core::{Name, limits::ROOT_OWNERS_LEN_MAX};
use std::collections::BTreeMap;

impl RootSealed {
    /// The recorded source kind; `None` for snapshots of files and PostgreSQL.
    #[must_use]
    pub fn source_kind(&self) -> Option<&Name> {
        let attributes = self.trees.first()?.entry.attributes.as_ref()?;
        attributes.of_tree.as_ref()?.source_kind.as_ref()
    }

    /// Takes the names of owners that occur, as many as there is room for; says how many there is none for.
    pub fn set_owners(
        &mut self,
        mut users: BTreeMap<u32, Vec<u8>>,
        mut groups: BTreeMap<u32, Vec<u8>>,
    ) -> usize {
        let mut room = ROOT_OWNERS_LEN_MAX;
        let mut left_out = 0;
        let mut beyond = |owners: &mut Owners| {
            let Some(first) = owners.keys().nth(OWNERS_MAX).copied() else {
                return Owners::new();
            };
            let mut more = owners.split_off(&first);
            more.retain(|_, name| {
                // At most five bytes for its number, and two for its length.
                let len = name.len() + 7;
                let fits = len <= room;
                room -= if fits { len } else { 0 };
                left_out += usize::from(!fits);
                fits
            });
            more
        };
        let (more_users, more_groups) = (beyond(&mut users), beyond(&mut groups));
        (self.users, self.groups) = (users, groups);
        if more_users.is_empty() && more_groups.is_empty() {
            return left_out;
        }
        match self.trees.first_mut() {
            Some(tree) => {
                let tree = tree.entry.tree_attributes();
                (tree.users, tree.groups) = (more_users, more_groups);
                left_out
            }
            None => left_out + more_users.len() + more_groups.len(),
        }
    }

    /// All users of whom the name is known.
    pub fn all_users(&self) -> impl Iterator<Item = (u32, &[u8])> {
        self.all(&self.users, |tree| &tree.users)
    }

    /// All groups of which the name is known.
    pub fn all_groups(&self) -> impl Iterator<Item = (u32, &[u8])> {
        self.all(&self.groups, |tree| &tree.groups)
    }

    fn all<'s>(
        &'s self,
        own: &'s Owners,
        of_tree: impl Fn(&'s TreeAttributes) -> &'s Owners,
    ) -> impl Iterator<Item = (u32, &'s [u8])> {
        let trees = self
            .trees
            .iter()
            .filter_map(|tree| tree.entry.attributes.as_ref());
        let further = trees.filter_map(|more| more.of_tree.as_deref()).flat_map(of_tree);
        own.iter().chain(further).map(|(id, name)| (*id, name.as_slice()))
    }

    /// Lets go of what restores can do without, for a root that would be too large otherwise.
    pub fn shorten(&mut self) {
        for tree in &mut self.trees {
            if let Some(mut more) = tree.entry.attributes.take() {
                more.of_tree = None;
                tree.entry.attributes = more.boxed();
            }
        }
    }
}
