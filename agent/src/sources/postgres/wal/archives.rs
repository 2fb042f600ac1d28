//! The archives of all sources of this agent: made when they are first needed, watched as long as the agent runs.

use super::{
    archive::{Archive, Spooling, find_source},
    backlog::{Alert, Gauges, Waiting},
    spool::Spool,
    spool_record::Tail,
};
use crate::{
    config::{Config, postgres::archiving_section},
    error::{AgentError, Result},
    journal::Journals,
    state::{State, source_called},
};
use holdfast_core::SourceRef;
use holdfast_net::{client::ClientTls, metrics::Metrics};
use holdfast_proto::v1::{Queue, QueueReport};
use parking_lot::Mutex;
use std::{collections::BTreeMap, fs, path::PathBuf, sync::Arc, time::Duration};
use tokio::{sync::watch, time::Instant};
use tokio_util::sync::CancellationToken;

/// Below the agent's state: a directory per source.
const SPOOLS: &str = "spool";
/// How often it is looked at what waits.
const WATCH_EVERY: Duration = Duration::from_secs(5);
/// How often servers are asked whether they archive.
const PROBE_EVERY: Duration = Duration::from_secs(60);
/// How often the same is said again in the log.
const SAID_EVERY: Duration = Duration::from_secs(60);

/// See the module. Cheap to clone.
#[derive(Clone)]
pub struct Archives {
    inner: Arc<Inner>,
}

struct Inner {
    state: Arc<State>,
    config: watch::Sender<Arc<Config>>,
    /// What the last reload could not apply.
    unapplied: Mutex<Vec<String>>,
    tls: ClientTls,
    stop: CancellationToken,
    archives: Mutex<BTreeMap<SourceRef, Arc<Archive>>>,
    journals: Journals,
    gauges: Gauges,
    changes: watch::Sender<u64>,
}

/// What was said in the log, by source and kind, and when.
type Said = BTreeMap<(SourceRef, &'static str), Instant>;

impl Archives {
    /// The archives whose spools are there, whatever the configuration says now: what waits in them is sent. Others are made
    /// when their servers push.
    ///
    /// # Errors
    /// When a spool cannot be read.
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
        for source in this.inner.spools()? {
            this.archive(&source)?;
        }
        let watched = this.clone();
        tokio::spawn(async move { watched.watch().await });
        Ok(this)
    }

    /// The current configuration.
    pub(super) fn config(&self) -> Arc<Config> {
        Arc::clone(&self.inner.config.borrow())
    }

    /// Applies a reloaded configuration, and probes the servers again.
    pub(crate) fn configure(&self, config: Arc<Config>) {
        self.inner.config.send_replace(config);
        self.all().iter().for_each(|archive| archive.forget_admission());
        self.inner.state.servers.refresh.notify_one();
    }

    /// Reports these problems to the controllers until the next call.
    pub(crate) fn set_unapplied(&self, problems: Vec<String>) {
        *self.inner.unapplied.lock() = problems;
    }

    /// The journal sessions, which followers must share with the archives.
    pub(crate) fn journals(&self) -> &Journals {
        &self.inner.journals
    }

    /// The archive of a source.
    ///
    /// # Errors
    /// When its spool cannot be made or read.
    pub(super) fn archive(&self, source: &SourceRef) -> Result<Arc<Archive>> {
        let mut archives = self.inner.archives.lock();
        if let Some(archive) = archives.get(source) {
            return Ok(Arc::clone(archive));
        }
        let archive = self.inner.make(source)?;
        archives.insert(source.clone(), Arc::clone(&archive));
        drop(archives);
        tokio::spawn(Arc::clone(&archive).drain());
        tokio::spawn(Arc::clone(&archive).confirm_tail());
        Ok(archive)
    }

    /// The archive of a source, if there is one.
    pub(super) fn existing(&self, source: &SourceRef) -> Option<Arc<Archive>> {
        self.inner.archives.lock().get(source).cloned()
    }

    /// All of them.
    pub(super) fn all(&self) -> Vec<Arc<Archive>> {
        self.inner.archives.lock().values().cloned().collect()
    }

    /// What waits now, for the controllers.
    #[must_use]
    pub fn report(&self, question: u64) -> QueueReport {
        let archives = self.inner.archives.lock();
        let queues = archives.iter().map(|(source, archive)| {
            let waiting = archive.waiting();
            Queue {
                source: self.inner.called(source),
                spool_files: waiting.fill.files,
                spool_bytes: waiting.fill.bytes,
                spool_limit: waiting.fill.limit,
                oldest_ms: waiting.fill.oldest_ms,
                ready_files: waiting.ready_files,
                ready_bytes: waiting.ready_bytes,
                aside_files: waiting.fill.aside,
                alerts: waiting.alerts().into_iter().map(|alert| alert.text).collect(),
                mark: archive
                    .mark()
                    .map_or_else(Default::default, |mark| mark.to_vec().into()),
                ..archive.server_report()
            }
        });
        QueueReport {
            question,
            queues: queues.collect(),
            standbys: Vec::new(),
            followers: Vec::new(),
            unapplied: self.inner.unapplied.lock().clone(),
        }
    }

    /// Has controllers to which the agent has just connected told what they should know of the spools.
    pub fn confirm_tails(&self) {
        self.all().iter().for_each(|archive| archive.doubt_tail());
    }

    /// Changes when the controllers should hear what waits.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.inner.changes.subscribe()
    }

    /// Ends all of them, because the agent ends.
    pub async fn close(&self) {
        for archive in self.all() {
            archive.close_spool().await;
        }
        self.inner.journals.close().await;
    }

    /// Learns from the controllers which section a source has, unless that is known. Without an answer its name decides.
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

    /// Asks the servers of all known sources for their state.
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

    /// Looks at what waits, until the agent ends.
    async fn watch(self) {
        let (mut said, mut told) = (Said::new(), None);
        let mut tick = tokio::time::interval(WATCH_EVERY);
        let mut probes = tokio::time::interval(PROBE_EVERY);
        probes.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                () = self.inner.stop.cancelled() => return,
                () = self.inner.state.servers.refresh.notified() => self.probe().await,
                _ = probes.tick() => self.probe().await,
                _ = tick.tick() => {}
            }
            for archive in self.all() {
                let looked = Arc::clone(&archive);
                // A directory of the server's may be long, and its disk slow.
                let looked = tokio::task::spawn_blocking(move || looked.look()).await;
                if let Err(error) = looked {
                    tracing::warn!(%error, "cannot inspect the WAL waiting to be archived");
                }
                let waiting = archive.waiting();
                let source = archive.source();
                self.inner.gauges.set(&self.inner.called(source), &waiting);
                say(source, &waiting, &mut said);
            }
            let now = self.report(0);
            if told.as_ref() != Some(&now) {
                told = Some(now);
                self.inner.changes.send_modify(|count| *count += 1);
            }
        }
    }
}

/// Whether a file waits in the source's spool.
pub(crate) fn is_spooled(state: &State, source: &SourceRef, file: holdfast_postgres::WalFile) -> bool {
    let spool = state.dir().join(SPOOLS).join(state.local_name(source));
    spool.join(file.to_string()).exists()
}

/// Logs what somebody should look at: at once when it is new, and then now and again.
fn say(source: &SourceRef, waiting: &Waiting, said: &mut Said) {
    let alerts = waiting.alerts();
    said.retain(|(of, kind), _| of != source || alerts.iter().any(|alert| alert.kind == *kind));
    for Alert { kind, text } in alerts {
        let is_due = |at: &Instant| at.elapsed() >= SAID_EVERY;
        let key = (source.clone(), kind);
        if said.get(&key).is_none_or(is_due) {
            tracing::warn!(%source, alert = kind, "{text}");
            said.insert(key, Instant::now());
        }
    }
}

impl Inner {
    fn dir(&self, source: &SourceRef) -> PathBuf {
        self.state.dir().join(SPOOLS).join(self.state.local_name(source))
    }

    /// What the controllers and collectors know a source by: our own ones by their names.
    fn called(&self, source: &SourceRef) -> String {
        if source.agent == self.state.membership.name {
            source.source.to_string()
        } else {
            source.to_string()
        }
    }

    /// Sources whose spools are there.
    fn spools(&self) -> Result<Vec<SourceRef>> {
        let dir = self.state.dir().join(SPOOLS);
        let entries = match fs::read_dir(&dir) {
            Ok(entries) => entries,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(error) => return Err(AgentError::io("list", &dir)(error)),
        };
        let mut names = Vec::new();
        for entry in entries {
            let entry = entry.map_err(AgentError::io("list", &dir))?;
            let own = &self.state.membership.name;
            names.extend(
                entry
                    .file_name()
                    .to_str()
                    .and_then(|name| source_called(own, name)),
            );
        }
        Ok(names)
    }

    fn make(&self, source: &SourceRef) -> Result<Arc<Archive>> {
        let config = Arc::clone(&self.config.borrow());
        let section = archiving_section(&config, &self.state, source);
        let limit = section
            .and_then(|(_, section)| section.spool)
            .map_or(0, |size| size.0);
        let dir = self.dir(source);
        let spooling = if limit > 0 || dir.exists() {
            let spool = Spool::open(&dir, Arc::clone(&self.state.keys), limit)?;
            let (state, tls) = (Arc::clone(&self.state), self.tls.clone());
            let tail = Tail::open(&dir, source.clone(), state, tls);
            Some(Spooling::new(spool, tail, self.stop.child_token()))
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
