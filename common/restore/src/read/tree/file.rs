//! Writes the content of one file in order, while its next regions are fetched.

use super::{memory_len, write_error};
use crate::{
    BlobOpener, Fetched, Result,
    bounds::{FILE_BYTES_AHEAD, REGION_BYTES, REGIONS_AHEAD},
    read::{
        ahead::Fetch,
        content::{SegmentReader, fetch_len},
        file_segments,
    },
};
use holdfast_core::{ChunkId, limits::IDS_PER_QUERY};
use holdfast_repo::{Content, Segment};
use std::{
    collections::{HashMap, VecDeque},
    io::{self, Read as _, Write},
    mem,
    sync::Arc,
};

/// Writes a file's content. Each segment is verified before it is written.
pub(super) fn write_content(
    opener: &mut BlobOpener,
    content: &Content,
    size: u64,
    path: &[u8],
    out: &mut dyn Write,
) -> Result<()> {
    let mut writer = RegionWriter {
        // Use a separate reader, because the visitor cannot borrow the opener that walks the file's nodes.
        reader: SegmentReader::new(opener.reader(), Arc::default())?,
        started: VecDeque::new(),
        raw: Vec::new(),
        path,
        out,
    };
    let mut region: Vec<Segment> = Vec::new();
    let mut region_bytes = 0;
    file_segments::visit(opener, content, size, &mut |_, segment: Segment| {
        let len = memory_len(&segment);
        if region_bytes + len > REGION_BYTES || region.len() >= IDS_PER_QUERY {
            writer.push(mem::take(&mut region))?;
            region_bytes = 0;
        }
        region_bytes += len;
        region.push(segment);
        Ok(())
    })
    .and_then(|()| writer.push(region))
    .and_then(|()| writer.finish())
    .map_err(|error| error.at(path))
}

/// Consecutive segments, and the fetch of their chunks.
struct Region {
    segments: Vec<Segment>,
    fetch: Fetch<HashMap<ChunkId, Fetched>>,
}

struct RegionWriter<'a> {
    reader: SegmentReader,
    /// The regions that are not written yet.
    started: VecDeque<Region>,
    raw: Vec<u8>,
    path: &'a [u8],
    out: &'a mut dyn Write,
}

impl RegionWriter<'_> {
    /// Starts to fetch the next region, after writing enough earlier ones to stay within the read-ahead limits.
    fn push(&mut self, segments: Vec<Segment>) -> Result<()> {
        while !self.has_room_for(&segments)
            && let Some(region) = self.started.pop_front()
        {
            self.write(region)?;
        }
        let fetch = self.reader.start_fetch(&segments);
        self.started.push_back(Region { segments, fetch });
        Ok(())
    }

    fn has_room_for(&self, segments: &[Segment]) -> bool {
        let started_len: usize = self
            .started
            .iter()
            .map(|region| fetch_len(&region.segments))
            .sum();
        self.started.len() < REGIONS_AHEAD && started_len + fetch_len(segments) <= FILE_BYTES_AHEAD
    }

    fn finish(&mut self) -> Result<()> {
        while let Some(region) = self.started.pop_front() {
            self.write(region)?;
        }
        Ok(())
    }

    fn write(&mut self, region: Region) -> Result<()> {
        let fetched = region.fetch.wait(self.reader.opener().reader())?;
        for segment in &region.segments {
            let written = if let Segment::Hole(len) = segment {
                io::copy(&mut io::repeat(0).take(*len), self.out).map(drop)
            } else {
                self.reader.read(segment, &fetched, &mut self.raw)?;
                self.out.write_all(&self.raw)
            };
            written.map_err(|source| write_error(self.path, source))?;
        }
        Ok(())
    }
}
