//! Compares two snapshots by walking their trees side by side.
//!
//! Nodes that both snapshots share are not read, so the cost depends on the size of the difference and not on the size
//! of the trees. A *node* is a blob that holds either some of a directory's entries or references to further nodes.

use super::{Snapshot, TreeEntry, node_of, ordered};
use crate::{
    BlobOpener, RestoreError, Result,
    bounds::SNAPSHOTS_AHEAD,
    path::join_path,
    read::ahead::{Child, NodesAhead, Subtree, differing},
};
use holdfast_core::{
    ChunkId,
    limits::{DIR_DEPTH_MAX, NODE_DEPTH_MAX},
};
use holdfast_repo::{DirNode, Entry, EntryKind, RootTree};
use std::{cmp::Ordering, collections::BTreeMap, ops::ControlFlow, vec};

/// Maximum number of differences buffered per directory before they are reported. A directory can be of any size.
const BUFFERED_DIFFERENCES_MAX: usize = 1024;

/// The attributes of an entry that changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Change {
    /// The file type changed.
    pub kind: bool,
    /// The content, link target or device number changed. A directory's children are reported separately.
    pub content: bool,
    /// Permission bits.
    pub mode: bool,
    /// Owner or group.
    pub owner: bool,
    /// Modification time.
    pub mtime: bool,
}

/// A path that differs between the two snapshots.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Difference {
    /// The path exists only in the second snapshot.
    Added(TreeEntry),
    /// The path exists only in the first snapshot.
    Removed(TreeEntry),
    /// The path exists in both snapshots.
    Changed {
        /// Absolute path; bytes, not UTF-8.
        path: Vec<u8>,
        /// The entry in the first snapshot.
        before: Entry,
        /// The entry in the second snapshot.
        after: Entry,
        /// The attributes that changed.
        change: Change,
    },
}

/// Calls `visit` for each difference between `before` and `after`, directory by directory in name order.
///
/// Content is compared by ID, so identical content that was stored in a different form counts as changed. `visit` runs
/// on a blocking thread.
///
/// # Errors
/// `Invalid` if the snapshots belong to different vaults, whose IDs are not comparable. Also fails if a node cannot be
/// read.
pub async fn compare(
    before: &Snapshot,
    after: &Snapshot,
    visit: impl FnMut(Difference) -> ControlFlow<()> + Send + 'static,
) -> Result<()> {
    let snapshots = [before.clone(), after.clone()];
    compare_last(&snapshots, &mut NodesAhead::default(), visit).await
}

/// Like [`compare`], for the last two of `snapshots`. It reads ahead into `nodes` for a caller that compares each earlier
/// pair of neighbours next, from last to first.
pub(crate) async fn compare_last(
    snapshots: &[Snapshot],
    nodes: &mut NodesAhead,
    mut visit: impl FnMut(Difference) -> ControlFlow<()> + Send + 'static,
) -> Result<()> {
    let [.., before, after] = snapshots else {
        return Ok(());
    };
    if !is_same_vault(before, after) {
        return Err(RestoreError::Invalid(
            "snapshots of different vaults cannot be compared: identical content has different IDs in each vault",
        ));
    }
    let found = compare_trees(before, after);
    let earlier = snapshots[snapshots.len().saturating_sub(SNAPSHOTS_AHEAD)..snapshots.len() - 1].to_vec();
    let mut ahead = std::mem::take(nodes);
    let report = move |opener: &mut BlobOpener| {
        let mut comparison = Comparison {
            opener,
            nodes: &mut ahead,
            earlier: &earlier,
            visit: &mut visit,
        };
        let outcome = comparison.report(found);
        Ok((ahead, outcome))
    };
    // Both snapshots are in the same vault, so the first one's reader can fetch all blobs.
    let (ahead, outcome) = before.reader.blocking(report).await?;
    *nodes = ahead;
    outcome
}

fn is_same_vault(a: &Snapshot, b: &Snapshot) -> bool {
    a.root.clear.vault == b.root.clear.vault
}

struct Comparison<'c> {
    opener: &'c mut BlobOpener,
    nodes: &'c mut NodesAhead,
    /// The snapshots whose neighbours are compared next, from last to first.
    earlier: &'c [Snapshot],
    visit: &'c mut dyn FnMut(Difference) -> ControlFlow<()>,
}

/// A directory that exists in both snapshots with different content.
struct ChangedDir {
    path: Vec<u8>,
    nodes: [ChunkId; 2],
    depth: usize,
}

/// A stack frame of the depth-first comparison: the remaining work for one directory.
struct Frame {
    /// Differences that were found but not yet reported.
    pending: vec::IntoIter<Pending>,
    /// The part of the directory that has not been compared yet.
    cursors: Option<DirCursors>,
}

/// The position in both versions of a directory that is being compared.
struct DirCursors {
    path: Vec<u8>,
    cursors: [Cursor; 2],
    depth: usize,
}

/// A result of comparing a directory, waiting to be reported or descended into.
enum Pending {
    Difference(Box<Difference>),
    /// A subtree that exists on one side only.
    Subtree(TreeEntry, Side),
    ChangedDir(ChangedDir),
}

/// A version, and its index in [`DirCursors::cursors`].
#[derive(Clone, Copy)]
enum Side {
    Before,
    After,
}

impl Comparison<'_> {
    /// Reports `found` to the visitor, descending into differing subdirectories depth first.
    fn report(&mut self, found: Vec<Pending>) -> Result<()> {
        let earlier = self.earlier;
        let mut stack = vec![Frame {
            pending: found.into_iter(),
            cursors: None,
        }];
        while let Some(frame) = stack.last_mut() {
            let Some(next) = frame.pending.next() else {
                // The batch is reported. Compare the next one, or leave the directory if it is finished.
                if let Some(mut dir) = stack.pop().and_then(|frame| frame.cursors) {
                    let found = self.compare_batch(&mut dir, upcoming(&stack, earlier));
                    let found = found.map_err(|error| error.at(&dir.path))?;
                    stack.push(Frame {
                        pending: found.into_iter(),
                        cursors: (!dir.is_exhausted()).then_some(dir),
                    });
                }
                continue;
            };
            let flow = match next {
                Pending::Difference(difference) => (self.visit)(*difference),
                Pending::Subtree(entry, side) => {
                    self.report_subtree(entry, side, upcoming(&stack, earlier))?
                }
                Pending::ChangedDir(pair) => {
                    if pair.depth > DIR_DEPTH_MAX {
                        return Err(RestoreError::BadTree("directories are nested too deeply").at(&pair.path));
                    }
                    let dir = DirCursors {
                        cursors: pair.nodes.map(Cursor::new),
                        path: pair.path,
                        depth: pair.depth,
                    };
                    stack.push(Frame {
                        pending: Vec::new().into_iter(),
                        cursors: Some(dir),
                    });
                    ControlFlow::Continue(())
                }
            };
            if flow.is_break() {
                break;
            }
        }
        Ok(())
    }

    /// Reports every entry of a subtree that exists on one side only.
    fn report_subtree(
        &mut self,
        entry: TreeEntry,
        side: Side,
        later: impl Iterator<Item = Subtree> + Clone,
    ) -> Result<ControlFlow<()>> {
        let visit = &mut self.visit;
        ordered::walk_ahead(self.opener, self.nodes, entry, later, &mut |entry| match side {
            Side::Before => visit(Difference::Removed(entry)),
            Side::After => visit(Difference::Added(entry)),
        })
    }

    /// Continues comparing one directory and returns the next batch of differences.
    fn compare_batch(
        &mut self,
        dir: &mut DirCursors,
        later: impl Iterator<Item = Subtree> + Clone,
    ) -> Result<Vec<Pending>> {
        let mut found: Vec<Pending> = Vec::new();
        while found.len() < BUFFERED_DIFFERENCES_MAX {
            let [before, after] = &mut dir.cursors;
            let order = match (before.head(), after.head()) {
                (None, None) => break,
                // Equal IDs mean equal content, so neither node is read.
                (Some(Item::Node(a)), Some(Item::Node(b))) if a.id == b.id => {
                    before.pop();
                    after.pop();
                    continue;
                }
                (None, Some(_)) => Ordering::Greater,
                (Some(_), None) => Ordering::Less,
                (Some(a), Some(b)) => a.first_name().cmp(b.first_name()),
            };
            // Open the node that may contain the next entry, which is the one that starts first. If both start at the
            // same name, open the larger one, because it may contain the other.
            let (open_before, open_after) = match (before.head(), after.head()) {
                (Some(Item::Node(a)), Some(Item::Node(b))) if order == Ordering::Equal => {
                    (a.entry_count >= b.entry_count, b.entry_count >= a.entry_count)
                }
                (a, b) => (
                    matches!(a, Some(Item::Node(_))) && order != Ordering::Greater,
                    matches!(b, Some(Item::Node(_))) && order != Ordering::Less,
                ),
            };
            if open_before || open_after {
                if open_before {
                    self.open_head(dir, Side::Before, subtrees_of(&found).chain(later.clone()))?;
                }
                if open_after {
                    self.open_head(dir, Side::After, subtrees_of(&found).chain(later.clone()))?;
                }
                continue;
            }
            // The next name belongs to an entry. Take it from each side that has it.
            let old = if order == Ordering::Greater {
                None
            } else {
                before.pop_entry()
            };
            let new = if order == Ordering::Less {
                None
            } else {
                after.pop_entry()
            };
            let name = old.as_ref().or(new.as_ref()).map(|entry| entry.name.clone());
            let path = join_path(&dir.path, &name.unwrap_or_default());
            compare_entries(path, old, new, dir.depth, &mut found);
        }
        Ok(found)
    }

    /// Replaces the next node of one version with its children.
    fn open_head(
        &mut self,
        dir: &mut DirCursors,
        side: Side,
        later: impl Iterator<Item = Subtree>,
    ) -> Result<()> {
        let Some(&Item::Node(UnopenedNode { id, level, .. })) = dir.cursors[side as usize].head() else {
            return Ok(());
        };
        if level > NODE_DEPTH_MAX {
            return Err(RestoreError::BadTree("a directory's nodes are nested too deeply"));
        }
        // The iterator is lazy, because most nodes were already fetched.
        let unopened = std::iter::once(&*dir).flat_map(DirCursors::upcoming);
        let opened = self.nodes.open(self.opener, id, unopened.chain(later))?;
        dir.cursors[side as usize].replace_head(opened, level);
        Ok(())
    }
}

/// What the remaining work in `stack`, and then the comparisons of the `earlier` snapshots, will open.
fn upcoming<'s>(stack: &'s [Frame], earlier: &'s [Snapshot]) -> impl Iterator<Item = Subtree> + Clone {
    let remaining = stack.iter().rev().flat_map(|frame| {
        let unopened = frame.cursors.iter().flat_map(DirCursors::upcoming);
        subtrees_of(frame.pending.as_slice()).chain(unopened)
    });
    let pairs = earlier.windows(2).rev();
    let pairs = pairs.take_while(|pair| is_same_vault(&pair[0], &pair[1]));
    remaining.chain(pairs.flat_map(|pair| {
        let found = compare_trees(&pair[0], &pair[1]);
        subtrees_of(&found).collect::<Vec<_>>()
    }))
}

fn subtrees_of(found: &[Pending]) -> impl Iterator<Item = Subtree> + Clone {
    found.iter().filter_map(|pending| match pending {
        Pending::Difference(_) => None,
        Pending::Subtree(top, _) => node_of(&top.entry).map(Subtree::Whole),
        Pending::ChangedDir(pair) => Some(Subtree::Changed(pair.nodes)),
    })
}

/// Compares the top entries of the snapshots' trees.
fn compare_trees(before: &Snapshot, after: &Snapshot) -> Vec<Pending> {
    let mut trees_by_path: BTreeMap<&[u8], [Option<&RootTree>; 2]> = BTreeMap::new();
    for (side, snapshot) in [before, after].into_iter().enumerate() {
        for tree in &snapshot.root.sealed.trees {
            trees_by_path.entry(&tree.path).or_default()[side] = Some(tree);
        }
    }
    let mut found = Vec::new();
    for (path, [before, after]) in trees_by_path {
        let entry = |tree: &RootTree| tree.entry.clone();
        compare_entries(path.to_vec(), before.map(entry), after.map(entry), 0, &mut found);
    }
    found
}

/// Compares the two entries at one path and appends the results to `found`.
fn compare_entries(
    path: Vec<u8>,
    before: Option<Entry>,
    after: Option<Entry>,
    depth: usize,
    found: &mut Vec<Pending>,
) {
    let (before, after) = match (before, after) {
        (None, None) => return,
        (Some(entry), None) => return found.push(Pending::Subtree(TreeEntry { path, entry }, Side::Before)),
        (None, Some(entry)) => return found.push(Pending::Subtree(TreeEntry { path, entry }, Side::After)),
        (Some(before), Some(after)) => (before, after),
    };
    let change = changed_attributes(&before, &after);
    let kinds = (before.kind.clone(), after.kind.clone());
    if change.kind && matches!(kinds, (EntryKind::Dir { .. }, _) | (_, EntryKind::Dir { .. })) {
        // The directory's children are added or removed with it.
        let entry = |entry| TreeEntry::new(path.clone(), entry);
        found.push(Pending::Subtree(entry(before), Side::Before));
        found.push(Pending::Subtree(entry(after), Side::After));
        return;
    }
    if change != Change::default() {
        found.push(Pending::Difference(Box::new(Difference::Changed {
            path: path.clone(),
            before,
            after,
            change,
        })));
    }
    if let (EntryKind::Dir { node: a, .. }, EntryKind::Dir { node: b, .. }) = kinds
        && a != b
    {
        found.push(Pending::ChangedDir(ChangedDir {
            path,
            nodes: [a, b],
            depth: depth + 1,
        }));
    }
}

fn changed_attributes(before: &Entry, after: &Entry) -> Change {
    let (kind_differs, content_differs) = match (&before.kind, &after.kind) {
        (EntryKind::Dir { .. }, EntryKind::Dir { .. }) => (false, false),
        (
            EntryKind::File { size, content, .. },
            EntryKind::File {
                size: new_size,
                content: new_content,
                ..
            },
        ) => (false, (size, content) != (new_size, new_content)),
        (a, b) => (std::mem::discriminant(a) != std::mem::discriminant(b), a != b),
    };
    Change {
        kind: kind_differs,
        content: content_differs && !kind_differs,
        mode: before.mode != after.mode,
        owner: (before.uid, before.gid) != (after.uid, after.gid),
        mtime: before.mtime != after.mtime,
    }
}

/// A position in one version of a directory: the remaining entries and unopened nodes.
struct Cursor {
    /// In reverse name order, so that the next item is last.
    stack: Vec<Item>,
}

enum Item {
    Node(UnopenedNode),
    Entry(Box<Entry>),
}

struct UnopenedNode {
    id: ChunkId,
    first_name: Vec<u8>,
    entry_count: u64,
    level: usize,
}

impl Item {
    /// A lower bound for the names in this item.
    fn first_name(&self) -> &[u8] {
        match self {
            Self::Node(node) => &node.first_name,
            Self::Entry(entry) => &entry.name,
        }
    }
}

impl DirCursors {
    fn is_exhausted(&self) -> bool {
        self.cursors.iter().all(|cursor| cursor.head().is_none())
    }

    /// The unopened nodes that the two versions do not share.
    fn upcoming(&self) -> Vec<Subtree> {
        let [before, after] = &self.cursors;
        differing(&before.unopened(), &after.unopened())
    }
}

impl Cursor {
    /// Starts at a directory's top node. Its first name and size are unknown, so it counts as the earliest and largest
    /// node.
    fn new(top: ChunkId) -> Self {
        Self {
            stack: vec![Item::Node(UnopenedNode {
                id: top,
                first_name: Vec::new(),
                entry_count: u64::MAX,
                level: 1,
            })],
        }
    }

    fn head(&self) -> Option<&Item> {
        self.stack.last()
    }

    fn pop(&mut self) -> Option<Item> {
        self.stack.pop()
    }

    fn pop_entry(&mut self) -> Option<Entry> {
        match self.pop() {
            Some(Item::Entry(entry)) => Some(*entry),
            _ => None,
        }
    }

    /// The unopened nodes in name order.
    fn unopened(&self) -> Vec<Child<'_>> {
        let nodes = self.stack.iter().rev().filter_map(|item| match item {
            Item::Node(node) => Some(Child {
                name: &node.first_name,
                node: node.id,
                is_part: true,
            }),
            Item::Entry(_) => None,
        });
        nodes.collect()
    }

    /// Replaces the next item, a node at `level`, with its content.
    fn replace_head(&mut self, opened: DirNode, level: usize) {
        self.pop();
        match opened {
            DirNode::Leaf(entries) => {
                let entries = entries.into_iter().rev();
                self.stack
                    .extend(entries.map(|entry| Item::Entry(Box::new(entry))));
            }
            DirNode::Index(children) => {
                let children = children.into_iter().rev().map(|child| {
                    Item::Node(UnopenedNode {
                        id: child.id,
                        first_name: child.first_name.to_vec(),
                        entry_count: child.entries,
                        level: level + 1,
                    })
                });
                self.stack.extend(children);
            }
        }
    }
}
