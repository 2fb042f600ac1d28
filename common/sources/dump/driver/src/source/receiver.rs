//! Appends the output of one replication connection to the journal, and confirms what has become durable.
//!
//! Every record has the time of the last `Vouch`, so the controllers never take an unvouched time for recoverable.

use super::{
    bases::{Bases, Following},
    prober::{Probes, marker_interval},
};
use holdfast_core::{ErrorKind, HasKind as _, StreamPosition};
use holdfast_driver_postgres::source::LogicalConnection;
use holdfast_dump::changes::{
    range::{Cursor, End},
    tracker::{Marker, RECORD_LEN, Tracker},
};
use holdfast_engine::{
    error::{AgentError, Result},
    follow::FollowerContext,
    journal::StreamWriter,
};
use holdfast_postgres::Lsn;
use std::time::Duration;
use tokio::{
    sync::watch,
    time::{Interval, MissedTickBehavior},
};

/// How often incomplete records are appended, and the durable position is confirmed.
const TICK: Duration = Duration::from_secs(1);

pub(super) fn encode(cursor: &Cursor) -> Result<Vec<u8>> {
    serde_json::to_vec(cursor).map_err(AgentError::internal)
}

pub(super) struct Receiver<'r> {
    pub context: &'r FollowerContext,
    pub writer: &'r StreamWriter,
    pub bases: &'r Bases,
    pub connection: &'r mut LogicalConnection,
    /// The cursor of the last appended record.
    pub cursor: &'r mut Cursor,
    pub tracker: Tracker,
    pub probes: watch::Receiver<Probes>,
    /// An earlier end of the journal and its cursor, to be confirmed when they are durable.
    pub unconfirmed: Option<(StreamPosition, Cursor)>,
    /// The last position that became durable on this connection.
    pub confirmed: Lsn,
}

impl Receiver<'_> {
    /// Runs until the range ends, or the connection or the writer fails.
    pub async fn run(mut self) -> Result<End> {
        let mut tick = tokio::time::interval(TICK.min(marker_interval()));
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut last_marker = 0;
        loop {
            loop {
                let (lsn, text, is_complete) = match self.connection.next_output() {
                    Ok(Some(output)) => output,
                    Ok(None) => break,
                    // Such an error would recur on every connection, as for a row of more than 1 GB as text.
                    Err(error) if matches!(error.kind(), ErrorKind::Invalid | ErrorKind::Corrupt) => {
                        return Ok(End::Undecodable(error.to_string()));
                    }
                    Err(error) => return Err(error),
                };
                let fed = self.tracker.feed(lsn.0, &text, is_complete);
                drop(text);
                match fed {
                    Err(end) => return Ok(end),
                    Ok(Some(marker)) => {
                        last_marker = marker.number;
                        self.pass(marker, &mut tick).await?;
                    }
                    Ok(None) if self.tracker.encoder.pending_len() >= RECORD_LEN => {
                        self.append(None, &mut tick).await?
                    }
                    Ok(None) => {}
                }
            }
            tokio::select! {
                filled = self.connection.fill() => filled?,
                _ = tick.tick() => {
                    self.append(None, &mut tick).await?;
                    self.confirm().await?;
                    let probes = self.probes.borrow().clone();
                    let last_good = probes.unchanged.as_ref().map_or(0, |probe| probe.number);
                    if probes.has_changed && last_marker >= last_good {
                        return Ok(End::SchemaChanged);
                    }
                }
            }
        }
    }

    /// Waits for the marker's probe, and vouches for the marker if possible. The stream is not read meanwhile, because
    /// the sequences must have been read after every commit that precedes them.
    async fn pass(&mut self, marker: Marker, tick: &mut Interval) -> Result<()> {
        while self.probes.borrow_and_update().finished < marker.number {
            tokio::select! {
                changed = self.probes.changed() => changed.map_err(AgentError::internal)?,
                _ = tick.tick() => self.confirm().await?,
            }
        }
        let probe = self.probes.borrow().unchanged.clone();
        if let Some(probe) = probe {
            self.tracker.observe(&probe);
        }
        if self.tracker.vouch(marker) {
            self.append(Some(marker), tick).await?;
        }
        Ok(())
    }

    /// Appends all pending entries. If `vouched` is set, the last of them is the `Vouch` for that marker.
    async fn append(&mut self, vouched: Option<Marker>, tick: &mut Interval) -> Result<()> {
        let writer = self.writer;
        while let Some(record) = self.tracker.encoder.take_record() {
            let mut cursor = self.cursor.clone();
            cursor.lsn = cursor.lsn.max(self.tracker.encoder.taken_commit().unwrap_or(0));
            cursor.dump_ms = self.bases.dump_ms();
            if let Some(marker) = vouched.filter(|_| self.tracker.encoder.pending_len() == 0) {
                cursor.lsn = marker.lsn;
                cursor.file_sum = self.tracker.file_sum();
                // The empty record that ends a range advances the time by one millisecond.
                cursor.vouched_at = cursor.vouched_at.max(marker.time.saturating_sub(1));
                cursor.boundary = writer
                    .position()
                    .map_or(0, |end| end.offset + record.len() as u64);
            }
            let encoded = encode(&cursor)?;
            // The server must keep hearing from the follower while the writer's buffer is full.
            loop {
                tokio::select! {
                    biased;
                    appended = writer.append_at(cursor.vouched_at, &record, Some(&encoded)) => break appended.map(drop)?,
                    _ = tick.tick() => self.confirm().await?,
                }
            }
            *self.cursor = cursor;
        }
        Ok(())
    }

    /// Sends the durable position to the server, and offers it to backups.
    async fn confirm(&mut self) -> Result<()> {
        let durable = *self.writer.durable().borrow();
        if let Some((_, cursor)) = self.unconfirmed.take_if(|(end, _)| durable >= Some(*end)) {
            self.confirmed = Lsn(cursor.lsn);
            self.bases.set(Following::Range(cursor));
        }
        if self.unconfirmed.is_none() {
            self.unconfirmed = self.writer.position().map(|end| (end, self.cursor.clone()));
        }
        let lag_bytes = self.probes.borrow().flushed.saturating_sub(self.cursor.lsn);
        self.context.report(|report| report.lag_bytes = lag_bytes);
        let settled = Lsn(self.probes.borrow().settled);
        self.connection.confirm(self.confirmed.min(settled)).await
    }
}
