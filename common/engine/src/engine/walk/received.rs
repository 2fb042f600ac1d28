//! A directory tree that a source receives as a sequence of entries, as in a tar archive. Its files are chunked and
//! compared with the previous snapshot exactly like files on a disk, and nothing is written to this host.

use super::parent_entries::ParentEntries;
use crate::{
    engine::{
        content::{
            changed_blocks::ChangedBlocks,
            density::Method,
            stream::{StreamWriter, file_entry, whole_seconds},
            stream_input::StreamOptions,
        },
        state::large_file::PendingFile,
    },
    selection::Rules,
};
use holdfast_core::{ChunkId, Result, fault, limits::CHUNK_MIN};
use holdfast_repo::{ChunkRef, Content, DirBuilder, Entry, EntryKind};
use std::{collections::BTreeMap, ffi::OsStr, io::Read, os::unix::ffi::OsStrExt as _, path::Path, sync::Arc};

/// Maximum number of entries in the directories that are open at once. Entries arrive unsorted, so those of a directory
/// stay in memory until it is complete. Each takes about 300 bytes.
const OPEN_ENTRIES_MAX: usize = 1_000_000;

/// The metadata of a received file or directory.
#[derive(Debug, Clone, Copy, Default)]
pub struct Metadata {
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    /// The modification time in Unix seconds.
    pub modified: i64,
}

/// One tree. Each directory must be followed directly by its contents, in any order.
pub struct ReceivedTree {
    /// The tree's absolute path in the snapshot.
    path: String,
    /// Decides which files consist of pages, and which hold user data.
    rules: Option<Rules>,
    top: OpenDirectory,
    /// The open directories below the top, outermost first.
    below: Vec<OpenDirectory>,
    /// Small files that are not stored yet.
    batch: Vec<(ChunkId, Vec<u8>)>,
}

#[derive(Default)]
struct OpenDirectory {
    name: Vec<u8>,
    metadata: Metadata,
    /// Its node in the previous snapshot.
    previous: Option<ChunkId>,
    entries: BTreeMap<Vec<u8>, Child>,
}

enum Child {
    Stored(Box<Entry>),
    Pending(PendingFile),
}

impl ReceivedTree {
    /// Starts the tree at the absolute `path`.
    pub fn new(streams: &StreamWriter<'_>, path: String, rules: Option<Rules>) -> Self {
        let mut trees = streams.shared.settings.parent.iter();
        let previous = trees.find(|tree| tree.path == path.as_bytes());
        Self {
            top: OpenDirectory {
                previous: previous.and_then(|tree| directory_node(&tree.entry)),
                ..OpenDirectory::default()
            },
            path,
            rules,
            below: Vec::new(),
            batch: Vec::new(),
        }
    }

    /// Adds a directory at a relative path.
    pub fn add_directory(
        &mut self,
        streams: &mut StreamWriter<'_>,
        path: &[u8],
        metadata: Metadata,
    ) -> Result<()> {
        let name = self.enter_parent(streams, path)?;
        let previous = self.previous_entry(streams, name)?;
        self.below.push(OpenDirectory {
            name: name.to_vec(),
            metadata,
            previous: previous.as_ref().and_then(directory_node),
            entries: BTreeMap::new(),
        });
        Ok(())
    }

    /// Adds a file at a relative path. `input` must yield exactly `size` bytes, or fail.
    pub fn add_file(
        &mut self,
        streams: &mut StreamWriter<'_>,
        path: &[u8],
        metadata: Metadata,
        size: u64,
        input: &mut dyn Read,
    ) -> Result<()> {
        self.add(streams, path, metadata, size, None, input)
    }

    /// Adds a relation file of `size` bytes, of which `input` yields only the changed blocks.
    pub fn add_changed_file(
        &mut self,
        streams: &mut StreamWriter<'_>,
        path: &[u8],
        metadata: Metadata,
        size: u64,
        changes: ChangedBlocks<'_>,
        input: &mut dyn Read,
    ) -> Result<()> {
        self.add(streams, path, metadata, size, Some(changes), input)
    }

    fn add(
        &mut self,
        streams: &mut StreamWriter<'_>,
        path: &[u8],
        metadata: Metadata,
        size: u64,
        changes: Option<ChangedBlocks<'_>>,
        input: &mut dyn Read,
    ) -> Result<()> {
        let name = self.enter_parent(streams, path)?;
        let is_small = size <= CHUNK_MIN as u64 && changes.is_none();
        let previous = if is_small {
            None
        } else {
            self.previous_entry(streams, name)?
        };
        let (rules, relative) = (self.rules.as_ref(), Path::new(OsStr::from_bytes(path)));
        let options = StreamOptions {
            path: &format!("{}/{}", self.path, relative.display()),
            size: Some(size),
            previous: previous.as_ref(),
            method: rules.map_or(Method::Skip, |rules| Method::of_file(rules, name)),
            relation: rules.and_then(|rules| rules.relation(relative)),
        };
        let mut entry = metadata.entry(name);
        let child = if is_small {
            let bytes = streams.read_small(&options, input)?;
            if let EntryKind::File { size, content, .. } = &mut entry.kind
                && !bytes.is_empty()
            {
                let (id, len) = (streams.shared.settings.keys.data_id(&bytes), bytes.len() as u32);
                (*size, *content) = (len.into(), Content::Inline(vec![ChunkRef { id, len }]));
                self.batch.push((id, bytes));
            }
            Child::Stored(Box::new(entry))
        } else if let Some(changes) = changes {
            Child::Pending(streams.read_changes(&options, entry, changes, input)?)
        } else {
            Child::Pending(streams.read_large(&options, entry, input)?)
        };
        drop(options);
        // A directory listing can name a file twice if it is replaced meanwhile. The later version wins.
        self.innermost().entries.insert(name.to_vec(), child);
        streams.store_batch_if_full(&mut self.batch)
    }

    /// Stores all directories below the top, and releases their memory. The tree can still be extended at the top.
    pub fn close_directories(&mut self, streams: &mut StreamWriter<'_>) -> Result<()> {
        self.close_to_depth(streams, 0)?;
        streams.store_batch(&mut self.batch)
    }

    /// Whether the top directory has a file with this name.
    pub fn has_file(&self, name: &str) -> bool {
        self.top.entries.contains_key(name.as_bytes())
    }

    /// Adds the tree to the snapshot. `metadata` is that of its top directory.
    pub fn finish(mut self, streams: &mut StreamWriter<'_>, metadata: Metadata) -> Result<()> {
        self.close_directories(streams)?;
        let entry = OpenDirectory { metadata, ..self.top }.store(streams)?;
        streams.add_tree(&self.path, entry)
    }

    /// Closes the directories that do not contain `path`, and returns its last component.
    fn enter_parent<'p>(&mut self, streams: &mut StreamWriter<'_>, path: &'p [u8]) -> Result<&'p [u8]> {
        let mut ancestors: Vec<&[u8]> = path.split(|byte| *byte == b'/').collect();
        let name = ancestors.pop().unwrap_or_default();
        let open = self.below.iter().map(|directory| &directory.name[..]);
        if !Entry::is_safe_name(name) || !open.take(ancestors.len()).eq(ancestors.iter().copied()) {
            return Err(fault::invalid(format!(
                "the source sent {}, which is not in the directory that it sent last",
                path.escape_ascii()
            )));
        }
        self.close_to_depth(streams, ancestors.len())?;
        let open = self.below.iter().chain([&self.top]);
        if open.map(|directory| directory.entries.len()).sum::<usize>() >= OPEN_ENTRIES_MAX {
            return Err(fault::invalid(format!(
                "the directory of {} has more than {OPEN_ENTRIES_MAX} entries, which is too many for this backup method",
                path.escape_ascii()
            )));
        }
        Ok(name)
    }

    fn close_to_depth(&mut self, streams: &mut StreamWriter<'_>, depth: usize) -> Result<()> {
        while self.below.len() > depth
            && let Some(directory) = self.below.pop()
        {
            let entry = directory.store(streams)?;
            let name = entry.name.clone();
            self.innermost()
                .entries
                .insert(name, Child::Stored(Box::new(entry)));
        }
        Ok(())
    }

    fn innermost(&mut self) -> &mut OpenDirectory {
        self.below.last_mut().unwrap_or(&mut self.top)
    }

    /// Looks a name up in the previous version of the innermost directory.
    fn previous_entry(&mut self, streams: &mut StreamWriter<'_>, name: &[u8]) -> Result<Option<Entry>> {
        ParentEntries::new(self.innermost().previous).take(streams.shared, streams.sink, name)
    }
}

impl OpenDirectory {
    /// Stores the directory's nodes, and returns its entry.
    fn store(self, streams: &mut StreamWriter<'_>) -> Result<Entry> {
        let mut builder = DirBuilder::new(Arc::clone(&streams.shared.settings.keys));
        for child in self.entries.into_values() {
            let mut entry = match child {
                Child::Stored(entry) => *entry,
                Child::Pending(file) => streams.wait_for(&file)?,
            };
            if let EntryKind::File { content, .. } = &entry.kind {
                entry.mtime.nanos = content_nanos(content);
            }
            streams.push_entry(&mut builder, &entry)?;
        }
        Ok(Entry {
            kind: streams.finish_directory(builder)?,
            ..self.metadata.entry(&self.name)
        })
    }
}

impl Metadata {
    /// The entry of an empty file with this metadata.
    fn entry(self, name: &[u8]) -> Entry {
        Entry {
            name: name.to_vec(),
            mode: self.mode & 0o7777,
            uid: self.uid,
            gid: self.gid,
            mtime: whole_seconds(self.modified),
            ..file_entry(0)
        }
    }
}

/// Derives the nanoseconds of a modification time from a file's content. Two versions with the same size and second then
/// have different times, so an in-place restore does not mistake one for the other.
pub(super) fn content_nanos(content: &Content) -> u32 {
    let prefix = |id: &ChunkId| {
        let [a, b, c, d, ..] = *id.as_bytes();
        u32::from_le_bytes([a, b, c, d])
    };
    let digest = match content {
        Content::Inline(chunks) => chunks.iter().fold(0, |digest, chunk| digest ^ prefix(&chunk.id)),
        Content::Node(id) => prefix(id),
    };
    digest % 1_000_000_000
}

fn directory_node(entry: &Entry) -> Option<ChunkId> {
    match entry.kind {
        EntryKind::Dir { node, .. } => Some(node),
        _ => None,
    }
}
