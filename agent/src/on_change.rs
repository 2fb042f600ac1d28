//! Requests a backup when the files of a source with `on_change` have changed.
//!
//! A request is repeated until a backup of the source starts, so it survives a failover or a running job.

mod debounce;
mod watcher;

use crate::{blocking::blocking, config::Config, error::AgentError};
use debounce::Debounce;
use holdfast_proto::v1::{FilesSpec, WatchedSources};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{sync::watch, task::AbortHandle, time::Instant};
use watcher::{Watcher, root_identities};

/// How often requests are sent.
pub(crate) const REQUEST_INTERVAL: Duration = Duration::from_secs(1);
/// How often the kernel's events are read.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How often the paths of the roots are resolved again.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(2);
/// The pause before a failed watch is set up again.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of watched sources. Each needs an inotify instance, of which a user has 128 by default.
const SOURCES_MAX: usize = 64;

/// The watched sources of this agent, by source name.
#[derive(Default)]
pub(crate) struct Watches(Mutex<BTreeMap<String, Watch>>);

struct Watch {
    files: FilesSpec,
    status: Arc<Mutex<Status>>,
    task: Option<AbortHandle>,
}

#[derive(Default)]
struct Status {
    needs_backup: bool,
    /// Why changes are not detected.
    error: Option<String>,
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
        for (index, source) in wanted.sources.into_iter().enumerate() {
            let (name, files) = (source.name, source.files.unwrap_or_default());
            // A source that was over the limit gets a task as soon as it fits.
            let is_current =
                |watch: &Watch| watch.files == files && (watch.task.is_some() || index >= SOURCES_MAX);
            let unchanged = previous.remove(&name).filter(is_current);
            let watch = unchanged.unwrap_or_else(|| {
                let status = Arc::<Mutex<Status>>::default();
                let task = if index < SOURCES_MAX {
                    let task = watch_source(name.clone(), files.clone(), config.clone(), Arc::clone(&status));
                    Some(tokio::spawn(task).abort_handle())
                } else {
                    status.lock().error = Some(format!("an agent watches at most {SOURCES_MAX} sources"));
                    None
                };
                Watch { files, status, task }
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

    /// Records that a backup starts. Returns a warning if the source should be watched but is not.
    pub fn backup_starts(&self, name: &str) -> Option<String> {
        let watches = self.0.lock();
        let mut status = watches.get(name)?.status.lock();
        status.needs_backup = false;
        let error = status.error.as_ref()?;
        Some(format!("on_change does not work: {error}"))
    }
}

/// Watches one source until the task is aborted.
///
/// The watcher is replaced before each request. The backup therefore covers whatever the old watcher missed: new
/// directories, a replaced root, lost events, and changes while the agent was not running.
async fn watch_source(
    name: String,
    files: FilesSpec,
    config: watch::Receiver<Arc<Config>>,
    status: Arc<Mutex<Status>>,
) {
    loop {
        let (spec, config) = (files.clone(), Arc::clone(&config.borrow()));
        let started = blocking(move || {
            let delay = holdfast_policy::millis(&spec.on_change)
                .ok_or_else(|| AgentError::Invalid(format!("{:?} is not a duration", spec.on_change)))?;
            // Record the identities first, so that a root that is replaced during the walk is noticed.
            let roots = root_identities(&spec.roots);
            Ok((
                Watcher::start(&spec, &config)?,
                roots,
                Duration::from_millis(delay),
            ))
        })
        .await;
        {
            let mut status = status.lock();
            // A new watcher always requests a backup. The first failure requests one too, because the result of that
            // backup reports the error to the controllers.
            status.needs_backup |= started.is_ok() || status.error.is_none();
            status.error = started.as_ref().err().map(ToString::to_string);
        }
        match started {
            Ok((watcher, mut roots, delay)) => {
                let (mut debounce, mut resolved_at) = (Debounce::new(delay), Instant::now());
                let mut was_root_replaced = false;
                while !debounce.is_due(watcher.has_changed() || was_root_replaced, Instant::now()) {
                    tokio::time::sleep(POLL_INTERVAL).await;
                    was_root_replaced = false;
                    if resolved_at.elapsed() >= RESOLVE_INTERVAL {
                        let paths = files.roots.clone();
                        let current = blocking(move || Ok(root_identities(&paths)))
                            .await
                            .unwrap_or_default();
                        was_root_replaced = current != roots;
                        (roots, resolved_at) = (current, Instant::now());
                    }
                }
                tracing::info!(source = name, "files have changed");
            }
            Err(error) => {
                tracing::warn!(source = name, %error, "cannot watch for changes; retrying in {RETRY_INTERVAL:?}");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }
}
