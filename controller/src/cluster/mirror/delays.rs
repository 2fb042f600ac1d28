//! Finds the members for which writes wait much longer than for the others.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};
use tokio::time::Instant;

/// Number of recent writes that are kept for each member.
const SAMPLES_MAX: usize = 32;
/// Number of writes below which no member is named.
const SAMPLES_MIN: usize = 5;
/// How long a write counts.
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(24 * 3600);
/// A member is named if at least half of its writes were delayed by this much.
const DELAY_MIN: Duration = Duration::from_secs(1);

/// When each recent write ended, and how much later than at the fastest other member, by node ID.
#[derive(Default)]
pub(crate) struct Delays(BTreeMap<u64, VecDeque<(Instant, Duration)>>);

impl Delays {
    /// Records the time that each member took to store one write's packs.
    pub(super) fn record(&mut self, times: &[(u64, Duration)], now: Instant) {
        self.0
            .retain(|_, samples| samples.back().is_some_and(|(at, _)| now - *at < SAMPLE_AGE_MAX));
        for &(id, time) in times {
            let fastest_other = times
                .iter()
                .filter(|(other, _)| *other != id)
                .map(|(_, time)| *time)
                .min();
            let samples = self.0.entry(id).or_default();
            samples.push_back((now, time.saturating_sub(fastest_other.unwrap_or_default())));
            samples.drain(..samples.len().saturating_sub(SAMPLES_MAX));
        }
    }

    /// The median delay of a member that slows writes.
    pub(crate) fn of(&self, id: u64, now: Instant) -> Option<Duration> {
        let recent = self
            .0
            .get(&id)?
            .iter()
            .filter(|(at, _)| now - *at < SAMPLE_AGE_MAX);
        let mut delays: Vec<Duration> = recent.map(|(_, delay)| *delay).collect();
        delays.sort_unstable();
        let median = *delays.get(delays.len() / 2)?;
        (delays.len() >= SAMPLES_MIN && median >= DELAY_MIN).then_some(median)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_member_that_is_usually_slower_than_another_is_named() {
        let (mut delays, now, seconds) = (Delays::default(), Instant::now(), Duration::from_secs);
        delays.record(&[(1, seconds(60)), (2, seconds(2))], now);
        assert_eq!(delays.of(1, now), None);
        for _ in 0..SAMPLES_MIN {
            delays.record(&[(1, seconds(2)), (2, seconds(5))], now);
        }
        assert_eq!((delays.of(1, now), delays.of(2, now)), (None, Some(seconds(3))));
        assert_eq!(delays.of(2, now + SAMPLE_AGE_MAX), None);
    }
}
