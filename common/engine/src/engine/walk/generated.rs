//! A tree of small files that a source generates in memory, so that their content never reaches the disk unencrypted.

use super::received::content_nanos;
use crate::engine::{
    content::{
        density::Method,
        stream::{StreamWriter, file_entry, whole_seconds},
    },
    stats::add,
};
use holdfast_core::{Result, fault, limits::CHUNK_MAX};
use holdfast_repo::{ChunkRef, Content, DirBuilder, Entry, EntryKind, Strategy, Timestamp};
use std::sync::Arc;

/// Files are stored in batches of about this size, each with one deduplication lookup.
const BATCH_BYTES: usize = 1 << 20;
const BATCH_FILES: usize = 256;

/// Collects the files of one tree. Their paths stay in memory, so the source must limit their number and depth.
pub struct TreeWriter<'t, 'w> {
    streams: &'t mut StreamWriter<'w>,
    files: Vec<File>,
    /// The contents of the most recent files, which are not stored yet.
    batch: Vec<Vec<u8>>,
}

struct File {
    path: String,
    modified: i64,
    chunks: Vec<ChunkRef>,
}

impl<'t, 'w> TreeWriter<'t, 'w> {
    /// Starts an empty tree.
    pub fn new(streams: &'t mut StreamWriter<'w>) -> Self {
        Self {
            streams,
            files: Vec::new(),
            batch: Vec::new(),
        }
    }

    /// Adds a file of up to 32 MiB at a relative path, in any order. `modified` is in Unix seconds.
    pub fn add(&mut self, path: String, content: Vec<u8>, modified: i64) -> Result<()> {
        let shared = self.streams.shared;
        shared.throttle_read(content.len());
        shared.check_cancelled()?;
        add(&shared.stats.bytes_read, content.len() as u64);
        shared.density.count(Method::Samples, content.len() as u64, false);
        shared.density.examine(Method::Samples, &content);
        let chunks = content.chunks(CHUNK_MAX).map(|bytes| ChunkRef {
            id: shared.settings.keys.data_id(bytes),
            len: bytes.len() as u32,
        });
        self.files.push(File {
            path,
            modified,
            chunks: chunks.collect(),
        });
        self.batch.push(content);
        if self.batch.len() >= BATCH_FILES || self.batch.iter().map(Vec::len).sum::<usize>() >= BATCH_BYTES {
            self.flush()?;
        }
        Ok(())
    }

    /// Discards all but the first `len` files.
    pub fn truncate(&mut self, len: usize) {
        let discarded = self.files.len().saturating_sub(len);
        self.batch.truncate(self.batch.len().saturating_sub(discarded));
        self.files.truncate(len);
    }

    /// Adds the tree to the snapshot at the absolute `path`.
    pub fn finish(mut self, path: &str) -> Result<()> {
        self.flush()?;
        let mut files = std::mem::take(&mut self.files);
        files.sort_unstable_by(|a, b| a.path.split('/').cmp(b.path.split('/')));
        if files.windows(2).any(|pair| pair[0].path == pair[1].path) {
            return Err(fault::invalid("the source returned the same object twice"));
        }
        let entry = self.store_directory(&files, 0)?;
        self.streams.add_tree(path, entry)
    }

    fn flush(&mut self) -> Result<()> {
        let files = &self.files[self.files.len() - self.batch.len()..];
        let ids = files.iter().flat_map(|file| &file.chunks).map(|chunk| chunk.id);
        let chunks: Vec<_> = ids
            .zip(self.batch.iter().flat_map(|content| content.chunks(CHUNK_MAX)))
            .collect();
        self.streams.sink.store_chunks(self.streams.shared, &chunks)?;
        self.batch.clear();
        Ok(())
    }

    /// Stores one directory and its subdirectories, and returns its entry. `files` are sorted, and the first `depth`
    /// components of their paths name the directory.
    fn store_directory(&mut self, files: &[File], depth: usize) -> Result<Entry> {
        let shared = self.streams.shared;
        let (mut builder, mut newest_mtime) = (DirBuilder::new(Arc::clone(&shared.settings.keys)), 0);
        for group in files.chunk_by(|a, b| a.component(depth) == b.component(depth)) {
            shared.check_cancelled()?;
            let mut entry = match group {
                [file] if file.component(depth + 1).is_none() => {
                    add(&shared.stats.files, 1);
                    add(&shared.stats.bytes, file.size());
                    file.entry()
                }
                _ => self.store_directory(group, depth + 1)?,
            };
            entry.name = group[0].component(depth).unwrap_or_default().into();
            newest_mtime = newest_mtime.max(entry.mtime.secs);
            self.streams.push_entry(&mut builder, &entry)?;
        }
        Ok(Entry {
            mode: 0o700,
            mtime: whole_seconds(newest_mtime),
            kind: self.streams.finish_directory(builder)?,
            ..file_entry(0)
        })
    }
}

impl File {
    fn component(&self, index: usize) -> Option<&str> {
        self.path.split('/').nth(index)
    }

    fn size(&self) -> u64 {
        self.chunks.iter().map(|chunk| u64::from(chunk.len)).sum()
    }

    fn entry(&self) -> Entry {
        let content = Content::Inline(self.chunks.clone());
        Entry {
            mtime: Timestamp {
                secs: self.modified,
                nanos: content_nanos(&content),
            },
            kind: EntryKind::File {
                size: self.size(),
                strategy: Strategy::ContentDefined,
                content,
            },
            ..file_entry(0)
        }
    }
}
