//! Walks a tree in name order, with read-ahead.

use super::{TreeEntry, node_of};
use crate::{
    BlobOpener, RestoreError, Result,
    path::join_path,
    read::ahead::{NodesAhead, Subtree},
};
use holdfast_core::{
    ChunkId,
    limits::{DIR_DEPTH_MAX, NODE_DEPTH_MAX},
};
use holdfast_repo::{DirNode, Entry, EntryKind};
use std::{ops::ControlFlow, vec};

/// Calls `each` for the entries of one directory, in order. `level` is the depth of `node` within the directory's
/// nodes, where the top node is 1.
pub fn entries(
    opener: &mut BlobOpener,
    node: ChunkId,
    level: usize,
    each: &mut dyn FnMut(Entry),
) -> Result<()> {
    let mut nodes = NodesAhead::default();
    let mut stack = vec![(node, level)];
    while let Some((node, level)) = stack.pop() {
        if level > NODE_DEPTH_MAX {
            return Err(RestoreError::BadTree("a directory's nodes are nested too deeply"));
        }
        let later = stack.iter().rev().map(|(node, _)| Subtree::Top(*node));
        match nodes.open(opener, node, later)? {
            DirNode::Leaf(found) => found.into_iter().for_each(&mut *each),
            DirNode::Index(children) => {
                stack.extend(children.iter().rev().map(|child| (child.id, level + 1)))
            }
        }
    }
    Ok(())
}

/// The unvisited children of one node. `level` is the node's depth within its directory's nodes, and `depth` is the
/// directory's depth below the start of the walk.
struct Frame {
    path: Vec<u8>,
    rest: Remaining,
    level: usize,
    depth: usize,
}

enum Remaining {
    Entries(vec::IntoIter<Entry>),
    Nodes(vec::IntoIter<ChunkId>),
}

impl Frame {
    fn upcoming(&self) -> impl Iterator<Item = Subtree> {
        let (entries, nodes): (&[Entry], &[ChunkId]) = match &self.rest {
            Remaining::Entries(rest) => (rest.as_slice(), &[]),
            Remaining::Nodes(rest) => (&[], rest.as_slice()),
        };
        let subdirectories = entries.iter().filter_map(node_of);
        subdirectories.chain(nodes.iter().copied()).map(Subtree::Whole)
    }
}

/// Visits `start` and everything below it.
pub fn walk(
    opener: &mut BlobOpener,
    start: TreeEntry,
    visit: &mut dyn FnMut(TreeEntry) -> ControlFlow<()>,
) -> Result<ControlFlow<()>> {
    walk_ahead(
        opener,
        &mut NodesAhead::default(),
        start,
        std::iter::empty(),
        visit,
    )
}

/// Walks several trees, one after the other.
pub(super) fn walk_all(
    opener: &mut BlobOpener,
    starts: Vec<TreeEntry>,
    visit: &mut dyn FnMut(TreeEntry) -> ControlFlow<()>,
) -> Result<()> {
    let mut nodes = NodesAhead::default();
    let mut starts = starts.into_iter();
    while let Some(start) = starts.next() {
        let later = starts.as_slice().iter().filter_map(|tree| node_of(&tree.entry));
        if walk_ahead(opener, &mut nodes, start, later.map(Subtree::Whole), visit)?.is_break() {
            break;
        }
    }
    Ok(())
}

/// Like [`walk`], for a caller that will open the `later` subtrees afterwards.
pub(super) fn walk_ahead(
    opener: &mut BlobOpener,
    nodes: &mut NodesAhead,
    start: TreeEntry,
    later: impl Iterator<Item = Subtree> + Clone,
    visit: &mut dyn FnMut(TreeEntry) -> ControlFlow<()>,
) -> Result<ControlFlow<()>> {
    let (path, kind) = (start.path.clone(), start.entry.kind.clone());
    if visit(start).is_break() {
        return Ok(ControlFlow::Break(()));
    }
    let EntryKind::Dir { node, .. } = kind else {
        return Ok(ControlFlow::Continue(()));
    };
    let top_node = Remaining::Nodes(vec![node].into_iter());
    let mut stack = vec![Frame {
        path,
        rest: top_node,
        level: 0,
        depth: 0,
    }];
    while let Some(frame) = stack.last_mut() {
        let (path, node, level, depth) = match &mut frame.rest {
            Remaining::Entries(rest) => {
                let Some(entry) = rest.next() else {
                    stack.pop();
                    continue;
                };
                let path = join_path(&frame.path, &entry.name);
                let node = node_of(&entry);
                let depth = frame.depth + 1;
                if visit(TreeEntry::new(path.clone(), entry)).is_break() {
                    return Ok(ControlFlow::Break(()));
                }
                match node {
                    // Descend into the subdirectory, whose top node is at level 1.
                    Some(node) => (path, node, 1, depth),
                    None => continue,
                }
            }
            Remaining::Nodes(rest) => {
                let Some(node) = rest.next() else {
                    stack.pop();
                    continue;
                };
                (frame.path.clone(), node, frame.level + 1, frame.depth)
            }
        };
        if level > NODE_DEPTH_MAX || depth > DIR_DEPTH_MAX {
            return Err(RestoreError::BadTree("directories are nested too deeply").at(&path));
        }
        let upcoming = stack.iter().rev().flat_map(Frame::upcoming);
        let opened = nodes
            .open(opener, node, upcoming.chain(later.clone()))
            .map_err(|error| error.at(&path))?;
        let rest = match opened {
            DirNode::Leaf(entries) => Remaining::Entries(entries.into_iter()),
            DirNode::Index(children) => Remaining::Nodes(
                children
                    .into_iter()
                    .map(|child| child.id)
                    .collect::<Vec<_>>()
                    .into_iter(),
            ),
        };
        stack.push(Frame {
            path,
            rest,
            level,
            depth,
        });
    }
    Ok(ControlFlow::Continue(()))
}
