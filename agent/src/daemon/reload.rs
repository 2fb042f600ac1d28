//! Applies `agent.toml` to the running agent on `SIGHUP`, and reports the settings that could not be applied.

use crate::{jobs::Jobs, kinds::load_config};
use holdfast_driver_postgres::source::wal::{Archives, Socket};
use holdfast_engine::{running::RunningAgent, state::State};
use std::{path::PathBuf, sync::Arc};
use tokio::signal::unix::Signal;
use tokio_util::sync::CancellationToken;

/// The components that a reload updates. Follower tasks, file watches and the standby monitor are updated indirectly,
/// because they subscribe to the settings of `jobs`.
pub(super) struct Reloader {
    pub path: PathBuf,
    pub state: Arc<State>,
    pub jobs: Jobs,
    pub archives: Archives,
    pub socket: Socket,
}

impl Reloader {
    /// Reloads on every signal until the agent stops, and then closes the socket.
    pub async fn run(mut self, mut signal: Signal, stop: CancellationToken) {
        loop {
            tokio::select! {
                () = stop.cancelled() => break,
                Some(()) = signal.recv() => {}
            }
            let problems = self.reload().await;
            self.archives.set_unapplied(problems);
        }
        self.socket.close().await;
    }

    /// Reloads the configuration. Returns the problems that put the host's sources at risk.
    async fn reload(&mut self) -> Vec<String> {
        let new = match load_config(&self.path) {
            Ok(new) => new,
            Err(error) => {
                tracing::error!(%error, "cannot reload the configuration; the agent keeps running, but would not start with this file");
                // The error can quote the file, so it is only logged and not sent to the controllers.
                return vec![
                    "agent.toml is invalid, so it was not reloaded and the agent would not start again; run \
                     `holdfast-agent run --check` on its host, correct the file and reload the agent"
                        .into(),
                ];
            }
        };
        if let Err(error) = self.state.name_controllers(&new.controllers) {
            tracing::error!(%error, "keeping the previous controller addresses");
        }
        let running = Arc::clone(&self.jobs.settings().borrow());
        let mut problems = Vec::new();
        if running.state_dir != new.state_dir {
            problems.push(
                "the new value of `state_dir` in agent.toml is not in effect; restart the agent".into(),
            );
        }
        let (mut settings, needs_restart) = running.reloaded(new);
        if let Err(error) = self.socket.move_to(settings.socket.as_deref()).await {
            tracing::error!(%error, "cannot apply the new value of `socket`");
            problems.push(format!(
                "the new value of `socket` in agent.toml is not in effect: {error}; correct it and reload the agent"
            ));
            settings.socket = self.socket.path();
        }
        let settings = Arc::new(settings);
        self.archives.configure(Arc::clone(&settings));
        self.jobs.configure(Arc::clone(&settings));
        RunningAgent::announce(&self.path, &settings);
        if needs_restart.is_empty() {
            tracing::info!("configuration reloaded; it applies to new jobs, streams and WAL archiving");
        } else {
            tracing::warn!(
                waiting = needs_restart.join(", "),
                "configuration reloaded; restart the agent to apply the remaining changes"
            );
        }
        problems
    }
}
