//! Point-in-time recovery: writes the commands that follow a snapshot as an increment of an append-only file (AOF).
//!
//! A *base* is a snapshot with a position in the stored replication stream, from which replay can start.

use holdfast_core::{
    Code, ErrorKind, Fault, HasKind as _, StreamPosition, StreamRange, UnixMillis, count_of, exact_time,
};
use holdfast_redis::{
    Product, RedisError,
    history::History,
    manifest::{self, Manifest, Position},
    replay::{Replay, Replayed, Shortfall},
};
use holdfast_restore::{
    RestoreError, Result, Snapshot, StreamError, StreamReader,
    replay::{RECOVERED_UNTIL, ReplayOptions},
    restorer::{Report, RestoreJob},
};
use std::{
    cell::{Cell, RefCell},
    io::Write,
    sync::atomic::Ordering,
};

/// Redis applies the current time to hash fields while it loads an AOF. Valkey does not.
const FIELD_EXPIRY_WARNING: &str = "hash fields with an expiry time may be wrong or missing: Redis treats a field as expired \
    during the replay if an earlier expiry time of that field has passed, even if it was extended or removed in time; \
    SOURCE@SNAPSHOT restores a snapshot without this risk";

/// A snapshot's position in the replication stream. Only Redis snapshots of continuous sources have one.
pub async fn position_of(snapshot: &Snapshot) -> Result<Option<Position>> {
    let kind = snapshot.root().sealed.source_kind();
    if kind.is_none_or(|kind| kind.as_str() != holdfast_redis::KIND) {
        return Ok(None);
    }
    let this = snapshot.clone();
    snapshot
        .reader()
        .blocking(move |opener| {
            let bytes = this.read_small(opener, manifest::PATH.as_bytes(), manifest::LEN_MAX)?;
            Ok(Manifest::parse(&bytes.unwrap_or_default())?.position().cloned())
        })
        .await
}

/// The commands that follow a snapshot, after checking that the stored stream continues from it.
pub(super) struct Increment {
    streams: StreamReader,
    product: Product,
    /// The snapshot's position in the server's replication stream.
    position: Position,
    /// The same position in the journal, which stores that stream.
    start: StreamPosition,
    /// The stored range of the stream that contains `start`.
    span: StreamRange,
    options: ReplayOptions,
    /// The result of [`Self::write`].
    replayed: Cell<Option<Replayed>>,
    /// The time of the last record that [`Self::write`] read.
    last_record_time: Cell<UnixMillis>,
    /// [`Self::write`] has replayed at least the commands before this position.
    replayed_to: Cell<StreamPosition>,
    notes: RefCell<Vec<String>>,
}

/// The commands that are replayed after the snapshot, if any.
pub(super) enum Continuation {
    Increment(Box<Increment>),
    /// No commands are replayed. Holds a note for the user, unless the source is not continuous and none were expected.
    Nothing(Option<String>),
}

impl Increment {
    /// Decides whether commands can be replayed after the snapshot. Fails if they are required but unavailable.
    pub fn plan(
        job: &RestoreJob<'_>,
        manifest: &Manifest,
        streams: Option<&StreamReader>,
        options: ReplayOptions,
    ) -> Result<Continuation> {
        let finished_at = job.snapshot.root().clear.finished_at;
        if options.until.is_some_and(|target| target < finished_at) {
            let message = format!(
                "the snapshot finished at {}, after the target; choose an earlier snapshot",
                exact_time(finished_at)
            );
            return Err(RedisError::new(ErrorKind::Invalid, message).into());
        }
        let position = manifest.position();
        let start = position.and_then(Position::in_journal);
        if let Some(before) = options.before
            && start.is_none_or(|start| start.stream != before.stream || start > before)
        {
            let message = "the snapshot does not precede the event in the stored replication stream; choose an \
                           earlier snapshot";
            return Err(RedisError::new(ErrorKind::Invalid, message).into());
        }
        let span = start
            .zip(streams)
            .and_then(|(start, streams)| streams.span_at(start));
        let reason = match (position, start, span, streams) {
            (Some(position), Some(start), Some(span), Some(streams)) => {
                return Ok(Continuation::Increment(Box::new(Self {
                    streams: streams.clone(),
                    product: manifest.shards[0].server.product,
                    position: position.clone(),
                    start,
                    span,
                    options,
                    replayed: Cell::default(),
                    last_record_time: Cell::default(),
                    replayed_to: Cell::new(start),
                    notes: RefCell::new(Vec::from_iter(streams.tail_warning())),
                })));
            }
            (None, ..) if options.if_possible => return Ok(Continuation::Nothing(None)),
            (None, ..) => "the snapshot was taken without `continuous: true`",
            (_, None, ..) => "the snapshot is not on the history of the stored replication stream",
            _ => "the commands that follow the snapshot have expired or are not in this store",
        };
        if options.accept_loss || (options.if_possible && options.until.is_none()) {
            let note = format!("no commands were replayed: {reason}");
            return Ok(Continuation::Nothing(Some(note)));
        }
        let message =
            format!("cannot replay commands: {reason}; use --accept-loss to restore only the snapshot");
        Err(needs_accept_loss(message))
    }

    /// The history at the end of the stream; `None` if it is unknown.
    pub fn final_history(&self, job: &mut RestoreJob<'_>) -> Result<Option<History>> {
        match self.streams.cursor_blocking(job.opener, self.start.stream) {
            Ok(cursor) => Ok(cursor.and_then(|cursor| History::decode(&cursor).ok())),
            // The replay may not need the end of the stream, and reports any data that it lacks.
            Err(_) if self.options.accept_loss || self.options.until.is_some() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// The number of databases that the commands require, once they have been written.
    pub fn databases(&self) -> u32 {
        self.replayed.get().map_or(0, |replayed| replayed.databases)
    }

    pub fn replayed_to(&self) -> StreamPosition {
        self.replayed_to.get()
    }

    /// An upper bound of the increment's size.
    pub fn len_max(&self) -> u64 {
        let is_after_target = |entry: &StreamRange| {
            entry.stream == self.start.stream
                && self.options.until.is_some_and(|target| entry.last_time > target)
        };
        let last = self.streams.entries().find(is_after_target);
        last.map_or(self.span.end, |entry| entry.end)
            .min(self.end_offset())
            .saturating_sub(self.start.offset)
    }

    /// The offset at which reading stops, whatever the target time.
    fn end_offset(&self) -> u64 {
        self.options.before.map_or(u64::MAX, |before| before.offset)
    }

    /// Writes the commands to `file`, and returns the length to which the caller must truncate it.
    pub fn write(&self, job: &mut RestoreJob<'_>, file: &mut dyn Write) -> Result<u64> {
        let (mut output, started_at) = (Vec::new(), job.snapshot.root().clear.started_at);
        let mut replay = Replay::new(
            self.position.database,
            started_at,
            self.options.until,
            &mut output,
        )?;
        let mut records = self.streams.read(self.start).until_offset(self.end_offset());
        if self.options.until.is_some() {
            records = records.until_time(self.streams.time_limit(self.start.stream));
        }
        let (mut needs_more, mut is_history_verified, mut last_time) = (true, false, started_at);
        let mut reached = self.start;
        loop {
            file.write_all(&output)
                .map_err(|source| RestoreError::io("write", "the AOF increment", source))?;
            job.options.progress.add_bytes(output.len() as u64);
            output.clear();
            if !needs_more {
                break;
            }
            if job.options.cancel.load(Ordering::Relaxed) {
                return Err(RedisError::cancelled().into());
            }
            let batch = match records.next_blocking(job.opener) {
                Ok(Some(batch)) => batch,
                Ok(None) => {
                    // A store without the stream tail may end before the event.
                    if let Some(before) = self.options.before.filter(|before| reached < *before) {
                        self.accept_lost_data(StreamError::NotStored(before).into())?;
                    }
                    break;
                }
                Err(error) => {
                    self.accept_lost_data(error)?;
                    break;
                }
            };
            if !is_history_verified
                && batch.range().end > self.start.offset
                && let Some(cursor) = batch.cursor()
            {
                self.verify_history(cursor)?;
                is_history_verified = true;
            }
            (last_time, reached.offset) = (batch.range().last_time, batch.range().end);
            for record in batch.records() {
                needs_more = needs_more && replay.push(record.time, record.bytes, &mut output)?;
            }
            if needs_more && self.options.until.is_none_or(|target| last_time <= target) {
                self.replayed_to.set(reached);
            }
        }
        let replayed = replay.finish();
        self.check_target(&replayed)?;
        let has_field_expiry = self.position.has_field_expiry || replayed.has_field_expiry;
        if has_field_expiry && self.product == Product::Redis && replayed.increment.writes > 0 {
            self.notes.borrow_mut().push(FIELD_EXPIRY_WARNING.into());
        }
        self.replayed.set(Some(replayed));
        self.last_record_time.set(last_time);
        Ok(replayed.increment.len)
    }

    /// Turns an error about missing or damaged stream data into a note if `accept_loss` is set. Returns any other
    /// error.
    fn accept_lost_data(&self, error: RestoreError) -> Result<()> {
        let is_lost = matches!(error, RestoreError::Stream(_)) || error.kind() == ErrorKind::Corrupt;
        if !(is_lost && self.options.accept_loss) {
            return Err(error);
        }
        self.notes
            .borrow_mut()
            .push(format!("replay ended early: {error}"));
        Ok(())
    }

    /// Checks that the snapshot is on the stream's replication history, which `cursor` encodes. The backup has already
    /// checked this. But if the end of the stream was lost with a controller, the stream may have continued with a
    /// different history.
    fn verify_history(&self, cursor: &[u8]) -> Result<()> {
        if History::decode(cursor)?.contains(&self.position.id, self.position.offset) {
            return Ok(());
        }
        let message = "the snapshot is not on the history of the stored replication stream; restore it alone, or replay from \
                       an earlier snapshot";
        Err(RedisError::conflict(message).into())
    }

    /// Fails if replay did not reach the target time, unless `accept_loss` is set. The error names the nearest times
    /// that can be recovered.
    fn check_target(&self, replayed: &Replayed) -> Result<()> {
        // A later stream exists only if the recording was interrupted, so a gap follows this one.
        let has_successor = self.streams.ids().last() > Some(&self.start.stream);
        // `before` and `after` are the recoverable times on either side of the target.
        let (reason, before, after) = match replayed.shortfall {
            None if self.options.until.is_none() && self.options.before.is_none() && has_successor => {
                let end = exact_time(replayed.complete_until);
                let note = format!("a gap follows this stream; changes after {end} require a newer snapshot");
                self.notes.borrow_mut().push(note);
                return Ok(());
            }
            None => return Ok(()),
            Some(Shortfall::Uncertain(before, after)) => (
                "the target is in a period whose commands arrived late, so their times are uncertain",
                before,
                Some(after),
            ),
            Some(Shortfall::Ends(before)) if has_successor => (
                "the target is in a gap of the stored replication stream",
                before,
                self.options.next_base,
            ),
            Some(Shortfall::Ends(before)) => (
                "the target is after the end of the stored replication stream",
                before,
                self.options.next_base,
            ),
        };
        let before = exact_time(before);
        if self.options.accept_loss {
            let note = format!("{reason}; changes after {before} may be missing");
            self.notes.borrow_mut().push(note);
            return Ok(());
        }
        let nearest = match after {
            Some(after) => format!("times are {before} and {}", exact_time(after)),
            None => format!("time is {before}"),
        };
        let message = format!(
            "{reason}; the nearest recoverable {nearest}; use --accept-loss to restore what had arrived by the target"
        );
        Err(needs_accept_loss(message))
    }

    /// Adds the result of [`Self::write`] to a report.
    pub fn describe(&self, report: &mut Report, dry_run: bool) {
        let Some(replayed) = self.replayed.get() else {
            return;
        };
        let until = self.options.until.unwrap_or(self.last_record_time.get());
        report.summary += &format!(
            "; {} {} up to {}",
            if dry_run { "would replay" } else { "replayed" },
            count_of(replayed.increment.writes, "command"),
            exact_time(match replayed.shortfall {
                Some(Shortfall::Ends(end) | Shortfall::Uncertain(end, _)) => end,
                None => until,
            })
        );
        report.notes.extend(self.notes.take());
        report.counts.extend([
            ("commands_replayed", replayed.increment.writes),
            (RECOVERED_UNTIL, replayed.complete_until),
        ]);
    }
}

fn needs_accept_loss(message: String) -> RestoreError {
    let fault = Fault::from(RedisError::not_found(message));
    fault.with_code(Code::NeedsAcceptLoss).into()
}
