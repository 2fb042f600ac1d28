//! Keeps one task for each source that the controllers tell this agent to follow, and collects their reports.
//!
//! A *follower* reads a source's changes continuously and stores them in its journal. Each source's settings are saved
//! under `followers/` before its follower first runs. Followers therefore start without the controllers, and a source
//! that was deleted while the agent was stopped is still cleaned up.

mod metrics;
mod task;

use holdfast_core::SourceRef;
use holdfast_engine::{config::Config, follow::SharedFollower, journal::Journals, state::parse_local_name};
use holdfast_net::metrics::Metrics;
use holdfast_proto::v1::{FollowedSource, FollowedSources, FollowerReport};
use metrics::StreamMetrics;
use parking_lot::Mutex;
use std::{collections::BTreeMap, path::PathBuf, sync::Arc, time::Duration};
use task::Task;
use tokio::{sync::watch, task::JoinHandle, time::MissedTickBehavior};
use tokio_util::sync::CancellationToken;

/// The subdirectory of the agent's state that holds one directory per followed source.
const FOLLOWERS_DIR: &str = "followers";
/// How often the reports and metrics are updated.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for the followers to stop and store their remaining records in journal pages.
const STOP_TIMEOUT: Duration = Duration::from_secs(9);

/// Manages the follower tasks. It is cheap to clone.
#[derive(Clone)]
pub(crate) struct Supervisor(Arc<Inner>);

struct Inner {
    journals: Journals,
    config: watch::Receiver<Arc<Config>>,
    stop: CancellationToken,
    sources: Mutex<BTreeMap<SourceRef, Entry>>,
    metrics: StreamMetrics,
    changes: watch::Sender<()>,
}

struct Entry {
    /// The settings with which to follow the source, or `None` once it is no longer followed.
    wanted: watch::Sender<Option<FollowedSource>>,
    shared: Arc<SharedFollower>,
    task: Option<JoinHandle<()>>,
}

impl Supervisor {
    /// Starts the followers that were running when the agent last stopped.
    pub fn start(
        journals: Journals,
        config: watch::Receiver<Arc<Config>>,
        metrics: &Metrics,
        stop: CancellationToken,
    ) -> Self {
        let this = Self(Arc::new(Inner {
            journals,
            config,
            stop,
            sources: Mutex::default(),
            metrics: StreamMetrics::register(metrics),
            changes: watch::Sender::new(()),
        }));
        for (source, settings) in this.saved_sources() {
            let mut sources = this.0.sources.lock();
            let entry = this.spawn(&source, settings);
            sources.insert(source, entry);
        }
        tokio::spawn(this.clone().monitor());
        this
    }

    /// Follows exactly these sources from now on.
    pub fn configure(&self, list: FollowedSources) {
        let listed = list.sources.into_iter();
        let mut listed: BTreeMap<_, _> = listed
            .filter_map(|settings| Some((source_of(&settings)?, settings)))
            .collect();
        let mut sources = self.0.sources.lock();
        for (source, entry) in sources.iter() {
            let wanted = listed.remove(source);
            if *entry.wanted.borrow() != wanted {
                entry.wanted.send_replace(wanted);
            }
        }
        for (source, settings) in listed {
            let entry = self.spawn(&source, settings);
            sources.insert(source, entry);
        }
    }

    /// The current report of each follower.
    pub fn reports(&self) -> Vec<FollowerReport> {
        let sources = self.0.sources.lock();
        sources.values().map(|entry| entry.shared.report()).collect()
    }

    /// A receiver that is notified when the controllers should receive new reports.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.0.changes.subscribe()
    }

    /// Waits for the followers to finish after the agent was asked to stop, for at most `STOP_TIMEOUT`.
    pub async fn stopped(&self) {
        let tasks: Vec<_> = self
            .0
            .sources
            .lock()
            .values_mut()
            .filter_map(|entry| entry.task.take())
            .collect();
        let _ = tokio::time::timeout(STOP_TIMEOUT, futures::future::join_all(tasks)).await;
    }

    fn dir(&self) -> PathBuf {
        self.0.journals.state.dir().join(FOLLOWERS_DIR)
    }

    fn saved_sources(&self) -> Vec<(SourceRef, FollowedSource)> {
        let agent_name = &self.0.journals.state.membership.name;
        let entries = std::fs::read_dir(self.dir()).into_iter().flatten().flatten();
        entries
            .filter_map(|entry| {
                let source = parse_local_name(agent_name, entry.file_name().to_str()?)?;
                Some((source, task::saved_settings(&entry.path())?))
            })
            .collect()
    }

    /// Starts the task of a source. The caller must hold the lock on the sources until it has inserted the entry.
    fn spawn(&self, source: &SourceRef, settings: FollowedSource) -> Entry {
        let inner = &self.0;
        let dir = self.dir().join(inner.journals.state.local_name(source));
        let journal = inner.journals.of(source);
        journal.note_follower();
        let shared = SharedFollower::new(journal, &dir);
        let (wanted, receiver) = watch::channel(Some(settings.clone()));
        let mut task = Task {
            shared: Arc::clone(&shared),
            dir,
            wanted: receiver,
            settings,
            config: inner.config.clone(),
            shutdown: inner.stop.clone(),
            failures: inner.metrics.failures(&self.label(source)),
        };
        let (this, source) = (self.clone(), source.clone());
        let handle = tokio::spawn(async move {
            while task.run_until_removed().await {
                if this.forget(&source) {
                    break;
                }
            }
        });
        Entry {
            wanted,
            shared,
            task: Some(handle),
        }
    }

    /// Removes a source that was cleaned up, and returns `true`. Returns `false` if the controllers have listed it
    /// again.
    fn forget(&self, source: &SourceRef) -> bool {
        let mut sources = self.0.sources.lock();
        if sources
            .get(source)
            .is_some_and(|entry| entry.wanted.borrow().is_some())
        {
            return false;
        }
        sources.remove(source);
        self.0.metrics.remove(&self.label(source));
        true
    }

    /// The source's metric label.
    fn label(&self, source: &SourceRef) -> String {
        self.0.journals.state.membership.label(source)
    }

    /// Periodically closes idle journals, updates the metrics, and signals changed reports.
    async fn monitor(self) {
        let inner = &self.0;
        let mut tick = tokio::time::interval(REPORT_INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut last_reports = Vec::new();
        loop {
            tokio::select! {
                () = inner.stop.cancelled() => return,
                _ = tick.tick() => {}
            }
            inner.journals.close_idle();
            let now = inner.journals.state.clock.now();
            let mut reports = Vec::new();
            for (source, entry) in inner.sources.lock().iter() {
                let report = entry.shared.report();
                inner.metrics.set(&self.label(source), &report, now);
                reports.push(report);
            }
            if reports != last_reports {
                last_reports = reports;
                inner.changes.send_replace(());
            }
        }
    }
}

fn source_of(settings: &FollowedSource) -> Option<SourceRef> {
    let source = settings.source.as_ref()?;
    Some(SourceRef {
        agent: source.agent.parse().ok()?,
        source: source.source.parse().ok()?,
    })
}
