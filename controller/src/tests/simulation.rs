//! Runs the controller's real catalog, duties, reconcilers and health checks in one process, with a virtual clock and
//! stores in memory.
//!
//! The simulation calls the steps of the background tasks itself, so their timers and their concurrency are not tested.
//! There is one controller, and a store behaves like a bucket without the claims of a primary bucket.

mod cases;
mod history;
mod host;
mod installation;
mod oracle;
mod scale;
mod store;

const DAY_MS: u64 = 24 * 3600 * 1000;

/// Reads a number from the environment.
fn setting(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    Some(
        text.parse()
            .unwrap_or_else(|_| panic!("{variable} is not a number")),
    )
}
