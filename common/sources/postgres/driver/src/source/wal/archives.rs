//! The WAL archives of all sources of this agent. Each is created on first use, and monitored until the agent stops.
//!
//! An *archive* receives the WAL files that one source's server pushes, and uploads them to the source's journal. It
//! may have a *spool*, which queues them on the agent's disk.

use super::{
    archive::{Archive, Spooling, find_source},
    backlog::{Alert, Gauges, WalBacklog},
    spool::Spool,
    spool_record::SpoolRecord,
};
use crate::config::archiving_section;
use holdfast_core::{Result, SourceRef, fault};
use holdfast_engine::{
    config::Config,
    journal::Journals,
    state::{State, parse_local_name},
};
use holdfast_net::{client::ClientTls, metrics::Metrics};
use holdfast_proto::v1::{Queue, QueueReport};
use parking_lot::Mutex;
use std::{collections::BTreeMap, fs, path::PathBuf, sync::Arc, time::Duration};
use tokio::{sync::watch, time::Instant};
use tokio_util::sync::CancellationToken;

/// The subdirectory of the agent's state that holds one spool directory per source.
const SPOOLS_DIR: &str = "spool";
/// How often the backlog is measured.
const MONITOR_INTERVAL: Duration = Duration::from_secs(5);
/// How often the servers are probed for their archiving state.
const PROBE_INTERVAL: Duration = Duration::from_secs(60);
/// How often a persistent alert is logged again.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The WAL archives of this agent, by source. It is cheap to clone.
#[derive(Clone)]
pub struct Archives {
    inner: Arc<Inner>,
}

struct Inner {
    state: Arc<State>,
    config: watch::Sender<Arc<Config>>,
    /// The configuration changes that the last reload could not apply.
    unapplied: Mutex<Vec<String>>,
    tls: ClientTls,
    stop: CancellationToken,
    archives: Mutex<BTreeMap<SourceRef, Arc<Archive>>>,
    journals: Journals,
    gauges: Gauges,
    changes: watch::Sender<u64>,
}

/// When each alert was last logged, by source and kind.
type AlertLogTimes = BTreeMap<(SourceRef, &'static str), Instant>;

impl Archives {
    /// Opens the archive of every existing spool, regardless of the current configuration, so that its files are
    /// uploaded. Other archives are created on their first push.
    pub fn start(
        state: Arc<State>,
        config: Arc<Config>,
        tls: ClientTls,
        metrics: &Metrics,
        stop: CancellationToken,
    ) -> Result<Self> {
        let this = Self {
            inner: Arc::new(Inner {
                journals: Journals::new(Arc::clone(&state), tls.clone()),
                state,
                config: watch::Sender::new(config),
                unapplied: Mutex::default(),
                tls,
                stop,
                archives: Mutex::default(),
                gauges: Gauges::register(metrics),
                changes: watch::Sender::new(0),
            }),
        };
        for source in this.inner.spooled_sources()? {
            this.archive(&source)?;
        }
        let monitored = this.clone();
        tokio::spawn(async move { monitored.monitor_backlog().await });
        Ok(this)
    }

    /// The current configuration.
    pub(super) fn config(&self) -> Arc<Config> {
        Arc::clone(&self.inner.config.borrow())
    }

    /// Applies a reloaded configuration, and probes the servers again.
    pub fn configure(&self, config: Arc<Config>) {
        self.inner.config.send_replace(config);
        self.all().iter().for_each(|archive| archive.forget_admission());
        self.inner.state.servers.refresh.notify_one();
    }

    /// Sets the configuration changes that a reload could not apply. They are reported to the controllers until the
    /// next call.
    pub fn set_unapplied(&self, problems: Vec<String>) {
        *self.inner.unapplied.lock() = problems;
    }

    /// The journal sessions, which followers must share with the archives.
    pub fn journals(&self) -> &Journals {
        &self.inner.journals
    }

    /// Returns the archive of a source, creating it if necessary.
    pub(super) fn archive(&self, source: &SourceRef) -> Result<Arc<Archive>> {
        let mut archives = self.inner.archives.lock();
        if let Some(archive) = archives.get(source) {
            return Ok(Arc::clone(archive));
        }
        let archive = self.inner.open_archive(source)?;
        archives.insert(source.clone(), Arc::clone(&archive));
        drop(archives);
        tokio::spawn(Arc::clone(&archive).drain());
        tokio::spawn(Arc::clone(&archive).keep_registered());
        Ok(archive)
    }

    pub(super) fn existing(&self, source: &SourceRef) -> Option<Arc<Archive>> {
        self.inner.archives.lock().get(source).cloned()
    }

    /// Returns all open archives.
    pub(super) fn all(&self) -> Vec<Arc<Archive>> {
        self.inner.archives.lock().values().cloned().collect()
    }

    /// Builds the backlog report for the controllers, with one `Queue` per source. `request_id` is the number of their
    /// query, or 0 if the report is unsolicited.
    pub fn report(&self, request_id: u64) -> QueueReport {
        let archives = self.inner.archives.lock();
        let queues = archives.iter().map(|(source, archive)| {
            let backlog = archive.backlog();
            Queue {
                source: self.inner.state.membership.label(source),
                spool_files: backlog.spool.files,
                spool_bytes: backlog.spool.bytes,
                spool_limit: backlog.spool.limit,
                oldest_ms: backlog.spool.oldest_ms,
                ready_files: backlog.ready_files,
                ready_bytes: backlog.ready_bytes,
                aside_files: backlog.spool.aside,
                alerts: backlog.alerts().into_iter().map(|alert| alert.text).collect(),
                mark: archive
                    .spool_record_id()
                    .map_or_else(Default::default, |id| id.to_vec().into()),
                ..archive.server_report()
            }
        });
        QueueReport {
            question: request_id,
            queues: queues.collect(),
            standbys: Vec::new(),
            followers: Vec::new(),
            instant_restores: Vec::new(),
            shared_epochs: self.inner.state.shared_epochs(),
            unapplied: self.inner.unapplied.lock().clone(),
        }
    }

    /// Registers the spool records ("tails" in the protocol) again. Call this after each new connection to the
    /// controllers.
    pub fn confirm_tails(&self) {
        self.all()
            .iter()
            .for_each(|archive| archive.request_registration());
    }

    /// A receiver that is notified when the controllers should receive a new report.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.inner.changes.subscribe()
    }

    /// Closes all archives when the agent stops.
    pub async fn close(&self) {
        for archive in self.all() {
            archive.close_spool().await;
        }
        self.inner.journals.close().await;
    }

    /// Asks the controllers which `agent.toml` section a source uses, unless that is known. If they do not respond, the
    /// section with the source's name is used.
    pub(super) async fn learn_section(&self, source: &SourceRef) {
        let Inner { state, tls, .. } = &*self.inner;
        if state.servers.get(source).is_none()
            && source.agent == state.membership.name
            && let Ok(found) = find_source(state, tls, source).await
        {
            state
                .servers
                .update(source, |record| record.section = found.cluster.parse().ok());
        }
    }

    /// Queries the state of the servers of all known sources.
    async fn probe(&self) {
        let (state, config) = (&self.inner.state, &self.config());
        for source in state.servers.sources() {
            let Some((_, section)) = archiving_section(config, state, &source) else {
                continue;
            };
            match self.archive(&source) {
                Ok(archive) => archive.probe(section).await,
                Err(error) => tracing::warn!(%error, %source, "cannot monitor WAL archiving"),
            }
        }
    }

    /// Monitors the backlog until the agent stops.
    async fn monitor_backlog(self) {
        let (mut logged, mut last_report) = (AlertLogTimes::new(), None);
        let mut tick = tokio::time::interval(MONITOR_INTERVAL);
        let mut probes = tokio::time::interval(PROBE_INTERVAL);
        probes.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                () = self.inner.stop.cancelled() => return,
                () = self.inner.state.servers.refresh.notified() => self.probe().await,
                _ = probes.tick() => self.probe().await,
                _ = tick.tick() => {}
            }
            for archive in self.all() {
                let task_archive = Arc::clone(&archive);
                // The server's directory may be large, and its disk slow.
                let refreshed = tokio::task::spawn_blocking(move || task_archive.refresh_backlog()).await;
                if let Err(error) = refreshed {
                    tracing::warn!(%error, "cannot inspect the WAL waiting to be archived");
                }
                let backlog = archive.backlog();
                let source = archive.source();
                self.inner
                    .gauges
                    .set(&self.inner.state.membership.label(source), &backlog);
                log_alerts(source, &backlog, &mut logged);
            }
            let report = self.report(0);
            if last_report.as_ref() != Some(&report) {
                last_report = Some(report);
                self.inner.changes.send_modify(|count| *count += 1);
            }
        }
    }
}

/// Whether a file waits in the source's spool.
pub(crate) fn is_spooled(state: &State, source: &SourceRef, file: holdfast_postgres::WalFile) -> bool {
    let spool = state.dir().join(SPOOLS_DIR).join(state.local_name(source));
    spool.join(file.to_string()).exists()
}

/// Logs each alert when it first appears, and periodically after that.
fn log_alerts(source: &SourceRef, backlog: &WalBacklog, logged: &mut AlertLogTimes) {
    let alerts = backlog.alerts();
    logged.retain(|(alert_source, kind), _| {
        alert_source != source || alerts.iter().any(|alert| alert.kind == *kind)
    });
    for Alert { kind, text } in alerts {
        let is_due = |logged_at: &Instant| logged_at.elapsed() >= LOG_INTERVAL;
        let key = (source.clone(), kind);
        if logged.get(&key).is_none_or(is_due) {
            tracing::warn!(%source, alert = kind, "{text}");
            logged.insert(key, Instant::now());
        }
    }
}

impl Inner {
    fn spool_dir(&self, source: &SourceRef) -> PathBuf {
        self.state
            .dir()
            .join(SPOOLS_DIR)
            .join(self.state.local_name(source))
    }

    /// Lists the sources that have a spool directory.
    fn spooled_sources(&self) -> Result<Vec<SourceRef>> {
        let dir = self.state.dir().join(SPOOLS_DIR);
        let entries = match fs::read_dir(&dir) {
            Ok(entries) => entries,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(error) => return Err(fault::io_at("list", &dir)(error)),
        };
        let mut sources = Vec::new();
        for entry in entries {
            let entry = entry.map_err(fault::io_at("list", &dir))?;
            let agent_name = &self.state.membership.name;
            sources.extend(
                entry
                    .file_name()
                    .to_str()
                    .and_then(|name| parse_local_name(agent_name, name)),
            );
        }
        Ok(sources)
    }

    fn open_archive(&self, source: &SourceRef) -> Result<Arc<Archive>> {
        let config = Arc::clone(&self.config.borrow());
        let section = archiving_section(&config, &self.state, source);
        let limit = section
            .and_then(|(_, section)| section.spool)
            .map_or(0, |size| size.0);
        let dir = self.spool_dir(source);
        // A disabled spool is still opened if it exists, so that its files are uploaded.
        let spooling = if limit > 0 || dir.exists() {
            let spool = Spool::open(&dir, Arc::clone(&self.state.keys), limit)?;
            let (state, tls) = (Arc::clone(&self.state), self.tls.clone());
            let spool_record = SpoolRecord::open(&dir, source.clone(), state, tls);
            Some(Spooling::new(spool, spool_record, self.stop.child_token()))
        } else {
            None
        };
        Ok(Arc::new(Archive::new(
            self.journals.of(source),
            self.config.subscribe(),
            spooling,
        )))
    }
}
