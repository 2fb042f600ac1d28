//! The task of one followed source: runs its follower, restarts it, and cleans up after it.

use crate::kinds;
use holdfast_core::{ErrorKind, Fault, Name, Result, fault};
use holdfast_engine::{
    blocking::blocking,
    config::Config,
    follow::{FollowerContext, SharedFollower},
    sources::{Follower, Work},
};
use holdfast_net::{
    durable,
    retry::{Backoff, jittered},
};
use holdfast_proto::v1::FollowedSource;
use prometheus_client::metrics::counter::Counter;
use prost::Message as _;
use rustix::process::{getpriority_process, setpriority_process};
use std::{
    path::{Path, PathBuf},
    sync::{Arc, LazyLock},
    time::Duration,
};
use tokio::{
    runtime::{Builder, Handle, Runtime},
    sync::watch,
    time::Instant,
};
use tokio_util::sync::CancellationToken;

/// The source's last settings, as the controllers sent them.
const SETTINGS_FILE: &str = "source";
/// Maximum size of the settings file.
const SETTINGS_MAX: usize = 1 << 20;
/// The first and the longest pause before a follower is restarted.
const RESTART_PAUSE: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(5));
/// The longest pause after a transient failure while synchronous commits are waiting.
const SYNCHRONOUS_PAUSE_MAX: Duration = Duration::from_secs(1);
/// A run that lasted this long resets the pause.
const STABLE_RUN_TIME: Duration = Duration::from_secs(30);
/// The longest pause between attempts to clean up.
const CLEAN_UP_PAUSE_MAX: Duration = Duration::from_secs(30);
/// How long a follower has to return after it was told to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);

/// The settings that were saved in a source's directory.
pub(super) fn saved_settings(dir: &Path) -> Option<FollowedSource> {
    let bytes = durable::read(&dir.join(SETTINGS_FILE), SETTINGS_MAX).ok()?;
    FollowedSource::decode(&bytes[..]).ok()
}

/// The runtime of the followers for which commits wait. A commit passes through several tasks, and on a single thread
/// none of them has to wake another thread. The uploads of backups do not delay it either.
fn commit_runtime() -> Option<Handle> {
    static RUNTIME: LazyLock<Option<Runtime>> = LazyLock::new(|| {
        Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("commits")
            // The agent's unit lowers the priority of backups, and permits this with `LimitNICE`.
            .on_thread_start(|| {
                let thread = Some(rustix::thread::gettid());
                if getpriority_process(thread).is_ok_and(|nice| nice > 0) {
                    let _ = setpriority_process(thread, 0);
                }
            })
            .enable_all()
            .build()
            .ok()
    });
    RUNTIME.as_ref().map(|runtime| runtime.handle().clone())
}

pub(super) struct Task {
    /// The follower's journal and status, which the supervisor also reads.
    pub shared: Arc<SharedFollower>,
    pub dir: PathBuf,
    /// The settings with which to follow the source, or `None` once it is no longer followed.
    pub wanted: watch::Receiver<Option<FollowedSource>>,
    /// The last value of `wanted` that was not `None`.
    pub settings: FollowedSource,
    pub config: watch::Receiver<Arc<Config>>,
    pub shutdown: CancellationToken,
    pub failures: Counter,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    Follow,
    CleanUp,
}

impl Task {
    /// Follows the source or cleans up after it, and starts over whenever its settings or the agent's configuration
    /// change. Returns `true` when the source has been cleaned up, and `false` when the agent stops.
    pub async fn run_until_removed(&mut self) -> bool {
        while !self.shutdown.is_cancelled() {
            let wanted = self.wanted.borrow_and_update().clone();
            let config = self.config.borrow_and_update().clone();
            let is_wanted = wanted.is_some();
            if let Some(settings) = wanted {
                self.settings = settings;
            }
            let stop = self.shutdown.child_token();
            let (mut settings_changes, mut config_changes) = (self.wanted.clone(), self.config.clone());
            let restart_on_change = async {
                tokio::select! {
                    Ok(()) = settings_changes.changed() => {}
                    Ok(()) = config_changes.changed() => {}
                    () = stop.cancelled() => {}
                }
                stop.cancel();
            };
            let this = &*self;
            let work = async {
                // Cancel `stop` when the work ends, so that `restart_on_change` returns too.
                let _finished = stop.clone().drop_guard();
                if is_wanted {
                    this.follow(&config, &stop).await;
                    false
                } else {
                    this.clean_up(&config, &stop).await
                }
            };
            let (is_removed, ()) = tokio::join!(work, restart_on_change);
            if is_removed {
                return true;
            }
        }
        false
    }

    /// Runs the follower, restarting it until `stop` is cancelled.
    async fn follow(&self, config: &Arc<Config>, stop: &CancellationToken) {
        let restart_loop = async {
            let mut pause = RESTART_PAUSE.0;
            // All runs share one follower, which may hold resources on the server between them.
            let follower = self.follower();
            while !stop.is_cancelled() {
                let started_at = Instant::now();
                let result = match follower.clone() {
                    Ok(follower) => {
                        self.attempt(follower, Step::Follow, self.context(config, stop))
                            .await
                    }
                    Err(error) => Err(error),
                };
                if self.is_synchronous() && result.as_ref().is_err_and(|error| error.kind.is_transient()) {
                    pause = pause.min(SYNCHRONOUS_PAUSE_MAX);
                }
                if let Err(error) = result
                    && !stop.is_cancelled()
                {
                    self.report_failure(&error, "cannot follow the source; will retry");
                }
                // Store the latest records (the stream tail) in a journal page only when stopping. Otherwise, a
                // follower that keeps failing would store a page every few seconds.
                self.shared.end_writer(stop.is_cancelled()).await;
                if started_at.elapsed() >= STABLE_RUN_TIME {
                    pause = RESTART_PAUSE.0;
                }
                let _ = tokio::time::timeout(jittered(pause), stop.cancelled()).await;
                pause = (pause * 2).min(RESTART_PAUSE.1);
            }
        };
        let context = self.context(config, stop);
        tokio::select! {
            () = restart_loop => {}
            () = context.seal_abandoned_tails() => {}
        }
        self.shared.end_sealer();
    }

    /// Releases the source's resources and removes its directory, retrying on errors. Returns false if it was stopped
    /// first.
    async fn clean_up(&self, config: &Arc<Config>, stop: &CancellationToken) -> bool {
        let mut backoff = Backoff::between(RESTART_PAUSE).at_most(CLEAN_UP_PAUSE_MAX);
        while !stop.is_cancelled() {
            let removed = async {
                // Without saved settings or a supported kind, the follower never ran.
                if self.dir.join(SETTINGS_FILE).exists()
                    && let Ok(follower) = self.follower()
                {
                    self.attempt(follower, Step::CleanUp, self.context(config, stop))
                        .await?;
                }
                let dir = self.dir.clone();
                blocking(
                    move || match std::fs::remove_dir_all(&dir).map_err(fault::io_at("remove", &dir)) {
                        Err(error) if error.kind == ErrorKind::NotFound => Ok(()),
                        removed => removed,
                    },
                )
                .await
            };
            match removed.await {
                Ok(()) => {
                    tracing::info!(source = %self.shared.journal.source, "the source is no longer followed");
                    self.shared.saved.forget();
                    self.shared.status.lock().forget_position();
                    return true;
                }
                Err(_) if stop.is_cancelled() => break,
                Err(error) => self.report_failure(
                    &error,
                    "cannot clean up after a source that is no longer followed; will retry",
                ),
            }
            let _ = tokio::time::timeout(backoff.advance(), stop.cancelled()).await;
        }
        false
    }

    /// Calls the follower once, in a task of its own, so that it can be aborted and a panic becomes an error.
    async fn attempt(&self, follower: Arc<dyn Follower>, step: Step, context: FollowerContext) -> Result<()> {
        self.shared.status.lock().begin(step == Step::CleanUp);
        self.prepare(context.dir.clone()).await?;
        let stop = context.stop.clone();
        let runtime = self.is_synchronous().then(commit_runtime).flatten();
        let mut call = runtime.unwrap_or_else(Handle::current).spawn(async move {
            match step {
                Step::Follow => follower.run(&context).await,
                Step::CleanUp => follower.clean_up(&context).await,
            }
        });
        let stop_timeout = async {
            stop.cancelled().await;
            tokio::time::sleep(STOP_TIMEOUT).await;
        };
        let result = tokio::select! {
            ended = &mut call => ended,
            () = stop_timeout => {
                call.abort();
                call.await
            }
        };
        stop.cancel();
        let journal = &self.shared.journal;
        journal.state.followers.remove(&journal.source);
        result.map_err(fault::internal)?
    }

    /// Creates the follower's `data_dir` and saves the settings, so that a later process can clean up what the follower
    /// creates.
    async fn prepare(&self, data_dir: PathBuf) -> Result<()> {
        let (dir, settings, shared) = (self.dir.clone(), self.settings.clone(), Arc::clone(&self.shared));
        blocking(move || {
            if !data_dir.exists() {
                durable::create_private_dir(&data_dir)?;
            }
            if saved_settings(&dir).as_ref() != Some(&settings) {
                durable::write(
                    &dir.join(SETTINGS_FILE),
                    &settings.encode_to_vec(),
                    durable::PRIVATE_FILE,
                )?;
            }
            // A new journal generation means that the journal was reset, so the old position no longer applies.
            if shared.saved.use_generation(settings.generation) {
                shared.status.lock().forget_position();
            }
            Ok(())
        })
        .await
    }

    fn is_synchronous(&self) -> bool {
        let postgres = self.settings.postgres.as_ref();
        postgres.is_some_and(|spec| spec.streaming == "sync")
    }

    fn follower(&self) -> Result<Arc<dyn Follower>> {
        let work = Work::from_wire(None, self.settings.postgres.clone(), self.settings.spec.clone())?;
        kinds::open(work)?
            .follower()
            .map(Arc::from)
            .ok_or_else(|| fault::invalid("this agent cannot follow sources of this kind; upgrade it"))
    }

    fn context(&self, config: &Arc<Config>, stop: &CancellationToken) -> FollowerContext {
        let kind = self
            .settings
            .spec
            .as_ref()
            .and_then(|spec| spec.kind.parse::<Name>().ok());
        self.shared.context(kind, Arc::clone(config), stop.child_token())
    }

    /// Reports an error, and logs it unless it repeats the previous one.
    fn report_failure(&self, error: &Fault, message: &str) {
        self.failures.inc();
        let text = error
            .hint
            .clone()
            .map_or_else(|| error.to_string(), |hint| format!("{error}; {hint}"));
        if self.shared.status.lock().fail(text) {
            tracing::warn!(%error, source = %self.shared.journal.source, "{message}");
        }
    }
}
