//! Appends the output of one replication connection to the journal, and confirms what has become durable.
//!
//! Every record has the time of the last `Vouch` that lacks no copy, so the controllers never take a later time for
//! recoverable.

use super::{
    bases::{Bases, Following},
    copier::{Copier, Output},
    prober::{Probes, marker_interval},
    saved,
};
use holdfast_core::{ErrorKind, Result, StreamPosition, fault};
use holdfast_driver_postgres::source::LogicalConnection;
use holdfast_dump::changes::{
    backlog::Backlog,
    range::End,
    resume::Position,
    tracker::{Marker, RECORD_LEN, Tracker},
};
use holdfast_engine::{
    follow::{FollowerContext, Gap},
    journal::StreamWriter,
};
use holdfast_postgres::Lsn;
use std::time::{Duration, Instant};
use tokio::{
    sync::watch,
    time::{Interval, MissedTickBehavior},
};

/// How often incomplete records are appended, and the durable position is confirmed.
const TICK: Duration = Duration::from_secs(1);
/// The time in which the report of a gap reaches the controllers. No record has a later time before then.
const REPORT_DELAY: Duration = Duration::from_secs(2);
/// A missing copy is reported after this time.
const COPY_PATIENCE_MS: u64 = 60_000;

pub(super) fn encode(position: &Position) -> Result<Vec<u8>> {
    serde_json::to_vec(position).map_err(fault::internal)
}

pub(super) struct Receiver<'r> {
    pub context: &'r FollowerContext,
    pub writer: &'r StreamWriter,
    pub bases: &'r Bases,
    pub connection: &'r mut LogicalConnection,
    /// The result of `SERVER_QUERY`.
    pub server: i64,
    /// The cursor of the last appended record.
    pub position: &'r mut Position,
    pub tracker: Tracker,
    pub copier: Copier,
    pub probes: watch::Receiver<Probes>,
    pub state: State,
}

/// What a [`Receiver`] remembers between two messages.
#[derive(Default)]
pub(super) struct State {
    /// An earlier end of the journal and its cursor, to be confirmed when they are durable. The flag is set if a
    /// `Vouch` of this connection precedes it.
    unconfirmed: Option<(StreamPosition, Position, bool)>,
    has_vouched: bool,
    /// The last position that became durable on this connection.
    confirmed: Position,
    /// The fingerprint and the backlog of the current generation.
    saved: Option<(String, Backlog)>,
    gap_reported_at: Option<Instant>,
    /// Why the last copy failed.
    copy_error: Option<String>,
}

impl Receiver<'_> {
    /// Runs until the range ends, or the connection or the writer fails.
    pub async fn run(mut self) -> Result<End> {
        let mut tick = tokio::time::interval(TICK.min(marker_interval()));
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let end = self.receive(&mut tick).await?;
        // These changes are offered as unverified.
        self.append(None, &mut tick).await?;
        Ok(end)
    }

    async fn receive(&mut self, tick: &mut Interval) -> Result<End> {
        let mut is_repeating = self.position.restart_lsn() < self.position.range.lsn;
        loop {
            loop {
                let (lsn, text, is_complete) = match self.connection.next_output() {
                    Ok(Some(output)) => output,
                    Ok(None) => break,
                    // Such an error would recur on every connection, as for a row of more than 1 GB as text.
                    Err(error) if matches!(error.kind, ErrorKind::Invalid | ErrorKind::Corrupt) => {
                        return Ok(End::Undecodable(error.to_string()));
                    }
                    Err(error) => return Err(error),
                };
                if is_repeating {
                    match self.position.is_last_repeated(lsn.0, &text) {
                        Ok(is_last) => is_repeating = !is_last,
                        Err(end) => return Ok(end),
                    }
                    continue;
                }
                let fed = self.tracker.feed(lsn.0, &text, is_complete);
                drop(text);
                match fed {
                    Err(end) => return Ok(end),
                    Ok(Some(marker)) => {
                        if let Err(end) = self.pass(marker, tick).await? {
                            return Ok(end);
                        }
                    }
                    Ok(None) if self.tracker.encoder.pending_len() >= RECORD_LEN => {
                        self.append(None, tick).await?
                    }
                    Ok(None) => {}
                }
            }
            tokio::select! {
                filled = self.connection.fill() => filled?,
                Some(output) = self.copier.outputs.recv() => {
                    self.take(output);
                    self.append(None, tick).await?;
                }
                _ = tick.tick() => {
                    self.append(None, tick).await?;
                    self.confirm().await?;
                }
            }
        }
    }

    fn take(&mut self, output: Output) {
        match output {
            Output::Block(id, part, bytes) => self.tracker.encoder.push_copy(id, part, &bytes),
            Output::End(id, result) => {
                self.state.copy_error = result.as_ref().err().map(ToString::to_string);
                if let Some(error) = &self.state.copy_error {
                    tracing::info!(source = %self.context.source, error, "a copy for the stream has failed; will retry");
                }
                self.tracker.end_copy(id, result.ok());
            }
        }
    }

    /// Waits for the marker's probe, and vouches for the marker if possible. The stream is not read meanwhile, because
    /// the sequences must have been read after every commit that precedes them.
    async fn pass(&mut self, marker: Marker, tick: &mut Interval) -> Result<std::result::Result<(), End>> {
        while self.probes.borrow_and_update().finished < marker.number {
            tokio::select! {
                changed = self.probes.changed() => changed.map_err(fault::internal)?,
                _ = tick.tick() => self.confirm().await?,
            }
        }
        let Some(probe) = self.probes.borrow().covering(marker.number) else {
            return Ok(Ok(()));
        };
        self.tracker.observe(&probe);
        match self.tracker.try_vouch(marker) {
            Ok(true) => self.append(Some(marker), tick).await?,
            Ok(false) => {}
            Err(end) => return Ok(Err(end)),
        }
        for order in self.tracker.take_orders() {
            self.copier.start(order, self.tracker.schema());
        }
        Ok(Ok(()))
    }

    /// Appends all pending entries. If `vouched` is set, they end with the `Vouch` for that marker and its notes.
    async fn append(&mut self, vouched: Option<Marker>, tick: &mut Interval) -> Result<()> {
        let writer = self.writer;
        while let Some(record) = self.tracker.encoder.take_record() {
            let (mut position, encoder) = (self.position.clone(), &self.tracker.encoder);
            if let Some((lsn, time_us)) = encoder.taken_commit().zip(encoder.taken_commit_time_us()) {
                position.advance(lsn, time_us);
            }
            position.range.dump_ms = self.bases.dump_ms();
            let vouched = vouched.filter(|_| encoder.pending_len() == 0);
            if let Some(marker) = vouched {
                position.range.boundary = writer
                    .position()
                    .map_or(0, |end| end.offset + record.len() as u64);
                self.advance_to_vouch(&mut position, marker).await?;
            }
            let encoded = encode(&position)?;
            // The server must keep hearing from the follower while the writer's buffer is full.
            loop {
                tokio::select! {
                    biased;
                    appended = writer.append_at(position.range.vouched_at, &record, Some(&encoded)) => break appended.map(drop)?,
                    _ = tick.tick() => self.confirm().await?,
                }
            }
            *self.position = position;
            self.state.has_vouched |= vouched.is_some();
        }
        Ok(())
    }

    /// Reports the gaps up to a `Vouch`, saves its schema and backlog, and moves `position` there.
    async fn advance_to_vouch(&mut self, position: &mut Position, marker: Marker) -> Result<()> {
        position.advance(marker.lsn, marker.time_us());
        position.range.file_sum = self.tracker.file_sum();
        // The empty record that ends a range advances the time by one millisecond.
        position.checked_at = position.checked_at.max(marker.time.saturating_sub(1));
        let schema = std::sync::Arc::clone(self.tracker.schema());
        position.range.origin.fingerprint.clone_from(&schema.fingerprint);
        let backlog = self.tracker.backlog();
        backlog.note_base(self.bases.base_lsn());
        for gap in backlog.take_closed() {
            self.state.gap_reported_at = Some(Instant::now());
            let (from, to, reason) = (gap.from, gap.to, gap.reason);
            self.context.report_gap(Gap { from, to, reason });
        }
        if backlog.gaps().is_empty()
            && self
                .state
                .gap_reported_at
                .is_none_or(|at| at.elapsed() >= REPORT_DELAY)
        {
            position.range.vouched_at = position.checked_at;
        }
        let is_saved = |(fingerprint, saved): &(String, Backlog)| {
            *fingerprint == schema.fingerprint && !backlog.differs_from(saved)
        };
        if !self.state.saved.as_ref().is_some_and(is_saved) {
            position.generation += 1;
            saved::save(&self.context.dir, position, &schema, backlog).await?;
            self.state.saved = Some((schema.fingerprint.clone(), backlog.clone()));
        }
        let is_overdue = position.checked_at.saturating_sub(position.range.vouched_at) > COPY_PATIENCE_MS;
        let problem = backlog.missing().filter(|_| is_overdue).map(|missing| {
            let cause = self.state.copy_error.as_ref().map(|error| format!("; the last attempt failed: {error}"));
            format!(
                "the schema changed, and later times are recoverable once the copy of {missing} has finished{}",
                cause.unwrap_or_default()
            )
        });
        let problems = problem.into_iter().chain(backlog.problems()).collect();
        self.bases.set_findings(problems, backlog.warnings().collect());
        Ok(())
    }

    /// Sends the durable position to the server, and offers it to backups.
    async fn confirm(&mut self) -> Result<()> {
        let (durable, state) = (*self.writer.durable().borrow(), &mut self.state);
        if let Some((_, position, has_vouched)) = state.unconfirmed.take_if(|(end, ..)| durable >= Some(*end))
        {
            if position.generation != state.confirmed.generation {
                saved::remove_earlier(&self.context.dir, &position).await;
            }
            if has_vouched {
                self.bases
                    .set(Following::Range(position.range.clone(), self.server));
            }
            state.confirmed = position;
        }
        if state.unconfirmed.is_none() {
            state.unconfirmed = self
                .writer
                .position()
                .map(|end| (end, self.position.clone(), state.has_vouched));
        }
        let lag_bytes = self
            .probes
            .borrow()
            .flushed
            .saturating_sub(self.position.range.lsn);
        self.context.report(|report| report.lag_bytes = lag_bytes);
        let settled = self.probes.borrow().settled;
        self.connection
            .confirm(Lsn(state.confirmed.restart_lsn().min(settled)))
            .await
    }
}
