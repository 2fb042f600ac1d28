//! Walks the previous version of a large file while the new version is read. Only the segments near the current offset
//! are in memory.

use super::store_chunk::Sink;
use crate::engine::{content::store_chunk::is_damaged_node, shared::Shared, state::large_file::OldSegment};
use holdfast_core::{ChunkId, Result, limits};
use holdfast_repo::{Content, FileNode, Node, Segment};
use std::{collections::VecDeque, sync::Arc};

/// The number of segments before the current offset that stay in memory, because content may have moved.
const LOOKBACK_SEGMENTS: usize = 16;

/// A forward cursor over the segments of the previous version.
pub(super) struct OldFile {
    /// A stack of the nodes that are not loaded yet, each with its depth.
    nodes: Vec<(ChunkId, usize)>,
    window: VecDeque<OldSegment>,
    loaded_until: u64,
}

impl OldFile {
    /// Starts at the beginning of the previous version's content.
    pub fn new(content: &Content) -> Self {
        let mut old = Self {
            nodes: Vec::new(),
            window: VecDeque::new(),
            loaded_until: 0,
        };
        match content {
            Content::Inline(chunks) => chunks.iter().for_each(|chunk| old.add(Segment::Whole(*chunk))),
            Content::Node(top) => old.nodes.push((*top, 0)),
        }
        old
    }

    fn add(&mut self, segment: Segment) {
        let offset = self.loaded_until;
        self.loaded_until = offset.saturating_add(segment.len());
        let segment = Arc::new(segment);
        self.window.push_back(OldSegment { offset, segment });
    }

    /// Returns the segments that overlap the range from `from` to `to`. Ranges must be requested in roughly ascending
    /// order, because segments far before them are discarded.
    ///
    /// # Errors
    /// If the controllers cannot be reached. A node that cannot be read is not an error: the previous version is only
    /// an optimisation, so it is treated as ending there.
    pub fn overlapping(
        &mut self,
        shared: &Shared,
        sink: &mut Sink,
        from: u64,
        to: u64,
    ) -> Result<Vec<OldSegment>> {
        while self.loaded_until < to && !self.nodes.is_empty() {
            self.load_next_node(shared, sink)?;
        }
        let passed = self.window.partition_point(|old| old.end() <= from);
        self.window.drain(..passed.saturating_sub(LOOKBACK_SEGMENTS));
        let candidates = self.window.iter().filter(|old| old.end() > from);
        Ok(candidates.take_while(|old| old.offset < to).cloned().collect())
    }

    fn load_next_node(&mut self, shared: &Shared, sink: &mut Sink) -> Result<()> {
        let Some((id, depth)) = self.nodes.pop() else {
            return Ok(());
        };
        match sink.load_node(shared, id) {
            Ok(Node::File(FileNode::Leaf(segments))) => {
                segments.into_iter().for_each(|segment| self.add(segment))
            }
            Ok(Node::File(FileNode::Index(children))) if depth < limits::NODE_DEPTH_MAX => {
                let children = children.iter().rev();
                self.nodes.extend(children.map(|(child, _)| (*child, depth + 1)));
            }
            Err(error) if !is_damaged_node(&error) => return Err(error),
            _ => {
                tracing::warn!(node = %id, "cannot read part of a file's previous version; the rest is stored without comparison");
                self.nodes.clear();
            }
        }
        Ok(())
    }
}
