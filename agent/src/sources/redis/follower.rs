//! Stores the replication stream of a continuous Redis source in its journal.
//!
//! The bytes are stored as they arrive, so journal offsets are replication offsets. A heartbeat is written only when a sample of
//! the primary's offset shows that nothing is outstanding.

use super::{
    attachment::{Attachment, Event},
    bases::Bases,
};
use crate::{
    error::{AgentError, Result},
    follow::{FollowerContext, FollowerState, Gap},
    journal::{StreamWriter, WriterOptions},
    sources::{Follower, writer::blocking},
};
use async_trait::async_trait;
use holdfast_core::{ErrorKind, StreamPosition, UnixMillis};
use holdfast_redis::{
    Address, Client, InstanceConfig, ReadFrom, RedisError, Settings,
    history::History,
    link::{self, Link},
    replay::HEARTBEAT_DELAY_MAX,
    upstream::{self, Monitor, Sample, Upstream},
};
use std::{
    collections::VecDeque,
    sync::Arc,
    time::{Duration, Instant},
};

/// Pause between two attempts to attach. It is short, because the server's backlog must cover the interruption.
const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// The pause grows with the number of failed attempts, up to this multiple.
const RETRY_FACTOR_MAX: u32 = 8;
/// How long the stream may be unconfirmed before that is reported.
const UNCONFIRMED_MAX: Duration = Duration::from_secs(10);
/// How long a link may deliver nothing although the server is ahead.
const STALL_MAX: Duration = Duration::from_secs(30);
/// Samples that wait for the stream to reach their offset. Older ones are too old for a heartbeat.
const PENDING_MAX: usize = 4;
/// Milliseconds added to arrival times, because the estimate of the controllers' clock is slightly late.
const CLOCK_MARGIN: u64 = 5;

pub(super) struct RedisFollower {
    pub settings: Settings,
}

#[async_trait]
impl Follower for RedisFollower {
    async fn run(&self, context: &FollowerContext) -> Result<()> {
        let name = self.settings.instance.as_ref().unwrap_or(&context.source.source);
        let instance = super::instance(&context.config, name.as_str())?;
        tokio::select! {
            result = follow(context, instance, self.settings.read_from) => result,
            () = context.stop.cancelled() => Ok(()),
        }
    }
}

async fn follow(context: &FollowerContext, instance: &InstanceConfig, read_from: ReadFrom) -> Result<()> {
    let options = WriterOptions {
        take_over: true,
        ..WriterOptions::default()
    };
    let (writer, resume) = context.open_writer(options).await?;
    let history = resume.as_ref().and_then(|resume| {
        let history = History::decode(&resume.cursor).ok()?;
        (history.stream == resume.position.stream).then_some(history)
    });
    let bases = Arc::new(Bases::new(history.clone(), writer.durable()));
    context.publish(Arc::clone(&bases));
    let mut run = Run {
        context,
        instance,
        read_from,
        writer: writer.clone(),
        bases,
        history,
        offset: resume.as_ref().map_or(0, |resume| resume.position.offset),
        time: resume.map_or(0, |resume| resume.time),
    };
    tokio::select! {
        result = run.attach_repeatedly() => result,
        error = writer.failed() => Err(error),
    }
}

struct Run<'r> {
    context: &'r FollowerContext,
    instance: &'r InstanceConfig,
    read_from: ReadFrom,
    writer: StreamWriter,
    bases: Arc<Bases>,
    /// `None` until the first stream has begun.
    history: Option<History>,
    /// The end of the stream.
    offset: u64,
    /// The time of the last record.
    time: UnixMillis,
}

/// A server that is ready to deliver the stream.
struct Attached {
    client: Client,
    /// `None` while a primary is at offset 0.
    link: Option<Link>,
    monitor: Monitor,
    address: Address,
    is_replica: bool,
    /// The primary that Sentinel named.
    primary: Option<Address>,
    id: String,
    /// Set if the stream cannot continue: the offset at which a new one begins.
    restart: Option<u64>,
}

impl Run<'_> {
    /// Handles the server's failures itself, because reopening the writer would store a page each time.
    async fn attach_repeatedly(&mut self) -> Result<()> {
        let (mut failures, mut logged) = (0, String::new());
        loop {
            let mut attachment = Attachment::new();
            match self.attach(&attachment).await {
                Ok(attached) => {
                    (failures, logged) = (0, String::new());
                    let reason = self.stream(&mut attachment, attached).await?;
                    self.bases.detached();
                    tracing::info!(source = %self.context.source, %reason, "the Redis replication link has ended");
                }
                Err(AgentError::Redis(error)) => {
                    failures = RETRY_FACTOR_MAX.min(failures + 1);
                    let problem = error.to_string();
                    if logged != problem {
                        tracing::warn!(source = %self.context.source, %error, "cannot follow Redis");
                        logged.clone_from(&problem);
                    }
                    self.context.report(|report| {
                        report.state = FollowerState::Failed;
                        report.problems = vec![problem];
                    });
                }
                Err(error) => return Err(error),
            }
            drop(attachment);
            tokio::time::sleep(RETRY_PAUSE * failures.max(1)).await;
        }
    }

    async fn attach(&self, attachment: &Attachment) -> Result<Attached> {
        let (instance, cancel, from) = (self.instance.clone(), attachment.cancel_flag(), self.read_from);
        let resume = self
            .history
            .as_ref()
            .map(|history| (history.id.clone(), self.offset));
        let backoff = (self.history.as_ref()).map_or(0, |history| history.backoff(self.writer.now()));
        blocking(move || {
            Ok(attach(
                Client::new(&instance, cancel)?,
                from,
                resume,
                backoff > 0,
            )?)
        })
        .await
    }

    /// Updates the history for a new attachment, and begins a new stream if necessary.
    async fn enter(&mut self, address: &Address, id: &str, restart: Option<u64>) -> Result<History> {
        let history = match (self.history.take(), restart) {
            (Some(mut history), None) => {
                history.continue_as(id, self.offset);
                history
            }
            (previous, restart) => {
                let (now, offset) = (self.writer.now(), restart.unwrap_or(0));
                let history = History::begin(previous.as_ref(), now, id, offset);
                let start = StreamPosition {
                    stream: history.stream,
                    offset,
                };
                // The request is durable first, so that no stream is left without one.
                self.context.request_backup();
                if previous.is_some() {
                    self.context.report_gap(Gap {
                        from: self.time,
                        to: now,
                        reason: format!("{address} required a full resynchronisation"),
                    });
                }
                self.writer.switch(start, Some(&history.encode())).await?;
                (self.offset, self.time) = (offset, self.time.max(self.writer.now()));
                history
            }
        };
        self.history = Some(history.clone());
        self.bases.attached(&history);
        Ok(history)
    }

    /// Stores the stream until the attachment ends, and returns the reason.
    async fn stream(&mut self, attachment: &mut Attachment, attached: Attached) -> Result<RedisError> {
        let entered = self.enter(&attached.address, &attached.id, attached.restart);
        let cursor = entered.await?.encode();
        let role = if attached.is_replica { "replica" } else { "primary" };
        let detail = format!("from the {role} {}", attached.address);
        tracing::info!(source = %self.context.source, offset = self.offset, "following Redis {detail}");
        self.context.report(|report| {
            report.state = FollowerState::Streaming;
            report.detail = detail;
            report.problems.clear();
        });
        let mut watch = Watch {
            address: attached.address,
            id: attached.id,
            has_link: attached.link.is_some(),
            pending: VecDeque::new(),
            confirmed_at: Instant::now(),
            progressed_at: Instant::now(),
        };
        if let Some(link) = attached.link {
            attachment.read(link)?;
        }
        if let Some(primary) = attached.primary {
            let seeks_replica = self.read_from == ReadFrom::PreferReplica && !attached.is_replica;
            attachment.watch_sentinel(attached.client.clone(), primary, seeks_replica)?;
        }
        let clock = self.context.clone();
        attachment.sample(attached.client, attached.monitor, move || clock.now())?;
        loop {
            match attachment.events.recv().await {
                Some(Event::Bytes(bytes)) => {
                    self.time = self.time.max(self.writer.now() + CLOCK_MARGIN);
                    let end = self.writer.append_at(self.time, &bytes, Some(&cursor)).await?;
                    (self.offset, watch.progressed_at) = (end.offset, Instant::now());
                }
                Some(Event::Sampled(sample, time, instant)) => {
                    if let Some(reason) = watch.reason_to_leave(&sample, self.offset) {
                        return Ok(RedisError::new(ErrorKind::Unavailable, reason));
                    }
                    self.report(&watch, &sample);
                    if let Ok(offset) = sample.current {
                        if watch.pending.len() == PENDING_MAX {
                            watch.pending.pop_front();
                        }
                        watch.pending.push_back((offset, time, instant));
                    }
                }
                Some(Event::Ended(reason)) => return Ok(reason),
                None => return Ok(RedisError::cancelled()),
            }
            self.confirm(&mut watch);
        }
    }

    /// Writes a heartbeat if the stream has reached the offset of a recent sample.
    fn confirm(&mut self, watch: &mut Watch) {
        while let Some((_, time, instant)) = watch.pending.pop_front_if(|(offset, ..)| *offset <= self.offset)
        {
            if instant.elapsed() < Duration::from_millis(HEARTBEAT_DELAY_MAX - 2 * CLOCK_MARGIN) {
                // Readers skip a heartbeat that has the time of the record before it.
                self.time = time.max(self.time + 1);
                self.writer.heartbeat_at(self.time);
                watch.confirmed_at = Instant::now();
                if self.bases.take_request() {
                    self.context.request_backup();
                }
            }
        }
    }

    fn report(&self, watch: &Watch, sample: &Sample) {
        let warnings = upstream::warnings(&watch.address, &sample.info).into_iter();
        let warnings = warnings.map(|warning| format!("{}; {}", warning.problem, warning.remedy));
        let problem = (watch.confirmed_at.elapsed() > UNCONFIRMED_MAX).then(|| match &sample.current {
            Ok(_) => format!(
                "the stream from {} lags, so recent times are uncertain",
                watch.address
            ),
            Err(error) => format!("changes may be missing from the stream: {error}"),
        });
        let current = sample.current.as_ref().map_or(self.offset, |offset| *offset);
        self.context.report(|report| {
            report.lag_bytes = current.saturating_sub(self.offset);
            report.warnings = warnings.collect();
            report.problems = Vec::from_iter(problem);
        });
    }
}

/// What is known about the server of the current attachment.
struct Watch {
    address: Address,
    id: String,
    has_link: bool,
    /// The offsets and times of samples that the stream has not reached.
    pending: VecDeque<(u64, UnixMillis, Instant)>,
    confirmed_at: Instant,
    /// When the link last delivered bytes or had none to deliver.
    progressed_at: Instant,
}

impl Watch {
    fn reason_to_leave(&mut self, sample: &Sample, offset: u64) -> Option<&'static str> {
        let is_behind = offset < sample.info.number("master_repl_offset");
        if !is_behind {
            self.progressed_at = Instant::now();
        }
        if sample.info.text("master_replid") != self.id {
            Some("the server's replication ID has changed")
        } else if !is_behind {
            // The server would wait for an acknowledgement until `shutdown-timeout`.
            upstream::is_shutting_down(&sample.info).then_some("the server is shutting down")
        } else if !self.has_link {
            Some("the server has started its replication stream")
        } else {
            (self.progressed_at.elapsed() > STALL_MAX).then_some("the link has stalled")
        }
    }
}

/// Continues the stream at `resume`, or else begins one at the server's current offset.
fn attach(
    client: Client,
    from: ReadFrom,
    resume: Option<(String, u64)>,
    is_backing_off: bool,
) -> Result<Attached, RedisError> {
    let unavailable = |message: String| RedisError::new(ErrorKind::Unavailable, message);
    let continues = |upstream: &Upstream| {
        (resume.as_ref()).is_some_and(|(id, offset)| link::can_continue(&upstream.info, id, *offset))
    };
    let mut upstream = Upstream::select(&client, from)?;
    if from == ReadFrom::PreferReplica {
        upstream.check_fallback()?;
        if resume.is_some()
            && !continues(&upstream)
            && upstream.primary.is_some()
            && upstream.info.is_replica()
        {
            // The primary's backlog may reach further back.
            let primary = Upstream::select(&client, ReadFrom::Primary).ok();
            let primary = primary.filter(|primary| continues(primary) && primary.check_fallback().is_ok());
            upstream = primary.unwrap_or(upstream);
        }
    }
    let address = upstream.connection.address().clone();
    let (id, offset, is_new) = match resume.clone() {
        Some((id, offset)) if continues(&upstream) => (id, offset, false),
        Some((id, offset)) if upstream.lags_behind(&id, offset) => {
            return Err(unavailable(format!(
                "the replica {address} has not caught up with the journal"
            )));
        }
        _ if is_backing_off => {
            return Err(unavailable(format!(
                "{address} requires another full resynchronisation, which is delayed; raise repl-backlog-size and \
                 client-output-buffer-limit for replicas"
            )));
        }
        _ => {
            upstream.info = match upstream.info.number("repl_backlog_active") {
                0 => link::create_backlog(&client, &mut upstream.connection)?,
                _ => upstream.connection.info()?,
            };
            let info = &upstream.info;
            (
                info.text("master_replid").to_owned(),
                info.number("master_repl_offset"),
                true,
            )
        }
    };
    let (monitor, info) = (Monitor::new(&upstream), upstream.info);
    // FAILOVER selects a link whose acknowledged offset equals the primary's, and the agent acknowledges 0.
    let link = if info.is_replica() || info.number("master_repl_offset") > 0 {
        let link = Link::attach(upstream.connection, &id, offset)?;
        Some(link.ok_or_else(|| unavailable(format!("{address} refused a partial resynchronisation")))?)
    } else {
        None
    };
    Ok(Attached {
        client,
        id: link
            .as_ref()
            .map_or(info.text("master_replid"), |link| link.id.as_str())
            .to_owned(),
        link,
        monitor,
        address,
        is_replica: info.is_replica(),
        primary: upstream.primary,
        restart: is_new.then_some(offset),
    })
}
