//! Runs the `[hooks.NAME]` commands of `agent.toml` before and after a backup of any kind.
//!
//! A marker file exists from before the pre-hook until after the post-hook. If the agent or the post-hook is killed in
//! between, the agent runs the post-hook at its next start.

use crate::{
    blocking::blocking,
    config::{
        Config,
        commands::{HooksConfig, STATE_SUBDIR},
    },
    job_context::JobContext,
    lease::Outage,
    state::{State, parse_local_name},
};
use holdfast_core::{Code, ErrorKind, Fault, Result, SnapshotId, SourceRef, fault};
use holdfast_job::gap::{Cause, Gap};
use holdfast_net::durable;
use holdfast_proto::v1::CheckFinding;
use holdfast_repo::Root;
use holdfast_restore::command::{Invocation, Process};
use std::{
    path::PathBuf,
    process::Stdio,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

const MARKER_SUFFIX: &str = ".post-pending";
/// Marks a source whose previous host had hooks, until this one has a section for it.
const LOST_SUFFIX: &str = ".hooks-lost";
/// Maximum number of consecutive attempts to run a post-hook that is killed by another process.
const POST_ATTEMPTS: usize = 2;
/// How often a running backup is checked against the hooks' time limits.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The hooks of one source.
pub struct Hooks<'h> {
    config: &'h HooksConfig,
    state: &'h State,
    source: &'h SourceRef,
}

impl<'h> Hooks<'h> {
    /// Returns `None` if the source has no hooks.
    pub fn of(config: &'h Config, state: &'h State, source: &'h SourceRef) -> Option<Self> {
        Some(Self {
            config: section_of(config, state, source)?,
            state,
            source,
        })
    }

    /// Whether the source is read from file system snapshots.
    pub fn has_snapshots(&self) -> bool {
        !self.config.read_from.is_empty()
    }

    /// Runs the pre-hook. The caller must call [`Self::run_post`], even after an error.
    pub async fn run_pre(&self, cancel: &Arc<AtomicBool>) -> Result<()> {
        // The empty backup result is a placeholder, because the post-hook is only checked here, not run.
        if let Some(post) = self.post_hook("", None) {
            let marker = self.marker_path();
            blocking(move || {
                // Do not run the pre-hook unless the post-hook that undoes it can be started.
                post.check()?;
                let written = marker
                    .parent()
                    .map_or(Ok(()), durable::create_private_dir)
                    .and_then(|()| durable::write(&marker, b"", durable::PRIVATE_FILE));
                if let Err(error) = written {
                    tracing::warn!(%error, "the post-hook will not run if the agent is killed during this backup");
                }
                Ok(())
            })
            .await?;
        }
        run(self.pre_hook(), Arc::clone(cancel), Arc::default()).await
    }

    /// Waits until the backup must stop so that the post-hook can run. Returns the error for the exceeded limit, or
    /// `None` if the job was cancelled.
    pub async fn wait_for_limit(&self, context: &JobContext, outage: &Outage) -> Option<Fault> {
        if !self.config.limits_backup() {
            return std::future::pending().await;
        }
        let command = context.config.command.get(&self.source.source);
        let (backup_timeout, outage_timeout) = (self.config.backup_timeout(command), self.config.timeout());
        let started = Instant::now();
        while !context.is_cancelled() {
            if outage.duration() > outage_timeout {
                return Some(fault::interrupted(format!(
                    "the backup was stopped to run the post-hook, because the controllers were unreachable for longer than the hooks' timeout of {} s",
                    outage_timeout.as_secs_f64()
                )));
            }
            if started.elapsed() > backup_timeout {
                let message = format!(
                    "the backup was stopped to run the post-hook after {} s; raise `backup_timeout` in its [hooks] section if the application can wait longer",
                    backup_timeout.as_secs_f64()
                );
                return Some(fault::external(ErrorKind::Timeout, message));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        None
    }

    /// Runs the post-hook, which cannot be cancelled. `result` is passed in `HOLDFAST_RESULT`.
    ///
    /// A service manager that stops the agent may signal the hook too. If the hook is killed, or if it fails and
    /// `cancel` was set while it ran, it is therefore retried. If the retry ends in the same way, the marker is kept,
    /// so that the hook runs at the next start.
    pub async fn run_post(
        &self,
        result: &str,
        snapshot: Option<SnapshotId>,
        cancel: &AtomicBool,
    ) -> Result<()> {
        let was_cancelled = cancel.load(Ordering::Relaxed);
        let mut outcome = Ok(());
        for _ in 0..POST_ATTEMPTS {
            let was_killed = Arc::<AtomicBool>::default();
            outcome = run(
                self.post_hook(result, snapshot),
                Arc::default(),
                Arc::clone(&was_killed),
            )
            .await;
            let is_stopping = !was_cancelled && cancel.load(Ordering::Relaxed);
            let should_retry = outcome.is_err() && (is_stopping || was_killed.load(Ordering::Relaxed));
            if !should_retry {
                let _ = tokio::fs::remove_file(self.marker_path()).await;
                break;
            }
        }
        outcome.inspect_err(|error| tracing::error!(source = %self.source, %error, "the post-hook failed"))
    }

    /// Returns a finding for each hook that cannot be started.
    pub fn check(&self) -> impl Iterator<Item = CheckFinding> + use<> {
        let hooks = [self.pre_hook(), self.post_hook("", None)];
        hooks.into_iter().flatten().filter_map(|hook| finding(&hook))
    }

    fn pre_hook(&self) -> Option<Invocation> {
        let (name, line) = (self.state.local_name(self.source), self.config.pre.as_ref()?);
        let variables = [("HOLDFAST_SOURCE", self.source.to_string())];
        Some(
            self.config
                .invocation(self.state.dir(), &name, "pre", line, &variables),
        )
    }

    fn post_hook(&self, result: &str, snapshot: Option<SnapshotId>) -> Option<Invocation> {
        let (name, line) = (self.state.local_name(self.source), self.config.post.as_ref()?);
        let variables = [
            ("HOLDFAST_SOURCE", self.source.to_string()),
            ("HOLDFAST_RESULT", result.into()),
            (
                "HOLDFAST_SNAPSHOT",
                snapshot.map(|id| id.to_string()).unwrap_or_default(),
            ),
        ];
        Some(
            self.config
                .invocation(self.state.dir(), &name, "post", line, &variables),
        )
    }

    fn marker_path(&self) -> PathBuf {
        let name = format!("{}{MARKER_SUFFIX}", self.state.local_name(self.source));
        self.state.dir().join(STATE_SUBDIR).join(name)
    }
}

/// Returns a source's section. It is named `AGENT/NAME`, or just `NAME` for this agent's own sources.
pub fn section_of<'c>(config: &'c Config, state: &State, source: &SourceRef) -> Option<&'c HooksConfig> {
    let is_own = source.agent == state.membership.name;
    let by_short_name = config.hooks.get(source.source.as_str()).filter(|_| is_own);
    config.hooks.get(&source.to_string()).or(by_short_name)
}

/// Remembers that this host needs hooks for its source of the same name, if `root` is from another host that ran some.
pub fn inherit(state: &State, root: &Root) -> Result<()> {
    let first = root
        .sealed
        .trees
        .first()
        .and_then(|tree| tree.entry.attributes.as_ref());
    let has_hooks = first.is_some_and(|first| first.of_tree.as_ref().is_some_and(|tree| tree.has_hooks));
    if has_hooks && root.clear.signer != state.signing.public() {
        durable::create_private_dir(&state.dir().join(STATE_SUBDIR))?;
        durable::write(
            &lost_marker(state, &root.clear.source),
            b"",
            durable::PRIVATE_FILE,
        )?;
    }
    Ok(())
}

/// The gap of a backup that lacks the hooks of the source's previous host.
pub fn gap(config: &Config, state: &State, source: &SourceRef) -> Option<Gap> {
    let marker = lost_marker(state, source);
    if section_of(config, state, source).is_some() {
        let _ = std::fs::remove_file(marker);
        return None;
    }
    let text = format!(
        "the source's previous host prepared each backup with hooks, and this one does not; add [hooks.{}] to \
         agent.toml, with `post = \"true\"` if none is needed, and reload the agent",
        source.source
    );
    marker.exists().then(|| Gap::new(Cause::MissingHooks, "", text))
}

fn lost_marker(state: &State, source: &SourceRef) -> PathBuf {
    (state.dir().join(STATE_SUBDIR)).join(format!("{}{LOST_SUFFIX}", source.source))
}

/// Fails if the source is read from file system snapshots. They are created first, so `preparation` would come too late.
pub fn refuse_snapshots(config: &Config, state: &State, source: &SourceRef, preparation: &str) -> Result<()> {
    if section_of(config, state, source).is_none_or(|hooks| hooks.read_from.is_empty()) {
        return Ok(());
    }
    Err(fault::invalid(format!(
        "`read_from` cannot be combined with {preparation}, which would take effect only after the file system snapshot; \
         prepare the application in the `pre` hook of {source} instead"
    )))
}

/// Whether a pre-hook may have paused an application, because its post-hook has not run yet.
pub fn is_any_pending(state: &State) -> bool {
    let entries = std::fs::read_dir(state.dir().join(STATE_SUBDIR));
    let mut names = entries
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.file_name());
    names.any(|name| name.to_string_lossy().ends_with(MARKER_SUFFIX))
}

/// Runs the post-hooks of the backups that were running when the agent was last killed. Failures are logged.
pub async fn run_pending(config: &Config, state: &State) {
    let Ok(entries) = std::fs::read_dir(state.dir().join(STATE_SUBDIR)) else {
        return;
    };
    let sources: Vec<SourceRef> = entries
        .filter_map(|entry| {
            let name = entry.ok()?.file_name();
            parse_local_name(
                &state.membership.name,
                name.to_str()?.strip_suffix(MARKER_SUFFIX)?,
            )
        })
        .collect();
    for source in &sources {
        if let Some(hooks) = Hooks::of(config, state, source) {
            tracing::warn!(%source, "running the post-hook of an interrupted backup");
            let _ = hooks.run_post("interrupted", None, &AtomicBool::new(false)).await;
        }
    }
}

/// Runs a hook, if there is one. Sets `was_killed` if it was ended by a signal that this agent did not send.
async fn run(hook: Option<Invocation>, cancel: Arc<AtomicBool>, was_killed: Arc<AtomicBool>) -> Result<()> {
    let Some(hook) = hook else { return Ok(()) };
    tracing::info!("running {}", hook.label);
    blocking(move || {
        hook.check()?;
        let mut process = Process::start(&hook, Stdio::null(), false, &cancel)?;
        // The hook's output is not captured, so this read returns only when the hook has exited.
        if let Err(error) = process.read(&mut []) {
            was_killed.store(process.was_terminated(), Ordering::Relaxed);
            return Err(error);
        }
        process.wait()
    })
    .await
}

/// Returns a finding if the command cannot be started.
pub fn finding(invocation: &Invocation) -> Option<CheckFinding> {
    Some(
        CheckFinding::about(Code::Problem, "command", invocation.check().err()?.message)
            .with_fix("correct agent.toml and reload the agent"),
    )
}
