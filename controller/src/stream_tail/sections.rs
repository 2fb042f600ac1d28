//! An index of a tail's file, with which trimming skips the frames that it removes.

use super::state::encoded_len;
use holdfast_core::StreamRange;
use holdfast_repo::{stream::Frame, tail::TAIL_HEADER_LEN};
use std::slice;

/// A section accepts no more frames once it has this many bytes.
const SECTION_LEN: u64 = 256 << 10;

/// A place between two frames of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Place {
    pub offset: u64,
    /// The number of frames before it.
    pub frames: usize,
}

/// Contiguous frames.
struct Section {
    start: Place,
    range: StreamRange,
    last_frame: StreamRange,
}

pub(super) struct Sections {
    sections: Vec<Section>,
    end: Place,
}

impl Sections {
    /// Indexes a file that has these frames.
    pub fn of(frames: &[Frame]) -> Self {
        let mut this = Self {
            sections: Vec::new(),
            end: Place {
                offset: TAIL_HEADER_LEN as u64,
                frames: 0,
            },
        };
        this.add(frames);
        this
    }

    pub fn frame_count(&self) -> usize {
        self.end.frames
    }

    pub fn add(&mut self, frames: &[Frame]) {
        for frame in frames {
            let range = frame.range;
            match self.sections.last_mut() {
                Some(last)
                    if range.follows(&last.range) && self.end.offset - last.start.offset < SECTION_LEN =>
                {
                    last.range = StreamRange {
                        start: last.range.start,
                        ..range
                    };
                    last.last_frame = range;
                }
                _ => self.sections.push(Section {
                    start: self.end,
                    range,
                    last_frame: range,
                }),
            }
            self.end.offset += encoded_len(slice::from_ref(frame));
            self.end.frames += 1;
        }
    }

    /// A place before which all frames are covered.
    pub fn covered_until(&self, is_covered: impl Fn(&StreamRange) -> bool) -> Place {
        // A heartbeat at the end of a covered range can be newer than what covers it.
        let mut sections = self.sections.iter();
        let needed = sections.find(|section| !is_covered(&section.range) || !is_covered(&section.last_frame));
        needed.map_or(self.end, |section| section.start)
    }
}
