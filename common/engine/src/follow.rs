//! The context, stream writer and report of a follower task, which continuously copies a source's changes into its
//! journal. It is unrelated to a Raft follower. `supervisor.rs` runs these tasks; a *run* lasts until the task fails or
//! is stopped.
//!
//! The newest records are held in the *stream tail* at the controllers until they are *sealed*: stored in a journal
//! page. Opening a writer *fences* the previous one, whose appends are refused from then on.

mod report;
mod saved;

pub use report::{FollowerReport, FollowerState, Gap};

use crate::{
    blocking::blocking,
    cluster_sources,
    config::Config,
    journal::{self, Journal, Resume, StreamWriter, WriterOptions, page_interval, within},
    state::State,
};
use holdfast_core::{Name, Result, SourceRef, StreamRange, UnixMillis, fault};
use holdfast_net::{
    client::{ClientTls, ConnectOptions, connect},
    status::from_status,
};
use holdfast_proto::v1::{self, registration_service_client::RegistrationServiceClient};
use parking_lot::Mutex;
use report::Status;
use saved::SavedFile;
use std::{
    any::Any,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use tokio_util::sync::CancellationToken;

/// The follower's own directory, inside that of its source.
const DATA_SUBDIR: &str = "data";
/// Timeout for flushing a writer whose follower has failed. The next run reads any unflushed records from the source
/// again.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for flushing and sealing a writer whose follower was stopped. Any unsealed records stay in the stream tail.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for finding the end of a journal, or for sealing an abandoned stream tail.
const READ_TIMEOUT: Duration = Duration::from_secs(120);

/// The context of one run of a follower. Cheap to clone.
#[derive(Clone)]
pub struct FollowerContext {
    /// The source.
    pub source: SourceRef,
    /// The agent's state.
    pub state: Arc<State>,
    /// The agent's configuration.
    pub config: Arc<Config>,
    /// The agent's TLS identity.
    pub tls: ClientTls,
    /// A private directory that is kept until the source is no longer followed.
    pub dir: PathBuf,
    /// Cancelled when the run should end, and after it has ended.
    pub stop: CancellationToken,
    /// The source's kind; `None` for PostgreSQL.
    kind: Option<Name>,
    shared: Arc<SharedFollower>,
}

impl FollowerContext {
    /// Opens a stream writer, which fences the previous one. Also returns where the journal ends, or `None` if it has
    /// no stream yet.
    ///
    /// # Errors
    /// `Conflict` while another agent is writing, unless `options.take_over` is set. Also if the controllers refuse the
    /// writer.
    pub async fn open_writer(&self, options: WriterOptions) -> Result<(StreamWriter, Option<Resume>)> {
        let shared = &self.shared;
        let _open_guard = shared.open_lock.lock().await;
        if self.stop.is_cancelled() {
            return Err(fault::interrupted("the follower was stopped"));
        }
        // Flush the previous writer without sealing a page; the new writer takes over its stream tail.
        shared.end_writer(false).await;
        shared.end_sealer();
        let (writer, resume) = self.new_writer(options).await?;
        *shared.writer.lock() = Some(writer.clone());
        let task_shared = Arc::clone(shared);
        blocking(move || {
            task_shared
                .saved
                .update(|saved| saved.system_id = options.system_id);
            Ok(())
        })
        .await?;
        Ok((writer, resume))
    }

    /// Returns the range of the journal's newest frame or range entry, without fencing its writer. Archived WAL
    /// segments are not considered.
    pub async fn journal_end(&self) -> Result<Option<StreamRange>> {
        within(READ_TIMEOUT, journal::journal_end(&self.shared.journal)).await
    }

    /// Whether the journal has the WAL of another PostgreSQL cluster than this one.
    pub async fn has_other_cluster(&self, system_id: u64) -> Result<bool> {
        let recorded = within(READ_TIMEOUT, journal::system_id(&self.shared.journal)).await?;
        Ok(![0, system_id].contains(&recorded))
    }

    /// The current time on the controllers' clock.
    pub fn now(&self) -> UnixMillis {
        self.state.clock.now()
    }

    /// Updates the report, which the controllers receive about once a second.
    pub fn report(&self, change: impl FnOnce(&mut FollowerReport)) {
        self.shared.status.lock().update(change);
    }

    /// Reports the state of the source's server, unless a later observation was reported. It outlives the run.
    pub fn report_node(&self, node: v1::DatabaseNode) {
        let mut last = self.shared.node.lock();
        if !self.stop.is_cancelled()
            || last
                .as_ref()
                .is_none_or(|last| last.observed_at <= node.observed_at)
        {
            let is_up = node.role != holdfast_proto::node_role::DOWN;
            self.report_standbys(is_up.then(|| node.standbys.clone()));
            *last = Some(node);
        }
    }

    /// Reports the standbys or replicas of the source's server, for the inventory of each later backup of this host.
    /// `None` means that they are unknown.
    pub fn report_standbys(&self, standbys: Option<Vec<String>>) {
        self.state.followers.set_standbys(&self.source, standbys);
    }

    /// The state of the source's server that was last reported.
    pub fn node(&self) -> Option<v1::DatabaseNode> {
        self.shared.node.lock().clone()
    }

    /// Returns the source's members, or `None` if the controllers are too old to list them.
    pub async fn cluster_source(&self) -> Result<Option<v1::ClusterSource>> {
        let request = v1::FindClusterRequest {
            source: self.source.to_string(),
            ..v1::FindClusterRequest::default()
        };
        let call = async {
            let connection = connect(&self.state.addresses, &self.tls, &ConnectOptions::default()).await?;
            cluster_sources::find(&RegistrationServiceClient::new(connection), &request).await
        };
        Ok(within(READ_TIMEOUT, call).await?.sources.pop())
    }

    /// Closes this generation of the journal, because the source's server has another history. The follower is then
    /// restarted.
    pub async fn replace_history(&self, generation: u64) -> Result<()> {
        let request = v1::ReplaceHistoryRequest {
            source: self.source.to_string(),
            generation,
        };
        let call = async {
            let connection = connect(&self.state.addresses, &self.tls, &ConnectOptions::default()).await?;
            let response = RegistrationServiceClient::new(connection)
                .replace_history(request)
                .await;
            response.map(drop).map_err(from_status)
        };
        within(READ_TIMEOUT, call).await
    }

    /// Logs a gap and saves it, so that reports include it even after a restart. Blocks during the write.
    pub fn report_gap(&self, gap: Gap) {
        tracing::warn!(source = %self.source, from = gap.from, to = gap.to, reason = gap.reason, "the stream has a gap");
        self.shared.saved.update(|saved| saved.add_gap(gap));
    }

    /// Saves a period whose changes are stored, but not with the times of their execution. Blocks during the write.
    pub fn report_uncertain(&self, period: Gap) {
        self.shared.saved.update(|saved| saved.add_uncertain(period));
    }

    /// Asks the controllers for a backup that starts after now. Blocks while the request is saved.
    pub fn request_backup(&self) {
        let now = self.now();
        self.shared.saved.update(|saved| saved.needs_backup_since = now);
    }

    /// Makes a value available to this agent's backup jobs through [`State::followers`] until the run ends.
    pub fn publish<T: Any + Send + Sync>(&self, value: Arc<T>) {
        if !self.stop.is_cancelled() {
            self.state.followers.insert(self.source.clone(), value);
        }
    }

    /// Seals the stream tail into a page whenever no writer has appended to it for a page interval, as when the
    /// database is down. Never returns.
    pub async fn seal_abandoned_tails(&self) {
        let mut last_sealed = None;
        loop {
            tokio::time::sleep(page_interval()).await;
            let result = within(READ_TIMEOUT, self.seal_abandoned_tail(&mut last_sealed)).await;
            self.shared.end_sealer();
            if let Err(error) = result {
                tracing::debug!(%error, source = %self.source, "cannot seal the tail; will retry");
            }
        }
    }

    /// Seals the stream tail if it is abandoned. `last_sealed` is the last frame that an earlier call sealed.
    async fn seal_abandoned_tail(&self, last_sealed: &mut Option<StreamRange>) -> Result<()> {
        let shared = &self.shared;
        let system_id = shared.saved.get().system_id;
        // Opening a PostgreSQL journal requires the system ID, which is unknown until this agent has streamed from the
        // server.
        if shared.has_writer() || (self.kind.is_none() && system_id == 0) {
            return Ok(());
        }
        let Some(last_frame) = journal::tail_end(&shared.journal).await? else {
            return Ok(());
        };
        let idle = Duration::from_millis(self.now().saturating_sub(last_frame.last_time));
        if *last_sealed == Some(last_frame) || idle < page_interval() {
            return Ok(());
        }
        let open_guard = shared.open_lock.lock().await;
        if shared.has_writer() {
            return Ok(());
        }
        let options = WriterOptions {
            system_id,
            is_wal: self.kind.is_none(),
            ..WriterOptions::default()
        };
        let (writer, _) = self.new_writer(options).await?;
        *shared.sealer.lock() = Some(writer.clone());
        drop(open_guard);
        writer.close().await?;
        *last_sealed = Some(last_frame);
        Ok(())
    }

    async fn new_writer(&self, options: WriterOptions) -> Result<(StreamWriter, Option<Resume>)> {
        let (journal, config) = (Arc::clone(&self.shared.journal), Arc::clone(&self.config));
        StreamWriter::open(journal, options, config, self.kind.clone()).await
    }
}

/// The state of a followed source that outlives the runs of its follower.
pub struct SharedFollower {
    pub journal: Arc<Journal>,
    pub status: Mutex<Status>,
    pub saved: SavedFile,
    node: Mutex<Option<v1::DatabaseNode>>,
    data_dir: PathBuf,
    /// Held while a writer is opened.
    open_lock: tokio::sync::Mutex<()>,
    writer: Mutex<Option<StreamWriter>>,
    /// The writer that is sealing an abandoned tail. The follower's own writer replaces it.
    sealer: Mutex<Option<StreamWriter>>,
}

impl SharedFollower {
    /// Loads what an earlier process saved in `dir`.
    pub fn new(journal: Arc<Journal>, dir: &Path) -> Arc<Self> {
        Arc::new(Self {
            journal,
            status: Mutex::default(),
            saved: SavedFile::load(dir),
            node: Mutex::default(),
            data_dir: dir.join(DATA_SUBDIR),
            open_lock: tokio::sync::Mutex::default(),
            writer: Mutex::default(),
            sealer: Mutex::default(),
        })
    }

    /// Creates the context for one run. `kind` is `None` for PostgreSQL.
    pub fn context(
        self: &Arc<Self>,
        kind: Option<Name>,
        config: Arc<Config>,
        stop: CancellationToken,
    ) -> FollowerContext {
        FollowerContext {
            source: self.journal.source.clone(),
            state: Arc::clone(&self.journal.state),
            config,
            tls: self.journal.tls.clone(),
            dir: self.data_dir.clone(),
            stop,
            kind,
            shared: Arc::clone(self),
        }
    }

    /// Flushes and disconnects the follower's writer. With `seal`, its records are first stored in a page.
    pub async fn end_writer(&self, seal: bool) {
        let writer = self.writer.lock().take();
        let Some(writer) = writer else { return };
        if writer.is_open() {
            let result = if seal {
                within(CLOSE_TIMEOUT, writer.close()).await
            } else {
                within(FLUSH_TIMEOUT, writer.flush()).await
            };
            if let Err(error) = result {
                tracing::info!(%error, source = %self.journal.source, "cannot finish writing the stream");
            }
        }
        writer.disconnect();
        self.status.lock().note_writer(&writer.status());
    }

    /// Disconnects the writer of an abandoned tail, if there is one.
    pub fn end_sealer(&self) {
        if let Some(sealer) = self.sealer.lock().take() {
            sealer.disconnect();
        }
    }

    /// The report for the controllers.
    pub fn report(&self) -> v1::FollowerReport {
        let writer = self.writer.lock().as_ref().map(StreamWriter::status);
        let (saved, now) = (self.saved.get(), self.journal.state.clock.now());
        let to_wire = |Gap { from, to, reason }| v1::FollowerGap {
            since: from,
            until: to,
            reason,
        };
        v1::FollowerReport {
            source: self.journal.source.to_string(),
            gaps: saved.gaps.into_iter().map(to_wire).collect(),
            uncertain: saved.uncertain.into_iter().map(to_wire).collect(),
            node: self.node.lock().clone(),
            needs_backup_since: saved.needs_backup_since,
            ..self.status.lock().report(writer, now)
        }
    }

    fn has_writer(&self) -> bool {
        self.writer.lock().as_ref().is_some_and(StreamWriter::is_open)
    }
}
