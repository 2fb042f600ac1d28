//! Derives the report of a period from the audit logs, including those that a takeover imported.

mod coverage;
mod html;
mod ledger;
#[cfg(test)]
mod tests;

pub(crate) use html::html;

use crate::{
    catalog::{
        audit::{AuditLog, OWN_LOG},
        model::Audit,
    },
    error::Result,
    wire::invalid,
};
use coverage::Coverage;
use holdfast_core::{ClusterId, UnixMillis, exact_time};
use holdfast_net::period_report::Report;
use ledger::Ledger;

/// The requested period. By default, it starts with the oldest record and includes the present.
#[derive(Clone, Copy)]
pub(crate) struct Period {
    pub since: Option<UnixMillis>,
    pub until: Option<UnixMillis>,
}

/// Verifies every log, and summarises the records of the period. `read` returns a record by its log and sequence number.
/// `logs` must contain every record from before `now`.
pub(crate) fn build(
    cluster: ClusterId,
    mut logs: Vec<AuditLog>,
    read: impl Fn(u32, u64) -> Result<Option<Audit>>,
    requested: Period,
    now: UnixMillis,
) -> Result<Report> {
    // The oldest log comes first, because a later one can delete a source.
    logs.sort_by_key(|log| (log.number == OWN_LOG, log.last_at));
    let mut oldest = now;
    for log in &logs {
        // Without its first record, a log can be of any age.
        oldest = read(log.number, 1)?.map_or(0, |first| first.at.min(oldest));
    }
    let period = requested.since.unwrap_or(oldest)..requested.until.unwrap_or(now);
    if period.is_empty() {
        return Err(invalid(format!(
            "the period from {} to {} is empty; it must start before it ends",
            exact_time(period.start),
            exact_time(period.end)
        )));
    }

    let mut ledger = Ledger::new(period.clone());
    let mut coverage = Coverage::default();
    for (position, log) in logs.iter().enumerate() {
        // Logs that diverged after a rollback or a forced failover start with the same records, which count once.
        let mut twins: Vec<&AuditLog> = logs[..position].iter().collect();
        for sequence in 1..=log.head.sequence {
            let Some(record) = read(log.number, sequence)? else {
                continue;
            };
            coverage.push(log.number, &record);
            while let Some(twin) = twins.last()
                && read(twin.number, sequence)?.as_ref() != Some(&record)
            {
                twins.pop();
            }
            if twins.is_empty() {
                ledger.push(record);
            }
        }
        coverage.finish_log(log, now);
    }

    let mut gaps = coverage.gaps(&period);
    gaps.extend(ledger.omission());
    let (sources, events) = ledger.finish();
    Ok(Report {
        gaps,
        cluster,
        since: exact_time(period.start),
        until: exact_time(period.end),
        sources,
        events,
    })
}
