//! Looks up, lists, reads and walks the entries of a snapshot, fetching only the nodes that are needed.

mod compare;
mod file;
mod ordered;
mod page;
pub mod resolve;
mod search;
mod tar;

pub(crate) use compare::compare_last;
pub use compare::{Change, Difference, compare};
use file::write_content;
pub use ordered::{entries, walk};
pub use page::DirPage;
pub(crate) use resolve::descend;
pub(crate) use search::Search;

use crate::{
    BlobOpener, BlobSource, ChunkReader, RestoreError, Result,
    path::join_path,
    read::{content::chunks_of, file_segments},
};
use holdfast_core::limits::IDS_PER_QUERY;
use holdfast_repo::{DirNode, Entry, EntryKind, Root, Segment, VaultKeys};
use std::{io::Write, ops::ControlFlow, sync::Arc};

/// An entry and its path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TreeEntry {
    /// Absolute path in the snapshot; bytes, not UTF-8.
    pub path: Vec<u8>,
    /// The entry. Its name is empty for the top directory or file of a tree.
    pub entry: Entry,
}

impl TreeEntry {
    fn new(path: Vec<u8>, entry: Entry) -> Self {
        Self { path, entry }
    }
}

/// Opens a root object, after verifying its signature and MAC.
///
/// # Errors
/// `Denied` if it is forged; `Corrupt` if it is damaged.
pub fn open_root(bytes: &[u8], keys: &VaultKeys) -> Result<Root> {
    Ok(Root::open(bytes, keys)?)
}

/// A readable snapshot.
#[derive(Clone)]
pub struct Snapshot {
    root: Arc<Root>,
    reader: ChunkReader,
}

impl Snapshot {
    /// Creates a snapshot from an opened root. Must be called within a tokio runtime.
    pub fn new(root: Root, source: Arc<dyn BlobSource>, keys: Arc<VaultKeys>) -> Self {
        Self {
            root: Arc::new(root),
            reader: ChunkReader::new(source, keys),
        }
    }

    /// Opens a snapshot from an encoded root object. Must be called within a tokio runtime.
    pub fn open(root: &[u8], source: Arc<dyn BlobSource>, keys: Arc<VaultKeys>) -> Result<Self> {
        Ok(Self::new(open_root(root, &keys)?, source, keys))
    }

    /// Creates a snapshot that uses an existing chunk reader.
    pub(crate) fn with_reader(root: Root, reader: ChunkReader) -> Self {
        Self {
            root: Arc::new(root),
            reader,
        }
    }

    /// Replaces the root and keeps the blob source.
    #[cfg(test)]
    pub(crate) fn with_root(self, root: Root) -> Self {
        Self {
            root: Arc::new(root),
            ..self
        }
    }

    /// The snapshot's root.
    pub fn root(&self) -> &Root {
        &self.root
    }

    /// The reader for the snapshot's chunks.
    pub fn reader(&self) -> &ChunkReader {
        &self.reader
    }

    /// Looks up the entry at a path, which is absolute or relative to a tree.
    pub async fn lookup(&self, path: &[u8]) -> Result<TreeEntry> {
        let (this, path) = (self.clone(), path.to_vec());
        self.reader
            .blocking(move |opener| this.lookup_blocking(opener, &path))
            .await
    }

    /// Lists a directory's entries in name order. For a file, returns the file itself. For a path above the trees,
    /// returns the trees below it.
    pub async fn list(&self, path: &[u8]) -> Result<Vec<TreeEntry>> {
        let (this, path) = (self.clone(), path.to_vec());
        self.reader
            .blocking(move |opener| this.list_blocking(opener, &path))
            .await
    }

    pub fn list_blocking(&self, opener: &mut BlobOpener, path: &[u8]) -> Result<Vec<TreeEntry>> {
        let mut entries = Vec::new();
        self.visit_listed(opener, path, &mut |entry| entries.push(entry))?;
        Ok(entries)
    }

    /// Visits the entries that [`Self::list`] returns, without collecting them.
    pub fn visit_listed(
        &self,
        opener: &mut BlobOpener,
        path: &[u8],
        visit: &mut dyn FnMut(TreeEntry),
    ) -> Result<()> {
        let found = match self.lookup_blocking(opener, path) {
            Err(RestoreError::NoSuchPath(_)) if !self.trees_below(path).is_empty() => {
                self.trees_below(path).into_iter().for_each(visit);
                return Ok(());
            }
            outcome => outcome?,
        };
        let EntryKind::Dir { node, .. } = found.entry.kind else {
            visit(found);
            return Ok(());
        };
        // A directory's top node is at level 1.
        ordered::entries(opener, node, 1, &mut |entry| {
            visit(TreeEntry::new(join_path(&found.path, &entry.name), entry));
        })
    }

    /// Reads a file of at most `max` bytes. Returns `None` if the path is not a regular file.
    ///
    /// # Errors
    /// `Corrupt` if the file is longer; read errors.
    pub fn read_small(&self, opener: &mut BlobOpener, path: &[u8], max: usize) -> Result<Option<Vec<u8>>> {
        let found = match self.lookup_blocking(opener, path) {
            Err(RestoreError::NoSuchPath(_)) => return Ok(None),
            outcome => outcome?,
        };
        let EntryKind::File { size, content, .. } = &found.entry.kind else {
            return Ok(None);
        };
        if *size > max as u64 {
            return Err(RestoreError::BadTree("the file is too large to read into memory").at(path));
        }
        let mut bytes = Vec::with_capacity(*size as usize);
        write_content(opener, content, *size, path, &mut bytes)?;
        Ok(Some(bytes))
    }

    /// Writes a file's content to `out` in order, and returns its length. Each chunk is verified before any of it is
    /// written.
    pub async fn read_file(&self, path: &[u8], mut out: impl Write + Send + 'static) -> Result<u64> {
        let (this, path) = (self.clone(), path.to_vec());
        self.reader
            .blocking(move |opener| this.write_file(opener, &path, &mut out))
            .await
    }

    /// The blocking form of `read_file`.
    pub fn write_file(&self, opener: &mut BlobOpener, path: &[u8], out: &mut dyn Write) -> Result<u64> {
        let found = self.lookup_blocking(opener, path)?;
        let EntryKind::File { size, content, .. } = &found.entry.kind else {
            return Err(RestoreError::WrongKind {
                path: found.path,
                wanted: "a regular file",
            });
        };
        write_content(opener, content, *size, &found.path, out)?;
        out.flush().map_err(|source| write_error(&found.path, source))?;
        Ok(*size)
    }

    /// Fails unless all chunks of a regular file are stored. No content is read. Blocks the thread.
    pub(crate) fn check_file(&self, opener: &mut BlobOpener, path: &[u8]) -> Result<()> {
        let found = self.lookup_blocking(opener, path)?;
        let EntryKind::File { size, content, .. } = &found.entry.kind else {
            return Ok(());
        };
        let mut ids = Vec::new();
        file_segments::visit(opener, content, *size, &mut |_, segment: Segment| {
            ids.extend(chunks_of(&segment));
            Ok(())
        })?;
        for ids in ids.chunks(IDS_PER_QUERY) {
            if let Some(id) = opener.missing(ids)?.into_iter().min() {
                return Err(opener.why_missing(id).at(path));
            }
        }
        Ok(())
    }

    /// Visits all entries at and below a path in name order, each directory before its contents. An empty path selects
    /// all trees. `visit` runs on a blocking thread.
    pub async fn walk(
        &self,
        path: &[u8],
        mut visit: impl FnMut(TreeEntry) -> ControlFlow<()> + Send + 'static,
    ) -> Result<()> {
        let (this, path) = (self.clone(), path.to_vec());
        self.reader
            .blocking(move |opener| {
                let trees = this.trees_below(&path);
                let starts = match this.lookup_blocking(opener, &path) {
                    Err(RestoreError::NoSuchPath(_)) if !trees.is_empty() => trees,
                    outcome => vec![outcome?],
                };
                ordered::walk_all(opener, starts, &mut visit)
            })
            .await
    }
}

fn write_error(path: &[u8], source: std::io::Error) -> RestoreError {
    RestoreError::io("write the content of", crate::shown(path), source)
}

/// The number of bytes that a segment occupies in memory. A hole occupies none.
pub(crate) fn memory_len(segment: &Segment) -> usize {
    match segment {
        Segment::Hole(_) => 0,
        _ => usize::try_from(segment.len()).unwrap_or(usize::MAX),
    }
}

/// The top node of a directory; `None` for any other entry.
pub(super) fn node_of(entry: &Entry) -> Option<holdfast_core::ChunkId> {
    match entry.kind {
        EntryKind::Dir { node, .. } => Some(node),
        _ => None,
    }
}

/// Looks up `name` in the directory whose top node is `node`.
pub(crate) fn child(
    opener: &mut BlobOpener,
    mut node: holdfast_core::ChunkId,
    name: &[u8],
) -> Result<Option<Entry>> {
    for _ in 0..holdfast_core::limits::NODE_DEPTH_MAX {
        let fetched = opener.fetch([node])?;
        match opener.open_dir_node(node, fetched.get(&node))? {
            DirNode::Leaf(mut entries) => {
                let index = entries.binary_search_by(|entry| entry.name[..].cmp(name));
                return Ok(index.ok().map(|index| entries.swap_remove(index)));
            }
            DirNode::Index(children) => match crate::read::walk::child_of(&children, name) {
                Some(index) => node = children[index].id,
                None => return Ok(None),
            },
        }
    }
    Err(RestoreError::BadTree("a directory's nodes are nested too deeply"))
}
