//! Assembles the snapshot entry of a large file from the results of several workers.
//!
//! - A *segment* is a range of the file that is deduplicated as a unit.
//! - A *piece* is a run of consecutive segments that one worker stores. Pieces are numbered in file order, but finish
//!   in any order.

use super::store_chunk::Sink;
use crate::engine::{
    shared::Shared,
    state::{
        file_assembly::{Draft, Patch},
        large_file::LargeFile,
    },
    stats::add,
};
use holdfast_core::{Result, fault};
use holdfast_repo::{Entry, EntryKind, NodeDraft};
use std::sync::atomic::Ordering;

impl LargeFile {
    /// Adds the segments of a stored piece. The last piece finishes the file.
    pub fn end_piece(&self, shared: &Shared, sink: &mut Sink, number: u32, drafts: Vec<Draft>) -> Result<()> {
        self.add(shared, sink, number, drafts)?;
        self.part_done(shared, sink)
    }

    /// Adds the segments of a piece, and stores the patches and nodes that are complete.
    pub fn add(&self, shared: &Shared, sink: &mut Sink, number: u32, drafts: Vec<Draft>) -> Result<()> {
        let keys = &shared.settings.keys;
        let mut assembly = self.assembly.lock();
        let patches = assembly.add(keys, number, drafts)?;
        let nodes = assembly.builder.take_nodes();
        drop(assembly);
        store_patches_and_nodes(shared, sink, patches, nodes)
    }

    /// Sets the file's final entry and marks the reader as finished.
    pub fn finish_reading(&self, shared: &Shared, sink: &mut Sink, entry: Entry) -> Result<()> {
        *self.final_entry.lock() = Some(entry);
        self.part_done(shared, sink)
    }

    /// Marks a piece or the reader as finished. The last call completes the file and fills its slot.
    fn part_done(&self, shared: &Shared, sink: &mut Sink) -> Result<()> {
        if self.pending.fetch_sub(1, Ordering::AcqRel) != 1 {
            return Ok(());
        }
        let keys = &shared.settings.keys;
        let mut assembly = std::mem::take(&mut *self.assembly.lock());
        let patch = assembly.seal_patch(keys);
        assembly.drain(keys)?;
        if !assembly.waiting.is_empty() {
            return Err(fault::internal("part of a file was lost"));
        }
        let (content, nodes) = assembly.builder.finish(keys)?;
        store_patches_and_nodes(shared, sink, patch.into_iter().collect(), nodes)?;
        let entry = self.final_entry.lock().take();
        let mut entry = entry.ok_or_else(|| fault::internal("a file was finished before its reader"))?;
        if let EntryKind::File {
            content: entry_content,
            size,
            ..
        } = &mut entry.kind
        {
            *entry_content = content;
            add(&shared.stats.bytes, *size);
        }
        add(&shared.stats.files, 1);
        if let Some(key) = self.link {
            shared.hard_links.finish_file(shared, sink, key, Some(&entry))?;
        }
        self.section.fill(self.index, Some(entry));
        self.section.part_done(shared, sink)
    }
}

fn store_patches_and_nodes(
    shared: &Shared,
    sink: &mut Sink,
    patches: Vec<Patch>,
    nodes: Vec<NodeDraft>,
) -> Result<()> {
    for (id, bytes) in &patches {
        sink.store_chunks(shared, &[(*id, bytes)])?;
    }
    nodes
        .into_iter()
        .try_for_each(|node| sink.store_node(shared, node))
}
