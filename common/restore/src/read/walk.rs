//! A fast directory walk that fetches many nodes per request. Use `tree` if entries are needed in name order.

use super::ahead::{NodesAhead, Subtree};
use crate::{BlobOpener, RestoreError, Result, bounds::NODES_PER_FETCH, read::wanted::Wanted};
use holdfast_core::{
    ChunkId,
    limits::{DIR_DEPTH_MAX, NODE_DEPTH_MAX},
};
use holdfast_repo::{DirNode, Entry, EntryKind, IndexChild};
use std::collections::HashMap;

/// Returns the index of the child of an index node that can contain `name`.
pub(crate) fn child_of(children: &[IndexChild], name: &[u8]) -> Option<usize> {
    children
        .partition_point(|child| child.first_name[..] <= *name)
        .checked_sub(1)
}

/// Callbacks for the entries that a walk encounters.
pub trait Visitor {
    /// The visitor's state for a directory.
    type Dir: Clone;

    /// Whether fully selected subtrees are visited in the order of a backup, which is that of their content in the
    /// packs: a directory's files, and then each subdirectory in turn. Nodes are then fetched before the visitor can
    /// decline them.
    const FOLLOWS_PACK_ORDER: bool = false;

    /// Whether to walk a subdirectory. Called before any of its nodes are read.
    fn wants(&mut self, _above: &Self::Dir, _entry: &Entry) -> Result<bool> {
        Ok(true)
    }

    /// Enters `entry`, a subdirectory of `above`, or returns `None` to skip it. `is_whole` is false if only some of its
    /// children are selected.
    fn enter(&mut self, above: &Self::Dir, entry: &Entry, is_whole: bool) -> Result<Option<Self::Dir>>;

    /// Visits an entry that is not a directory. `opener` can be used to read the nodes of a file.
    fn entry(&mut self, opener: &mut BlobOpener, dir: &Self::Dir, entry: Entry) -> Result<()>;

    /// Called when a node of a directory cannot be read.
    fn damaged(&mut self, dir: &Self::Dir, node: ChunkId, error: RestoreError) -> Result<()>;

    /// Whether to read a node.
    fn descend(&mut self, _node: &ChunkId) -> bool {
        true
    }

    /// Whether the visitor has too many directories open, so that the walk should finish one branch before it starts
    /// others.
    fn is_crowded(&self) -> bool {
        false
    }

    /// Returns an error if the walk should stop.
    fn check(&self) -> Result<()>;
}

/// A directory node that is waiting to be read.
struct Job<D> {
    owner: NodeOwner<D>,
    node: ChunkId,
    wanted: Wanted,
    /// The node's depth within its directory's nodes, where the top node is 1. `depth` is the directory's depth in the
    /// tree.
    level: usize,
    depth: usize,
}

enum NodeOwner<D> {
    /// The top node of a directory that has not been entered yet, with its parent and its entry.
    Unentered(D, Entry),
    /// A node of a directory that was already entered.
    Entered(D),
}

/// Walks the selected entries of the directory `dir`, whose top node is `node`.
pub fn walk<V: Visitor>(
    opener: &mut BlobOpener,
    dir: V::Dir,
    node: ChunkId,
    wanted: Wanted,
    visitor: &mut V,
) -> Result<()> {
    let mut stack = vec![Job {
        owner: NodeOwner::Entered(dir),
        node,
        wanted,
        level: 1,
        depth: 1,
    }];
    let mut ahead = NodesAhead::default();
    while let Some(next) = stack.last() {
        visitor.check()?;
        let is_ordered = V::FOLLOWS_PACK_ORDER && next.wanted.is_whole();
        let batch = if is_ordered || visitor.is_crowded() {
            1
        } else {
            NODES_PER_FETCH
        };
        let mut jobs = stack.split_off(stack.len().saturating_sub(batch));
        jobs.retain(|job| visitor.descend(&job.node));
        let fetched = if is_ordered {
            HashMap::new()
        } else {
            opener.fetch(jobs.iter().map(|job| job.node))?
        };
        // The top of the stack comes first in tree order.
        let mut child_jobs = Vec::new();
        for job in jobs.into_iter().rev() {
            let dir = match job.owner {
                NodeOwner::Entered(dir) => dir,
                NodeOwner::Unentered(parent, entry) => {
                    match visitor.enter(&parent, &entry, job.wanted.is_whole())? {
                        Some(dir) => dir,
                        None => continue,
                    }
                }
            };
            if job.level > NODE_DEPTH_MAX || job.depth > DIR_DEPTH_MAX {
                let error = RestoreError::BadTree("directories are nested too deeply");
                visitor.damaged(&dir, job.node, error)?;
                continue;
            }
            let (wanted, level, depth) = (job.wanted, job.level, job.depth);
            let opened = if is_ordered {
                let later = stack.iter().rev().take_while(|job| job.wanted.is_whole());
                ahead.open(opener, job.node, later.map(|job| Subtree::Whole(job.node)))
            } else {
                opener.open_dir_node(job.node, fetched.get(&job.node))
            };
            match opened {
                Ok(DirNode::Leaf(entries)) => {
                    for entry in entries {
                        let Some(wanted) = wanted.below(&entry.name) else {
                            continue;
                        };
                        if let EntryKind::Dir { node, .. } = entry.kind {
                            if !visitor.wants(&dir, &entry)? {
                                continue;
                            }
                            let owner = NodeOwner::Unentered(dir.clone(), entry);
                            child_jobs.push(Job {
                                owner,
                                node,
                                wanted,
                                level: 1,
                                depth: depth + 1,
                            });
                        // Any other selection names children, which only a directory can have.
                        } else if matches!(wanted, Wanted::All) {
                            visitor.entry(opener, &dir, entry)?;
                        }
                    }
                }
                Ok(DirNode::Index(children)) => {
                    for node in wanted.children(children) {
                        let owner = NodeOwner::Entered(dir.clone());
                        child_jobs.push(Job {
                            owner,
                            node,
                            wanted: wanted.clone(),
                            level: level + 1,
                            depth,
                        });
                    }
                }
                Err(error) if error.is_local() => visitor.damaged(&dir, job.node, error)?,
                Err(error) => return Err(error),
            }
        }
        stack.extend(child_jobs.into_iter().rev());
    }
    Ok(())
}
