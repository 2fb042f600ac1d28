//! Orders streamed WAL frames against finished WAL segments.
//!
//! PostgreSQL's WAL reaches the controller twice: at once in small *frames* that an agent streams, and later in the
//! finished *segment* file, which an agent submits in a journal page.
//!
//! A finished segment replaces the frames inside it, so the agent that archives the segment first compares it with
//! those frames. This module prevents frames from escaping that comparison. If a frame may have arrived after the
//! comparison, the segment is refused. If the segment is already stored, the frame is refused.

use crate::{
    catalog::{CatalogView, NewFile},
    error::{Error, Result},
    stream_tail::{segment_range, stored_segment},
};
use holdfast_core::{ErrorKind, Name, SourceRef, StreamId, StreamRange};
use holdfast_postgres::{SegmentSize, UNARCHIVED_SEGMENTS_MAX};
use holdfast_repo::{stream::Frame, tail::TailId};
use parking_lot::Mutex;
use std::{collections::HashMap, sync::Arc};
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};

/// Every segment is a whole number of blocks of this size.
const BLOCK_LEN: u64 = 1 << 20;

/// The last frame with WAL that a stream received in this tenure (the current leader's period of service).
#[derive(Debug)]
pub(super) struct LastFrame {
    agent: Name,
    range: StreamRange,
    /// The offset from which the frames up to this one are contiguous.
    contiguous_from: u64,
    /// The applied Raft log index when the frame was written. Sessions that were opened after it can read the frame.
    index: u64,
}

type Slot = Arc<AsyncMutex<Option<LastFrame>>>;

/// While held, blocks all other frames and segments of a source.
pub(super) type OrderGuard = OwnedMutexGuard<Option<LastFrame>>;

/// The agent and session that submit a page.
#[derive(Debug, Clone, Copy)]
pub(super) struct Submitter<'a> {
    pub agent: &'a Name,
    /// The Raft log index at which its session was opened.
    pub opened_at: u64,
    /// Whether the page contains the bytes that this agent itself streamed.
    pub is_follower: bool,
}

/// Ordering state for one tenure, with one entry per streamed PostgreSQL source.
pub(super) struct SegmentOrder {
    /// The Raft log index at the start of the tenure. Nothing is known about earlier frames.
    start_index: u64,
    sources: Mutex<HashMap<SourceRef, Slot>>,
}

impl SegmentOrder {
    pub(super) fn new(start_index: u64) -> Self {
        Self {
            start_index,
            sources: Mutex::default(),
        }
    }

    fn slot(&self, source: &SourceRef) -> Slot {
        Arc::clone(self.sources.lock().entry(source.clone()).or_default())
    }

    /// Creates the checks for a writer of a WAL stream.
    pub(super) fn writer(&self, source: &SourceRef, agent: &Name) -> FrameCheck {
        FrameCheck {
            slot: self.slot(source),
            agent: agent.clone(),
            last_checked: None,
        }
    }

    /// Checks that a journal page may be appended. If it has WAL segments, the returned guard must be held until the
    /// page is in the catalog or has been rejected.
    ///
    /// # Errors
    /// `Fenced` if WAL may have been streamed into one of the segments since the session was opened. The submitter then
    /// compares again in a new session.
    pub(super) async fn admit_page(
        &self,
        source: &SourceRef,
        submitter: Submitter<'_>,
        files: &[NewFile],
    ) -> Result<Option<OrderGuard>> {
        let segment = |file: &NewFile| segment_range(&file.name, SegmentSize::new(file.len).ok()?);
        let segments: Vec<StreamRange> = files.iter().filter_map(segment).collect();
        if segments.is_empty() {
            return Ok(None);
        }
        let guard = self.slot(source).lock_owned().await;
        // Whether the submitter may not have seen this frame when it compared its segments.
        let was_missed = |last: &LastFrame| {
            let frame = last.range;
            let overlaps = |segment: &StreamRange| {
                // A stream continues into the next segments before this one is stored.
                let start = last.contiguous_from.max(
                    frame
                        .start
                        .saturating_sub(UNARCHIVED_SEGMENTS_MAX * segment.len()),
                );
                segment.stream == frame.stream && start < segment.end && segment.start < frame.end
            };
            let was_streamed_by_submitter = submitter.is_follower && last.agent == *submitter.agent;
            !was_streamed_by_submitter && last.index >= submitter.opened_at && segments.iter().any(overlaps)
        };
        // An earlier leader may have acknowledged frames that this one knows nothing about.
        let predates_tenure = submitter.opened_at <= self.start_index && !submitter.is_follower;
        if predates_tenure || guard.as_ref().is_some_and(was_missed) {
            let text =
                "WAL may have been streamed into this segment since the session began; open a new session";
            return Err(Error::refused(ErrorKind::Fenced, text));
        }
        Ok(Some(guard))
    }
}

/// The checks of one stream writer.
pub(super) struct FrameCheck {
    slot: Slot,
    agent: Name,
    /// The last lookup that found no stored segment. A frame in the same block needs no lookup until the catalog
    /// changes.
    last_checked: Option<Lookup>,
}

/// Identifies a search of the catalog for the segment that contains one block of a stream.
#[derive(PartialEq, Eq)]
struct Lookup {
    applied_index: u64,
    stream: StreamId,
    block: u64,
}

impl FrameCheck {
    /// Admits frames. The result must be held until they are written.
    ///
    /// # Errors
    /// `Conflict` if a frame has WAL of a segment that is already stored.
    pub(super) async fn admit(
        &mut self,
        view: CatalogView,
        id: &TailId,
        frames: &[Frame],
    ) -> Result<Option<Admitted>> {
        let ranges = || {
            frames
                .iter()
                .map(|frame| frame.range)
                .filter(|range| !range.is_empty())
        };
        if ranges().next().is_none() {
            return Ok(None);
        }
        let mut guard = Arc::clone(&self.slot).lock_owned().await;
        let index = view.applied_index();
        for range in ranges() {
            let lookup_at = |offset: u64| {
                Some(Lookup {
                    applied_index: index,
                    stream: range.stream,
                    block: offset / BLOCK_LEN,
                })
            };
            if self.last_checked != lookup_at(range.start) || self.last_checked != lookup_at(range.end - 1) {
                if let Some(segment) = stored_segment(&view, id, &range)? {
                    let text = format!("{segment} was archived while it was still being streamed");
                    return Err(Error::conflict(text));
                }
                self.last_checked = lookup_at(range.end - 1);
            }
        }
        for range in ranges() {
            // A frame that is sent again after a reconnection overlaps its predecessor.
            let continued = guard
                .take()
                .filter(|last| last.range.stream == range.stream && range.start <= last.range.end);
            *guard = Some(LastFrame {
                agent: self.agent.clone(),
                range,
                contiguous_from: continued.map_or(range.start, |last| last.contiguous_from.min(range.start)),
                index,
            });
        }
        Ok(Some(Admitted { guard, view }))
    }
}

/// A guard for frames that are being written. When dropped, it advances `LastFrame::index`, because a session that was
/// opened during the write may not have seen the frames.
pub(super) struct Admitted {
    guard: OrderGuard,
    view: CatalogView,
}

impl Drop for Admitted {
    fn drop(&mut self) {
        if let Some(last) = &mut *self.guard {
            last.index = self.view.applied_index();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_core::HasKind as _;

    #[tokio::test]
    async fn a_segment_is_admitted_only_if_its_submitter_saw_all_frames() {
        let (order, source) = (SegmentOrder::new(10), "db1/main".parse().unwrap());
        // Whether a page with the file `name` is admitted from a session that `agent` opened at index `opened_at`.
        let admits = async |agent: &str, opened_at, is_follower, name: &str| {
            let submitter = Submitter {
                agent: &agent.parse().unwrap(),
                opened_at,
                is_follower,
            };
            let file = NewFile {
                name: name.into(),
                len: BLOCK_LEN,
                content: [0; 32],
                written_at: 0,
            };
            let admitted = order.admit_page(&source, submitter, &[file]).await;
            admitted
                .inspect_err(|error| assert_eq!(error.kind(), ErrorKind::Fenced))
                .is_ok()
        };
        let (second, third) = ("000000010000000000000002", "000000010000000000000003");
        // An earlier leader may have acknowledged frames.
        assert!(!admits("db2", 10, false, third).await);
        assert!(admits("db2", 10, false, "00000002.history").await);
        assert!(admits("db2", 11, false, third).await);

        // db1 streamed a frame into the third segment at index 20.
        *order.slot(&source).lock().await = Some(LastFrame {
            agent: "db1".parse().unwrap(),
            range: StreamRange {
                stream: StreamId(1),
                start: 3 * BLOCK_LEN,
                end: 3 * BLOCK_LEN + 100,
                last_time: 1,
            },
            contiguous_from: 3 * BLOCK_LEN,
            index: 20,
        });
        assert!(!admits("db2", 20, false, third).await);
        assert!(!admits("db2", 20, true, third).await);
        assert!(!admits("db1", 20, false, third).await);
        assert!(admits("db2", 21, false, third).await);
        assert!(admits("db2", 20, false, second).await);
        assert!(admits("db1", 5, true, third).await);

        // The stream has also covered the earlier segments, of which the second may not be stored yet.
        order.slot(&source).lock().await.as_mut().unwrap().contiguous_from = 0;
        assert!(!admits("db2", 20, false, second).await);
        assert!(admits("db1", 20, true, second).await);
        let later = (1 + UNARCHIVED_SEGMENTS_MAX) * BLOCK_LEN;
        if let Some(last) = &mut *order.slot(&source).lock().await {
            (last.range.start, last.range.end) = (2 * BLOCK_LEN + later, 2 * BLOCK_LEN + later + 100);
        }
        assert!(admits("db2", 20, false, second).await);
        assert!(!admits("db2", 20, false, third).await);
    }
}
