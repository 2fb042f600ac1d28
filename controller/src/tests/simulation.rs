//! Runs the controller's real catalog, duties, reconcilers and health checks in one process, with a virtual clock.
//!
//! The simulation calls the steps of the background tasks itself, so their timers and their concurrency are not tested.
//! There is one controller, and `incidents` gives it directories as stores. The other tests use stores in memory, which
//! behave like buckets without the claims of a primary bucket.

mod cases;
mod copies;
mod history;
mod host;
mod incidents;
mod installation;
mod oracle;
mod scale;
mod server;
mod store;

const DAY_MS: u64 = 24 * 3600 * 1000;

/// The choices of one history.
struct Random(blake3::OutputReader);

impl Random {
    fn new(seed: u64) -> Self {
        Self(blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof())
    }

    fn below(&mut self, bound: usize) -> usize {
        let mut bytes = [0; 4];
        self.0.fill(&mut bytes);
        u32::from_le_bytes(bytes) as usize % bound
    }

    fn one_in(&mut self, count: usize) -> bool {
        self.below(count) == 0
    }

    fn choose<T: Copy>(&mut self, items: &[T]) -> Option<T> {
        items.get(self.below(items.len().max(1))).copied()
    }
}

/// Reads a number from the environment.
fn setting(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    Some(
        text.parse()
            .unwrap_or_else(|_| panic!("{variable} is not a number")),
    )
}
