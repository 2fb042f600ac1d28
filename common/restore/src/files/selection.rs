//! Resolves the requested paths into the selected entries of each tree, and determines where each tree is restored.
//!
//! A *tree* is one of the paths that a snapshot backed up, with everything below it. The *target* is the directory that
//! is restored to.

use super::side_files;
use crate::{
    BlobOpener, RestoreError, Result, Snapshot,
    files::options::{Layout, RestoreOptions},
    path::{join_path, names},
    pattern,
    read::{
        tree::descend,
        wanted::{Wanted, totals},
    },
};
use holdfast_repo::{Entry, EntryKind, RootTree};
use std::collections::BTreeMap;

/// The number of selected regular files, and the sum of their sizes.
#[derive(Clone, Copy, Default)]
pub(crate) struct Totals {
    pub files: u64,
    pub bytes: u64,
}

/// The selected entries of one tree, and their location in the target.
pub(super) struct SelectedTree<'s> {
    pub(super) tree: &'s RootTree,
    /// The top entry, with the name that it gets in the target. It is the tree's own entry, or the entry at the
    /// stripped prefix.
    pub(super) entry: Entry,
    /// The top entry's path in the snapshot.
    pub(super) path: Vec<u8>,
    /// The snapshot path that corresponds to the target.
    pub(super) base: Vec<u8>,
    /// The selected entries below the top entry.
    pub(super) wanted: Wanted,
    /// The names of the directories between the target and the top entry.
    pub(super) ancestors: Vec<Vec<u8>>,
    pub(super) placement: Placement,
}

/// How a tree's top entry relates to the directory that its ancestors lead to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Placement {
    /// It becomes an entry of that directory.
    AsEntry,
    /// It becomes the target itself, which gets its attributes. There are no ancestors.
    AsTarget,
    /// Only its content goes into that directory, which keeps its own attributes.
    ContentOnly,
}

impl<'s> SelectedTree<'s> {
    /// Whether the target gets the top entry's attributes even if it already exists.
    pub(super) fn sets_target_attributes(&self, in_place: bool) -> bool {
        self.placement == Placement::AsTarget && (self.wanted.is_whole() || !in_place)
    }

    pub(super) fn new(
        opener: &mut BlobOpener,
        tree: &'s RootTree,
        mut wanted: Wanted,
        layout: &Layout,
    ) -> Result<Self> {
        let (mut path, mut entry) = (names(&tree.path), tree.entry.clone());
        // The number of leading path components that the layout removes.
        let stripped = match layout {
            Layout::Paths => 0,
            Layout::Content | Layout::Tree { .. } => path.len(),
            Layout::Below(prefix) => {
                let outside =
                    || RestoreError::Invalid("--path specifies a path that is not below --strip-prefix");
                let prefix = names(prefix);
                if let Some(below) = prefix.strip_prefix(&path[..]) {
                    for name in below {
                        wanted = wanted.only(name).ok_or_else(outside)?;
                    }
                    entry = descend(opener, entry, below)?.ok_or_else(outside)?;
                    path.clone_from(&prefix);
                } else if !path.starts_with(&prefix) {
                    return Err(outside());
                }
                prefix.len()
            }
        };
        let is_dir = matches!(entry.kind, EntryKind::Dir { .. });
        // An entry that is not a directory keeps its name.
        let base_len = if is_dir {
            stripped
        } else {
            stripped.min(path.len().saturating_sub(1))
        };
        let (mut base, path_in_target) = path.split_at(base_len);
        let (ancestors, placement) = match (layout, path_in_target.split_last()) {
            (Layout::Tree { .. }, _) if !is_dir => {
                return Err(RestoreError::BadTree("found a file instead of a directory tree"));
            }
            (Layout::Tree { below, .. }, _) if !below.is_empty() => {
                base = &[];
                (below.clone(), Placement::ContentOnly)
            }
            (_, Some((last, parents))) => {
                entry.name.clone_from(last);
                (parents.to_vec(), Placement::AsEntry)
            }
            (_, None) if !is_dir => (Vec::new(), Placement::AsEntry),
            (_, None) => (Vec::new(), Placement::AsTarget),
        };
        let absolute = |names: &[Vec<u8>]| join_path(b"/", &names.join(&b'/'));
        Ok(Self {
            tree,
            entry,
            path: absolute(&path),
            base: absolute(base),
            wanted,
            ancestors,
            placement,
        })
    }
}

/// Whether one tree of the snapshot is inside another. Such trees overlap in the target, where the later one replaces
/// the shared files with identical ones.
pub(super) fn has_nested_trees(snapshot: &Snapshot) -> bool {
    let trees = &snapshot.root().sealed.trees;
    trees.iter().enumerate().any(|(index, tree)| {
        let path = names(&tree.path);
        trees[index + 1..].iter().any(|other| {
            let other = names(&other.path);
            other.starts_with(&path) || path.starts_with(&other)
        })
    })
}

/// Resolves all requested paths before anything is written. Also returns the totals of the selection.
pub(super) fn select_trees<'s>(
    opener: &mut BlobOpener,
    snapshot: &'s Snapshot,
    options: &RestoreOptions,
) -> Result<(Vec<SelectedTree<'s>>, Totals)> {
    let trees = &snapshot.root().sealed.trees;
    if options.layout == Layout::Content && trees.len() != 1 {
        return Err(RestoreError::Invalid(
            "only a snapshot with a single root can be restored without its path",
        ));
    }
    if !options.paths.is_empty() && !options.except.is_empty() {
        return Err(RestoreError::Invalid("exceptions apply only to complete trees"));
    }
    let is_in_layout = |tree: &RootTree| match &options.layout {
        Layout::Tree { path, .. } => tree.path == *path,
        Layout::Paths | Layout::Content | Layout::Below(_) => true,
    };
    let paths = match &options.layout {
        Layout::Below(prefix) if options.paths.is_empty() => std::slice::from_ref(prefix),
        _ => &options.paths[..],
    };

    // Separate the literal paths from the patterns.
    let mut patterns = Vec::new();
    let mut literal = Vec::new();
    for path in paths {
        match snapshot.resolve_all(opener, path) {
            // A file name may contain `*`, so a path is treated as a pattern only if it does not exist literally.
            Err(RestoreError::NoSuchPath(_)) if pattern::is_pattern(path) => patterns.push(path),
            outcome => literal.extend(outcome?),
        }
    }
    // A stripped prefix that is a file admits no other entry.
    let is_prefix =
        |path: &Vec<u8>| matches!(&options.layout, Layout::Below(prefix) if names(prefix) == names(path));
    if !paths.iter().any(is_prefix) {
        for index in 0..literal.len() {
            let side_files = side_files::stored_with(opener, snapshot, &literal[index])?;
            literal.extend(side_files);
        }
    }
    literal.sort_by(|a, b| (a.tree, &a.below).cmp(&(b.tree, &b.below)));
    // A selected directory already includes the paths below it.
    literal.dedup_by(|next, first| next.tree == first.tree && next.below.starts_with(&first.below));

    // Merge all selections by the index of their tree, and add up their sizes.
    let mut wanted_by_tree: BTreeMap<usize, Wanted> = BTreeMap::new();
    let mut total = Totals::default();
    let mut add_to_totals = |files: u64, bytes: u64| {
        total.files = total.files.saturating_add(files);
        total.bytes = total.bytes.saturating_add(bytes);
    };
    let mut select = |tree_index: usize, below: &[Vec<u8>], entry: &Entry| {
        let (files, bytes) = totals(entry);
        let wanted = wanted_by_tree.entry(tree_index).or_insert_with(Wanted::nothing);
        wanted.add(below);
        add_to_totals(files, bytes);
    };
    for resolved in &literal {
        select(resolved.tree, &resolved.below, &resolved.entry);
    }
    if paths.is_empty() {
        for (tree_index, tree) in trees.iter().enumerate().filter(|(_, tree)| is_in_layout(tree)) {
            select(tree_index, &[], &tree.entry);
        }
    }
    for pattern in patterns {
        for (tree_index, (found, files, bytes)) in snapshot.matches(opener, pattern, &options.cancel)?.trees {
            add_to_totals(files, bytes);
            let wanted = wanted_by_tree.entry(tree_index).or_insert_with(Wanted::nothing);
            wanted.merge(found);
        }
    }

    // Determine where each selected tree is restored.
    let selected_trees: Vec<SelectedTree<'_>> = wanted_by_tree
        .into_iter()
        .map(|(tree_index, wanted)| (&trees[tree_index], wanted))
        .filter(|(tree, _)| is_in_layout(tree))
        .map(|(tree, wanted)| {
            SelectedTree::new(opener, tree, wanted.except(&options.except), &options.layout)
        })
        .collect::<Result<_>>()?;
    if selected_trees.is_empty()
        && let Layout::Tree { path, .. } = &options.layout
    {
        return Err(RestoreError::NoSuchPath(path.clone()));
    }
    options.progress.add_totals(total.files, total.bytes);
    Ok((selected_trees, total))
}
