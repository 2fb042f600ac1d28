//! Frees the room of what was deleted, beside backups.

use crate::{
    catalog::{Actor, Queries as _},
    duty::{Duty, Leading, Next},
    error::{Error, Result},
    gc::{Gc, GcOptions},
};
use holdfast_core::{Clock as _, ErrorKind, SystemClock, UnixMillis, count_of};
use std::time::Duration;

/// How often it is looked whether there is something to free.
const LOOK: Duration = Duration::from_secs(2);
/// Least time between two looks at all deleted snapshots.
const LOOK_ANEW_MS: u64 = 600_000;
/// Least time between two collections.
const BETWEEN_MS: u64 = 24 * 3600 * 1000;
/// Longest time between two.
const ANYWAY_MS: u64 = 7 * BETWEEN_MS;
/// Disks are for backups first: of the time at most this part is taken for collections.
const SHARE: u64 = 10;

/// Collects garbage once a day, if there is any.
pub struct Collect {
    gc: Gc,
    /// No earlier than this.
    next_at: UnixMillis,
    /// Also without deleted snapshots: what broken runs and pruned WAL left.
    anyway_at: Option<UnixMillis>,
    /// Why the last collection failed.
    failure: Option<String>,
}

impl Collect {
    /// The duty over the collector.
    #[must_use]
    pub fn new(gc: Gc) -> Self {
        Self {
            gc,
            next_at: 0,
            anyway_at: None,
            failure: None,
        }
    }
}

#[async_trait::async_trait]
impl Duty for Collect {
    fn name(&self) -> &'static str {
        "collection"
    }

    fn failure(&self) -> Option<String> {
        self.failure.clone()
    }

    async fn step(&mut self, leading: &Leading) -> Result<Next> {
        let now = leading.now();
        if now < self.next_at || leading.view().retention_paused_at()?.is_some() {
            return Ok(Next::idle(LOOK));
        }
        let anyway_at = *self.anyway_at.get_or_insert(now + BETWEEN_MS);
        if now < anyway_at && self.failure.is_none() && !self.gc.has_forgettable()? {
            self.next_at = now + LOOK_ANEW_MS;
            return Ok(Next::idle(LOOK));
        }
        let options = GcOptions {
            beside: true,
            ..GcOptions::default()
        };
        let began = SystemClock.boot();
        let report = match self.gc.run(Actor::System, options).await {
            Ok(report) => report,
            // An operator collects.
            Err(Error::Refused(refusal)) if refusal.kind == ErrorKind::Conflict => {
                return Ok(Next::idle(LOOK));
            }
            Err(error) => {
                self.next_at = now + BETWEEN_MS;
                self.failure = Some(error.to_string());
                return Err(error);
            }
        };
        self.failure = None;
        let took = SystemClock.boot().saturating_sub(began).as_millis();
        let took = u64::try_from(took).unwrap_or(u64::MAX);
        self.anyway_at = Some(now + ANYWAY_MS);
        self.next_at = now.saturating_add(BETWEEN_MS.max(took.saturating_mul(SHARE)));
        Ok(Next::did(
            LOOK,
            format!(
                "removed {} and freed {} MiB",
                count_of(report.snapshots_forgotten, "deleted snapshot"),
                report.bytes_freed >> 20
            ),
        ))
    }
}
