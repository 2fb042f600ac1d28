//! Orders streamed WAL frames against finished segments from other agents.
//!
//! A finished segment replaces the frames inside it. The agent that pushes it compares the two first, but frames can be
//! acknowledged between that comparison and the commit of its page, or after it. Both cases are refused here.

use crate::{
    catalog::{CatalogView, NewFile},
    error::{Error, Result},
    stream_tail::{segment_range, stored_segment},
};
use holdfast_core::{ErrorKind, Name, SourceRef, StreamId, StreamRange};
use holdfast_postgres::SegmentSize;
use holdfast_repo::{stream::Frame, tail::TailId};
use parking_lot::Mutex;
use std::{collections::HashMap, sync::Arc};
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};

/// Every segment is a whole number of blocks of this size.
const BLOCK: u64 = 1 << 20;

/// The latest writer of a stream in this tenure.
#[derive(Debug, Clone)]
pub(super) struct Latest {
    agent: Name,
    /// Its last frame with WAL, and the catalog index when that arrived.
    frame: Option<(StreamRange, u64)>,
}

type Slot = Arc<AsyncMutex<Option<Latest>>>;

/// Exists for one tenure, with one entry for each streamed PostgreSQL source.
pub(super) struct SegmentOrder {
    /// The catalog index at the start of the tenure. Nothing is known about earlier frames.
    since: u64,
    sources: Mutex<HashMap<SourceRef, Slot>>,
}

impl SegmentOrder {
    pub(super) fn new(since: u64) -> Self {
        Self {
            since,
            sources: Mutex::default(),
        }
    }

    fn slot(&self, source: &SourceRef) -> Slot {
        Arc::clone(self.sources.lock().entry(source.clone()).or_default())
    }

    /// Registers the writer of a WAL stream.
    pub(super) async fn writer(&self, source: &SourceRef, agent: &Name) -> FrameCheck {
        let (slot, agent) = (self.slot(source), agent.clone());
        slot.lock().await.get_or_insert_with(|| Latest {
            agent: agent.clone(),
            frame: None,
        });
        FrameCheck {
            slot,
            agent,
            clear: None,
        }
    }

    /// Admits a page from a session that was opened at that catalog index. The guard delays frames, and must be held until the page is in the catalog.
    ///
    /// # Errors
    /// `Fenced` if another agent may have streamed into one of the segments since the session was opened. The caller then
    /// compares again in a new session.
    pub(super) async fn admit_page(
        &self,
        source: &SourceRef,
        agent: &Name,
        opened_at: u64,
        files: &[NewFile],
    ) -> Result<Option<OwnedMutexGuard<Option<Latest>>>> {
        let segment = |file: &NewFile| segment_range(&file.name, SegmentSize::new(file.len).ok()?);
        let segments: Vec<StreamRange> = files.iter().filter_map(segment).collect();
        if segments.is_empty() {
            return Ok(None);
        }
        let latest = self.slot(source).lock_owned().await;
        if latest.as_ref().is_some_and(|own| own.agent == *agent) {
            return Ok(None);
        }
        let frame = latest.as_ref().and_then(|latest| latest.frame);
        let was_missed = |(frame, index): (StreamRange, u64)| {
            let holds = |segment: &StreamRange| {
                segment.stream == frame.stream && frame.start < segment.end && segment.start < frame.end
            };
            index >= opened_at && segments.iter().any(holds)
        };
        if opened_at <= self.since || frame.is_some_and(was_missed) {
            let text =
                "WAL may have been streamed into this segment since the session began; open a new session";
            return Err(Error::refused(ErrorKind::Fenced, text));
        }
        Ok(Some(latest))
    }
}

/// The checks of one stream writer.
pub(super) struct FrameCheck {
    slot: Slot,
    agent: Name,
    /// The catalog index at which this block of this stream was last found outside every stored segment.
    clear: Option<(u64, StreamId, u64)>,
}

impl FrameCheck {
    /// Admits frames before they are written.
    ///
    /// # Errors
    /// `Conflict` if a frame has WAL of a segment that is already stored.
    pub(super) async fn admit(&mut self, view: &CatalogView, id: &TailId, frames: &[Frame]) -> Result<()> {
        let mut latest = self.slot.lock().await;
        let index = view.applied_index();
        for range in frames
            .iter()
            .map(|frame| frame.range)
            .filter(|range| !range.is_empty())
        {
            let block = |offset: u64| Some((index, range.stream, offset / BLOCK));
            if self.clear != block(range.start) || self.clear != block(range.end - 1) {
                if let Some(segment) = stored_segment(view, id, &range)? {
                    let text = format!("{segment} was archived while it was still being streamed");
                    return Err(Error::refused(ErrorKind::Conflict, text));
                }
                self.clear = block(range.end - 1);
            }
            *latest = Some(Latest {
                agent: self.agent.clone(),
                frame: Some((range, index)),
            });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_core::HasKind as _;

    #[tokio::test]
    async fn a_segment_is_admitted_only_if_its_session_saw_all_frames_of_other_agents() {
        let (order, source) = (SegmentOrder::new(10), "db1/main".parse().unwrap());
        let admits = async |agent: &str, opened_at, name: &str| {
            let file = NewFile {
                name: name.into(),
                len: BLOCK,
                content: [0; 32],
                written_at: 0,
            };
            let admitted = order
                .admit_page(&source, &agent.parse().unwrap(), opened_at, &[file])
                .await;
            admitted
                .inspect_err(|error| assert_eq!(error.kind(), ErrorKind::Fenced))
                .is_ok()
        };
        let (second, third) = ("000000010000000000000002", "000000010000000000000003");
        // An earlier leader may have acknowledged frames.
        assert!(!admits("db2", 10, third).await);
        assert!(admits("db2", 10, "00000002.history").await);
        assert!(admits("db2", 11, third).await);

        let frame = StreamRange {
            stream: StreamId(1),
            start: 3 * BLOCK,
            end: 3 * BLOCK + 100,
            last_time: 1,
        };
        *order.slot(&source).lock().await = Some(Latest {
            agent: "db1".parse().unwrap(),
            frame: Some((frame, 20)),
        });
        assert!(!admits("db2", 20, third).await);
        assert!(admits("db2", 21, third).await);
        assert!(admits("db2", 20, second).await);
        assert!(admits("db1", 5, third).await);
    }
}
