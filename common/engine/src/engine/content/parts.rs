//! Stores one file whose consecutive parts are read at the same time.
//!
//! Each part is stored like a stream. The file's top node then lists the top nodes of the parts, so the memory does not
//! depend on their size. The signature cache remembers which child has which name, so that the next run can compare
//! each part with its previous version.

use super::{
    density::Method,
    store_chunk::Sink,
    stream::{StreamWriter, file_entry},
};
use crate::engine::{content::stream_input::StreamOptions, shared::Shared, state::tree::Section};
use holdfast_core::{ChunkId, Fault, Result, fault};
use holdfast_repo::{Content, Entry, EntryKind, FileNode, Kind, Link, Links, Node, NodeDraft, Strategy};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    io::Read,
    sync::{Arc, atomic::Ordering},
};

/// The version of a file node, and its two shapes.
const NODE_VERSION: u8 = 1;
const LEAF: u8 = 0;
const INDEX: u8 = 1;
/// The tag of a whole chunk in a leaf, and of a child in an index node.
const TAG_LINK: u8 = 0;

/// A file that several threads write. It enters the snapshot with [`Self::finish`].
pub struct JoinedFile<'w> {
    shared: &'w Shared,
    top: Arc<Section>,
    path: String,
    /// The name, content and size of each stored part, by its number.
    parts: Mutex<BTreeMap<usize, (String, Content, u64)>>,
}

impl<'w> JoinedFile<'w> {
    /// Starts a file at the absolute `path`. It can have up to 1024 parts.
    pub fn new(streams: &StreamWriter<'w>, path: &str) -> Self {
        Self {
            shared: streams.shared,
            top: Arc::clone(&streams.top),
            path: path.into(),
            parts: Mutex::default(),
        }
    }

    /// Stores the part with this number, counted from 0, and returns its size. `name` identifies its content from one
    /// snapshot to the next. Call it on a thread that is not a worker of the engine.
    pub fn store(&self, number: usize, name: &str, input: &mut dyn Read) -> Result<u64> {
        let shared = self.shared;
        let _worker_guard = shared.settings.limits.enter();
        let mut sink = Sink::new(shared)?;
        let previous = self.previous_part(&mut sink, name);
        let options = StreamOptions {
            path: &self.path,
            size: None,
            previous: previous.as_ref(),
            method: Method::Samples,
            relation: None,
        };
        let mut writer = StreamWriter {
            shared,
            sink: &mut sink,
            top: Arc::clone(&self.top),
        };
        let file = writer.read_large(&options, file_entry(0), input)?;
        let EntryKind::File { size, content, .. } = writer.wait_for(&file)?.kind else {
            return Err(self.incomplete());
        };
        // Only the joined file counts.
        shared.stats.files.fetch_sub(1, Ordering::Relaxed);
        self.parts.lock().insert(number, (name.into(), content, size));
        Ok(size)
    }

    /// Joins the parts in the order of their numbers, and adds the file to the snapshot.
    pub fn finish(self, streams: &mut StreamWriter<'_>, count: usize) -> Result<()> {
        let (shared, parts) = (self.shared, std::mem::take(&mut *self.parts.lock()));
        if !parts.keys().copied().eq(0..count) {
            return Err(self.incomplete());
        }
        let (mut names, mut children) = (Vec::new(), Vec::new());
        for (name, content, size) in parts.into_values().filter(|(_, _, size)| *size > 0) {
            let id = match content {
                Content::Node(id) => id,
                Content::Inline(chunks) => {
                    let chunks: Vec<_> = chunks.iter().map(|chunk| (chunk.id, chunk.len.into())).collect();
                    store_node(shared, streams.sink, LEAF, &chunks)?
                }
            };
            names.push(name);
            children.push((id, size));
        }
        let top = store_node(shared, streams.sink, INDEX, &children)?;
        for (index, name) in names.iter().enumerate() {
            let record = (index as u32).to_le_bytes();
            shared.signatures.put(&self.cache_key(top, name), &[&record]);
        }
        shared.stats.files.fetch_add(1, Ordering::Relaxed);
        let size = children.iter().map(|(_, size)| size).sum();
        streams.add_tree(&self.path, entry(top, size))
    }

    /// Finds the part of this name in the parent snapshot. Without it, only unchanged chunks are deduplicated.
    fn previous_part(&self, sink: &mut Sink, name: &str) -> Option<Entry> {
        let mut trees = self.shared.settings.parent.iter();
        let tree = trees.find(|tree| tree.path == self.path.as_bytes())?;
        let EntryKind::File {
            content: Content::Node(top),
            ..
        } = &tree.entry.kind
        else {
            return None;
        };
        let record = self.shared.signatures.get(&self.cache_key(*top, name))?;
        let Node::File(FileNode::Index(children)) = sink.load_node(self.shared, *top).ok()? else {
            return None;
        };
        let (id, size) = children.get(u32::from_le_bytes(record.try_into().ok()?) as usize)?;
        Some(entry(*id, *size))
    }

    fn cache_key(&self, top: ChunkId, name: &str) -> ChunkId {
        let key = format!("part of {top}: {name}");
        self.shared.settings.keys.data_id(key.as_bytes())
    }

    fn incomplete(&self) -> Fault {
        fault::internal(format!("a part of {} is missing", self.path))
    }
}

fn entry(top: ChunkId, size: u64) -> Entry {
    Entry {
        kind: EntryKind::File {
            size,
            strategy: Strategy::ContentDefined,
            content: Content::Node(top),
        },
        ..file_entry(0)
    }
}

/// Stores a leaf of whole chunks or an index node, given the ID and length of each entry (FORMAT.md, section 5.2).
fn store_node(shared: &Shared, sink: &mut Sink, shape: u8, entries: &[(ChunkId, u64)]) -> Result<ChunkId> {
    let (mut payload, mut links) = (vec![NODE_VERSION, shape], Links::default());
    put_varint(&mut payload, entries.len() as u64);
    for &(id, len) in entries {
        payload.push(TAG_LINK);
        put_varint(&mut payload, len);
        let is_node = shape == INDEX;
        links.0.push(Link { id, is_node });
    }
    // Never store a node that a reader would reject.
    Node::decode(Kind::File, &links, &payload)?;
    let mut section = Vec::new();
    links.encode_into(&mut section);
    let id = shared.settings.keys.node_id(Kind::File, &section, &payload);
    let node = NodeDraft {
        id,
        kind: Kind::File,
        links,
        payload,
    };
    sink.store_node(shared, node)?;
    Ok(id)
}

fn put_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push((value as u8) | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}
