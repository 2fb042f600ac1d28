//! Creates the ancestor directories of a restored tree. A newly created ancestor gets the attributes that it had on the
//! source host. An existing one belongs to the operator and is not changed.

use super::attributes::Attributes;
use crate::{
    Result,
    files::{Layout, dir::Dir, lookup, target::Target},
    path::{join_path, names},
};
use holdfast_core::ErrorKind;
use holdfast_fs::open_dir;
use holdfast_repo::{DirAbove, RootTree};
use std::{os::fd::AsFd as _, sync::Arc};

/// The ancestors recorded in the snapshot, and those that this restore has created.
pub(crate) struct Ancestors<'s> {
    trees: Vec<TreeAncestors<'s>>,
    /// The path components of each created ancestor, and the attributes that it gets at the end.
    created: Vec<(Vec<Vec<u8>>, Attributes)>,
}

/// The ancestors that the snapshot records for one tree.
struct TreeAncestors<'s> {
    /// The components of the tree's path.
    path: Vec<Vec<u8>>,
    /// The nearest ancestors, ending with the tree's parent.
    ancestors: &'s [DirAbove],
}

impl<'s> Ancestors<'s> {
    pub(crate) fn new(trees: &'s [RootTree], layout: &Layout) -> Self {
        let recorded = trees.iter().filter_map(|tree| {
            let ancestors = &tree.entry.attributes.as_ref()?.of_tree.as_ref()?.above[..];
            (!ancestors.is_empty()).then(|| TreeAncestors {
                path: names(&tree.path),
                ancestors,
            })
        });
        Self {
            // In other layouts, a tree does not have its original ancestors.
            trees: if *layout == Layout::Paths {
                recorded.collect()
            } else {
                Vec::new()
            },
            created: Vec::new(),
        }
    }

    /// The recorded attributes of the ancestor with these path components.
    fn recorded(&self, components: &[Vec<u8>]) -> Option<&'s DirAbove> {
        self.trees.iter().find_map(|tree| {
            let is_ancestor = tree.path.len() > components.len() && tree.path.starts_with(components);
            if !is_ancestor {
                return None;
            }
            let levels_up = tree.path.len() - components.len();
            let index = tree.ancestors.len().checked_sub(levels_up)?;
            tree.ancestors.get(index)
        })
    }

    /// Descends from `dir` along `components`, creating missing directories. Returns `None` if another entry is in the
    /// way.
    pub(crate) fn descend(&mut self, mut dir: Arc<Dir>, components: &[Vec<u8>]) -> Result<Option<Arc<Dir>>> {
        for (at, name) in components.iter().enumerate() {
            if let Some(conflict) = lookup::ancestor_conflict(dir.fd(), name) {
                dir.report_conflict(name, &conflict);
                return Ok(None);
            }
            let (next, is_new) = dir.enter_ancestor(name)?;
            let components = &components[..=at];
            if is_new && let Some(original) = self.recorded(components) {
                let attributes = Attributes::from(original);
                attributes.set_provisional(next.fd(), &next.target);
                self.created.push((components.to_vec(), attributes));
            }
            dir = next;
        }
        Ok(Some(dir))
    }

    /// Applies the recorded attributes once nothing more is written to the directories. The deepest comes first,
    /// because a parent's mode may deny access.
    pub(crate) fn finish(&mut self, target: &Target) {
        for (components, attributes) in self.created.drain(..).rev() {
            let open = || -> std::io::Result<_> {
                let mut dir = target.root().try_clone_to_owned()?;
                for name in &components {
                    dir = open_dir(dir.as_fd(), name)?;
                }
                Ok(dir)
            };
            let outcome: std::io::Result<Option<String>> =
                open().and_then(|dir| Ok(attributes.set(dir.as_fd(), target)?));
            let problem = outcome
                .unwrap_or_else(|error| Some(format!("its owner, mode or times cannot be set: {error}")));
            if let Some(reason) = problem {
                let path = components
                    .iter()
                    .fold(Vec::new(), |path, name| join_path(&path, name));
                target.add_problem(path, ErrorKind::Io, reason);
            }
        }
    }
}
