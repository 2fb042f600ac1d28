//! Keeps the catalog's monotonic time advancing in an idle cluster. That time advances only with log entries, so
//! periods measured by it would otherwise never expire. Also logs large jumps of the system clock.

use crate::{
    catalog::Command,
    duty::{Duty, LeaderTerm, Next},
    error::Result,
    health::CLOCK_OFFSET_MAX_MS,
    raft::Catalog,
};
use holdfast_core::limits;
use holdfast_policy::format_duration;
use holdfast_store::Store;
use std::{sync::Arc, time::Duration};

/// Interval between two tick entries.
const TICK_INTERVAL: Duration = Duration::from_secs(3600);

/// The duty that proposes a periodic log entry to advance the catalog's monotonic time.
pub struct Tick {
    /// The store whose free space each tick records.
    pub store: Arc<dyn Store>,
}

#[async_trait::async_trait]
impl Duty for Tick {
    fn name(&self) -> &'static str {
        "clock"
    }

    async fn step(&mut self, leader: &LeaderTerm) -> Result<Next> {
        // A bucket reports unlimited space.
        let space = self.store.space().await.ok();
        let free = space.map(|space| space.free).filter(|free| *free < u64::MAX);
        leader.propose(Command::Tick { free }).await?;
        Ok(Next::idle(TICK_INTERVAL))
    }
}

/// Logs an error when the system clock is far from catalog time. Certificates are then invalid, so commands and
/// notifications may both fail.
pub async fn log_clock_steps(catalog: Catalog) {
    let mut was_wrong = false;
    loop {
        let offset = catalog.wall_offset_millis();
        let is_wrong = offset.unsigned_abs() > CLOCK_OFFSET_MAX_MS;
        if is_wrong && !was_wrong {
            tracing::error!(
                "the system clock jumped {} by {}; correct it, or restart the controller if the new date is correct",
                if offset > 0 { "forward" } else { "back" },
                format_duration(offset.unsigned_abs())
            );
        }
        was_wrong = is_wrong;
        tokio::time::sleep(limits::DATE_CHECK).await;
    }
}
