//! Requests a backup when the files or volumes of a source with `on_change` have changed.
//!
//! A request is repeated until a backup of the source starts, so it survives a failover or a running job.

mod debounce;
mod subject;
mod unchanged;

use debounce::Debounce;
use holdfast_core::{Result, fault};
use holdfast_engine::{
    blocking::blocking,
    config::Config,
    driver::Watched,
    watcher::{Watcher, root_identities},
};
use holdfast_proto::v1::{UnchangedSource, WatchedSource, WatchedSources};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{sync::watch, task::AbortHandle, time::Instant};
use unchanged::Unchanged;

/// How often requests are sent.
pub(crate) const REQUEST_INTERVAL: Duration = Duration::from_secs(1);
/// How often the kernel's events are read.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How often the paths of the roots are resolved again.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(2);
/// How often the volumes of a source are selected again.
const SELECT_INTERVAL: Duration = Duration::from_secs(20);
/// The pause before a failed watch is set up again.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of watched sources. Each needs an inotify instance, of which a user has 128 by default.
const SOURCES_MAX: usize = 64;

/// The watched sources of this agent, by source name.
#[derive(Default)]
pub(crate) struct Watches(Mutex<BTreeMap<String, Watch>>);

struct Watch {
    source: WatchedSource,
    status: Arc<Mutex<Status>>,
    task: Option<AbortHandle>,
}

#[derive(Default)]
struct Status {
    needs_backup: bool,
    /// Why changes are not detected.
    error: Option<String>,
    unchanged: Unchanged,
}

impl Drop for Watch {
    fn drop(&mut self) {
        if let Some(task) = &self.task {
            task.abort();
        }
    }
}

impl Watches {
    /// Starts and stops watches to match the controller's list.
    pub fn configure(&self, wanted: WatchedSources, config: &watch::Receiver<Arc<Config>>) {
        let mut watches = self.0.lock();
        let mut previous = std::mem::take(&mut *watches);
        for (index, source) in wanted.sources.into_iter().chain(wanted.others).enumerate() {
            let name = source.name.clone();
            // A source that was over the limit gets a task as soon as it fits.
            let is_current =
                |watch: &Watch| watch.source == source && (watch.task.is_some() || index >= SOURCES_MAX);
            let unchanged = previous.remove(&name).filter(is_current);
            let watch = unchanged.unwrap_or_else(|| {
                let status = Arc::<Mutex<Status>>::default();
                let task = if index < SOURCES_MAX {
                    let task = watch_source(source.clone(), config.clone(), Arc::clone(&status));
                    Some(tokio::spawn(task).abort_handle())
                } else {
                    status.lock().error = Some(format!("an agent watches at most {SOURCES_MAX} sources"));
                    None
                };
                Watch { source, status, task }
            });
            watches.insert(name, watch);
        }
    }

    /// The sources that have changed since their last backup started.
    pub fn changed(&self) -> Vec<String> {
        let watches = self.0.lock();
        let changed = watches
            .iter()
            .filter(|(_, watch)| watch.status.lock().needs_backup);
        changed.map(|(name, _)| name.clone()).collect()
    }

    /// The sources that were found unchanged since the last call.
    pub fn unchanged(&self) -> Vec<UnchangedSource> {
        let watches = self.0.lock();
        let reports = watches
            .values()
            .map(|watch| watch.status.lock().unchanged.take_report());
        reports.flatten().collect()
    }

    /// Records that a backup starts. Returns a warning if the source should be watched but is not.
    pub fn backup_starts(&self, name: &str, job: &[u8]) -> Option<String> {
        let watches = self.0.lock();
        let mut status = watches.get(name)?.status.lock();
        status.needs_backup = false;
        status.unchanged.backup_starts(job);
        let error = status.error.as_ref()?;
        Some(format!("on_change does not work: {error}"))
    }
}

/// Watches one source until the task is aborted.
///
/// The watcher is replaced before each request. The backup therefore covers whatever the old watcher missed: new
/// directories, a replaced root, lost events, and changes while the agent was not running.
async fn watch_source(
    source: WatchedSource,
    mut config: watch::Receiver<Arc<Config>>,
    status: Arc<Mutex<Status>>,
) {
    loop {
        let current = Arc::clone(&config.borrow_and_update());
        let started = Running::start(&source, &current).await;
        {
            let mut status = status.lock();
            // A new watcher always requests a backup. The first failure requests one too, because the result of that
            // backup reports the error to the controllers. No request may suspend containers without permission.
            status.needs_backup |= started.is_ok() || status.error.is_none();
            status.needs_backup &= subject::check_permitted(&source, &current).is_ok();
            status.error = started.as_ref().err().map(ToString::to_string);
            status.unchanged =
                Unchanged::new(started.as_ref().is_ok_and(|running| running.watcher.is_local()));
        }
        match started {
            Ok(running) => {
                running.wait_for_change(&source, &config, &status).await;
                tracing::info!(source = source.name, "files have changed");
            }
            Err(error) => {
                tracing::warn!(source = source.name, %error, "cannot watch for changes; retrying in {RETRY_INTERVAL:?}");
                tokio::select! {
                    () = tokio::time::sleep(RETRY_INTERVAL) => {}
                    Ok(()) = config.changed() => {}
                }
            }
        }
    }
}

/// A watcher, and the state of its source when it started.
struct Running {
    subject: Watched,
    watcher: Watcher,
    roots: Vec<Option<(u64, u64)>>,
    delay: Duration,
}

impl Running {
    async fn start(source: &WatchedSource, config: &Config) -> Result<Self> {
        let (subject, state_dir) = (subject::find(source, config).await?, config.state_dir.clone());
        // Creating and deleting a file system snapshot below a root must not start another backup.
        let mut files = subject.files.clone();
        let snapshots = config.hooks.values().flat_map(|hooks| hooks.read_from.values());
        files
            .exclude
            .extend(snapshots.map(|path| path.to_string_lossy().into_owned()));
        blocking(move || {
            let delay = holdfast_policy::millis(&files.on_change)
                .ok_or_else(|| fault::invalid(format!("{:?} is not a duration", files.on_change)))?;
            Ok(Self {
                // Record the identities first, so that a root that is replaced during the walk is noticed.
                roots: root_identities(&files.roots),
                watcher: Watcher::start(&files, &subject.allow, &state_dir)?,
                delay: Duration::from_millis(delay),
                subject,
            })
        })
        .await
    }

    /// Returns when a backup is due, or when changes may no longer start one.
    async fn wait_for_change(
        mut self,
        source: &WatchedSource,
        config: &watch::Receiver<Arc<Config>>,
        status: &Mutex<Status>,
    ) {
        let mut debounce = Debounce::new(self.delay);
        let (mut resolved_at, mut selected_at) = (Instant::now(), Instant::now());
        let (mut was_root_replaced, mut checked_at) = (false, None);
        loop {
            let has_changed = self.watcher.has_changed() || was_root_replaced;
            status.lock().unchanged.observe(has_changed, checked_at.take());
            if debounce.is_due(has_changed, Instant::now()) {
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            was_root_replaced = false;
            if resolved_at.elapsed() < RESOLVE_INTERVAL {
                continue;
            }
            let config = Arc::clone(&config.borrow());
            if subject::check_permitted(source, &config).is_err() {
                return;
            }
            // A new volume is noticed only when the volumes are selected again.
            let now = Instant::now();
            checked_at = source.spec.is_none().then_some(now);
            if source.spec.is_some() && selected_at.elapsed() >= SELECT_INTERVAL {
                // While the engine is unavailable, the known volumes are still watched.
                if let Ok(subject) = subject::find(source, &config).await {
                    (self.subject, checked_at) = (subject, Some(now));
                }
                selected_at = Instant::now();
            }
            let paths = self.subject.files.roots.clone();
            let current = blocking(move || Ok(root_identities(&paths)))
                .await
                .unwrap_or_default();
            was_root_replaced = current != self.roots;
            (self.roots, resolved_at) = (current, Instant::now());
        }
    }
}
