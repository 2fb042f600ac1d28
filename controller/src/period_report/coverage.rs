//! Determines the times for which an intact audit log has every outcome.

use crate::catalog::{
    audit::{ALL_OUTCOMES, AuditLog, OWN_LOG},
    model::Audit,
};
use holdfast_core::{UnixMillis, exact_time};
use holdfast_net::audit::{Head, OK};
use std::ops::Range;

/// Maximum number of gaps that a report lists separately.
const GAPS_MAX: usize = 100;

const BEFORE_LOGS: &str = "the audit logs start later";
const BEFORE_OUTCOMES: &str =
    "the audit log may lack scheduled backups, tests and copies, which earlier versions omitted";
const ROLLED_BACK: &str = "the catalog was rolled back, so audit records may have been lost";
const LOG_ENDED: &str =
    "the audit log of an earlier controller ends, and its later records were not imported";
const FUTURE: &str = "this time was in the future when the report was made";

/// A part of one log, and why it cannot be relied on, if so.
struct Span {
    times: Range<UnixMillis>,
    defect: Option<String>,
}

/// Receives the records of each log in order.
#[derive(Default)]
pub(super) struct Coverage {
    finished: Vec<Span>,
    log: LogState,
}

#[derive(Default)]
struct LogState {
    head: Head,
    spans: Vec<Span>,
    /// The start of the span that is not in `spans` yet.
    start: Option<UnixMillis>,
    last_at: UnixMillis,
    has_outcomes: bool,
}

impl Coverage {
    pub(super) fn push(&mut self, number: u32, record: &Audit) {
        let log = &mut self.log;
        log.start.get_or_insert(record.at);
        if let Err(broken) = log.head.push(record) {
            // Any earlier record may have been changed, including its time.
            log.head = Head::at(record);
            let end = record.at.max(log.last_at).saturating_add(1);
            log.spans = vec![Span {
                times: 0..end,
                defect: Some(format!("audit log {number} is broken: {broken}")),
            }];
            log.start = Some(end);
        }
        match record.action.as_str() {
            // In an upgraded cluster, a backup is the first evidence of a version that records all outcomes.
            ALL_OUTCOMES | "backup.finish" if !log.has_outcomes => {
                log.close(record.at, None);
                log.has_outcomes = true;
            }
            "retention.pause" | "site.force-failover" if record.outcome == OK => {
                log.close(log.last_at, None);
                log.close(record.at, Some(ROLLED_BACK));
            }
            _ => {}
        }
        log.last_at = record.at;
    }

    pub(super) fn finish_log(&mut self, expected: &AuditLog, now: UnixMillis) {
        let mut log = std::mem::take(&mut self.log);
        let (end, sequel) = match expected.number {
            OWN_LOG => (now, FUTURE),
            _ => (log.last_at, LOG_ENDED),
        };
        log.close(end, None);
        log.close(UnixMillis::MAX, Some(sequel));
        self.finished.append(&mut log.spans);
    }

    /// Describes each part of `period` that no log covers.
    pub(super) fn gaps(&self, period: &Range<UnixMillis>) -> Vec<String> {
        let mut bounds = vec![period.start, period.end];
        let ends = (self.finished.iter()).flat_map(|span| [span.times.start, span.times.end]);
        bounds.extend(ends.filter(|time| period.contains(time)));
        bounds.sort_unstable();
        bounds.dedup();

        let mut gaps = Vec::new();
        for (start, end) in bounds.iter().zip(bounds.iter().skip(1)) {
            let spans = self.finished.iter().filter(|span| span.times.contains(start));
            if spans.clone().any(|span| span.defect.is_none()) {
                continue;
            }
            // The newest log has the most specific reason.
            let reason = spans.rev().find_map(|span| span.defect.as_deref());
            gaps.push(format!(
                "from {} to {}: {}",
                exact_time(*start),
                exact_time(*end),
                reason.unwrap_or(BEFORE_LOGS)
            ));
        }
        if gaps.len() > GAPS_MAX {
            let unlisted = gaps.split_off(GAPS_MAX).len();
            gaps.push(format!("{unlisted} later parts of the period"));
        }
        gaps
    }
}

impl LogState {
    /// Ends the open span at `end`, and starts the next one there.
    fn close(&mut self, end: UnixMillis, defect: Option<&str>) {
        let Some(start) = self.start.filter(|start| *start < end) else {
            return;
        };
        let defect = defect.or((!self.has_outcomes).then_some(BEFORE_OUTCOMES));
        self.spans.push(Span {
            times: start..end,
            defect: defect.map(str::to_owned),
        });
        self.start = Some(end);
    }
}
