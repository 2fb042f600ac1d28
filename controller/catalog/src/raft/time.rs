//! Catalog time: what entries are stamped with. It never goes back.

use holdfast_core::{Clock, UnixMillis};
use parking_lot::Mutex;
use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

/// Steps of the wall clock that are followed: forwards at once, backwards by going slower until both agree. Larger ones are mistakes.
const FOLLOWED_MS: u64 = 24 * 3600 * 1000;
/// How long the way from one anchor is.
const ANCHORED_MS: u64 = 1000;

/// The leader's idea of now: carried by the boot clock, close to the wall clock where that makes no large steps.
pub struct CatalogTime {
    clock: Arc<dyn Clock>,
    anchor: Mutex<Anchor>,
    /// Boot time until which it was told how much has passed.
    counted_until: AtomicU64,
}

struct Anchor {
    catalog: UnixMillis,
    boot_millis: u64,
    /// What was returned last.
    told: UnixMillis,
}

impl CatalogTime {
    /// Starts at the wall clock or at `last`, the newest time that the catalog has seen, whichever is later.
    #[must_use]
    pub fn new(clock: Arc<dyn Clock>, last: UnixMillis) -> Self {
        let now = clock.wall().max(last);
        let anchor = Anchor {
            catalog: now,
            boot_millis: boot_millis(&*clock),
            told: now,
        };
        Self {
            counted_until: AtomicU64::new(anchor.boot_millis),
            clock,
            anchor: Mutex::new(anchor),
        }
    }

    /// Now, not before anything returned or observed earlier.
    #[must_use]
    pub fn now(&self) -> UnixMillis {
        let mut anchor = self.anchor.lock();
        let (boot, wall) = (boot_millis(&*self.clock), self.clock.wall());
        let passed = boot.saturating_sub(anchor.boot_millis);
        let carried = anchor.catalog.saturating_add(passed);
        let now = if wall.abs_diff(carried) > FOLLOWED_MS {
            carried
        } else {
            wall.max(anchor.catalog.saturating_add(passed / 2))
        };
        anchor.told = anchor.told.max(now);
        if passed >= ANCHORED_MS {
            (anchor.catalog, anchor.boot_millis) = (anchor.told, boot);
        }
        anchor.told
    }

    /// Milliseconds since [`Self::take_elapsed`] was last asked, or the beginning.
    #[must_use]
    pub fn elapsed(&self) -> u64 {
        boot_millis(&*self.clock).saturating_sub(self.counted_until.load(Ordering::Relaxed))
    }

    /// The same, and it begins anew: each millisecond is told once. What an entry that fails was told is lost, and delays what waits.
    pub fn take_elapsed(&self) -> u64 {
        let now = boot_millis(&*self.clock);
        now.saturating_sub(self.counted_until.fetch_max(now, Ordering::Relaxed))
    }

    /// A time that another leader stamped: now is not before it.
    pub fn observe(&self, seen: UnixMillis) {
        if seen > self.now() {
            *self.anchor.lock() = Anchor {
                catalog: seen,
                boot_millis: boot_millis(&*self.clock),
                told: seen,
            };
        }
    }

    /// Milliseconds by which the wall clock is ahead of (positive) or behind catalog time.
    #[must_use]
    pub fn wall_offset_millis(&self) -> i64 {
        i64::try_from(i128::from(self.clock.wall()) - i128::from(self.now())).unwrap_or(i64::MAX)
    }

    /// The clocks below.
    #[must_use]
    pub fn clock(&self) -> &Arc<dyn Clock> {
        &self.clock
    }
}

fn boot_millis(clock: &dyn Clock) -> u64 {
    u64::try_from(clock.boot().as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_core::ManualClock;
    use std::time::Duration;

    #[test]
    fn wall_steps_do_not_move_it_and_it_never_goes_back() {
        let clock = Arc::new(ManualClock::new(1_000));
        let time = CatalogTime::new(clock.clone(), 5_000);
        assert_eq!(time.now(), 5_000);
        clock.set_wall(1_000_000_000);
        clock.advance(Duration::from_millis(7));
        assert_eq!(time.now(), 5_007);
        clock.set_wall(0);
        assert_eq!(time.now(), 5_007);
        time.observe(9_000);
        time.observe(8_000);
        assert_eq!(time.now(), 9_000);
    }

    #[test]
    fn small_steps_are_followed_without_going_back() {
        const HOUR: u64 = 3_600_000;
        let clock = Arc::new(ManualClock::new(100 * HOUR));
        let time = CatalogTime::new(clock.clone(), 102 * HOUR);
        let mut before = time.now();
        // Two hours ahead, since some earlier start was; after four hours that is over.
        for _ in 0..4 * 360 {
            clock.advance(Duration::from_secs(10));
            let now = time.now();
            assert!(now > before);
            before = now;
        }
        assert_eq!(time.now(), clock.wall());
        clock.set_wall(110 * HOUR);
        assert_eq!(time.now(), 110 * HOUR);
    }
}
