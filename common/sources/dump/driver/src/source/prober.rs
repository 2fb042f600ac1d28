//! Commits markers, probes the database after each, and watches the size of the slot.
//!
//! It has its own connection and never waits for the journal, so the slot stays bounded while the journal is blocked.

use super::{DumpHost, bases::Bases, contested, slot::query};
use holdfast_core::{Result, fault};
use holdfast_driver_postgres::source::{LogicalConnection, hosts::Hosts, slot_name};
use holdfast_dump::{
    Settings,
    changes::{
        range::{Cursor, End},
        readiness::{RETAINED_MAX, ServerState},
        schema::{SEQUENCES_PER_QUERY, Schema},
        tracker::{Marker, Probe},
    },
};
use holdfast_engine::follow::FollowerContext;
use std::{
    collections::VecDeque,
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::sync::watch;

/// The pause between markers, and its maximum if the catalog is slow to read.
const MARKER_INTERVAL: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(30));
/// Within those limits, the pause is this many times as long as a probe.
const PAUSE_PER_PROBE: u32 = 20;
/// After a change of the schema, the pause is shorter by this factor, because the gap lasts until two probes agree.
const CHANGE_SPEEDUP: u32 = 10;
/// Maximum number of schemas that wait for the receiver. It compares the next one with its own, so none is essential.
const SCHEMAS_MAX: usize = 4;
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
        Err(fault::conflict(format!(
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
    /// For each recent schema, the first marker that follows its reading, and the last probe that confirmed it.
    confirmed: VecDeque<(u64, Arc<Probe>)>,
    /// The end of the server's WAL at the last marker.
    pub flushed: u64,
    /// No commit before this position still waits for a standby. Confirming a later position could release one, if
    /// `synchronous_standby_names` changed to match the stream.
    pub settled: u64,
    /// The next value of `settled`, and the ID below which all transactions must finish first.
    unsettled: Option<(u64, u64)>,
}

impl Probes {
    /// A probe after the marker, whose fingerprint was also read before the marker.
    pub fn covering(&self, marker: u64) -> Option<Arc<Probe>> {
        let covers = |(first, probe): &&(u64, Arc<Probe>)| (*first..=probe.number).contains(&marker);
        self.confirmed
            .iter()
            .find(covers)
            .map(|(_, probe)| Arc::clone(probe))
    }

    fn confirm(&mut self, first_marker: u64, probe: Probe) {
        self.confirmed.retain(|(first, _)| *first != first_marker);
        self.confirmed.push_back((first_marker, Arc::new(probe)));
        self.confirmed
            .drain(..self.confirmed.len().saturating_sub(SCHEMAS_MAX));
    }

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
    pub settings: &'p Settings,
    pub bases: &'p Bases,
    /// The schema that was read last.
    pub schema: Arc<Schema>,
}

impl Prober<'_> {
    /// Runs until the slot must be dropped, or the connection fails.
    pub async fn run(mut self, results: &watch::Sender<Probes>) -> Result<End> {
        let state_query = ServerState::query(&slot_name(&self.context.source));
        let retained_max = test_value("HOLDFAST_TEST_SLOT_BYTES").unwrap_or(RETAINED_MAX);
        let (interval, mut succeeded_at) = (marker_interval(), Instant::now());
        // Only tests change the interval.
        let time_scale = interval.div_duration_f64(MARKER_INTERVAL.0);
        let (mut probes, mut first_marker, mut was_failing) = (Probes::default(), 1, false);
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
            let (started, settle_time) = (Instant::now(), SETTLE_TIME.mul_f64(time_scale.min(1.0)));
            let (mut failure, mut has_changed) = (None, false);
            match self.probe(probes.finished, settle_time).await {
                Ok(probe) if probe.fingerprint == self.schema.fingerprint => {
                    probes.confirm(first_marker, probe)
                }
                Ok(_) => match query::<Schema>(self.connection, &Schema::query()).await {
                    Ok(schema) => {
                        self.schema = Arc::new(schema.select(self.settings));
                        (first_marker, has_changed) = (probes.finished + 1, true);
                    }
                    Err(error) => failure = Some(error),
                },
                Err(error) => failure = Some(error),
            }
            results.send_replace(probes.clone());
            match &failure {
                None => succeeded_at = Instant::now(),
                Some(error) if !was_failing => {
                    tracing::info!(source = %self.context.source, %error, "cannot check the schema; will retry")
                }
                Some(_) => {}
            }
            was_failing = failure.is_some();
            let problem = failure
                .filter(|_| succeeded_at.elapsed() > FAILURE_PATIENCE)
                .map(|error| {
                    format!("recent changes are not recoverable until the schema can be read: {error}")
                });
            let warning = (difference_ms > CLOCK_DIFFERENCE_MAX_MS).then(|| {
                "the clocks of the server and the controllers differ, and a target time is compared with the server's; \
                 synchronise them"
                    .to_owned()
            });
            let (problems, mut warnings) = self.bases.findings();
            let database = self.settings.databases.first().map_or("", String::as_str);
            warnings.extend(contested::warning(&self.context.source, database));
            self.context.report(|report| {
                report.retained_bytes = state.slot.map_or(0, |slot| slot.retained_bytes);
                report.problems = problem.into_iter().chain(problems).collect();
                report.warnings = warning.into_iter().chain(warnings).collect();
                self.hosts.report(report);
            });
            let pause = started.elapsed().saturating_sub(settle_time) * PAUSE_PER_PROBE;
            let pause = pause
                .clamp(MARKER_INTERVAL.0, MARKER_INTERVAL.1)
                .mul_f64(time_scale);
            let pause = if has_changed {
                pause / CHANGE_SPEEDUP
            } else {
                pause
            };
            // A server that shuts down closes this connection first, and then waits for the stream's to end.
            if let Ok(error) = tokio::time::timeout(pause, self.connection.closed()).await {
                return Err(error);
            }
        }
    }

    /// Commits a marker and probes.
    async fn probe(&mut self, number: u64, settle_time: Duration) -> Result<Probe> {
        self.connection
            .row(&Marker::statement(self.nonce, number, self.context.now()))
            .await?;
        tokio::time::sleep(settle_time).await;
        let (schema, mut values) = (Arc::clone(&self.schema), Vec::new());
        for names in schema.sequences.chunks(SEQUENCES_PER_QUERY) {
            if let Some(batch) = self.read_sequences(names).await {
                values.extend(batch.into_iter().map(Some));
                continue;
            }
            // A migration has locked or dropped one of them.
            let readable: Vec<bool> = query(self.connection, &Schema::readable_query(names)).await?;
            let names = names
                .iter()
                .zip(&readable)
                .filter(|(_, is_readable)| **is_readable);
            let batch = self
                .read_sequences(&Vec::from_iter(names.map(|(name, _)| name.clone())))
                .await;
            let mut batch = batch.into_iter().flatten();
            values.extend(
                readable
                    .iter()
                    .map(|is_readable| is_readable.then(|| batch.next()).flatten()),
            );
        }
        let mut probe: Probe = query(self.connection, &Probe::query()).await?;
        probe.number = number;
        Ok(probe.with_schema(schema, &values))
    }

    async fn read_sequences(&mut self, names: &[String]) -> Option<Vec<Option<i64>>> {
        query(self.connection, &Schema::sequence_query(names)).await.ok()
    }
}
