//! Reconstructs a file from its previous version and a stream of its changed blocks.
//!
//! A segment is patched without its old bytes if possible. Otherwise, they are fetched from the store.

use super::{
    cutter::Cutter,
    patch::{blocks_within, indexes},
};
use crate::engine::content::stream_input::{StreamOptions, fill_exactly};
use holdfast_core::{Result, fault, limits::SEGMENT_LEN};
use holdfast_repo::{EntryKind, delta::BLOCK_LEN};
use std::{io::Read, sync::atomic::Ordering};

/// Describes a stream that holds only some blocks of a file.
#[derive(Debug, Clone, Copy)]
pub struct ChangedBlocks<'b> {
    /// The numbers of the blocks in the stream, in ascending order.
    pub numbers: &'b [u32],
    /// Any other block below this number is taken from the previous version, if it has that block. All remaining blocks
    /// are zeros.
    pub kept: u32,
}

/// Adds all segments of a file of `size` bytes, which is a multiple of the block length.
pub(super) fn read(
    cutter: &mut Cutter<'_>,
    options: &StreamOptions<'_>,
    size: u64,
    changes: ChangedBlocks<'_>,
    input: &mut dyn Read,
) -> Result<()> {
    let Some(EntryKind::File { size: old_size, .. }) = options.previous.map(|entry| &entry.kind) else {
        return Err(fault::conflict(format!(
            "the previous snapshot lacks {}",
            options.path
        )));
    };
    let offset_of = |block: u32| u64::from(block) * BLOCK_LEN as u64;
    let kept_end = offset_of(changes.kept).min(*old_size);
    let (shared, mut remaining) = (cutter.shared, changes.numbers);
    while cutter.offset < size {
        shared.check_cancelled()?;
        let start = cutter.offset;
        let end = size.min(start + SEGMENT_LEN as u64);
        let (numbers, later) = remaining.split_at(remaining.partition_point(|block| offset_of(*block) < end));
        remaining = later;
        let mut blocks = Vec::new();
        fill_exactly(
            shared,
            options.path,
            input,
            &mut blocks,
            numbers.len() * BLOCK_LEN,
        )?;
        let mut changed = 0_u128;
        for (number, block) in numbers.iter().zip(blocks.chunks(BLOCK_LEN)) {
            changed |= 1_u128 << (*number % u128::BITS);
            if let Some(relation) = &options.relation {
                relation.check_once(offset_of(*number), block);
            }
        }
        let len = (end - start) as usize;
        let kept = blocks_within((kept_end.clamp(start, end) - start) as usize) & !changed;
        if (kept | changed) == blocks_within(len)
            && let Some(patch) = cutter.prepare_patch(len, changed)?
        {
            cutter.apply_patch(patch, blocks)?;
            continue;
        }
        let mut bytes = shared.buffers.take(SEGMENT_LEN);
        bytes.resize(len, 0);
        if kept != 0 {
            let unreadable =
                || fault::corrupt(format!("the previous version of {} cannot be read", options.path));
            let old = cutter.old_segment()?.ok_or_else(unreadable)?;
            place(&mut bytes, kept, &cutter.load_blocks(&old, kept)?);
        }
        place(&mut bytes, changed, &blocks);
        cutter.dispatch_piece(bytes, vec![len as u32])?;
        // The whole piece has been counted, but only the changed blocks were read from the source.
        let unread = (len - blocks.len()) as u64;
        shared.stats.bytes_read.fetch_sub(unread, Ordering::Relaxed);
    }
    Ok(())
}

/// Copies `blocks` to their `positions` in a segment.
fn place(segment: &mut [u8], positions: u128, blocks: &[u8]) {
    for (index, block) in indexes(positions).zip(blocks.chunks(BLOCK_LEN)) {
        segment[index * BLOCK_LEN..][..BLOCK_LEN].copy_from_slice(block);
    }
}
