//! The outcomes of each source's backup jobs by local day. They do not show whether the source is protected.

use super::{
    format::date,
    query::RecentJobs,
    zone::{from_local, to_local},
};
use crate::rows::JobRow;
use holdfast_core::{SourceRef, UnixMillis};
use holdfast_proto::job_state;
use serde::Serialize;
use std::collections::BTreeMap;

pub(in crate::console) const DAYS: usize = 30;
pub(in crate::console) const DAY: UnixMillis = 24 * 3600 * 1000;
/// Maximum number of pages of jobs read for the history: enough for a daily backup of about 1,300 sources. Earlier days
/// are shown as not loaded.
pub(in crate::console) const PAGES_MAX: usize = 40;

pub(in crate::console) struct History {
    /// The start of the first day, on the local clock.
    start: u64,
    /// Index of the first day whose jobs were all read.
    first_known: usize,
    runs: BTreeMap<SourceRef, [JobCounts; DAYS]>,
}

/// The backup outcome of one source on one day.
#[derive(Debug, Serialize)]
pub(in crate::console) struct Day {
    /// `ok`, `warn`, `bad`, `running`, `none` or `unknown`.
    kind: &'static str,
    text: String,
}

#[derive(Debug, Clone, Copy, Default)]
struct JobCounts {
    succeeded: u32,
    partial: u32,
    failed: u32,
    cancelled: u32,
    unfinished: u32,
}

/// Returns the start of the first of the `DAYS` days that end today.
pub(in crate::console) fn start(now: UnixMillis) -> UnixMillis {
    from_local((to_local(now) / DAY).saturating_sub(DAYS as u64 - 1) * DAY)
}

/// Returns the newest backup of `source` that has finished and was not cancelled, if it failed. The source remains
/// protected until a backup is overdue, so its protection state does not show such a failure.
pub(in crate::console) fn last_failure<'a>(
    recent: Option<&'a RecentJobs>,
    source: &SourceRef,
) -> Option<&'a JobRow> {
    let has_failed = |job: &JobRow| matches!(job.state.as_str(), job_state::FAILED | job_state::INTERRUPTED);
    let has_snapshot = |job: &JobRow| matches!(job.state.as_str(), job_state::SUCCEEDED | job_state::PARTIAL);
    let jobs = recent?.jobs.iter();
    jobs.filter(|job| job.source == *source && job.kind == "backup")
        .filter(|job| has_failed(job) || has_snapshot(job))
        .max_by_key(|job| job.created_millis)
        .filter(|job| has_failed(job))
}

impl History {
    /// Counts the backup jobs of each source and day. If `recent` is `None`, every day is unknown.
    pub(in crate::console) fn new(start: UnixMillis, recent: Option<&RecentJobs>) -> Self {
        let start = to_local(start) / DAY * DAY;
        // Later times count as today, because the controller's clock may be slightly ahead of this machine's.
        let day_of =
            |at: UnixMillis| Some((to_local(at).checked_sub(start)? / DAY).min(DAYS as u64 - 1) as usize);
        let mut runs: BTreeMap<SourceRef, [JobCounts; DAYS]> = BTreeMap::new();
        let jobs = recent.iter().flat_map(|recent| &recent.jobs);
        for job in jobs.filter(|job| job.kind == "backup") {
            if let Some(day) = day_of(job.created_millis) {
                runs.entry(job.source.clone()).or_default()[day].add_job(&job.state);
            }
        }
        let first_known = recent.map_or(DAYS, |recent| {
            recent.cut_at.and_then(day_of).map_or(0, |day| day + 1)
        });
        Self {
            start,
            first_known,
            runs,
        }
    }

    /// The days of a source, oldest first.
    pub(in crate::console) fn of(&self, source: &SourceRef) -> Vec<Day> {
        let days = self.runs.get(source).copied().unwrap_or_default();
        let days = days.iter().enumerate().map(|(index, runs)| {
            let (kind, text) = if index < self.first_known {
                ("unknown", "not loaded".to_owned())
            } else {
                (runs.kind(), runs.text())
            };
            let text = format!(
                "{}: {text}",
                date(from_local(self.start + index as u64 * DAY), "%Y-%m-%d")
            );
            Day { kind, text }
        });
        days.collect()
    }
}

impl JobCounts {
    fn add_job(&mut self, state: &str) {
        *match state {
            job_state::SUCCEEDED => &mut self.succeeded,
            job_state::PARTIAL => &mut self.partial,
            job_state::FAILED | job_state::INTERRUPTED => &mut self.failed,
            job_state::CANCELLED => &mut self.cancelled,
            _ => &mut self.unfinished,
        } += 1;
    }

    fn kind(&self) -> &'static str {
        match (self.succeeded, self.partial, self.failed) {
            (1.., 0, 0) => "ok",
            (0, 0, 1..) => "bad",
            (0, 0, 0) if self.unfinished > 0 => "running",
            (0, 0, 0) => "none",
            _ => "warn",
        }
    }

    fn text(&self) -> String {
        let counts = [
            (self.succeeded, "succeeded"),
            (self.partial, "partial"),
            (self.failed, "failed"),
            (self.cancelled, "cancelled"),
            (self.unfinished, "unfinished"),
        ];
        let counts = counts.iter().filter(|(count, _)| *count > 0);
        let parts: Vec<String> = counts.map(|(count, state)| format!("{count} {state}")).collect();
        if parts.is_empty() {
            "no backup recorded".to_owned()
        } else {
            parts.join(", ")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_proto::v1;

    #[test]
    fn only_fully_read_days_without_failures_are_successful() {
        let source: SourceRef = "web1/a".parse().unwrap();
        let runs = [
            (0, "succeeded"),
            (1, "succeeded"),
            (2, "failed"),
            (3, "failed"),
            (3, "succeeded"),
            (4, "cancelled"),
        ];
        let jobs = runs.map(|(day, state)| {
            let job = v1::Job {
                id: vec![1; 16].into(),
                kind: "backup".into(),
                source: Some(crate::cluster::wire_source(&source)),
                state: state.into(),
                created_at: day * DAY + 5,
                ..v1::Job::default()
            };
            job.try_into().unwrap()
        });
        let recent = RecentJobs {
            jobs: jobs.into(),
            cut_at: Some(5),
        };
        let kinds = |recent| -> Vec<_> {
            History::new(0, recent)
                .of(&source)
                .iter()
                .map(|day| day.kind)
                .collect()
        };
        assert_eq!(
            kinds(Some(&recent))[..6],
            ["unknown", "ok", "bad", "warn", "none", "none"]
        );
        assert_eq!(kinds(None), ["unknown"; DAYS]);
    }
}
