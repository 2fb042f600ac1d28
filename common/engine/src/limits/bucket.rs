//! A token bucket for rate limiting. It does only arithmetic; the caller passes in the time.
//!
//! A caller requests bytes and gets a ticket, which is its position in the queue. The bucket computes how long that
//! ticket must wait. The bytes granted by any time are therefore at most the rate times that time plus one burst,
//! regardless of request sizes and rate changes.

use std::time::Duration;

/// An idle bucket accumulates tokens for at most this long. That makes up for the pause between two uploads, during
/// which the controller syncs the first pack.
pub(super) const BURST: Duration = Duration::from_millis(500);

const NANOS_PER_SECOND: u128 = 1_000_000_000;

/// A position in the queue: the total bytes requested, up to and including this request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Ticket(u128);

/// The bucket's state. Bytes are counted in billionths, so that rounding errors do not accumulate.
#[derive(Debug, Default)]
pub(super) struct Bucket {
    /// Bytes per second; `None` means unlimited.
    rate: Option<u64>,
    /// The total that was ever requested.
    requested: u128,
    /// The total that was granted. It exceeds `requested` by at most one burst.
    granted: u128,
    /// The time at which `granted` was last updated.
    updated_at: Duration,
}

impl Bucket {
    pub(super) fn rate(&self) -> Option<u64> {
        self.rate
    }

    /// Changes the rate, also for tickets that are already waiting. A new limit starts with an empty bucket.
    pub(super) fn set_rate(&mut self, rate: Option<u64>, now: Duration) {
        self.refill(now);
        self.rate = rate;
        self.cap();
    }

    /// Requests bytes, and returns a ticket that is served after all earlier ones.
    pub(super) fn request(&mut self, bytes: u64, now: Duration) -> Ticket {
        self.refill(now);
        self.requested = self
            .requested
            .saturating_add(u128::from(bytes) * NANOS_PER_SECOND);
        Ticket(self.requested)
    }

    /// Returns how long the ticket must still wait, or `None` if it has been served.
    pub(super) fn wait_time(&mut self, Ticket(position): Ticket, now: Duration) -> Option<Duration> {
        self.refill(now);
        let rate = u128::from(self.rate?.max(1));
        let remaining = position
            .checked_sub(self.granted)
            .filter(|remaining| *remaining > 0)?;
        Some(Duration::from_nanos(
            u64::try_from(remaining.div_ceil(rate)).unwrap_or(u64::MAX),
        ))
    }

    fn refill(&mut self, now: Duration) {
        let elapsed = now.saturating_sub(self.updated_at);
        self.updated_at = self.updated_at.max(now);
        self.granted = self.granted.saturating_add(self.tokens_for(elapsed));
        self.cap();
    }

    fn cap(&mut self) {
        self.granted = match self.rate {
            Some(_) => self
                .granted
                .min(self.requested.saturating_add(self.tokens_for(BURST))),
            None => self.requested,
        };
    }

    fn tokens_for(&self, time: Duration) -> u128 {
        u128::from(self.rate.unwrap_or(0)).saturating_mul(time.as_nanos())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn limited(rate: u64) -> Bucket {
        let mut bucket = Bucket::default();
        bucket.set_rate(Some(rate), Duration::ZERO);
        bucket
    }

    #[test]
    fn the_rate_applies_from_the_first_byte() {
        let mut bucket = limited(1000);
        let ticket = bucket.request(500, Duration::ZERO);
        assert_eq!(bucket.wait_time(ticket, Duration::ZERO), Some(SECOND / 2));
        let behind = bucket.request(1000, Duration::ZERO);
        assert_eq!(bucket.wait_time(behind, SECOND / 4), Some(SECOND * 5 / 4));
        assert_eq!(bucket.wait_time(ticket, SECOND / 2), None);
        assert_eq!(bucket.wait_time(behind, SECOND * 3 / 2), None);
    }

    #[test]
    fn idle_time_accumulates_at_most_one_burst() {
        let mut bucket = limited(1000);
        let hour = SECOND * 3600;
        let burst = bucket.request(500, hour);
        assert_eq!(bucket.wait_time(burst, hour), None);
        let next = bucket.request(100, hour);
        assert_eq!(bucket.wait_time(next, hour), Some(SECOND / 10));
    }

    #[test]
    fn a_new_rate_applies_to_waiting_tickets() {
        let mut bucket = limited(1000);
        let ticket = bucket.request(1_000_000, Duration::ZERO);
        assert_eq!(bucket.wait_time(ticket, Duration::ZERO), Some(SECOND * 1000));
        bucket.set_rate(Some(1_000_000), Duration::ZERO);
        assert_eq!(bucket.wait_time(ticket, Duration::ZERO), Some(SECOND));
        bucket.set_rate(Some(10), SECOND / 2);
        assert_eq!(bucket.wait_time(ticket, SECOND / 2), Some(SECOND * 50_000));
        bucket.set_rate(None, SECOND);
        assert_eq!(bucket.wait_time(ticket, SECOND), None);
        let free = bucket.request(u64::MAX, SECOND);
        assert_eq!(bucket.wait_time(free, SECOND), None);
    }

    #[test]
    fn a_clock_that_steps_back_adds_no_tokens() {
        let mut bucket = limited(1000);
        let ticket = bucket.request(2000, SECOND);
        let left = bucket.wait_time(ticket, SECOND);
        assert_eq!(bucket.wait_time(ticket, Duration::ZERO), left);
    }

    proptest! {
        /// For any requests and rate changes, the bytes moved in a window are at most what the rates of that window
        /// allow, plus one burst at the highest rate.
        #[test]
        fn no_window_holds_more_than_rate_and_burst(
            steps in proptest::collection::vec((1..2000_u64, 1..200_000_u64, 1..100_000_u64, 0..8_u8), 1..60),
        ) {
            let (mut rate, mut now) = (1000_u64, Duration::ZERO);
            let mut bucket = limited(rate);
            let mut highest = rate;
            // For each request: the total that the rates had allowed when it was served, and its length.
            let (mut moved, mut given) = (Vec::new(), 0_u128);
            for (idle_ms, bytes, new_rate, what) in steps {
                // One step in eight changes the rate, and three in eight begin with an idle period.
                if what == 0 {
                    bucket.set_rate(Some(new_rate), now);
                    rate = new_rate;
                    highest = highest.max(rate);
                }
                let idle = Duration::from_millis(if what < 3 { idle_ms } else { 0 });
                now += idle;
                given += u128::from(rate) * idle.as_nanos();
                let ticket = bucket.request(bytes, now);
                let wait = bucket.wait_time(ticket, now).unwrap_or_default();
                now += wait;
                given += u128::from(rate) * wait.as_nanos();
                prop_assert_eq!(bucket.wait_time(ticket, now), None);
                moved.push((given, bytes));
            }
            let burst = u128::from(highest) * BURST.as_nanos();
            for first in 0..moved.len() {
                let start = moved[first].0;
                let mut sum = 0;
                for (end, bytes) in &moved[first + 1..] {
                    sum += u128::from(*bytes) * NANOS_PER_SECOND;
                    prop_assert!(sum <= end - start + burst);
                }
            }
        }

        /// A sender that always has data is delayed only by the limit, and loses none of the rate.
        #[test]
        fn a_busy_sender_gets_the_whole_rate(
            rate in 1000..1_000_000_u64,
            sizes in proptest::collection::vec(1..100_000_u64, 1..100),
            late_ms in proptest::collection::vec(0..400_u64, 100),
        ) {
            let (mut bucket, mut now) = (limited(rate), Duration::ZERO);
            let total: u64 = sizes.iter().sum();
            let mut last_late = Duration::ZERO;
            for (bytes, late) in sizes.into_iter().zip(late_ms) {
                let ticket = bucket.request(bytes, now);
                if let Some(wait) = bucket.wait_time(ticket, now) {
                    // Threads wake up late, and the bucket makes up for the lost time.
                    last_late = Duration::from_millis(late);
                    now += wait + last_late;
                }
            }
            let ideal = Duration::from_nanos((u128::from(total) * NANOS_PER_SECOND).div_ceil(u128::from(rate)) as u64);
            prop_assert!(now <= ideal + last_late, "{now:?} for {ideal:?}");
        }
    }
}
