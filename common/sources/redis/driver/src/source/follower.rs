//! Stores the replication stream of a continuous Redis source in its journal.
//!
//! The bytes are stored as they arrive, so journal offsets are replication offsets. A *heartbeat* records that the
//! stream is complete up to a time. It is written only when the stream has reached an offset that was sampled from the
//! primary.
//!
//! An *attachment* is one period of reading the stream from one server. The *history* records the replication IDs that
//! the stream has had; it is stored in the journal, so that the next run can continue the stream.
//!
//! If a restore could not replay a command, the stream is ended before it. The controllers then see a gap and start a
//! backup.

mod connect;
mod selection;
mod standby;

use super::{
    attachment::{Attachment, Event},
    bases::Bases,
    modules::ModuleCheck,
};
use crate::{recovery_record, restore::MODULES_REMEDY};
use async_trait::async_trait;
use holdfast_core::{ErrorKind, HasKind as _, Result, StreamPosition, UnixMillis};
use holdfast_engine::{
    blocking::blocking,
    follow::{FollowerContext, FollowerState, Gap},
    journal::StreamWriter,
    sources::Follower,
};
use holdfast_redis::{
    Address, Client, Info, InstanceConfig, ReadFrom, RedisError, ServerVersion, Settings,
    aof::CommandNames,
    guard::LinkGuard,
    history::History,
    link::{self, Link},
    replay::{HEARTBEAT_DELAY_MAX, HEARTBEAT_DISTANCE_MAX},
    replicas,
    splitter::Splitter,
    upstream::{self, Monitor, Sample, Upstream},
};
use parking_lot::Mutex;
use std::{
    collections::VecDeque,
    sync::Arc,
    time::{Duration, Instant},
};

/// Pause between two attempts to attach. It is short, because the server's backlog must cover the interruption.
const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// The pause grows with the number of failed attempts, up to this multiple.
const RETRY_FACTOR_MAX: u32 = 8;
/// A member that cannot attach for this long releases the stream, so that another member can try.
const RELEASE_AFTER: Duration = Duration::from_secs(60);
/// After this long without a heartbeat, a problem is reported.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a link may deliver nothing although the server is ahead.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of samples that wait for the stream to reach their offset. Earlier ones are too old for a heartbeat.
const PENDING_MAX: usize = 4;
/// Milliseconds added to arrival times, because the estimate of the controllers' clock is slightly late.
const CLOCK_MARGIN_MS: u64 = 5;

pub(super) struct RedisFollower {
    pub settings: Settings,
}

#[async_trait]
impl Follower for RedisFollower {
    async fn run(&self, context: &FollowerContext) -> Result<()> {
        let agent = &context.state.membership.name;
        let instance = super::instance_of(&context.config, agent, &context.source, &self.settings)?;
        tokio::select! {
            result = follow(context, instance, &self.settings) => result,
            () = context.stop.cancelled() => Ok(()),
        }
    }
}

async fn follow(context: &FollowerContext, instance: &InstanceConfig, settings: &Settings) -> Result<()> {
    let has_members = !settings.members.is_empty();
    // Logins are also watched while no server can be followed.
    let group = Attachment::new();
    let login_warnings = group.watch_logins(instance.clone())?;
    let (writer, resume) = standby::open_writer(context, has_members, &login_warnings).await?;
    let history = resume.as_ref().and_then(|resume| {
        let history = History::decode(&resume.cursor).ok()?;
        (history.stream == resume.position.stream).then_some(history)
    });
    let bases = Arc::new(Bases::new(history.clone(), writer.durable()));
    context.publish(Arc::clone(&bases));
    let mut run = FollowerRun {
        context,
        instance,
        read_from: settings.read_from,
        writer: writer.clone(),
        bases,
        login_warnings,
        history,
        splitter: History::decode_splitter(resume.as_ref().map_or(&[][..], |resume| &resume.cursor[..])),
        replayable_commands: CommandNames::default(),
        has_unreplayable_command: false,
        has_wrong_date: resume.as_ref().is_some_and(|resume| resume.has_wrong_date),
        offset: resume.as_ref().map_or(0, |resume| resume.position.offset),
        // The time of the previous run's last heartbeat is not stored.
        confirmed_at: (resume.as_ref())
            .map_or(0, |resume| resume.time.saturating_sub(HEARTBEAT_DISTANCE_MAX)),
        has_unconfirmed_writes: false,
        last_record_time: resume.map_or(0, |resume| resume.time),
        uncertain_until: 0,
    };
    tokio::select! {
        result = run.attach_repeatedly(has_members) => result,
        error = writer.failed() => Err(error),
    }
}

/// The state of a running follower, which lasts across attachments.
struct FollowerRun<'r> {
    context: &'r FollowerContext,
    instance: &'r InstanceConfig,
    read_from: ReadFrom,
    writer: StreamWriter,
    bases: Arc<Bases>,
    login_warnings: Arc<Mutex<Vec<String>>>,
    /// `None` until the first stream has begun.
    history: Option<History>,
    /// The command parser's state at the end of the stream.
    splitter: Splitter,
    /// Nonstandard commands that were found to be replayable, because the server knows them under their original names.
    replayable_commands: CommandNames,
    /// The next command cannot be replayed, so another stream must begin after it.
    has_unreplayable_command: bool,
    /// The stream's last records are dated in the future, so another stream must begin.
    has_wrong_date: bool,
    /// The offset at which the stream currently ends.
    offset: u64,
    last_record_time: UnixMillis,
    /// The time of the last heartbeat, and whether writes have arrived since.
    confirmed_at: UnixMillis,
    has_unconfirmed_writes: bool,
    /// No heartbeat is written up to this time, so that restores treat the period before it as uncertain.
    uncertain_until: UnixMillis,
}

/// A server that is ready to deliver the stream.
struct Attached {
    client: Client,
    /// The replication link. It is `None` while a primary is at offset 0; see `attach_blocking`.
    link: Option<(Link, LinkGuard)>,
    monitor: Monitor,
    address: Address,
    is_replica: bool,
    /// The primary that Sentinel named.
    primary: Option<Address>,
    replication_id: String,
    version: ServerVersion,
    /// The server's replication offset when it was selected.
    server_offset: u64,
    /// Set if the journal has no stream that this server can continue.
    new_stream: Option<NewStream>,
}

/// The start of a new stream.
#[derive(Default)]
struct NewStream {
    offset: u64,
    /// Why the previous stream could not be continued; empty if there is none.
    reason: String,
    /// The state of the primary or, without Sentinel, of the followed server.
    primary: Option<Info>,
}

/// The end of the journal's stream.
struct StreamEnd {
    replication_id: String,
    offset: u64,
    server: Option<ServerVersion>,
    has_unreplayable_command: bool,
    has_wrong_date: bool,
}

impl StreamEnd {
    /// Returns the reason why `upstream` cannot continue the stream, if there is one.
    fn reason_not_to_continue(&self, upstream: &Upstream) -> Option<String> {
        let address = upstream.connection.address();
        if self.has_unreplayable_command {
            Some(format!(
                "{address} executed a renamed or unknown command, which a restore cannot replay"
            ))
        } else if self.has_wrong_date {
            Some("the controllers' date was ahead".into())
        } else if let (Some(before), Ok(now)) = (self.server, upstream.info.version())
            && !before.has_commands_of(now)
        {
            Some(format!("the server changed from {before} to {now}"))
        } else {
            (!link::can_continue(&upstream.info, &self.replication_id, self.offset))
                .then(|| format!("{address} required a full resynchronisation"))
        }
    }
}

impl FollowerRun<'_> {
    /// Attaches in a loop. Server failures are retried here, because reopening the writer would store a page each time.
    /// Returns without an error to release the stream to another member.
    async fn attach_repeatedly(&mut self, has_members: bool) -> Result<()> {
        let mut detached_at = Instant::now();
        let (mut failures, mut last_logged) = (0, String::new());
        loop {
            let mut attachment = Attachment::new();
            match self.attach(&attachment).await {
                Ok(attached) => {
                    (failures, last_logged) = (0, String::new());
                    let reason = self.stream(&mut attachment, attached).await?;
                    self.bases.mark_detached();
                    detached_at = Instant::now();
                    tracing::info!(source = %self.context.source, %reason, "the Redis replication link has ended");
                }
                Err(error) if error.downcast::<RedisError>().is_some() => {
                    failures = RETRY_FACTOR_MAX.min(failures + 1);
                    let error = super::with_login_advice(error, self.instance);
                    let problem = error.to_string();
                    if last_logged != problem {
                        tracing::warn!(source = %self.context.source, %error, "cannot follow Redis");
                        last_logged.clone_from(&problem);
                    }
                    self.context.report(|report| {
                        report.state = FollowerState::Failed;
                        report.problems = vec![problem];
                        report.warnings.clone_from(&self.login_warnings.lock());
                    });
                }
                Err(error) => return Err(error),
            }
            drop(attachment);
            if has_members && detached_at.elapsed() >= RELEASE_AFTER {
                return self.writer.flush().await;
            }
            tokio::time::sleep(RETRY_PAUSE * failures.max(1)).await;
        }
    }

    /// Runs [`attach_blocking`] for the current end of the stream.
    async fn attach(&self, attachment: &Attachment) -> Result<Attached> {
        let (instance, cancel, read_from) = (self.instance.clone(), attachment.cancel_flag(), self.read_from);
        let end = self.history.as_ref().map(|history| StreamEnd {
            replication_id: history.id.clone(),
            offset: self.offset,
            server: history.server,
            has_unreplayable_command: self.has_unreplayable_command,
            has_wrong_date: self.has_wrong_date,
        });
        let backoff = (self.history.as_ref()).map_or(0, |history| history.backoff(self.writer.now()));
        let context = self.context.clone();
        blocking(move || {
            let client = Client::new(&instance, cancel)?;
            Ok(connect::attach_blocking(
                client,
                read_from,
                end.as_ref(),
                backoff > 0,
                &context,
            )?)
        })
        .await
    }

    /// Updates the history for a new attachment, and begins a new stream if necessary.
    async fn update_history(
        &mut self,
        id: &str,
        version: ServerVersion,
        primary_address: String,
        new_stream: Option<NewStream>,
    ) -> Result<()> {
        let history = match (self.history.take(), new_stream) {
            (Some(mut history), None) => {
                history.continue_as(id, self.offset);
                history.primary = primary_address;
                history
            }
            (previous, new_stream) => {
                let now = self.writer.now();
                let NewStream {
                    offset,
                    mut reason,
                    primary,
                } = new_stream.unwrap_or_default();
                let mut history = History::begin(previous.as_ref(), now, id, offset);
                history.server = Some(version);
                if let Some(primary) = &primary {
                    let recovered =
                        recovery_record::read(&self.context.config.state_dir, &self.context.source);
                    history.rollback = (previous.as_ref()).and_then(|previous| {
                        if recovered.is_some_and(|recovered| previous.is_recovered_in(primary, &recovered)) {
                            return None;
                        }
                        previous.find_rollback(
                            primary,
                            &primary_address,
                            self.offset,
                            self.last_record_time,
                            now,
                        )
                    });
                    history.emptied = history.emptied.or(history.rollback);
                    history.record_keys(primary.keys(), now);
                }
                history.primary = primary_address;
                if history.rollback.is_some() {
                    reason = format!(
                        "the server was rolled back to older data or to none; to recover the lost writes, see \
                         `holdfastctl events {}`",
                        self.context.source
                    );
                }
                self.splitter = Splitter::default();
                self.confirmed_at = now;
                self.has_unreplayable_command = false;
                self.has_wrong_date = false;
                let start = StreamPosition {
                    stream: history.stream,
                    offset,
                };
                // Make the backup request durable first, so that no stream is left without a base snapshot.
                self.context.request_backup();
                if previous.is_some() {
                    self.context.report_gap(Gap {
                        from: self.last_record_time,
                        to: now,
                        reason,
                    });
                }
                self.writer.switch(start, Some(&history.encode())).await?;
                self.offset = offset;
                self.last_record_time = self.last_record_time.max(self.writer.now());
                history
            }
        };
        self.bases.mark_attached(&history);
        self.history = Some(history);
        Ok(())
    }

    /// Stores the stream until the attachment ends, and returns the reason.
    async fn stream(&mut self, attachment: &mut Attachment, attached: Attached) -> Result<RedisError> {
        let primary = attached
            .primary
            .as_ref()
            .map(ToString::to_string)
            .unwrap_or_default();
        let updating = self.update_history(
            &attached.replication_id,
            attached.version,
            primary,
            attached.new_stream,
        );
        updating.await?;
        // Commands that come from the backlog are stamped with their arrival time, which is later than their execution.
        // A restore recognises such a period only by a long interval between two heartbeats. If the interruption was
        // too short to cause one, withhold heartbeats until the interval is long enough.
        let now = self.writer.now();
        if attached.server_offset > self.offset
            && now.saturating_sub(self.last_record_time) <= HEARTBEAT_DISTANCE_MAX
        {
            self.uncertain_until = now.max(self.last_record_time) + HEARTBEAT_DISTANCE_MAX;
        }
        let role = if attached.is_replica { "replica" } else { "primary" };
        let detail = format!("from the {role} {}", attached.address);
        tracing::info!(source = %self.context.source, offset = self.offset, "following Redis {detail}");
        self.context.report(|report| {
            report.state = FollowerState::Streaming;
            report.detail = detail;
            report.problems.clear();
        });
        let mut watch = ServerWatch {
            address: attached.address,
            replication_id: attached.replication_id,
            has_link: attached.link.is_some(),
            module_warning: None,
            pending: VecDeque::new(),
            last_heartbeat: Instant::now(),
            progressed_at: Instant::now(),
        };
        // Start the attachment's background threads, which all send to `attachment.events`.
        if let Some((link, guard)) = attached.link {
            attachment.read(link, guard)?;
        } else {
            attachment.keep_backlog(
                attached.client.clone(),
                watch.address.clone(),
                watch.replication_id.clone(),
            )?;
        }
        if let Some(primary) = attached.primary {
            let seeks_replica = self.read_from == ReadFrom::PreferReplica && !attached.is_replica;
            attachment.watch_sentinel(attached.client.clone(), primary, seeks_replica)?;
        }
        let modules = ModuleCheck::new(&self.context.config);
        attachment.watch_modules(attached.client.clone(), watch.address.clone(), modules)?;
        let clock = self.context.clone();
        attachment.sample(attached.client.clone(), attached.monitor, move || clock.now())?;
        loop {
            match attachment.events.recv().await {
                Some(Event::Bytes(bytes)) => {
                    if let Err(error) = self
                        .check_replayable_commands(&bytes, &attached.client, &watch.address)
                        .await
                    {
                        return error.downcast::<RedisError>().cloned().ok_or(error);
                    }
                    self.append(&bytes).await?;
                    watch.progressed_at = Instant::now();
                }
                Some(Event::Sampled(sample, time, instant)) => {
                    self.context.report_standbys(replicas::of(&sample.info));
                    if let Some(reason) = watch.reason_to_detach(&sample, self.offset) {
                        return Ok(RedisError::new(ErrorKind::Unavailable, reason));
                    }
                    self.report(&watch, &sample);
                    if let Ok(offset) = sample.current {
                        if let Some(history) = &mut self.history {
                            history.record_keys(sample.info.keys(), time);
                        }
                        self.bases.record_keys(sample.info.keys(), time);
                        watch.add_pending(PendingSample {
                            offset,
                            time,
                            instant,
                        });
                    }
                }
                Some(Event::Modules(problem)) => {
                    watch.module_warning = problem.map(|problem| format!("{problem}; {MODULES_REMEDY}"));
                }
                Some(Event::Ended(reason)) => return Ok(reason),
                None => return Ok(RedisError::cancelled()),
            }
            self.write_due_heartbeats(&mut watch);
        }
    }

    /// Appends received bytes to the journal, stamped with their arrival time.
    async fn append(&mut self, bytes: &[u8]) -> Result<()> {
        let cursor = (self.history.as_ref()).map(|history| history.encode_with(&self.splitter));
        self.last_record_time = self.last_record_time.max(self.writer.now() + CLOCK_MARGIN_MS);
        let end = self
            .writer
            .append_at(self.last_record_time, bytes, cursor.as_deref())
            .await?;
        self.offset = end.offset;
        Ok(())
    }

    /// Checks that a restore can replay the commands in `bytes`. If this fails, they must not be stored.
    async fn check_replayable_commands(
        &mut self,
        bytes: &[u8],
        client: &Client,
        address: &Address,
    ) -> Result<()> {
        let mut splitter = self.splitter.clone();
        if let Err(error) = splitter.feed(bytes, &mut Vec::new()) {
            self.has_unreplayable_command = true;
            return Err(error.into());
        }
        if let Some(names) = splitter.take_names().unchecked(&self.replayable_commands) {
            let (client, address) = (client.clone(), address.clone());
            let checked = blocking(move || {
                let mut server = client.connect(&address)?;
                match names.check_replayable(&mut server) {
                    Err(error) if error.kind() == ErrorKind::Unsupported => Ok(None),
                    result => Ok(result.map(|()| Some(names))?),
                }
            });
            let Some(names) = checked.await? else {
                self.has_unreplayable_command = true;
                let reason = "the stream contains a renamed or unknown command";
                return Err(RedisError::new(ErrorKind::Unsupported, reason).into());
            };
            self.replayable_commands.merge(names);
        }
        if splitter.complete().writes != self.splitter.complete().writes
            && let Some(history) = &mut self.history
        {
            self.has_unconfirmed_writes = true;
            history.record_write(self.offset + bytes.len() as u64);
        }
        self.splitter = splitter;
        Ok(())
    }

    /// Writes a heartbeat if the stream has reached the offset of a recent sample.
    fn write_due_heartbeats(&mut self, watch: &mut ServerWatch) {
        while let Some(sample) = watch.pending.pop_front_if(|sample| sample.offset <= self.offset) {
            let is_recent =
                sample.instant.elapsed() < Duration::from_millis(HEARTBEAT_DELAY_MAX - 2 * CLOCK_MARGIN_MS);
            if sample.time > self.uncertain_until && is_recent {
                // Advance the time by at least 1 ms, because readers skip a heartbeat that has the time of the record
                // before it.
                self.last_record_time = sample.time.max(self.last_record_time + 1);
                self.writer.heartbeat_at(self.last_record_time);
                self.report_late_writes();
                watch.last_heartbeat = Instant::now();
                if self.bases.take_backup_request() {
                    self.context.request_backup();
                }
            }
        }
    }

    /// Reports the period before the new heartbeat, if restores treat its times as uncertain.
    fn report_late_writes(&mut self) {
        let to = self.last_record_time;
        let from = std::mem::replace(&mut self.confirmed_at, to);
        if std::mem::take(&mut self.has_unconfirmed_writes)
            && to.saturating_sub(from) > HEARTBEAT_DISTANCE_MAX
        {
            let reason = "its writes arrived late; later times include them".into();
            self.context.report_uncertain(Gap { from, to, reason });
        }
    }

    fn report(&self, watch: &ServerWatch, sample: &Sample) {
        let warnings = upstream::warnings(&watch.address, &sample.info).into_iter();
        let warnings = warnings.map(|warning| format!("{}; {}", warning.problem, warning.remedy));
        let problem = (watch.last_heartbeat.elapsed() > HEARTBEAT_TIMEOUT).then(|| match &sample.current {
            Ok(_) => format!(
                "the stream from {} lags, so recent times are uncertain",
                watch.address
            ),
            Err(error) => format!("changes may be missing from the stream: {error}"),
        });
        let current = sample.current.as_ref().map_or(self.offset, |offset| *offset);
        self.context.report(|report| {
            report.lag_bytes = current.saturating_sub(self.offset);
            report.warnings = warnings.chain(watch.module_warning.clone()).collect();
            report.warnings.extend_from_slice(&self.login_warnings.lock());
            report.problems = Vec::from_iter(problem);
        });
    }
}

/// The observed state of the currently attached server.
struct ServerWatch {
    address: Address,
    replication_id: String,
    has_link: bool,
    module_warning: Option<String>,
    /// Samples whose offset the stream has not reached yet.
    pending: VecDeque<PendingSample>,
    last_heartbeat: Instant,
    /// When the link last delivered bytes or had none to deliver.
    progressed_at: Instant,
}

/// A replication offset of the primary, and the wall-clock and monotonic time at which it was sampled.
struct PendingSample {
    offset: u64,
    time: UnixMillis,
    instant: Instant,
}

impl ServerWatch {
    fn add_pending(&mut self, sample: PendingSample) {
        if self.pending.len() == PENDING_MAX {
            self.pending.pop_front();
        }
        self.pending.push_back(sample);
    }

    /// Returns the reason to end the attachment, if there is one. `offset` is the end of the stored stream.
    fn reason_to_detach(&mut self, sample: &Sample, offset: u64) -> Option<&'static str> {
        let is_behind = offset < sample.info.number("master_repl_offset");
        if !is_behind {
            self.progressed_at = Instant::now();
        }
        if sample.info.text("master_replid") != self.replication_id {
            Some("the server's replication ID has changed")
        } else if !self.has_link && upstream::requires_replicas(&sample.info) {
            // A link has its own guard.
            Some("the server has set min-replicas-to-write")
        } else if !is_behind {
            // Detach, or the server would wait for this link's acknowledgement until `shutdown-timeout`.
            upstream::is_shutting_down(&sample.info).then_some("the server is shutting down")
        } else if !self.has_link {
            Some("the server has started its replication stream")
        } else {
            (self.progressed_at.elapsed() > STALL_TIMEOUT).then_some("the link has stalled")
        }
    }
}
