//! Reports the size of each root, volume, claim, repository or database, so that controllers can track its loss.

use crate::selection::Selection;
use holdfast_core::limits::PROBLEM_TEXT_MAX;
use holdfast_policy::items::{ITEMS_MAX, Inventory, Item, Size};
use holdfast_proto::v1;
use holdfast_repo::{EntryKind, RootTree};
use std::{collections::HashMap, path::Path, sync::atomic::Ordering};

/// The unchanged data of each root, by the path of its tree.
pub type Kept = HashMap<Vec<u8>, Size>;

/// Discards what the engine has recorded in the roots during an earlier pass.
pub fn reset(selection: &Selection) {
    take_kept(selection);
    for root in &selection.roots {
        root.databases.take();
    }
}

/// Returns the unchanged data that the engine has found since the last call.
pub fn take_kept(selection: &Selection) -> Kept {
    let kept = selection.roots.iter().map(|root| {
        let size = Size {
            count: root.kept_files.swap(0, Ordering::Relaxed),
            bytes: root.kept_bytes.swap(0, Ordering::Relaxed),
        };
        (root.path.clone(), size)
    });
    kept.collect()
}

/// The files and bytes of a tree.
pub fn size_of(tree: &RootTree) -> Size {
    let (count, bytes) = match tree.entry.kind {
        EntryKind::Dir { files, bytes, .. } => (files, bytes),
        _ => (1, tree.entry.size()),
    };
    Size { count, bytes }
}

/// An inventory with one item for each tree, and for each database file that the last pass has found.
pub fn of_trees(selection: &Selection, trees: &[RootTree], kept: &Kept) -> Inventory {
    let (mut databases, mut deselected) = (Vec::new(), Vec::new());
    for root in &selection.roots {
        let root_path = String::from_utf8_lossy(&root.path).into_owned();
        // The root itself is still listed, so this only excuses the absence of the files in it.
        let Some(files) = root.databases.take() else {
            deselected.push(root_path);
            continue;
        };
        databases.extend(files.into_iter().map(|(path, bytes)| Item {
            path: Path::new(&root_path).join(path).to_string_lossy().into_owned(),
            size: Size { count: 0, bytes },
            kept: Size::default(),
        }));
    }
    let roots = trees.iter().map(|tree| Item {
        path: String::from_utf8_lossy(&tree.path).into_owned(),
        size: size_of(tree),
        kept: kept.get(&tree.path).copied().unwrap_or_default(),
    });
    Inventory {
        deselected,
        ..of_items(roots.chain(databases))
    }
}

/// An inventory of the first items in the order of their paths.
pub fn of_items(items: impl Iterator<Item = Item>) -> Inventory {
    let mut items: Vec<Item> = items.filter(|item| item.path.len() <= PROBLEM_TEXT_MAX).collect();
    items.sort_by(|a, b| a.path.cmp(&b.path));
    items.dedup_by(|a, b| a.path == b.path);
    let is_truncated = items.len() > ITEMS_MAX;
    items.truncate(ITEMS_MAX);
    Inventory {
        items,
        is_truncated,
        ..Inventory::default()
    }
}

/// `selection` is the hash of the source's settings.
pub fn to_wire(inventory: &Inventory, selection: u64) -> v1::Inventory {
    let items = inventory.items.iter().map(|item| v1::InventoryItem {
        path: item.path.clone(),
        count: item.size.count,
        bytes: item.size.bytes,
        kept_count: item.kept.count,
        kept_bytes: item.kept.bytes,
    });
    v1::Inventory {
        selection,
        items: items.collect(),
        is_truncated: inventory.is_truncated,
        deselected: inventory.deselected.iter().take(ITEMS_MAX).cloned().collect(),
    }
}
