//! The owner names, source kind, inventory and summary that a root object records in the attributes of its trees.

use crate::{
    entry::tree_attributes::{OWNERS_MAX, Owners, TreeAttributes},
    root::RootSealed,
};
use holdfast_core::{Name, limits::ROOT_OWNERS_LEN_MAX};
use std::collections::BTreeMap;

impl RootSealed {
    /// The recorded source kind; `None` for snapshots of files and PostgreSQL.
    pub fn source_kind(&self) -> Option<&Name> {
        let attributes = self.trees.first()?.entry.attributes.as_ref()?;
        attributes.of_tree.as_ref()?.source_kind.as_ref()
    }

    /// The encoded inventory of the host, if the backup has recorded one.
    pub fn inventory(&self) -> Option<&[u8]> {
        let attributes = self.trees.first()?.entry.attributes.as_ref()?;
        attributes.of_tree.as_ref()?.inventory.as_deref()
    }

    /// The summary of the range entry at `path`, if it has one.
    pub fn summary(&self, path: &[u8]) -> Option<&[u8]> {
        let tree = self.trees.first().filter(|tree| tree.path == path)?;
        tree.entry
            .attributes
            .as_ref()?
            .of_tree
            .as_ref()?
            .summary
            .as_deref()
    }

    /// Stores as many owner names as fit, using the first tree for overflow. Returns the number of names left out.
    pub fn set_owners(
        &mut self,
        mut users: BTreeMap<u32, Vec<u8>>,
        mut groups: BTreeMap<u32, Vec<u8>>,
    ) -> usize {
        let mut remaining = ROOT_OWNERS_LEN_MAX;
        let mut omitted = 0;
        let mut split_overflow = |owners: &mut Owners| {
            let Some(first_overflow_id) = owners.keys().nth(OWNERS_MAX).copied() else {
                return Owners::new();
            };
            let mut overflow = owners.split_off(&first_overflow_id);
            overflow.retain(|_, name| {
                // At most five bytes for the ID and two for the name's length.
                let len = name.len() + 7;
                let fits = len <= remaining;
                remaining -= if fits { len } else { 0 };
                omitted += usize::from(!fits);
                fits
            });
            overflow
        };
        let (overflow_users, overflow_groups) = (split_overflow(&mut users), split_overflow(&mut groups));
        (self.users, self.groups) = (users, groups);
        if overflow_users.is_empty() && overflow_groups.is_empty() {
            return omitted;
        }
        match self.trees.first_mut() {
            Some(tree) => {
                let tree = tree.entry.tree_attributes();
                (tree.users, tree.groups) = (overflow_users, overflow_groups);
                omitted
            }
            None => omitted + overflow_users.len() + overflow_groups.len(),
        }
    }

    /// All users whose names were recorded.
    pub fn all_users(&self) -> impl Iterator<Item = (u32, &[u8])> {
        self.all_owners(&self.users, |tree| &tree.users)
    }

    /// All groups whose names were recorded.
    pub fn all_groups(&self) -> impl Iterator<Item = (u32, &[u8])> {
        self.all_owners(&self.groups, |tree| &tree.groups)
    }

    fn all_owners<'s>(
        &'s self,
        root_table: &'s Owners,
        of_tree: impl Fn(&'s TreeAttributes) -> &'s Owners,
    ) -> impl Iterator<Item = (u32, &'s [u8])> {
        let trees = self
            .trees
            .iter()
            .filter_map(|tree| tree.entry.attributes.as_ref());
        let overflow = trees
            .filter_map(|attrs| attrs.of_tree.as_deref())
            .flat_map(of_tree);
        root_table
            .iter()
            .chain(overflow)
            .map(|(id, name)| (*id, name.as_slice()))
    }

    /// Drops all tree attributes: ancestors, overflow owner names and the source kind. Used when the root would
    /// otherwise be too large; a restore of files works without them.
    pub fn shorten(&mut self) {
        for tree in &mut self.trees {
            if let Some(mut attrs) = tree.entry.attributes.take() {
                attrs.of_tree = None;
                tree.entry.attributes = attrs.boxed();
            }
        }
    }
}
