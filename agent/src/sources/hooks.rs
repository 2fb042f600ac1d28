//! Runs the `[hooks.NAME]` commands of `agent.toml` before and after a backup of any kind.
//!
//! A marker file exists from before the pre-hook until after the post-hook. If the agent is killed in between,
//! it runs the post-hook at its next start.

use super::{
    command::{
        config::{HooksConfig, STATE_SUBDIR},
        finding,
    },
    writer::blocking,
};
use crate::{
    config::Config,
    error::Result,
    state::{State, source_called},
};
use holdfast_core::{SnapshotId, SourceRef};
use holdfast_net::durable;
use holdfast_proto::v1::CheckFinding;
use holdfast_restore::command::{Invocation, Process};
use std::{
    path::PathBuf,
    process::Stdio,
    sync::{Arc, atomic::AtomicBool},
};

const MARKER_SUFFIX: &str = ".post-pending";

/// The hooks of one source.
pub(crate) struct Hooks<'h> {
    config: &'h HooksConfig,
    state: &'h State,
    source: &'h SourceRef,
}

impl<'h> Hooks<'h> {
    /// Returns `None` if the source has no hooks.
    pub fn of(config: &'h Config, state: &'h State, source: &'h SourceRef) -> Option<Self> {
        let is_own = source.agent == state.membership.name;
        let short = config.hooks.get(source.source.as_str()).filter(|_| is_own);
        Some(Self {
            config: config.hooks.get(&source.to_string()).or(short)?,
            state,
            source,
        })
    }

    /// Runs the pre-hook. The caller must call [`Self::run_post`], even after an error.
    pub async fn run_pre(&self, cancel: &Arc<AtomicBool>) -> Result<()> {
        if let Some(post) = self.post("", None) {
            let marker = self.marker();
            blocking(move || {
                // A pre-hook must not run if nothing could undo it.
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
        run(self.pre(), Arc::clone(cancel)).await
    }

    /// Runs the post-hook, which cannot be cancelled. `result` is passed in `HOLDFAST_RESULT`.
    pub async fn run_post(&self, result: &str, snapshot: Option<SnapshotId>) -> Result<()> {
        let outcome = run(self.post(result, snapshot), Arc::default()).await;
        let _ = tokio::fs::remove_file(self.marker()).await;
        outcome.inspect_err(|error| tracing::error!(source = %self.source, %error, "the post-hook failed"))
    }

    /// Reports the hooks that could not be started.
    pub fn check(&self) -> impl Iterator<Item = CheckFinding> + use<> {
        let both = [self.pre(), self.post("", None)];
        both.into_iter().flatten().filter_map(|hook| finding(&hook))
    }

    fn pre(&self) -> Option<Invocation> {
        let (name, line) = (self.state.local_name(self.source), self.config.pre.as_ref()?);
        let variables = [("HOLDFAST_SOURCE", self.source.to_string())];
        Some(
            self.config
                .invocation(self.state.dir(), &name, "pre", line, &variables),
        )
    }

    fn post(&self, result: &str, snapshot: Option<SnapshotId>) -> Option<Invocation> {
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

    fn marker(&self) -> PathBuf {
        let name = format!("{}{MARKER_SUFFIX}", self.state.local_name(self.source));
        self.state.dir().join(STATE_SUBDIR).join(name)
    }
}

/// Runs the post-hooks of the backups that were running when the agent was last killed. Failures are logged.
pub(crate) async fn run_pending(config: &Config, state: &State) {
    let Ok(entries) = std::fs::read_dir(state.dir().join(STATE_SUBDIR)) else {
        return;
    };
    let sources: Vec<SourceRef> = entries
        .filter_map(|entry| {
            let name = entry.ok()?.file_name();
            source_called(
                &state.membership.name,
                name.to_str()?.strip_suffix(MARKER_SUFFIX)?,
            )
        })
        .collect();
    for source in &sources {
        if let Some(hooks) = Hooks::of(config, state, source) {
            tracing::warn!(%source, "running the post-hook of an interrupted backup");
            let _ = hooks.run_post("interrupted", None).await;
        }
    }
}

async fn run(hook: Option<Invocation>, cancel: Arc<AtomicBool>) -> Result<()> {
    let Some(hook) = hook else { return Ok(()) };
    tracing::info!("running {}", hook.label);
    blocking(move || {
        hook.check()?;
        Ok(Process::start(&hook, Stdio::null(), false, &cancel)?.wait()?)
    })
    .await
}
