//! Follows the logical stream of a continuous source: begins, resumes and ends its ranges.

use super::{
    DumpHost,
    bases::{Bases, Following},
    copier::Copier,
    export::SERVER_QUERY,
    prober::{Prober, Probes, check_obstacles, test_value},
    receiver::{self, Receiver, encode},
    saved,
    slot::{self, query},
};
use async_trait::async_trait;
use holdfast_core::{JobId, Result, StreamId, StreamPosition, fault};
use holdfast_driver_postgres::source::{LogicalConnection, hosts::Hosts, slot_name};
use holdfast_dump::{
    Server, Settings,
    changes::{
        backlog::Backlog,
        range::{Cursor, End, Origin},
        readiness::ServerState,
        resume::Position,
        schema::Schema,
        tracker::Tracker,
    },
};
use holdfast_engine::{
    follow::{FollowerContext, FollowerState, Gap},
    journal::{StreamWriter, WriterOptions, within},
    sources::Follower,
};
use holdfast_postgres::Lsn;
use std::{sync::Arc, time::Duration};
use tokio::sync::watch;

/// The options of `test_decoding`. Empty transactions are included, because they may have changed a definition.
const PLUGIN_OPTIONS: &str = r#""include-xids" '1', "include-timestamp" '1', "include-rewrites" '1'"#;
/// The first and the longest pause after a failure of the server.
const RETRY_PAUSE: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(10));
/// How often, and how many times, a slot is checked while the server notices that its connection has ended.
const RELEASE_POLLS: (Duration, u32) = (Duration::from_millis(100), 50);
/// How often a follower that waits for the next range checks the time and the requests of backups.
const WAIT_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Timeout for starting a stream in the journal. The new slot is not watched until then.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(20);
const LOST_GAPS: &str = "the agent's record of schema changes was lost; `restore --dry-run` checks a time";

pub(super) struct DumpFollower(pub Settings);

impl DumpFollower {
    fn hosts(&self, context: &FollowerContext) -> Result<Hosts<DumpHost>> {
        let name = self.0.instance.as_ref().unwrap_or(&context.source.source);
        let server = Server::new(super::section(&context.config, name.as_str())?)?;
        Ok(DumpHost::all(
            &server,
            None,
            &context.source,
            Some(context.state.dir()),
        ))
    }

    async fn follow(&self, context: &FollowerContext) -> Result<()> {
        let (true, [database]) = (self.0.continuous, &self.0.databases[..]) else {
            return Err(fault::invalid(
                "the source's settings name no database to stream; apply the source again",
            ));
        };
        let hosts = self.hosts(context)?;
        let options = WriterOptions {
            take_over: true,
            ..WriterOptions::default()
        };
        let (writer, resume) = context.open_writer(options).await?;
        let position = resume.map(|resume| {
            let position = serde_json::from_slice::<Position>(&resume.cursor).ok();
            let began_at = resume.position.stream.0;
            let reason = match resume.has_wrong_date {
                true => "the controllers' date was ahead",
                false => "the stream's position on the server is unknown",
            };
            position
                .filter(|position| position.range.began_at == began_at && !resume.has_wrong_date)
                .unwrap_or_else(|| {
                    Position::from(Cursor {
                        began_at,
                        vouched_at: resume.time,
                        end: Some(reason.into()),
                        ..Cursor::default()
                    })
                })
        });
        // Versions that set no `checked_at` left no gaps within a range.
        if let Some(position) = position.as_ref().filter(|position| position.checked_at > 0)
            && !saved::exists(&context.dir).await?
        {
            context.report_uncertain(Gap {
                from: 0,
                to: position.range.vouched_at,
                reason: LOST_GAPS.into(),
            });
        }
        let bases = Arc::new(Bases::new(
            position.as_ref().map_or(0, |position| position.range.dump_ms),
        ));
        context.publish(Arc::clone(&bases));
        let mut run = Run {
            context,
            settings: &self.0,
            hosts: &hosts,
            database,
            writer: writer.clone(),
            bases,
            position,
            has_unstored_end: false,
            pause: RETRY_PAUSE.0,
        };
        tokio::select! {
            result = run.connect_repeatedly() => result,
            error = writer.failed() => Err(error),
        }
    }
}

#[async_trait]
impl Follower for DumpFollower {
    async fn run(&self, context: &FollowerContext) -> Result<()> {
        tokio::select! {
            result = self.follow(context) => result,
            () = context.stop.cancelled() => Ok(()),
        }
    }

    async fn clean_up(&self, context: &FollowerContext) -> Result<()> {
        let source = context.source.clone();
        let Ok(hosts) = self.hosts(context) else {
            let slot = slot_name(&source);
            tracing::warn!(%source, slot, "agent.toml no longer names the server; drop the replication slot if it still exists");
            return Ok(());
        };
        hosts.drop_slots().await
    }
}

/// The state of a running follower, which outlasts its connections.
struct Run<'r> {
    context: &'r FollowerContext,
    settings: &'r Settings,
    hosts: &'r Hosts<DumpHost>,
    database: &'r str,
    writer: StreamWriter,
    bases: Arc<Bases>,
    /// The journal's last range; `None` until the first has begun.
    position: Option<Position>,
    /// Whether the journal has yet to record that this range has ended.
    has_unstored_end: bool,
    /// The pause after the next failure.
    pause: Duration,
}

impl Run<'_> {
    /// Failures of the server are retried here, because reopening the writer would store a page each time.
    async fn connect_repeatedly(&mut self) -> Result<()> {
        let (context, mut last_problem) = (self.context, String::new());
        loop {
            let result = self.connect().await;
            self.bases.set(Following::Connecting);
            match result {
                Ok(end) => {
                    if let Some(position) = &mut self.position {
                        (position.range.end, self.has_unstored_end) = (Some(end.to_string()), true);
                    }
                    self.report_gap();
                    report_failure(context, end.to_string());
                }
                Err(error) if !self.writer.is_open() => return Err(error),
                Err(error) => {
                    if last_problem != error.to_string() {
                        last_problem = error.to_string();
                        tracing::warn!(source = %context.source, %error, "cannot follow the logical stream");
                    }
                    report_failure(context, last_problem.clone());
                    if self.pause == RETRY_PAUSE.1 {
                        self.bases.set(Following::Failing);
                    }
                    tokio::time::sleep(self.pause).await;
                    self.pause = RETRY_PAUSE.1.min(self.pause * 2);
                }
            }
        }
    }

    /// Resumes the range or begins the next, and stores the stream until the range ends.
    async fn connect(&mut self) -> Result<End> {
        let hosts = self.hosts;
        let host = hosts.follow().await?;
        tokio::select! {
            result = self.connect_to(host) => result,
            error = hosts.watch(host) => Err(error),
        }
    }

    async fn connect_to(&mut self, host: &DumpHost) -> Result<End> {
        self.await_next_range(host).await?;
        let mut sql = LogicalConnection::connect(&host.server, self.database, false).await?;
        let mut sender = None;
        let result = self.stream(host, &mut sql, &mut sender).await;
        for connection in sender.iter_mut().chain([&mut sql]) {
            connection.close().await;
        }
        result
    }

    /// If the range has ended, drops its slot and waits until the rate limit or a backup permits the next.
    async fn await_next_range(&mut self, host: &DumpHost) -> Result<()> {
        let Some((mut cursor, reason)) = self
            .cursor()
            .and_then(|cursor| Some((cursor.clone(), cursor.end.clone()?)))
        else {
            return Ok(());
        };
        if self.has_unstored_end {
            // The slot comes first, because the writer may block.
            let mut sql = LogicalConnection::connect(&host.server, self.database, false).await?;
            let dropped = self.drop_slot(&mut sql).await;
            sql.close().await;
            dropped?;
            self.writer
                .append_at(0, &[], Some(&encode(&cursor.clone().into())?))
                .await?;
            self.has_unstored_end = false;
        }
        while !self.bases.is_awaited() {
            cursor.dump_ms = self.bases.dump_ms();
            let spacing_ms = test_value("HOLDFAST_TEST_NEW_RANGE_MS").unwrap_or_else(|| cursor.spacing_ms());
            let remaining_ms = spacing_ms.saturating_sub(self.writer.now().abs_diff(cursor.began_at));
            if remaining_ms == 0 {
                break;
            }
            let minutes = remaining_ms.div_ceil(60_000);
            let problem = format!(
                "{reason}; protection resumes with a dump within {minutes} min, or with the next backup"
            );
            report_failure(self.context, problem);
            tokio::time::sleep(WAIT_POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn stream(
        &mut self,
        host: &DumpHost,
        sql: &mut LogicalConnection,
        sender: &mut Option<LogicalConnection>,
    ) -> Result<End> {
        let (context, slot) = (self.context, slot_name(&self.context.source));
        let mut state = self.released_state(sql).await?;
        let resumed = self
            .position
            .clone()
            .filter(|position| position.range.end.is_none());
        if let Some(Err(end)) = resumed
            .as_ref()
            .map(|position| position.range.check_bound(&state, u64::MAX))
        {
            return Ok(end);
        }
        check_obstacles(&state)?;
        self.hosts.track_slot(host).await;
        if !state.is_slot_bounded {
            self.hosts.forget_slot();
        }
        let sender = sender.insert(LogicalConnection::connect(&host.server, self.database, true).await?);
        let server = slot::identify(sender).await?;
        if resumed.is_none() {
            self.drop_slot(sql).await?;
            slot::create(sender, &slot, state.is_slot_bounded).await?;
            sender.row("RESET lock_timeout").await?;
            // The range begins with the slot, whose creation has waited until all earlier commits were visible.
            let created: ServerState = query(sql, &ServerState::query(&slot)).await?;
            state.flushed = created.slot.map_or(created.flushed, |slot| slot.confirmed);
        }
        let schema = query::<Schema>(sql, &Schema::query())
            .await?
            .select(self.settings);
        let (position, stored_schema, backlog) = match resumed {
            Some(position) => match self.resume(&position, server, &state, &schema).await {
                Ok((stored_schema, backlog)) => (position, stored_schema, backlog),
                Err(end) => return Ok(end),
            },
            None => (
                self.begin(server, &state, &schema).await?,
                schema.clone(),
                Backlog::default(),
            ),
        };
        let (range, identity) = (position.range.clone(), query(sql, SERVER_QUERY).await?);
        sender
            .start(&slot, Lsn(position.restart_lsn()), PLUGIN_OPTIONS)
            .await?;
        let lifetime = if range.is_permanent {
            "permanent"
        } else {
            "temporary"
        };
        context.report(|report| {
            report.state = FollowerState::Streaming;
            report.detail = format!("from the {lifetime} slot {slot}");
            report.problems.clear();
        });
        let nonce = JobId::generate().to_string();
        let (results, probes) = watch::channel(Probes::default());
        let shutdown = sql.shutdown(self.database);
        let prober = Prober {
            context,
            hosts: self.hosts,
            connection: sql,
            range,
            nonce: &nonce,
            settings: self.settings,
            bases: &self.bases,
            schema: Arc::new(schema),
        };
        let checked_at = position.checked_at;
        let position = self.position.insert(position);
        let receiver = Receiver {
            context,
            writer: &self.writer,
            bases: &self.bases,
            connection: sender,
            server: identity,
            position: &mut *position,
            tracker: Tracker::resume(Arc::new(stored_schema), backlog, checked_at, &nonce),
            copier: Copier::new(&host.server, identity, self.settings),
            probes,
            state: receiver::State::default(),
        };
        let result = tokio::select! {
            result = prober.run(&results) => result,
            result = receiver.run() => result,
            error = shutdown => Err(error),
        };
        if position.checked_at > checked_at {
            self.pause = RETRY_PAUSE.0;
        }
        result
    }

    /// Checks that the range can continue. Returns the schema and the backlog at its last `Vouch`.
    async fn resume(
        &self,
        position: &Position,
        server: (u64, u32),
        state: &ServerState,
        current: &Schema,
    ) -> std::result::Result<(Schema, Backlog), End> {
        let cursor = &position.range;
        cursor.check_resume(
            &Origin::new(server, self.settings, &cursor.origin.fingerprint),
            state,
        )?;
        if state
            .slot
            .as_ref()
            .is_some_and(|slot| slot.confirmed > position.restart_lsn())
        {
            return Err(End::SlotAdvanced);
        }
        let (mut schema, backlog) = saved::load(&self.context.dir, position).await.ok_or_else(|| {
            End::Obstacle("the agent was upgraded or replaced, and has no saved schema for the stream".into())
        })?;
        // The files are saved only with the schema. Otherwise each table that was truncated since is copied.
        let mut updated = schema.clone();
        updated.adopt_files(current);
        if updated.file_sum() == cursor.file_sum {
            schema = updated;
        }
        Ok((schema, backlog))
    }

    /// Starts a new stream in the journal.
    async fn begin(&mut self, server: (u64, u32), state: &ServerState, schema: &Schema) -> Result<Position> {
        let origin = Origin::new(server, self.settings, &schema.fingerprint);
        let position = Position::from(Cursor {
            file_sum: schema.file_sum(),
            ..Cursor::begin(self.cursor(), self.writer.now(), origin, state)
        });
        saved::save(
            &self.context.dir,
            &position,
            &Arc::new(schema.clone()),
            &Backlog::default(),
        )
        .await?;
        let start = StreamPosition {
            stream: StreamId(position.range.began_at),
            offset: 0,
        };
        let encoded = encode(&position)?;
        within(SWITCH_TIMEOUT, self.writer.switch(start, Some(&encoded))).await?;
        self.report_gap();
        self.bases.set_findings(Vec::new(), Vec::new());
        self.position = Some(position.clone());
        Ok(position)
    }

    fn cursor(&self) -> Option<&Cursor> {
        self.position.as_ref().map(|position| &position.range)
    }

    /// Reports the time since the last `Vouch` of an ended range as a gap. This replaces an earlier report of it.
    fn report_gap(&self) {
        if let Some(Cursor {
            vouched_at,
            end: Some(reason),
            ..
        }) = self.cursor()
        {
            self.context.report_gap(Gap {
                from: *vouched_at,
                to: self.writer.now().max(*vouched_at),
                reason: reason.clone(),
            });
        }
    }

    /// The server's state, once no earlier connection uses the slot.
    async fn released_state(&self, sql: &mut LogicalConnection) -> Result<ServerState> {
        for _ in 0..RELEASE_POLLS.1 {
            let state: ServerState =
                query(sql, &ServerState::query(&slot_name(&self.context.source))).await?;
            if !state.slot.as_ref().is_some_and(|slot| slot.is_active) {
                return Ok(state);
            }
            tokio::time::sleep(RELEASE_POLLS.0).await;
        }
        Err(fault::conflict(slot::IN_USE))
    }

    async fn drop_slot(&self, sql: &mut LogicalConnection) -> Result<()> {
        self.released_state(sql).await?;
        let dropped: Option<bool> = query(sql, &slot::drop_query(&self.context.source)).await?;
        dropped.map(drop).ok_or_else(|| fault::conflict(slot::IN_USE))
    }
}

fn report_failure(context: &FollowerContext, problem: String) {
    context.report(|report| {
        (report.state, report.problems) = (FollowerState::Failed, vec![problem]);
        (report.lag_bytes, report.retained_bytes) = (0, 0);
    });
}
