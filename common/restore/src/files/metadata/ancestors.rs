//! Creates the ancestor directories of a restored tree. A newly created ancestor gets the attributes that it had on the
//! source host. An existing one belongs to the operator and is not changed.

use super::attributes::Attributes;
use crate::{
    BlobOpener, RestoreError, Result, Snapshot,
    files::{
        dir::Dir,
        lookup,
        options::{Layout, RestoreOptions},
        selection::SelectedTree,
        target::Target,
    },
    path::{join_path, names},
    target_dir,
};
use holdfast_core::ErrorKind;
use holdfast_fs::open_dir;
use holdfast_repo::{DirAbove, EntryKind, RootTree};
use std::{
    io,
    os::{
        fd::{AsFd as _, OwnedFd},
        unix::ffi::OsStrExt as _,
    },
    path::Path,
    sync::Arc,
};

/// The ancestors recorded in the snapshot, and those that this restore has created.
pub(crate) struct Ancestors<'s> {
    trees: Vec<TreeAncestors<'s>>,
    /// The path components of each created ancestor, and the attributes that it gets at the end.
    created: Vec<(Vec<Vec<u8>>, Attributes)>,
    /// The components of the snapshot path that corresponds to the target.
    base: Vec<Vec<u8>>,
    /// The same as `created` for the target and its parents, with absolute paths and open handles.
    created_above: Vec<(Vec<u8>, OwnedFd, Attributes)>,
}

/// The ancestors that the snapshot records for one tree.
struct TreeAncestors<'s> {
    /// The components of the tree's path.
    path: Vec<Vec<u8>>,
    /// The nearest ancestors, ending with the tree's parent.
    ancestors: &'s [DirAbove],
}

impl<'s> Ancestors<'s> {
    /// `original_path` is the target's path, if the files return to their original paths below it.
    pub fn new(trees: &'s [RootTree], layout: &Layout, original_path: Option<&Path>) -> Self {
        let recorded = trees.iter().filter_map(|tree| {
            let ancestors = &tree.entry.attributes.as_ref()?.of_tree.as_ref()?.above[..];
            (!ancestors.is_empty()).then(|| TreeAncestors {
                path: names(&tree.path),
                ancestors,
            })
        });
        Self {
            // In other layouts, a tree does not have its original ancestors.
            trees: if *layout == Layout::Paths || original_path.is_some() {
                recorded.collect()
            } else {
                Vec::new()
            },
            created: Vec::new(),
            base: original_path.map_or_else(Vec::new, |path| names(path.as_os_str().as_bytes())),
            created_above: Vec::new(),
        }
    }

    /// Creates a missing target at its original `path`, and finds the recorded attributes of each new directory.
    pub(crate) fn create_target(
        &mut self,
        opener: &mut BlobOpener,
        snapshot: &Snapshot,
        selected_trees: &[SelectedTree<'_>],
        path: &Path,
        options: &RestoreOptions,
    ) -> Result<()> {
        let is_set_by_tree = selected_trees
            .iter()
            .any(|selected| selected.sets_target_attributes(options.in_place));
        for (created, dir) in target_dir::make_missing(path, options.allowed.as_ref())? {
            if created == path && is_set_by_tree {
                continue;
            }
            let created = created.as_os_str().as_bytes();
            let attributes = match snapshot.lookup_blocking(opener, created) {
                Ok(found) if matches!(found.entry.kind, EntryKind::Dir { .. }) => {
                    Some(Attributes::from(&found.entry))
                }
                Ok(_) | Err(RestoreError::NoSuchPath(_)) => {
                    self.recorded(&names(created)).map(Attributes::from)
                }
                Err(error) => return Err(error),
            };
            self.created_above
                .extend(attributes.map(|attributes| (created.to_vec(), dir, attributes)));
        }
        Ok(())
    }

    /// Gives a new target and its new parents their provisional attributes, because a resumed restore does not change
    /// them.
    pub fn start(&self, target: &Target) {
        for (_, dir, attributes) in &self.created_above {
            attributes.set_provisional(dir.as_fd(), target);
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
            if is_new && let Some(original) = self.recorded(&[&self.base[..], components].concat()) {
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
    pub fn finish(&mut self, target: &Target) {
        for (components, attributes) in self.created.drain(..).rev() {
            let open = || -> io::Result<_> {
                let mut dir = target.root().try_clone_to_owned()?;
                for name in &components {
                    dir = open_dir(dir.as_fd(), name)?;
                }
                Ok(dir)
            };
            let path = self
                .base
                .iter()
                .chain(&components)
                .fold(Vec::new(), |path, name| join_path(&path, name));
            apply(&attributes, open(), path, target);
        }
        for (path, dir, attributes) in self.created_above.drain(..).rev() {
            apply(&attributes, Ok(dir), path, target);
        }
    }
}

/// Sets a directory's attributes, and reports a failure as a problem with `path`.
fn apply(attributes: &Attributes, dir: io::Result<OwnedFd>, path: Vec<u8>, target: &Target) {
    let problem = dir
        .and_then(|dir| Ok(attributes.set(dir.as_fd(), target)?))
        .unwrap_or_else(|error| Some(format!("its owner, mode or times cannot be set: {error}")));
    if let Some(reason) = problem {
        target.add_problem(path, ErrorKind::Io, reason);
    }
}
