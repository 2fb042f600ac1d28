//! Counted time goes on, also where nothing else happens: what waits for it would wait for ever.

use crate::{
    catalog::Command,
    duty::{Duty, Leading, Next},
    error::Result,
    health::CLOCK_OFFSET_MAX_MS,
    raft::Catalog,
};
use holdfast_core::limits;
use holdfast_policy::words;
use holdfast_store::Store;
use std::{sync::Arc, time::Duration};

/// Time between two entries of a leader that has nothing to say.
const EVERY: Duration = Duration::from_secs(3600);

/// Lets counted time go on.
pub struct Tick {
    /// Where the stores are asked for their room.
    pub store: Arc<dyn Store>,
}

#[async_trait::async_trait]
impl Duty for Tick {
    fn name(&self) -> &'static str {
        "clock"
    }

    async fn step(&mut self, leading: &Leading) -> Result<Next> {
        let free = self.store.space().await.ok().map(|space| space.free);
        leading.propose(Command::Tick { free }).await?;
        Ok(Next::idle(EVERY))
    }
}

/// Says in the log when the date is far off: no certificate is good then, so that neither commands nor messages may get through.
pub async fn log_clock_steps(catalog: Catalog) {
    let mut was_wrong = false;
    loop {
        let offset = catalog.wall_offset_millis();
        let is_wrong = offset.unsigned_abs() > CLOCK_OFFSET_MAX_MS;
        if is_wrong && !was_wrong {
            tracing::error!(
                "the system clock jumped {} by {}; correct it, or restart the controller if the new date is correct",
                if offset > 0 { "forward" } else { "back" },
                words(offset.unsigned_abs())
            );
        }
        was_wrong = is_wrong;
        tokio::time::sleep(limits::DATE_CHECK).await;
    }
}
