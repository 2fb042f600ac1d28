//! Directories that only lead to a tree. One that a restore has to make gets what it had where the snapshot was made; one that is
//! there is the operator's, and stays as it is.

use super::attributes::Attributes;
use crate::{
    Result,
    files::{
        Layout,
        dir::{Dir, open_dir},
        lookup,
        target::Target,
    },
    path::{join_path, names},
};
use holdfast_core::ErrorKind;
use holdfast_repo::{DirAbove, RootTree};
use std::{os::fd::AsFd as _, sync::Arc};

/// What the snapshot knows of them, and those that were made.
pub(crate) struct Above<'s> {
    /// Names of each tree's path, and the last directories above it.
    trees: Vec<(Vec<Vec<u8>>, &'s [DirAbove])>,
    made: Vec<(Vec<Vec<u8>>, Attributes)>,
}

impl<'s> Above<'s> {
    pub(crate) fn new(trees: &'s [RootTree], layout: &Layout) -> Self {
        let known = trees.iter().filter_map(|tree| {
            let more = tree.entry.attributes.as_ref()?.of_tree.as_ref()?;
            (!more.above.is_empty()).then(|| (names(&tree.path), &more.above[..]))
        });
        Self {
            // Elsewhere the way to a tree is not the one that it had.
            trees: known.filter(|_| *layout == Layout::Paths).collect(),
            made: Vec::new(),
        }
    }

    /// What the directory had to which these names lead.
    fn find(&self, way: &[Vec<u8>]) -> Option<&'s DirAbove> {
        self.trees.iter().find_map(|(path, above)| {
            let is_above = path.len() > way.len() && path.starts_with(way);
            // As many directories lead to a tree as its path has names, the first of them being `/`.
            let from_last = path.len() - way.len().min(path.len());
            above
                .len()
                .checked_sub(from_last)
                .filter(|_| is_above)
                .map(|at| &above[at])
        })
    }

    /// Goes the way from `dir` to a tree, and makes what is missing of it; none where something is in the way.
    pub(crate) fn go(&mut self, mut dir: Arc<Dir>, way: &[Vec<u8>]) -> Result<Option<Arc<Dir>>> {
        for (at, name) in way.iter().enumerate() {
            if let Some(conflict) = lookup::in_the_way(dir.fd(), name) {
                dir.refuse(name, &conflict);
                return Ok(None);
            }
            let (next, is_new) = dir.passage(name)?;
            let way = &way[..=at];
            if let Some(had) = self.find(way).filter(|_| is_new) {
                let attributes = Attributes::from(had);
                attributes.set_meanwhile(next.fd(), &next.target);
                self.made.push((way.to_vec(), attributes));
            }
            dir = next;
        }
        Ok(Some(dir))
    }

    /// Sets what was made as it was, when nothing is put into it any more: deepest first, since a mode may bar the way.
    pub(crate) fn finish(&mut self, target: &Target) {
        for (way, attributes) in self.made.drain(..).rev() {
            let open = || -> std::io::Result<_> {
                let mut dir = target.root().try_clone_to_owned()?;
                for name in &way {
                    dir = open_dir(dir.as_fd(), name)?;
                }
                Ok(dir)
            };
            let outcome: std::io::Result<Option<String>> =
                open().and_then(|dir| Ok(attributes.set(dir.as_fd(), target)?));
            let left = outcome
                .unwrap_or_else(|error| Some(format!("its owner, mode or times cannot be set: {error}")));
            if let Some(reason) = left {
                let path = way.iter().fold(Vec::new(), |path, name| join_path(&path, name));
                target.add_problem(path, ErrorKind::Io, reason);
            }
        }
    }
}
