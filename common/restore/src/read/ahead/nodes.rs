//! Fetches directory nodes ahead of a reader that opens them one at a time, in tree order.
//!
//! When the reader needs a node that is absent, the nodes that were already fetched show which ones follow it, on all
//! levels and in all branches. One request fetches those together, so a tree takes about one request for each level.

use super::heap_len;
use crate::{
    BlobOpener, Fetched, Result,
    bounds::{NODE_BYTES_AHEAD, NODES_AHEAD, NODES_PER_FETCH, OPENED_BYTES_AHEAD, SMALL_NODES_PER_FETCH},
};
use bytes::Bytes;
use holdfast_core::ChunkId;
use holdfast_repo::{BlobHeader, DirNode, Entry, EntryKind, IndexChild};
use std::collections::{HashMap, HashSet};

/// Nodes are small up to this mean size. A fetch of them takes a quarter of `NODE_BYTES_AHEAD`.
const SMALL_NODE_LEN: usize = NODE_BYTES_AHEAD / 4 / SMALL_NODES_PER_FETCH;

/// Nodes that a reader expects to open.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Subtree {
    /// One node, without those below it.
    Top(ChunkId),
    /// A node and all nodes below it.
    Whole(ChunkId),
    /// Two versions of a node, and the nodes below them that they do not share.
    Changed([ChunkId; 2]),
}

/// A link from one directory node to another.
#[derive(Clone, Copy)]
pub(crate) struct Child<'n> {
    /// The name of the subdirectory, or the first name in the part.
    pub name: &'n [u8],
    pub node: ChunkId,
    /// Whether the node holds a part of the same directory, rather than a subdirectory.
    pub is_part: bool,
}

/// The nodes that were fetched for the next steps of a reader.
#[derive(Default)]
pub(crate) struct NodesAhead {
    nodes: HashMap<ChunkId, NodeAhead>,
    /// Whether the last fetch returned many nodes, and these were small.
    has_small_nodes: bool,
}

struct NodeAhead {
    /// `None` if the source did not return the blob.
    blob: Option<Fetched>,
    /// Whether the blob's cleartext header lists other nodes. Only such a node is opened ahead of the reader.
    has_children: bool,
    /// The verified content, and the memory that it takes.
    opened: Option<(DirNode, usize)>,
}

/// The nodes that the reader needs next.
#[derive(Default)]
struct Plan {
    needed: HashSet<ChunkId>,
    /// Those that are not fetched yet, in tree order.
    absent: Vec<ChunkId>,
    stored_bytes: usize,
    opened_bytes: usize,
}

impl NodesAhead {
    /// Opens `node`. `later` yields, in order, what the reader will open after the nodes below `node`.
    pub(crate) fn open(
        &mut self,
        opener: &mut BlobOpener,
        node: ChunkId,
        later: impl Iterator<Item = Subtree>,
    ) -> Result<DirNode> {
        self.open_where(opener, node, later, |_| true)
    }

    /// Like [`Self::open`], for a reader that skips some children within a [`Subtree::Whole`].
    pub(crate) fn open_where(
        &mut self,
        opener: &mut BlobOpener,
        node: ChunkId,
        later: impl Iterator<Item = Subtree>,
        is_wanted: impl Fn(&Child<'_>) -> bool,
    ) -> Result<DirNode> {
        if !self.nodes.contains_key(&node) {
            let subtrees = std::iter::once(Subtree::Top(node)).chain(later);
            let plan = self.plan(opener, subtrees, is_wanted);
            self.nodes.retain(|id, _| plan.needed.contains(id));
            self.fetch(opener, plan.absent)?;
        }
        // The blob is retained, because identical directories share a node.
        let Some(ahead) = self.nodes.get_mut(&node) else {
            return opener.open_dir_node(node, None);
        };
        match ahead.opened.take() {
            Some((opened, _)) => Ok(opened),
            None => opener.open_dir_node(node, ahead.blob.as_ref()),
        }
    }

    /// Follows the known links in tree order.
    fn plan(
        &mut self,
        opener: &mut BlobOpener,
        mut subtrees: impl Iterator<Item = Subtree>,
        is_wanted: impl Fn(&Child<'_>) -> bool,
    ) -> Plan {
        let mut plan = Plan::default();
        let mut seen = HashSet::new();
        let mut stack: Vec<Subtree> = Vec::new();
        for _ in 0..NODES_AHEAD {
            let next = stack.pop().or_else(|| subtrees.next());
            let Some(subtree) = next.filter(|_| plan.stored_bytes < NODE_BYTES_AHEAD) else {
                break;
            };
            if !seen.insert(subtree) {
                continue;
            }
            match subtree {
                Subtree::Top(node) => self.add_to_plan(opener, node, &mut plan),
                Subtree::Whole(node) => {
                    self.add_to_plan(opener, node, &mut plan);
                    let children = self.children(node).unwrap_or_default();
                    let wanted = children.into_iter().rev().filter(&is_wanted);
                    stack.extend(wanted.map(|child| Subtree::Whole(child.node)));
                }
                Subtree::Changed([before, after]) => {
                    self.add_to_plan(opener, before, &mut plan);
                    self.add_to_plan(opener, after, &mut plan);
                    if let Some((before, after)) = self.children(before).zip(self.children(after)) {
                        stack.extend(differing(&before, &after).into_iter().rev());
                    }
                }
            }
        }
        plan
    }

    fn add_to_plan(&mut self, opener: &mut BlobOpener, id: ChunkId, plan: &mut Plan) {
        if !plan.needed.insert(id) {
            return;
        }
        let Some(node) = self.nodes.get_mut(&id) else {
            plan.absent.push(id);
            return;
        };
        let Some((blob, _)) = &node.blob else { return };
        plan.stored_bytes += blob.len();
        if plan.opened_bytes >= OPENED_BYTES_AHEAD {
            node.opened = None;
        } else if node.has_children && node.opened.is_none() {
            // Without the pack, no other copy is tried. The reader does that when it reaches a damaged node.
            let opened = opener.open_dir_node(id, Some(&(blob.clone(), None)));
            node.opened = opened.ok().map(|opened| {
                let len = memory_len(&opened);
                (opened, len)
            });
        }
        plan.opened_bytes += node.opened.as_ref().map_or(0, |(_, len)| *len);
    }

    /// The children of a node in name order, or `None` if they are not known yet.
    fn children(&self, id: ChunkId) -> Option<Vec<Child<'_>>> {
        let node = self.nodes.get(&id)?;
        match &node.opened {
            Some((DirNode::Leaf(entries), _)) => Some(entries.iter().filter_map(Child::of_entry).collect()),
            Some((DirNode::Index(parts), _)) => Some(parts.iter().map(Child::of_part).collect()),
            None => (!node.has_children).then(Vec::new),
        }
    }

    /// Fetches the first of the `absent` nodes in one request.
    fn fetch(&mut self, opener: &BlobOpener, mut absent: Vec<ChunkId>) -> Result<()> {
        absent.truncate(if self.has_small_nodes {
            SMALL_NODES_PER_FETCH
        } else {
            NODES_PER_FETCH
        });
        let reader = opener.reader();
        let fetched = reader.wait(reader.source().fetch_tree_level(&absent, NODE_BYTES_AHEAD))?;
        let bytes: usize = fetched.iter().flatten().map(|(blob, _)| blob.len()).sum();
        self.has_small_nodes = absent.len() >= NODES_PER_FETCH / 2 && bytes <= absent.len() * SMALL_NODE_LEN;
        for (index, (id, blob)) in absent.into_iter().zip(fetched).enumerate() {
            // A later node may only have exceeded the limit, so it is requested again with the next fetch.
            if blob.is_some() || index < NODES_PER_FETCH {
                self.nodes.insert(id, NodeAhead::new(blob));
            }
        }
        Ok(())
    }
}

impl NodeAhead {
    fn new(blob: Option<Fetched>) -> Self {
        let header = blob.as_ref().and_then(|(blob, _)| BlobHeader::decode(blob).ok());
        Self {
            has_children: header.is_some_and(|header| header.links.0.iter().any(|link| link.is_node)),
            // A blob is a slice of a larger buffer, which must not stay in memory.
            blob: blob.map(|(blob, pack)| (Bytes::copy_from_slice(&blob), pack)),
            opened: None,
        }
    }
}

impl<'n> Child<'n> {
    fn of_entry(entry: &'n Entry) -> Option<Self> {
        let EntryKind::Dir { node, .. } = entry.kind else {
            return None;
        };
        Some(Self {
            name: &entry.name,
            node,
            is_part: false,
        })
    }

    fn of_part(part: &'n IndexChild) -> Self {
        Self {
            name: &part.first_name,
            node: part.id,
            is_part: true,
        }
    }

    /// What a comparison opens if the other version has no child of this name. The subdirectories in a part may still
    /// be unchanged, because the boundaries between parts can move.
    fn unpaired(&self) -> Subtree {
        if self.is_part {
            Subtree::Top(self.node)
        } else {
            Subtree::Whole(self.node)
        }
    }
}

/// Pairs the children of two versions by name, and omits the shared ones. Both lists are in name order.
pub(crate) fn differing(before: &[Child<'_>], after: &[Child<'_>]) -> Vec<Subtree> {
    let mut subtrees = Vec::new();
    let mut after = after.iter().peekable();
    for old in before {
        while let Some(new) = after.next_if(|new| new.name < old.name) {
            subtrees.push(new.unpaired());
        }
        match after.next_if(|new| new.name == old.name) {
            Some(new) if new.node == old.node => {}
            Some(new) => subtrees.push(Subtree::Changed([old.node, new.node])),
            None => subtrees.push(old.unpaired()),
        }
    }
    subtrees.extend(after.map(Child::unpaired));
    subtrees
}

fn memory_len(node: &DirNode) -> usize {
    match node {
        DirNode::Leaf(entries) => entries
            .iter()
            .map(|entry| size_of::<Entry>() + heap_len(entry))
            .sum(),
        DirNode::Index(parts) => parts
            .iter()
            .map(|part| size_of::<IndexChild>() + part.first_name.len())
            .sum(),
    }
}
