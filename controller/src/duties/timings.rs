//! Records the measurements of each PostgreSQL test restore, before retention and garbage collection remove the records
//! that show how much WAL it replayed.

use crate::{
    catalog::{Command, Queries as _, paged},
    duty::{Duty, LeaderTerm, Next},
    error::Result,
    replay::unrecorded_timing,
};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Older tests are not recorded. An upgrade would otherwise raise the level of a single controller's data at once.
const AGE_MAX_MS: u64 = 3600 * 1000;

/// The duty that records the measurements of test restores.
pub struct Timings;

#[async_trait::async_trait]
impl Duty for Timings {
    fn name(&self) -> &'static str {
        "recovery times"
    }

    async fn step(&mut self, leader: &LeaderTerm) -> Result<Next> {
        let (view, now, mut recorded) = (leader.view(), leader.now(), Vec::new());
        for source in paged(|after, limit| view.sources(after, limit)) {
            let source = source?;
            let is_recent =
                (source.last_test.as_ref()).is_some_and(|test| now.abs_diff(test.at) < AGE_MAX_MS);
            if is_recent && let Some(timing) = unrecorded_timing(&view, &source)? {
                let source = source.source;
                recorded.push(source.to_string());
                leader.propose(Command::RecordTiming { source, timing }).await?;
            }
        }
        Ok(Next::did_each(
            POLL_INTERVAL,
            "recorded the test restore of",
            &recorded,
        ))
    }
}
