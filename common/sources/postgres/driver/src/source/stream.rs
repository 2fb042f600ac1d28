//! WAL streaming: follows a source's primary through a physical replication slot.
//!
//! This file watches the server and manages the slot. `stream/transfer.rs` decides which WAL to request, `receiver.rs`
//! or `reader.rs` gets it, and `store.rs` stores it. A *run* is one attempt to stream, which lasts until an error or a stop. Every run
//! resumes from the end of the source's journal.

mod archiver;
mod concerns;
mod leader;
mod listing;
mod member;
mod password;
mod patroni;
mod reader;
mod readiness;
mod receiver;
mod retention;
mod slot;
mod standby_slot;
mod store;
mod temporary_slot;
mod transfer;
mod unlogged;
mod wal_files;

pub(super) use concerns::format_finding;
pub(super) use readiness::{check, connection_finding};
pub(super) use slot::{AUXILIARY_NAME, drop_slot};
pub use slot::{slot_name, test_login};

use super::{
    backup::mapping,
    connection::{ReplicationConnection, observer_settings, unavailable},
    hosts::{Hosts, PhysicalHost},
    server::resolve_data_dir,
};
use crate::config::{ClusterConfig, ServerFiles, ServerSettings, cluster_of};
use concerns::{Findings, leftover_findings, streaming_findings};
use holdfast_core::{
    ErrorKind, Result, SourceRef,
    fault::{self, Origin},
};
use holdfast_engine::{
    follow::{FollowerContext, FollowerState},
    job_context::JobContext,
    journal::{Resume, StreamWriter, WriterOptions},
    resources::cgroup::Groups,
    selection::check_allowed,
};
use holdfast_postgres::{ServerIdentity, StandbyNames, WalWatch};
use holdfast_proto::v1::PostgresSpec;
use member::{Candidate, Standing};
use parking_lot::Mutex;
use patroni::patroni_finding;
use retention::{Retention, Slot};
use slot::{ServerView, SlotState};
use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use temporary_slot::Holder;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;
use transfer::{Transfer, superseded};
use unlogged::UnloggedTables;
use wal_files::WalFiles;

const AGENT_UNIT: &str = "holdfast-agent.service";
/// How often the server's settings and the slot are checked while streaming synchronously.
const SYNCHRONOUS_POLL: Duration = Duration::from_secs(5);
/// How often the server's settings and the slot are checked while streaming asynchronously.
const ASYNCHRONOUS_POLL: Duration = Duration::from_secs(15);
/// How often the agent checks whether a standby or a restored copy has become the primary.
const STANDBY_POLL: Duration = Duration::from_secs(3);
/// How often a server that is down is retried. Synchronous commits wait for the agent as soon as the server starts.
const DOWN_POLL: Duration = Duration::from_secs(1);
/// How long one run waits for a server that is down.
const DOWN_WAIT_MAX: Duration = Duration::from_secs(60);

/// Streams the WAL of one source.
pub(crate) struct WalFollower {
    spec: PostgresSpec,
    is_synchronous: bool,
    saved_state: Mutex<SavedState>,
    standing: Arc<Mutex<Standing>>,
    retention: Arc<Retention>,
    /// Receives all streamed WAL.
    watch: Mutex<WalWatch>,
    unlogged: UnloggedTables,
}

/// The follower's state that persists from one run to the next.
#[derive(Default)]
struct SavedState {
    /// The warnings and problems that were last reported, so that they do not disappear between runs.
    warnings: Vec<String>,
    problems: Vec<String>,
    retained_bytes: u64,
    /// Whether the journal has refused this server. No slot is created then, because it would only fill the server's
    /// disk.
    is_refused: bool,
    /// The task that runs [`Slot::guard`].
    guard: Option<AbortOnDropHandle<()>>,
}

/// The connection settings of a synchronous follower, published to jobs while it runs.
struct SynchronousFollower(ServerSettings);

/// One run of the follower.
struct FollowerRun<'a> {
    follower: &'a WalFollower,
    context: &'a FollowerContext,
    hosts: Hosts<PhysicalHost>,
    /// The settings of the host that this run uses.
    settings: ServerSettings,
    slot_name: String,
}

impl WalFollower {
    /// Returns the follower of a source, or `None` if the source is not streamed.
    pub fn of(spec: &PostgresSpec) -> Option<Self> {
        (!spec.streaming.is_empty()).then(|| Self {
            spec: spec.clone(),
            is_synchronous: spec.streaming == "sync",
            saved_state: Mutex::default(),
            standing: Arc::default(),
            retention: Arc::default(),
            watch: Mutex::default(),
            unlogged: UnloggedTables::default(),
        })
    }

    fn has_members(&self) -> bool {
        !self.spec.members.is_empty()
    }

    /// Streams until the follower is stopped or something fails.
    pub async fn follow(&self, context: &FollowerContext) -> Result<()> {
        let section = self.section(context)?;
        // A failure is repeated and reported below.
        let _ = password::renew(context, section).await;
        let mut run = self.prepare(context)?;
        run.update_report();
        let host = run.hosts.follow().await?;
        run.settings = host.section.settings_for(&self.spec)?;
        if self.has_members() || !run.settings.files.is_isolated() {
            tokio::spawn(member::report(
                context.clone(),
                run.settings.clone(),
                self.has_members(),
                Arc::clone(&self.standing),
            ));
        }
        if self.is_synchronous {
            context.publish(Arc::new(SynchronousFollower(run.settings.clone())));
        }
        let work = async {
            let view = run.wait_for_primary(host).await?;
            run.track_slot(host).await;
            run.guard_slot(&view);
            let report = || run.update_report();
            let unlogged = (self.unlogged).watch(
                &context.dir,
                &run.settings,
                &self.watch,
                self.has_members(),
                report,
            );
            tokio::select! {
                () = run.monitor() => Err(unavailable("the replication slot is being replaced")),
                () = self.retention.releasing.notified() => Err(unavailable(
                    "WAL is written faster than it is stored, so the slot was dropped before it fills the server's disk",
                )),
                ended = unlogged, if !section.omit_unlogged => ended.map(|never| match never {}),
                result = run.stream(&view) => result,
            }
        };
        tokio::select! {
            () = context.stop.cancelled() => Ok(()),
            result = work => result,
            error = run.hosts.watch(host) => Err(error),
            () = password::renewed(context, section) => Err(unavailable("reconnecting with a new password")),
        }
    }

    /// Drops the slot. Fails for as long as the server's settings make commits wait for the agent, so that the problem
    /// stays visible.
    pub async fn remove(&self, context: &FollowerContext) -> Result<()> {
        let run = match self.prepare(context) {
            // Without a marker file, the server has no slot to drop.
            Err(_) if !retention::may_exist(&context.dir) => return Ok(()),
            Err(error) if error.kind == ErrorKind::Denied && error.origin == Origin::Local => {
                let slot = slot_name(&context.source);
                tracing::warn!(%error, slot, "cannot drop the replication slot; drop it manually if the server still exists");
                return Ok(());
            }
            run => run?,
        };
        run.hosts.drop_slots().await?;
        let settings = run.hosts.primary().await?.section.settings_for(&self.spec)?;
        let view = ServerView::query_with_fallback(&settings, &run.slot_name).await?;
        match leftover_findings(&view, &run.slot_name).first() {
            Some(leftover) => Err(fault::invalid(format_finding(leftover))),
            None => Ok(()),
        }
    }

    fn section<'a>(&self, context: &'a FollowerContext) -> Result<&'a ClusterConfig> {
        let this_agent = &context.state.membership.name;
        cluster_of(&context.config, this_agent, &context.source, &self.spec.cluster)
    }

    /// Creates a run with the connection settings from `agent.toml`.
    fn prepare<'a>(&'a self, context: &'a FollowerContext) -> Result<FollowerRun<'a>> {
        let section = self.section(context)?;
        password::save_first(context, section)?;
        Ok(FollowerRun {
            follower: self,
            context,
            hosts: Hosts::physical(
                section,
                &self.spec.streaming,
                &context.source,
                Some(context.state.dir()),
            )?,
            settings: section.settings_for(&self.spec)?,
            slot_name: slot_name(&context.source),
        })
    }
}

impl FollowerRun<'_> {
    /// Waits until the server is a primary, because only a primary is streamed. The standby of a source without members
    /// loses its slot, which would retain WAL forever.
    async fn wait_for_primary(&self, host: &PhysicalHost) -> Result<ServerView> {
        let mut last_reached = Instant::now();
        let mut is_guarded = false;
        loop {
            match ServerView::query_with_fallback(&self.settings, &self.slot_name).await {
                Ok(view) if view.is_standby => {
                    if self.follower.has_members() {
                        if !std::mem::replace(&mut is_guarded, true) {
                            self.guard_slot(&view);
                        }
                        let maintained = standby_slot::maintain(self.context, &self.slot(), &view).await;
                        self.follower.standing.lock().slot_failure = maintained.err();
                    } else if view.slot_state != SlotState::Missing {
                        self.slot().release().await?;
                        self.track_slot(host).await;
                    }
                    self.follower.unlogged.clear();
                    self.record_findings(Findings::default(), 0);
                    self.context
                        .report(|report| report.state = FollowerState::Standby);
                    last_reached = Instant::now();
                    sleep(STANDBY_POLL).await;
                }
                // A restored copy may be only a trial. Streaming it would switch the journal to its timeline and
                // supersede the original server.
                Ok(view) if view.is_restored => {
                    self.report_server_state(&view);
                    self.context.report(|report| report.state = FollowerState::Failed);
                    last_reached = Instant::now();
                    sleep(STANDBY_POLL).await;
                }
                Ok(view) => {
                    self.report_server_state(&view);
                    self.context
                        .report(|report| report.state = FollowerState::Starting);
                    return Ok(view);
                }
                Err(error) if error.kind.is_transient() && last_reached.elapsed() < DOWN_WAIT_MAX => {
                    self.context.report(|report| {
                        report.state = FollowerState::Failed;
                        report.problems = vec![error.to_string()];
                    });
                    sleep(DOWN_POLL).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Remembers which server has the slot, unless each server has its own agent, which drops it.
    async fn track_slot(&self, host: &PhysicalHost) {
        if self.settings.files == ServerFiles::Inaccessible && self.follower.spec.members.is_empty() {
            self.hosts.track_slot(host).await;
            self.update_report();
        }
    }

    /// Starts the task that drops the slot before it fills the disk. It outlives the run.
    fn guard_slot(&self, view: &ServerView) {
        let wal_dir = view.data_directory.as_ref().map(|dir| dir.join("pg_wal"));
        let guard = self
            .slot()
            .guard(self.context.clone(), wal_dir, self.follower.is_synchronous);
        self.follower.saved_state.lock().guard = Some(AbortOnDropHandle::new(tokio::spawn(guard)));
    }

    fn slot(&self) -> Slot {
        Slot {
            name: self.slot_name.clone(),
            settings: self.settings.clone(),
            dir: self.context.dir.clone(),
            retention: Arc::clone(&self.follower.retention),
        }
    }

    /// Periodically reports on the slot and the server's settings. It does not depend on the controllers. Returns if
    /// the slot must be replaced.
    async fn monitor(&self) {
        let is_synchronous = self.follower.is_synchronous;
        loop {
            // Commits must not wait for CPU time. systemd resets the weight whenever it is reloaded.
            if is_synchronous {
                Groups::of_this_process().restore_cpu_weight(AGENT_UNIT);
            }
            sleep(if is_synchronous {
                SYNCHRONOUS_POLL
            } else {
                ASYNCHRONOUS_POLL
            })
            .await;
            match ServerView::query(&self.settings, &self.slot_name).await {
                Ok(view) => {
                    self.report_server_state(&view);
                    if !view.is_standby && self.slot().needs_replacement(&view) {
                        return;
                    }
                }
                Err(error) => {
                    self.update_report();
                    self.context.report(|report| {
                        if is_synchronous {
                            report
                                .problems
                                .push(format!("cannot verify that commits wait for the agent: {error}"));
                        } else {
                            report
                                .warnings
                                .push(format!("cannot check the replication slot: {error}"));
                        }
                    });
                }
            }
        }
    }

    /// Derives the current warnings and problems from the server's state, and reports them.
    fn report_server_state(&self, view: &ServerView) {
        let mut found = streaming_findings(view, &self.slot_name, self.follower.is_synchronous);
        found.warnings.extend(patroni_finding(view, &self.slot_name));
        self.record_findings(found, view.retained_bytes);
    }

    /// Logs new findings, saves them for later runs and updates the report.
    fn record_findings(&self, found: Findings, retained_bytes: u64) {
        {
            let mut state = self.follower.saved_state.lock();
            // The texts contain sizes that change with every poll, so log them only when their number grows.
            if found.warnings.len() > state.warnings.len() || found.problems.len() > state.problems.len() {
                for finding in found.problems.iter().chain(&found.warnings) {
                    tracing::warn!(source = %self.context.source, "{}", format_finding(finding));
                }
            }
            state.warnings = found.warnings.iter().map(format_finding).collect();
            state.problems = found.problems.iter().map(format_finding).collect();
            state.retained_bytes = retained_bytes;
        }
        self.update_report();
    }

    /// Copies the saved findings into the follower's report.
    fn update_report(&self) {
        let state = self.follower.saved_state.lock();
        self.context.report(|report| {
            report.warnings.clone_from(&state.warnings);
            report.problems = [state.problems.clone(), self.follower.unlogged.problems()].concat();
            report.retained_bytes = state.retained_bytes;
            self.hosts.report(report);
        });
    }

    /// Connects to the primary, sets up the slot and the journal's writer, and transfers WAL.
    async fn stream(&self, view: &ServerView) -> Result<()> {
        let data_dir = view.data_directory.as_deref().map(resolve_data_dir).transpose()?;
        if let Some(data_dir) = &data_dir {
            check_allowed(data_dir, &self.context.config.allow)?;
        }
        let is_synchronous = self.follower.is_synchronous;
        let settings = if is_synchronous {
            self.settings.clone()
        } else {
            observer_settings(&self.settings)
        };
        let mut connection = ReplicationConnection::connect(&settings, &self.slot_name).await?;
        let identity = connection.identify().await?;
        let history = connection.history(identity.timeline).await?;
        // Create the slot before opening the journal, so that it retains WAL while the controllers are unreachable. If
        // the journal refused this server last time, open the journal first.
        let slot = self.slot();
        // A mapped directory may be a network mount, whose cache can show outdated content. Patroni would drop the slot
        // between two reads.
        let may_read_files = !is_synchronous
            && data_dir.is_some()
            && !self.settings.files.is_isolated()
            && patroni_finding(view, &self.slot_name).is_none();
        // A temporary slot ends before the checkpoint of a shutdown, which could remove unread WAL.
        let holder = match may_read_files && view.keeps_wal {
            true => Holder::Reader,
            false => Holder::Auxiliary,
        };
        let was_refused = self.follower.saved_state.lock().is_refused;
        let early_slot_start = if was_refused {
            None
        } else {
            Some(slot.ensure(&mut connection, view, holder).await?)
        };
        let candidate = Candidate {
            context: self.context,
            section: self.follower.section(self.context)?,
            history: &history,
            position: identity.position,
            standing: &self.follower.standing,
            is_synchronous,
        };
        // The controllers refuse an upgraded cluster below, with the right advice.
        let has_rivals =
            self.follower.has_members() && !self.context.has_other_cluster(identity.system_id.0).await?;
        let succession = match has_rivals {
            true => candidate.await_turn().await?,
            false => None,
        };
        candidate.accept()?;
        let (writer, resume) = self.open_journal(&identity, view.slot_state).await?;
        // If `protect` ran on a standby first, the existing snapshots are older than the stream.
        if resume.is_none()
            && (self.follower.has_members() || identity.timeline.get() > 1)
            && self.settings.get_user() == Some(&self.slot_name)
        {
            self.context.request_backup();
        }
        self.follower.saved_state.lock().is_refused = false;
        let slot_start = match early_slot_start {
            Some(start) => start,
            None => slot.ensure(&mut connection, view, holder).await?,
        };
        // A wrong directory must not interrupt the stream, on which commits may wait. Backups report it.
        let is_own = |dir: &PathBuf| {
            !self.settings.files.is_isolated() || mapping::check_slot(dir, &self.slot_name).is_ok()
        };
        let data_dir = data_dir.filter(is_own);
        let may_read_files = may_read_files && (view.keeps_wal || slot.temporary().is_none());
        let files = (data_dir.as_deref().filter(|_| may_read_files))
            .and_then(|dir| WalFiles::open(dir, &self.context.config.allow, &identity, &self.slot_name));
        let mut transfer = Transfer {
            context: self.context,
            settings: &settings,
            is_synchronous,
            slot: &self.slot_name,
            slot_start,
            temporary_slot: slot.temporary(),
            writer,
            resume,
            identity,
            history,
            lineage: listing::lineage(self.context).await?,
            succession,
            segment_size: view.segment_size,
            wal_dir: data_dir.map(|dir| dir.join("pg_wal")),
            watch: &self.follower.watch,
            unlogged: &self.follower.unlogged,
            files,
        };
        transfer.complete_journal().await?;
        let result = transfer.run(connection).await;
        // The WAL of an ancestor differs from the stored timeline of its number, which the next run may replace.
        if result
            .as_ref()
            .is_err_and(|error| error.kind == ErrorKind::Conflict)
            && let Ok(lineage) = listing::lineage(self.context).await
        {
            let stored = lineage.newest().map(|(record, _)| record.timeline);
            self.follower.standing.lock().diverged = stored.filter(|stored| *stored < identity.timeline);
        }
        result
    }

    /// Opens the journal's writer. A server on a later timeline has been promoted, and takes the journal over from a
    /// former primary that is still connected. A server on an earlier timeline has been superseded, and is refused.
    async fn open_journal(
        &self,
        identity: &ServerIdentity,
        slot_state: SlotState,
    ) -> Result<(StreamWriter, Option<Resume>)> {
        let timeline = u64::from(identity.timeline.get());
        let journal_timeline = self.context.journal_end().await?.map(|end| end.stream.0);
        // The timelines of an upgraded cluster start again at 1. The controllers refuse it below, with the right advice.
        if journal_timeline > Some(timeline) && !self.context.has_other_cluster(identity.system_id.0).await? {
            self.follower.saved_state.lock().is_refused = true;
            self.slot().release().await?;
            return Err(superseded(&self.context.source, identity.timeline));
        }
        let options = WriterOptions {
            system_id: identity.system_id.0,
            is_synchronous: self.follower.is_synchronous,
            is_wal: true,
            take_over: journal_timeline.is_some_and(|journal_timeline| journal_timeline < timeline),
            summarize: None,
        };
        match self.context.open_writer(options).await {
            // The journal belongs to another cluster or another primary. Drop a slot that this run has created, but
            // keep one that existed before, because its WAL may still be needed.
            Err(error) if error.kind == ErrorKind::Conflict => {
                self.follower.saved_state.lock().is_refused = true;
                if !matches!(slot_state, SlotState::Retains(_)) {
                    self.slot().release().await?;
                }
                Err(error)
            }
            opened => opened,
        }
    }
}

/// Whether this agent alone can confirm the commits of the standby in `data_dir` after its promotion. `setting` is the
/// standby's `synchronous_standby_names`.
pub async fn will_confirm(context: &JobContext, source: &SourceRef, data_dir: &Path, setting: &str) -> bool {
    let (slot, names) = (slot_name(source), StandbyNames::parse(setting));
    // Strip the count in `N (names)`. A bare list requires one confirmation, so the setting requires one only if it
    // parses the same without its count.
    let list = setting.split_once('(').map_or(setting, |(_, list)| list);
    if !names.matches(&slot) || names != StandbyNames::parse(list) {
        return false;
    }
    let Some(follower) = context.state.followers.get::<SynchronousFollower>(source) else {
        return false;
    };
    // The standby was built on this host, so it cannot be a server whose paths mean nothing here.
    if follower.0.files.is_isolated() {
        return false;
    }
    // Check that the server that this agent follows is the standby in `data_dir`.
    let followed_data_dir = async {
        let mut connection = ReplicationConnection::connect(&follower.0, AUXILIARY_NAME).await?;
        let reported_dir = connection.show("data_directory").await;
        connection.close().await;
        let data = resolve_data_dir(Path::new(&reported_dir?))?;
        check_allowed(&data, &context.config.allow).map(|()| data)
    };
    followed_data_dir.await.is_ok_and(|data| {
        data_dir
            .canonicalize()
            .is_ok_and(|standby_dir| standby_dir == data)
    })
}
