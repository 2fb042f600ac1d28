//! Files of a source's journal, and what they make up.

use super::id;
use crate::{error::Result, format::time};
use holdfast_core::SnapshotId;
use holdfast_net::Fault;
use holdfast_proto::v1;
use holdfast_restore::postgres::{Segment, TimelineContents};
use serde::Serialize;

/// A file that is kept.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct JournalFileRow {
    pub name: String,
    pub bytes: u64,
    pub kept_at: Option<String>,
    pub page: SnapshotId,
    /// Other contents that were handed in under its name.
    pub divergent: usize,
    #[serde(skip)]
    pub kept_millis: u64,
    /// When it was last written; for a range entry, the time of its last record. 0 if unknown.
    #[serde(skip)]
    pub written_millis: u64,
}

impl TryFrom<v1::JournalFile> for JournalFileRow {
    type Error = Fault;
    fn try_from(wire: v1::JournalFile) -> Result<Self> {
        let v1::JournalFile {
            name,
            len,
            content: _,
            page,
            kept_at,
            divergent,
            written_at,
        } = wire;
        Ok(Self {
            name,
            bytes: len,
            kept_at: time(kept_at),
            page: id(&page)?,
            divergent: divergent.len(),
            kept_millis: kept_at,
            written_millis: written_at,
        })
    }
}

/// What a journal holds of one timeline.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct TimelineRow {
    timeline: u32,
    segments: u64,
    first: Option<String>,
    last: Option<String>,
    /// What a recovery across them would miss.
    missing: Vec<Gap>,
    /// What the policy deleted between the first and the last.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    deleted: Vec<Gap>,
    history: bool,
    /// The segment in the middle of which it ended.
    partial: Option<String>,
}

/// Consecutive segments that are not there.
#[derive(Debug, Clone, PartialEq, Serialize)]
struct Gap {
    first: String,
    last: String,
}

impl From<TimelineContents> for TimelineRow {
    fn from(of: TimelineContents) -> Self {
        let (first, last) = of.ends.unzip();
        let named = |gaps: Vec<(Segment, Segment)>| {
            let gaps = gaps.into_iter().map(|(first, last)| Gap {
                first: first.to_string(),
                last: last.to_string(),
            });
            gaps.collect()
        };
        Self {
            timeline: of.timeline.get(),
            segments: of.segments,
            first: first.map(|first| first.to_string()),
            last: last.map(|last| last.to_string()),
            missing: named(of.gaps),
            deleted: named(of.deleted),
            history: of.has_history,
            partial: of.partial.map(|partial| partial.to_string()),
        }
    }
}

/// A journal in its stable JSON form.
#[derive(Debug, Serialize)]
pub struct JournalDescription<'a> {
    kind: &'static str,
    items: &'a [TimelineRow],
    /// Agents whose spools may hold more of it.
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    tails: &'a [TailRow],
}

impl<'a> JournalDescription<'a> {
    pub fn new(items: &'a [TimelineRow], tails: &'a [TailRow]) -> Self {
        Self {
            kind: "JournalTimelineList",
            items,
            tails,
        }
    }
}

/// An agent whose spool may hold WAL that the journal lacks.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct TailRow {
    pub agent: String,
    /// False when the agent just said that there is none.
    pub open: bool,
    pub why: String,
    since: Option<String>,
}

impl From<v1::JournalTail> for TailRow {
    fn from(wire: v1::JournalTail) -> Self {
        let v1::JournalTail {
            agent,
            opened_at,
            is_open,
            why,
        } = wire;
        Self {
            agent,
            open: is_open,
            why,
            since: time(opened_at),
        }
    }
}
