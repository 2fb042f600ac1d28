//! A follower's report, combined with the state of its writer and the outcome of its previous run.

use crate::journal::WriterStatus;
use holdfast_core::{StreamRange, UnixMillis, limits::PROBLEM_TEXT_MAX};
use holdfast_proto::v1;
use serde::{Deserialize, Serialize};

/// Maximum number of warnings, and of problems, in one report.
const TEXTS_MAX: usize = 8;

/// The state of a follower.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum FollowerState {
    /// It is connecting.
    #[default]
    Starting,
    /// It is writing the source's changes to the journal.
    Streaming,
    /// It is waiting while another agent that is a member of the source follows it.
    Standby,
    /// It cannot follow the source.
    Failed,
}

/// The status that a follower reports about itself. Each run starts with an empty report.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FollowerReport {
    /// The follower's state.
    pub state: FollowerState,
    /// Bytes at the source that were not appended yet.
    pub lag_bytes: u64,
    /// WAL that the replication slot retains on the server.
    pub retained_bytes: u64,
    /// One line about the connection, such as the server's address.
    pub detail: String,
    /// Conditions that do not affect protection yet.
    pub warnings: Vec<String>,
    /// Conditions that affect protection.
    pub problems: Vec<String>,
}

/// A period for which data is missing from a stream, in the controllers' time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gap {
    /// When it began.
    pub from: UnixMillis,
    /// When it ended.
    pub to: UnixMillis,
    /// The cause.
    pub reason: String,
}

/// The parts of a follower's report that are kept only in memory.
#[derive(Default)]
pub struct Status {
    current: FollowerReport,
    /// The last report of a failed run, with its error. It is shown until a later run is streaming or on standby, so
    /// that the state does not alternate between "failed" and "starting".
    failed: Option<FollowerReport>,
    /// The source is no longer followed, and its follower task is cleaning up.
    is_removing: bool,
    /// The last frame that the controllers have acknowledged.
    durable: Option<StreamRange>,
    is_synchronous: bool,
    /// The last state that was reported, and the time at which it began.
    reported_state: (&'static str, UnixMillis),
}

impl Status {
    /// Starts an empty report for a new run or clean-up.
    pub fn begin(&mut self, is_removing: bool) {
        if self.is_removing != is_removing {
            self.failed = None;
        }
        (self.current, self.is_removing) = (FollowerReport::default(), is_removing);
    }

    pub(super) fn update(&mut self, change: impl FnOnce(&mut FollowerReport)) {
        change(&mut self.current);
        if matches!(
            self.current.state,
            FollowerState::Streaming | FollowerState::Standby
        ) {
            self.failed = None;
        }
    }

    /// Records that a run has failed. Returns false if the previous run failed with the same error.
    pub fn fail(&mut self, error: String) -> bool {
        let is_new = self
            .failed
            .as_ref()
            .is_none_or(|failed| failed.problems.first() != Some(&error));
        let mut failed = std::mem::take(&mut self.current);
        failed.state = FollowerState::Failed;
        failed.problems.retain(|problem| *problem != error);
        failed.problems.insert(0, error);
        self.failed = Some(failed);
        is_new
    }

    /// Clears the durable position after the journal was reset.
    pub fn forget_position(&mut self) {
        self.durable = None;
    }

    pub(super) fn note_writer(&mut self, writer: &WriterStatus) {
        self.durable = writer.durable.or(self.durable);
        self.is_synchronous = writer.is_synchronous;
    }

    pub(super) fn report(&mut self, writer: Option<WriterStatus>, now: UnixMillis) -> v1::FollowerReport {
        if let Some(writer) = &writer {
            self.note_writer(writer);
        }
        let writer = writer.unwrap_or_default();
        let current = &self.current;
        let failed = self
            .failed
            .as_ref()
            .filter(|_| current.state == FollowerState::Starting);
        let effective = failed.unwrap_or(current);
        let state = match effective.state {
            _ if self.is_removing => "removing",
            FollowerState::Starting => "starting",
            FollowerState::Streaming => "streaming",
            FollowerState::Standby => "standby",
            FollowerState::Failed => "failed",
        };
        if self.reported_state.0 != state {
            self.reported_state = (state, now);
        }
        // Prefer the warnings of the current run, even while it is starting, because they are newer.
        let warnings = if current.warnings.is_empty() {
            &effective.warnings
        } else {
            &current.warnings
        };
        v1::FollowerReport {
            state: state.into(),
            state_since: self.reported_state.1,
            lag_bytes: effective.lag_bytes.saturating_add(writer.lag_bytes),
            durable_at: self.durable.map_or(0, |range| range.last_time),
            stream: self.durable.map_or(0, |range| range.stream.0),
            offset: self.durable.map_or(0, |range| range.end),
            retained_bytes: effective.retained_bytes.max(current.retained_bytes),
            detail: shortened(&effective.detail),
            warnings: bounded(warnings.iter()),
            problems: bounded(writer.problems.iter().chain(&effective.problems)),
            is_synchronous: self.is_synchronous,
            ..v1::FollowerReport::default()
        }
    }
}

pub(super) fn shortened(text: &str) -> String {
    text.chars().take(PROBLEM_TEXT_MAX).collect()
}

fn bounded<'a>(texts: impl Iterator<Item = &'a String>) -> Vec<String> {
    texts.take(TEXTS_MAX).map(|text| shortened(text)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_is_reported_until_a_later_run_works() {
        let mut status = Status::default();
        assert_eq!(status.report(None, 1).state, "starting");
        for now in 2..5 {
            status.update(|report| report.warnings = vec!["the slot is large".into()]);
            assert_eq!(status.fail("cannot connect".into()), now == 2);
            status.begin(false);
            let report = status.report(None, now);
            assert_eq!((report.state.as_str(), report.state_since), ("failed", 2));
            assert_eq!(report.problems, ["cannot connect"]);
            assert_eq!(report.warnings, ["the slot is large"]);
        }
        status.update(|report| (report.state, report.lag_bytes) = (FollowerState::Streaming, 10));
        let writer = WriterStatus {
            lag_bytes: 5,
            ..WriterStatus::default()
        };
        let report = status.report(Some(writer), 9);
        assert_eq!(
            (report.state.as_str(), report.state_since, report.lag_bytes),
            ("streaming", 9, 15)
        );
        assert!(report.problems.is_empty() && report.warnings.is_empty());
    }
}
