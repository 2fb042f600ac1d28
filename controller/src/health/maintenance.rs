//! Problems that develop slowly: overdue tasks, reduced scrubs, nearby limits and users that expire.

use super::{Concern, DAY_MS, Health, Report, kinds};
use crate::{
    catalog::{CatalogView, Queries as _, access::AccessQueries as _},
    duty::TaskDeadline,
    error::Result,
    storage::gc::LIVE_MAX,
};
use holdfast_core::{UnixMillis, format_size, limits};
use holdfast_policy::{ScrubSchedule, StoreDocument, format_duration};
use std::time::Duration;

/// A warning starts when this share of a limit is used.
const LIMIT_WARNING_PERCENT: u64 = 70;
/// How long before a user expires the warning starts.
const USER_NOTICE_MS: u64 = 30 * DAY_MS;
/// A user with a shorter lifetime is meant to be temporary, and expires without a warning.
const LASTING_USER_MS: u64 = 60 * DAY_MS;

impl Health {
    /// Adds the deadlines and their concerns to a report that already has its stores, streams and counts.
    pub(super) fn check_maintenance(
        &self,
        view: &CatalogView,
        now: UnixMillis,
        report: &mut Report,
    ) -> Result<()> {
        let state = self.maintenance.state();
        let mut others = Vec::new();
        if let Some(time) = state.catalog_unchecked_for {
            let checked_at = now.saturating_sub(time.as_millis() as u64);
            others.push(("catalog backup".to_owned(), checked_at + DAY_MS, Duration::ZERO));
        }
        let primary = self.member.config().scrub_schedule();
        report
            .concerns
            .extend(reduced_scrub("the primary store", primary));
        for record in view.replicas()? {
            let Ok(document) = serde_json::from_str::<StoreDocument>(&record.document) else {
                continue;
            };
            let (name, schedule) = (format!("store {}", record.name), document.scrub_schedule());
            // A secondary bucket is scrubbed less often by default.
            if document.has_scrub_schedule() || document.is_directory() || document.is_sftp() {
                report.concerns.extend(reduced_scrub(&name, schedule));
            }
            // A removable disk is scrubbed while it is connected, and an unavailable store has its own alert.
            let mut states = report
                .copies
                .iter()
                .filter(|copy| copy.name == record.name.as_str());
            if !document.removable && !states.any(|copy| matches!(copy.state.as_str(), "away" | "foreign")) {
                // After a time without power, the scrub must wait for the store's next window.
                let wait = Duration::from_millis(if document.has_window() { DAY_MS } else { 0 });
                others.extend(
                    schedule
                        .deadline(record.scrubbed_day)
                        .map(|at| (format!("scrub of {name}"), at, wait)),
                );
            }
        }
        report.deadlines = self.board.deadlines(now, others);
        let overdue = report.deadlines.iter().filter(|deadline| deadline.is_overdue);
        report
            .concerns
            .extend(overdue.map(|deadline| overdue_task(deadline, now)));

        let connections = report.counts.agents + 2 * view.open_sessions()?.len() as u64;
        report.concerns.extend(
            [
                near_limit(
                    "the catalog backup",
                    state.catalog_backup_bytes,
                    limits::SEALED_BLOB_MAX,
                    format_size,
                    "no further one can be written",
                ),
                near_limit(
                    "the number of chunks in the largest vault",
                    state.live_chunks_max,
                    LIVE_MAX,
                    |count| count.to_string(),
                    "its garbage is no longer collected",
                ),
                near_limit(
                    "the number of connections",
                    connections,
                    limits::CONNECTIONS_MAX,
                    |count| count.to_string(),
                    "agents cannot connect",
                ),
            ]
            .into_iter()
            .flatten(),
        );

        for user in view.users()?.iter().filter(|user| user.is_active(now)) {
            let (name, left) = (&user.spec.name, user.expires_at - now);
            if left < USER_NOTICE_MS && user.spec.lifetime_ms >= LASTING_USER_MS {
                let text = format!("user {name} expires in {}", format_duration(left));
                let concern = Concern::new(kinds::user_expires(name), format!("user {name}"), "", text);
                report
                    .concerns
                    .push(concern.with_remedy("create a new user for its work, then revoke this one"));
            }
        }
        Ok(())
    }
}

fn overdue_task(deadline: &TaskDeadline, now: UnixMillis) -> Concern {
    let TaskDeadline { task, at, .. } = deadline;
    let text = format!(
        "the controller task `{task}` should have completed {} ago",
        format_duration(now.saturating_sub(*at))
    );
    Concern {
        since: *at,
        ..Concern::new(kinds::task_overdue(), format!("overdue {task}"), "", text)
            .with_remedy("see `holdfastctl get tasks`")
    }
}

fn reduced_scrub(store: &str, schedule: ScrubSchedule) -> Option<Concern> {
    let text = match schedule.cycle_days() {
        Some(days) => format!("the scrub rereads {store} only once in {days} days"),
        None => format!("the scrub of {store} is off, so damage can go unnoticed"),
    };
    schedule.is_reduced().then(|| Concern {
        is_quiet: true,
        ..Concern::new(kinds::scrub_reduced(), format!("scrub {store}"), "", text)
    })
}

fn near_limit(
    subject: &str,
    used: u64,
    limit: usize,
    format: fn(u64) -> String,
    effect: &str,
) -> Option<Concern> {
    let (percent, limit) = (used.saturating_mul(100) / limit as u64, format(limit as u64));
    let text = format!("{subject} is at {percent}% of its limit of {limit}, beyond which {effect}");
    (percent >= LIMIT_WARNING_PERCENT)
        .then(|| Concern::new(kinds::limit_near(), format!("limit {subject}"), "", text))
}
