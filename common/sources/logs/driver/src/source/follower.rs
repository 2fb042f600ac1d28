//! Appends new log data to the source's stream. Each record is stored with a *cursor*: the read positions from which
//! the follower resumes after that record.
//!
//! The follower works in *rounds*: it reads the new data of the log files, then that of the systemd journal
//! (`journald`), and appends one record for each.

use super::{
    disk::{Disk, HOLD_MAX},
    journald::Journal,
    scan::Scanner,
};
use async_trait::async_trait;
use holdfast_core::{Fault, Result, StreamId, StreamPosition, UnixMillis, count_of, fault};
use holdfast_engine::{
    blocking::blocking,
    follow::{FollowerContext, FollowerState, Gap},
    journal::{StreamWriter, WriterOptions},
    sources::Follower,
};
use holdfast_logs::{Event, FILES_MAX, FormatError, GapReason, PAUSE_MIN_MS, Round, Settings, Tracker};
use holdfast_restore::shown;
use std::time::Duration;
use tokio::time::{Instant, sleep_until, timeout};

/// How often the files are checked.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The time spent reading the systemd journal between two rounds while files have a backlog.
const BUSY_INTERVAL: Duration = Duration::from_millis(2);
/// How often the cursor is stored if it changed without new data.
const CURSOR_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of gaps per round that are reported to the controllers. The stream records all of them.
const REPORTED_GAPS_MAX: usize = 8;

pub(super) struct LogFollower(pub Settings);

#[async_trait]
impl Follower for LogFollower {
    async fn run(&self, context: &FollowerContext) -> Result<()> {
        tokio::select! {
            biased;
            () = context.stop.cancelled() => Ok(()),
            result = self.open_and_follow(context) => result,
        }
    }
}

impl LogFollower {
    async fn open_and_follow(&self, context: &FollowerContext) -> Result<()> {
        let options = WriterOptions {
            take_over: true,
            summarize: Some(holdfast_logs::summarize),
            ..WriterOptions::default()
        };
        let (writer, resume) = context.open_writer(options).await?;
        if resume.as_ref().is_none_or(|resume| resume.has_wrong_date) {
            // A stream's ID is the time at which it begins, but must exceed that of its predecessor.
            let first_free = resume
                .as_ref()
                .map_or(0, |resume| resume.position.stream.0.saturating_add(1));
            let stream = StreamId(writer.now().max(first_free));
            let cursor = resume.as_ref().map(|resume| &resume.cursor[..]);
            writer
                .switch(StreamPosition { stream, offset: 0 }, cursor)
                .await?;
        }
        let (cursor, last_record_at) = resume
            .map(|resume| (resume.cursor, resume.time))
            .unwrap_or_default();
        let scanner = Scanner::new(&self.0, &context.config, context.state.dir());
        let mut tracker = Tracker::resume(&cursor, last_record_at).map_err(cursor_format_error)?;
        tracker.retain(|log| scanner.selects(log));
        let journald_settings = self.0.journald.as_ref();
        let mut session = LogSession {
            context,
            writer: writer.clone(),
            journald: journald_settings.map(|settings| Journal::new(settings, &context.config.journald)),
            cursor,
            cursor_stored_at: Instant::now(),
        };
        let disk = Disk::new(scanner, context.stop.clone());
        tokio::select! {
            error = writer.failed() => Err(error),
            result = session.follow(tracker, disk, last_record_at) => result,
        }
    }
}

/// One run of the follower, with an open stream writer.
struct LogSession<'a> {
    context: &'a FollowerContext,
    writer: StreamWriter,
    /// The reader of the systemd journal, if the source includes it.
    journald: Option<Journal>,
    /// The cursor that was appended last, and when.
    cursor: Vec<u8>,
    cursor_stored_at: Instant,
}

impl LogSession<'_> {
    /// Runs rounds until an error occurs. `stopped_at` is the time of the stream's last record, or 0.
    async fn follow(&mut self, mut tracker: Tracker, mut disk: Disk, stopped_at: UnixMillis) -> Result<()> {
        let (mut previous_round_at, mut journald_read_at) = (None, stopped_at);
        loop {
            let now = self.writer.now();
            let mut round = Round::default();
            let since = previous_round_at.unwrap_or(stopped_at);
            // Record in the stream that the logs were not watched since then, after a restart or a long pause.
            if since > 0 && (previous_round_at.is_none() || now.saturating_sub(since) >= PAUSE_MIN_MS) {
                Event::Resumed { since }.encode(&mut round.record);
            }
            previous_round_at = Some(now);

            // Read the log files. The blocking task takes ownership of the state and returns it.
            let (mut problems, mut warnings);
            (tracker, disk, round, problems, warnings) = blocking(move || {
                let (scan, abandoned) = disk.scan(&|log| tracker.follows(log));
                for log in abandoned {
                    round.add_gap(&log, GapReason::Abandoned, since);
                }
                tracker.advance(&mut disk, &scan.listing, now, &mut round);
                Ok((tracker, disk, round, scan.problems, scan.warnings))
            })
            .await?;
            self.store(&round, &tracker, &mut disk).await?;
            problems.append(&mut round.errors);
            if round.refused > 0 {
                problems.push(format!(
                    "skipped {} because a source can follow at most {FILES_MAX}; split the source",
                    count_of(round.refused, "file")
                ));
            }

            // Read the systemd journal until the next round is due.
            let deadline = Instant::now()
                + if round.has_more {
                    BUSY_INTERVAL
                } else {
                    POLL_INTERVAL
                };
            let mut is_behind = round.has_more;
            if let Some(journald) = &mut self.journald {
                let journald_round = journald.collect(&mut tracker, journald_read_at, deadline).await;
                problems.extend(journald.problem.clone());
                warnings.extend(journald.warnings());
                if !journald_round.record.is_empty() {
                    journald_read_at = now;
                }
                is_behind |= journald_round.has_more;
                self.store(&journald_round, &tracker, &mut disk).await?;
            }

            // Report the progress.
            if !is_behind && problems.is_empty() {
                // Mark the stream as complete up to `now`: everything logged before this round has been read.
                self.writer.heartbeat_at(now);
            }
            let journal = if self.journald.is_some() {
                " and the systemd journal"
            } else {
                ""
            };
            self.context.report(|report| {
                report.state = FollowerState::Streaming;
                report.lag_bytes = round.backlog;
                report.detail = format!("{}{journal}", count_of(tracker.log_count(), "log"));
                (report.problems, report.warnings) = (problems, warnings);
            });
            // With a systemd journal, `collect` has already waited for the deadline.
            if self.journald.is_none() {
                sleep_until(deadline).await;
            }
        }
    }

    /// Appends a round's record and the tracker's cursor to the stream.
    async fn store(&mut self, round: &Round, tracker: &Tracker, disk: &mut Disk) -> Result<()> {
        if round.record.is_empty() && self.cursor_stored_at.elapsed() < CURSOR_INTERVAL {
            return Ok(());
        }
        self.report_gaps(round).await?;
        let cursor = tracker.cursor().map_err(cursor_format_error)?;
        let has_cursor_changed = cursor != self.cursor;
        let writer = self.writer.clone();
        let append = async {
            if !round.record.is_empty() {
                writer
                    .append(&round.record, has_cursor_changed.then_some(cursor.as_slice()))
                    .await?;
            } else if has_cursor_changed {
                writer.set_cursor(&cursor).await?;
            }
            Ok::<(), Fault>(())
        };
        {
            let mut append = std::pin::pin!(append);
            if let Ok(result) = timeout(HOLD_MAX, &mut append).await {
                result?;
            } else {
                // The controllers are unreachable and the buffer is full. Close all files, so that deleted ones do not
                // fill the disk meanwhile.
                disk.release_all();
                self.journald.iter_mut().for_each(Journal::pause);
                append.await?;
            }
        }
        (self.cursor, self.cursor_stored_at) = (cursor, Instant::now());
        Ok(())
    }

    async fn report_gaps(&self, round: &Round) -> Result<()> {
        let now = self.writer.now();
        let losses = round
            .gaps
            .iter()
            .filter(|gap| gap.reason.is_loss() && gap.reason != GapReason::Oversized);
        let gaps: Vec<Gap> = losses
            .take(REPORTED_GAPS_MAX)
            .map(|gap| Gap {
                // 0 means that the start of the gap is unknown.
                from: if gap.since == 0 { now } else { gap.since },
                to: now,
                reason: format!("{}: {}", shown(&gap.log), gap.reason.description()),
            })
            .collect();
        if gaps.is_empty() {
            return Ok(());
        }
        let context = self.context.clone();
        blocking(move || {
            for gap in gaps {
                context.report_gap(gap);
            }
            Ok(())
        })
        .await
    }
}

fn cursor_format_error(error: FormatError) -> Fault {
    fault::invalid(format!("{error}; upgrade the agent"))
}
