//! A directory tree that a source supplies in path order, and whose unchanged files it need not read. Memory use does
//! not depend on the size of a directory.
//!
//! Paths are relative and have valid names. They are ordered component by component, so a directory directly precedes
//! its contents.

use super::{parent_entries::ParentEntries, received::content_nanos};
use crate::engine::{
    content::{
        density::Method,
        store_chunk::is_damaged_node,
        stream::{StreamWriter, file_entry, whole_seconds},
        stream_input::StreamOptions,
    },
    stats::add,
};
use holdfast_core::{ChunkId, Result, limits::CHUNK_MIN};
use holdfast_repo::{
    Attributes, ChunkRef, Content, DirBuilder, Entry, EntryKind, FileNode, Node, Segment, Timestamp,
    VaultKeys,
};
use std::{io::Read, sync::Arc};

/// A cursor over a tree of the parent snapshot. It may run ahead of the [`SortedTree`] that replaces that tree.
pub struct PreviousTree {
    top: ParentEntries,
    /// The directories of the last path, outermost first.
    open: Vec<(String, ParentEntries)>,
}

impl PreviousTree {
    /// Starts before the first entry of the tree at the absolute `path`.
    pub fn new(streams: &StreamWriter<'_>, path: &str) -> Self {
        let mut trees = streams.shared.settings.parent.iter();
        let tree = trees.find(|tree| tree.path == path.as_bytes());
        Self {
            top: entries_of(tree.map(|tree| &tree.entry)),
            open: Vec::new(),
        }
    }

    /// Returns the entry at `path`, which must follow all paths that were requested before.
    pub fn take(&mut self, streams: &mut StreamWriter<'_>, path: &str) -> Result<Option<Entry>> {
        let shared_len = shared_len(self.open.iter().map(|(name, _)| name.as_str()), path);
        self.open.truncate(shared_len);
        let mut found = None;
        for name in path.split('/').skip(shared_len) {
            let parent = self.open.last_mut().map_or(&mut self.top, |(_, entries)| entries);
            found = parent.take(streams.shared, streams.sink, name.as_bytes())?;
            self.open.push((name.into(), entries_of(found.as_ref())));
        }
        Ok(found)
    }
}

/// The tree that is being written.
pub struct SortedTree {
    /// The tree's absolute path in the snapshot.
    path: &'static str,
    top: OpenDirectory,
    /// The open directories below the top, outermost first.
    below: Vec<OpenDirectory>,
    /// Small files that are not stored yet.
    batch: Vec<(ChunkId, Vec<u8>)>,
}

struct OpenDirectory {
    name: String,
    builder: DirBuilder<Arc<VaultKeys>>,
    /// The newest modification time in the directory, in Unix seconds.
    modified: i64,
    attributes: Option<Box<Attributes>>,
}

/// The properties of a file other than its content.
pub struct FileHeader {
    pub size: u64,
    /// The modification time in Unix seconds.
    pub modified: i64,
    pub attributes: Box<Attributes>,
}

impl SortedTree {
    /// Starts the tree at the absolute `path`.
    pub fn new(streams: &StreamWriter<'_>, path: &'static str) -> Self {
        Self {
            path,
            top: OpenDirectory::new(streams, ""),
            below: Vec::new(),
            batch: Vec::new(),
        }
    }

    /// Whether an entry of the parent snapshot can be reused, because the controllers have lost none of its chunks.
    /// An archived object could not be downloaded again, so a large file's nodes are searched for such chunks.
    pub fn is_reusable(streams: &mut StreamWriter<'_>, previous: &Entry) -> Result<bool> {
        let missing = &streams.shared.settings.missing;
        let mut nodes = match &previous.kind {
            EntryKind::File { content, .. } if !missing.is_empty() => match content {
                Content::Inline(chunks) => {
                    return Ok(!chunks.iter().any(|chunk| missing.contains(&chunk.id)));
                }
                Content::Node(top) => vec![*top],
            },
            _ => Vec::new(),
        };
        while let Some(id) = nodes.pop() {
            streams.shared.check_cancelled()?;
            if missing.contains(&id) {
                return Ok(false);
            }
            match streams.sink.load_node(streams.shared, id) {
                Ok(Node::File(FileNode::Index(children))) => {
                    nodes.extend(children.into_iter().map(|(id, _)| id))
                }
                Ok(Node::File(FileNode::Leaf(segments))) => {
                    let is_missing = |segment: &Segment| match segment {
                        Segment::Whole(chunk) => missing.contains(&chunk.id),
                        Segment::Parts(parts) => {
                            parts.extents.iter().any(|extent| missing.contains(&extent.chunk))
                        }
                        Segment::Hole(_) => false,
                    };
                    if segments.iter().any(is_missing) {
                        return Ok(false);
                    }
                }
                Err(error) if !is_damaged_node(&error) => return Err(error),
                Ok(Node::Dir(_)) | Err(_) => return Ok(false),
            }
        }
        Ok(true)
    }

    /// Adds a directory with attributes. Other directories are created for the files in them.
    pub fn add_directory(
        &mut self,
        streams: &mut StreamWriter<'_>,
        path: &str,
        modified: i64,
        attributes: Option<Box<Attributes>>,
    ) -> Result<()> {
        let directory = self.enter(streams, Some(path))?;
        (directory.modified, directory.attributes) = (modified, attributes);
        Ok(())
    }

    /// Adds a file of the parent snapshot without reading it.
    pub fn reuse_file(&mut self, streams: &mut StreamWriter<'_>, path: &str, previous: Entry) -> Result<()> {
        let shared = streams.shared;
        shared.check_cancelled()?;
        shared.density.count(Method::Head, previous.size(), true);
        add(&shared.stats.files, 1);
        add(&shared.stats.files_unchanged, 1);
        add(&shared.stats.bytes, previous.size());
        self.push(streams, path, previous)
    }

    /// Adds a file. `input` must yield exactly its size, or fail. After a failure of `input`, the tree remains usable
    /// and lacks the file.
    pub fn add_file(
        &mut self,
        streams: &mut StreamWriter<'_>,
        path: &str,
        header: FileHeader,
        previous: Option<&Entry>,
        input: &mut dyn Read,
    ) -> Result<()> {
        let options = StreamOptions {
            path: &format!("{}/{path}", self.path),
            size: Some(header.size),
            previous,
            method: Method::Head,
            relation: None,
        };
        let mut entry = file_entry(header.size);
        if header.size > CHUNK_MIN as u64 {
            let file = streams.read_large(&options, entry, input)?;
            entry = streams.wait_for(&file)?;
        } else {
            let bytes = streams.read_small(&options, input)?;
            if let EntryKind::File { content, .. } = &mut entry.kind
                && !bytes.is_empty()
            {
                let (id, len) = (streams.shared.settings.keys.data_id(&bytes), bytes.len() as u32);
                *content = Content::Inline(vec![ChunkRef { id, len }]);
                self.batch.push((id, bytes));
            }
        }
        if let EntryKind::File { content, .. } = &entry.kind {
            let (secs, nanos) = (header.modified, content_nanos(content));
            entry.mtime = Timestamp { secs, nanos };
        }
        entry.attributes = Some(header.attributes);
        streams.store_batch_if_full(&mut self.batch)?;
        self.push(streams, path, entry)
    }

    /// Adds the tree to the snapshot.
    pub fn finish(mut self, streams: &mut StreamWriter<'_>) -> Result<()> {
        streams.store_batch(&mut self.batch)?;
        self.enter(streams, None)?;
        let entry = self.top.store(streams)?;
        streams.add_tree(self.path, entry)
    }

    fn push(&mut self, streams: &mut StreamWriter<'_>, path: &str, mut entry: Entry) -> Result<()> {
        let (parent, name) = match path.rsplit_once('/') {
            Some((parent, name)) => (Some(parent), name),
            None => (None, path),
        };
        entry.name = name.into();
        self.enter(streams, parent)?.push(streams, &entry)
    }

    /// Makes `path` the innermost open directory, and stores those that do not contain it. `None` is the top.
    fn enter(&mut self, streams: &mut StreamWriter<'_>, path: Option<&str>) -> Result<&mut OpenDirectory> {
        let open = self.below.iter().map(|directory| directory.name.as_str());
        let shared_len = path.map_or(0, |path| shared_len(open, path));
        while self.below.len() > shared_len
            && let Some(directory) = self.below.pop()
        {
            let entry = directory.store(streams)?;
            self.innermost().push(streams, &entry)?;
        }
        let names = path.into_iter().flat_map(|path| path.split('/')).skip(shared_len);
        self.below
            .extend(names.map(|name| OpenDirectory::new(streams, name)));
        Ok(self.innermost())
    }

    fn innermost(&mut self) -> &mut OpenDirectory {
        self.below.last_mut().unwrap_or(&mut self.top)
    }
}

impl OpenDirectory {
    fn new(streams: &StreamWriter<'_>, name: &str) -> Self {
        Self {
            name: name.into(),
            builder: DirBuilder::new(Arc::clone(&streams.shared.settings.keys)),
            modified: 0,
            attributes: None,
        }
    }

    fn push(&mut self, streams: &mut StreamWriter<'_>, entry: &Entry) -> Result<()> {
        self.modified = self.modified.max(entry.mtime.secs);
        streams.push_entry(&mut self.builder, entry)
    }

    /// Stores the directory's remaining nodes, and returns its entry.
    fn store(self, streams: &mut StreamWriter<'_>) -> Result<Entry> {
        Ok(Entry {
            name: self.name.into(),
            mode: 0o700,
            mtime: whole_seconds(self.modified),
            kind: streams.finish_directory(self.builder)?,
            attributes: self.attributes,
            ..file_entry(0)
        })
    }
}

/// The number of leading components of `path` that equal `names`.
fn shared_len<'n>(names: impl Iterator<Item = &'n str>, path: &str) -> usize {
    names.zip(path.split('/')).take_while(|(a, b)| a == b).count()
}

fn entries_of(entry: Option<&Entry>) -> ParentEntries {
    ParentEntries::new(match entry.map(|entry| &entry.kind) {
        Some(EntryKind::Dir { node, .. }) => Some(*node),
        _ => None,
    })
}
