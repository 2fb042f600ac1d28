//! Polls the standbys of `agent.toml`, so that the controller can show their lag.

use super::{
    promote::is_old_primary_running,
    replica::{Replica, is_built},
};
use crate::config::{STANDBYS, StandbyConfig};
use holdfast_core::Name;
use holdfast_engine::config::Config;
use holdfast_proto::v1::StandbyStatus;
use std::{sync::Arc, time::Duration};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The last known state of each standby on this host.
#[derive(Default)]
pub struct Standbys(watch::Sender<Vec<StandbyStatus>>);

impl Standbys {
    pub fn current(&self) -> Vec<StandbyStatus> {
        self.0.borrow().clone()
    }

    pub fn changes(&self) -> watch::Receiver<Vec<StandbyStatus>> {
        self.0.subscribe()
    }

    /// Polls the standbys and publishes their state until the agent stops.
    pub async fn monitor(
        self: Arc<Self>,
        mut settings: watch::Receiver<Arc<Config>>,
        stop: CancellationToken,
    ) {
        loop {
            let config = Arc::clone(&settings.borrow_and_update());
            let polls: Vec<_> = STANDBYS
                .of(&config)
                .iter()
                .map(|(name, section)| poll(name, section))
                .collect();
            let states = futures::future::join_all(polls).await;
            if states != self.current() {
                self.0.send_replace(states);
            }
            tokio::select! {
                () = stop.cancelled() => return,
                Ok(()) = settings.changed() => {}
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
        }
    }
}

async fn poll(name: &Name, section: &StandbyConfig) -> StandbyStatus {
    let without_lag = |state: &str| StandbyStatus {
        state: state.into(),
        ..StandbyStatus::default()
    };
    let status = if is_built(section) {
        match Replica::query(section).await {
            Ok(replica) if replica.is_standby => with_lag(&replica),
            Ok(replica) => StandbyStatus {
                old_primary_runs: is_old_primary_running(section, &replica).await.unwrap_or(false),
                ..without_lag("promoted")
            },
            Err(error) => {
                tracing::debug!(%name, %error, "cannot query the standby");
                without_lag("down")
            }
        }
    } else {
        without_lag("not-built")
    };
    StandbyStatus {
        name: name.to_string(),
        source: section.source.to_string(),
        ..status
    }
}

/// Returns the status of a running standby. Unless the standby has caught up, its time lag is the age of the last
/// replayed commit.
fn with_lag(replica: &Replica) -> StandbyStatus {
    let age = replica.last_commit_at.map(|at| replica.now.saturating_sub(at));
    let is_current = replica.is_streaming && replica.lag_bytes == 0;
    StandbyStatus {
        state: if replica.is_paused {
            "paused"
        } else if replica.is_streaming {
            "streaming"
        } else {
            "disconnected"
        }
        .into(),
        lag_bytes: replica.is_streaming.then_some(replica.lag_bytes),
        lag_ms: if is_current { Some(0) } else { age },
        last_commit_at: replica.last_commit_at.unwrap_or_default(),
        ..StandbyStatus::default()
    }
}
