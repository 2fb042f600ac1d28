//! Commits markers, probes the database after each, and watches the size of the slot.
//!
//! It has its own connection and never waits for the journal, so the slot stays bounded while the journal is blocked.

use super::{DumpHost, slot::query};
use holdfast_driver_postgres::source::{LogicalConnection, hosts::Hosts, slot_name};
use holdfast_dump::changes::{
    range::{Cursor, End},
    readiness::{RETAINED_MAX, ServerState},
    tracker::{Marker, Probe},
};
use holdfast_engine::{
    error::{AgentError, Result},
    follow::FollowerContext,
};
use std::{
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::sync::watch;

/// The pause between markers, and its maximum if the catalog is slow to read.
const MARKER_INTERVAL: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(30));
/// Within those limits, the pause is this many times as long as a probe.
const PAUSE_PER_PROBE: u32 = 20;
/// The time that the commits before a marker get to become visible, as when they wait for a synchronous standby.
const SETTLE_TIME: Duration = Duration::from_millis(200);
/// A probe gives up long before `deadlock_timeout`, so it never makes a statement of the application fail.
const LOCK_TIMEOUT: &str = "SET lock_timeout = '100ms'";
/// Returns the oldest running transaction ID, and the next ID to be assigned. `age` does not consume an ID.
const TRANSACTIONS_QUERY: &str = "SET LOCAL lock_timeout = 0; \
    SELECT json_build_array(oldest, oldest + age((oldest % 4294967296)::text::xid)) \
    FROM txid_snapshot_xmin(txid_current_snapshot()) oldest";
/// A larger difference between the clocks of the server and the controllers is reported.
const CLOCK_DIFFERENCE_MAX_MS: u64 = 5000;
/// The failure of probes is reported after this time.
const FAILURE_PATIENCE: Duration = Duration::from_secs(60);

/// A number from the environment that replaces a constant in tests.
pub(super) fn test_value(variable: &str) -> Option<u64> {
    std::env::var(variable)
        .ok()
        .filter(|_| cfg!(debug_assertions))?
        .parse()
        .ok()
}

pub(super) fn marker_interval() -> Duration {
    test_value("HOLDFAST_TEST_MARKER_MS").map_or(MARKER_INTERVAL.0, |ms| Duration::from_millis(ms.max(1)))
}

/// Fails if the server cannot be streamed, or must not be.
pub(super) fn check_obstacles(state: &ServerState) -> Result<()> {
    state.obstacles(None).first().map_or(Ok(()), |obstacle| {
        Err(AgentError::conflict(format!(
            "{}; {}",
            obstacle.description, obstacle.remedy
        )))
    })
}

/// The results of a [`Prober`] so far.
#[derive(Clone, Default)]
pub(super) struct Probes {
    /// The number of the last marker whose probe has finished or failed.
    pub finished: u64,
    /// The last probe with an unchanged fingerprint.
    pub unchanged: Option<Arc<Probe>>,
    /// Whether a later probe found another fingerprint.
    pub has_changed: bool,
    /// The end of the server's WAL at the last marker.
    pub flushed: u64,
    /// No commit before this position still waits for a standby. Confirming a later position could release one, if
    /// `synchronous_standby_names` changed to match the stream.
    pub settled: u64,
    /// The next value of `settled`, and the ID below which all transactions must finish first.
    unsettled: Option<(u64, u64)>,
}

impl Probes {
    /// Advances `settled`, given the oldest running and the next transaction ID at a time after `flushed` was read.
    fn settle(&mut self, oldest: u64, next: u64) {
        if let Some((position, _)) = self.unsettled.take_if(|(_, limit)| *limit <= oldest) {
            self.settled = position;
        }
        self.unsettled.get_or_insert((self.flushed, next));
    }
}

pub(super) struct Prober<'p> {
    pub context: &'p FollowerContext,
    pub hosts: &'p Hosts<DumpHost>,
    pub connection: &'p mut LogicalConnection,
    /// The range, as it was when the connection began.
    pub range: Cursor,
    pub nonce: &'p str,
    pub sequence_queries: Vec<String>,
}

impl Prober<'_> {
    /// Runs until the slot must be dropped, or the connection fails.
    pub async fn run(mut self, results: &watch::Sender<Probes>) -> Result<End> {
        let state_query = ServerState::query(&slot_name(&self.context.source));
        let retained_max = test_value("HOLDFAST_TEST_SLOT_BYTES").unwrap_or(RETAINED_MAX);
        let (interval, mut succeeded_at) = (marker_interval(), Instant::now());
        let mut probes = Probes::default();
        self.connection.row(LOCK_TIMEOUT).await?;
        loop {
            // A locked catalog must not cost the range, so this query alone may wait.
            let patient_query = format!("SET LOCAL lock_timeout = 0; {state_query}");
            let state: ServerState = query(self.connection, &patient_query).await?;
            let difference_ms = self.context.now().abs_diff((state.time_us / 1000).unsigned_abs());
            if let Err(end) = self.range.check_bound(&state, retained_max) {
                return Ok(end);
            }
            check_obstacles(&state)?;
            (probes.finished, probes.flushed) = (probes.finished + 1, state.flushed);
            let (oldest, next) = query(self.connection, TRANSACTIONS_QUERY).await?;
            probes.settle(oldest, next);
            let (started, settle_time) = (Instant::now(), SETTLE_TIME.min(interval / 4));
            let mut failure = None;
            match self.probe(probes.finished, settle_time, &mut failure).await {
                Ok(probe) if probe.fingerprint != self.range.origin.fingerprint => probes.has_changed = true,
                Ok(probe) if !probes.has_changed => probes.unchanged = Some(Arc::new(probe)),
                Ok(_) => {}
                Err(error) => failure = Some(error),
            }
            results.send_replace(probes.clone());
            if failure.is_none() {
                succeeded_at = Instant::now();
            }
            let problem = failure
                .filter(|_| succeeded_at.elapsed() > FAILURE_PATIENCE)
                .map(|error| format!("recent changes are not recoverable until the schema and sequences can be read: {error}"));
            let warning = (difference_ms > CLOCK_DIFFERENCE_MAX_MS).then(|| {
                "the clocks of the server and the controllers differ, and a target time is compared with the server's; \
                 synchronise them"
                    .to_owned()
            });
            self.context.report(|report| {
                report.retained_bytes = state.slot.map_or(0, |slot| slot.retained_bytes);
                (report.problems, report.warnings) = (Vec::from_iter(problem), Vec::from_iter(warning));
                self.hosts.report(report);
            });
            let pause = started.elapsed().saturating_sub(settle_time) * PAUSE_PER_PROBE;
            let pause = pause.min(interval * 3).min(MARKER_INTERVAL.1).max(interval);
            // A server that shuts down closes this connection first, and then waits for the stream's to end.
            if let Ok(error) = tokio::time::timeout(pause, self.connection.closed()).await {
                return Err(error);
            }
        }
    }

    /// Commits a marker and probes. The fingerprint is read even after a `failure` to read the sequences, which is what
    /// dropping one causes.
    async fn probe(
        &mut self,
        number: u64,
        settle_time: Duration,
        failure: &mut Option<AgentError>,
    ) -> Result<Probe> {
        self.connection
            .row(&Marker::statement(self.nonce, number, self.context.now()))
            .await?;
        tokio::time::sleep(settle_time).await;
        let mut values = Vec::new();
        for sql in &self.sequence_queries {
            match query::<Vec<Option<i64>>>(self.connection, sql).await {
                Ok(batch) => values.extend(batch),
                Err(error) => {
                    *failure = Some(error);
                    break;
                }
            }
        }
        let mut probe: Probe = query(self.connection, &Probe::query()).await?;
        (probe.number, probe.sequences) = (number, failure.is_none().then_some(values));
        Ok(probe)
    }
}
