//! Retries: how long to wait between attempts, and when to stop. One policy for everything that talks to controllers.

use crate::status::Fault;
use holdfast_core::limits::{RECONNECT_PAUSE, REFUSAL_MAX};
use std::time::Duration;
use tokio::time::Instant;

/// How long a short call is retried so that it survives a change of leader.
const FAILOVER_MAX: Duration = Duration::from_secs(15);

/// Repeats an idempotent call for as long as a change of leader may take.
///
/// # Errors
/// The last attempt's.
pub async fn across_failover<T, F>(mut call: impl FnMut() -> F) -> Result<T, Fault>
where
    F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
{
    let mut backoff = Backoff::within(FAILOVER_MAX);
    loop {
        let fault = match call().await {
            Ok(answer) => return Ok(answer.into_inner()),
            Err(status) => Fault::from(status),
        };
        if !backoff.retry_after(&fault).await {
            return Err(fault);
        }
    }
}

/// Exponential backoff with jitter, up to a deadline.
#[derive(Debug)]
pub struct Backoff {
    next: Duration,
    longest: Duration,
    deadline: Instant,
    /// Since when controllers answer that they cannot do it.
    refused_at: Option<Instant>,
}

impl Backoff {
    /// Attempts begin within that time from now.
    #[must_use]
    pub fn within(time: Duration) -> Self {
        Self {
            next: RECONNECT_PAUSE.0,
            longest: RECONNECT_PAUSE.1,
            deadline: Instant::now() + time,
            refused_at: None,
        }
    }

    /// Never waits longer than that between attempts.
    #[must_use]
    pub fn at_most(mut self, longest: Duration) -> Self {
        self.longest = longest;
        self
    }

    /// Waits for the next attempt; false once there is no more time for one.
    pub async fn pause(&mut self) -> bool {
        let Some(pause) = self.next_pause(Instant::now()) else {
            return false;
        };
        tokio::time::sleep(pause).await;
        true
    }

    /// Waits before a call is made again after that fault; false when that would not help, or there is no more time for it.
    pub async fn retry_after(&mut self, fault: &Fault) -> bool {
        fault.kind.is_transient() && self.may_retry(fault.is_answer, Instant::now()) && self.pause().await
    }

    fn may_retry(&mut self, is_answer: bool, now: Instant) -> bool {
        if !is_answer {
            self.refused_at = None;
            return true;
        }
        let refused_at = *self.refused_at.get_or_insert(now);
        now.duration_since(refused_at) < REFUSAL_MAX
    }

    /// The time to wait before the next attempt, for callers that wait by themselves; none once there is no more time.
    pub fn next_pause(&mut self, now: Instant) -> Option<Duration> {
        let left = self
            .deadline
            .checked_duration_since(now)
            .filter(|left| !left.is_zero())?;
        let pause = jittered(self.next).min(left);
        self.next = (self.next * 2).min(self.longest);
        Some(pause)
    }
}

/// Between three quarters and all of it: a fleet that lost its controller does not come back in one moment.
#[must_use]
pub fn jittered(pause: Duration) -> Duration {
    let mut byte = [128];
    // Without random numbers all wait alike.
    let _ = getrandom::fill(&mut byte);
    pause - pause * u32::from(byte[0]) / 1024
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_up_to_a_bound_and_end_with_the_time() {
        let began = Instant::now();
        let mut backoff = Backoff::within(Duration::from_secs(100)).at_most(Duration::from_secs(2));
        let mut now = began;
        let mut pauses = Vec::new();
        while let Some(pause) = backoff.next_pause(now) {
            pauses.push(pause);
            now += pause;
        }
        assert_eq!(now, backoff.deadline);
        assert!(pauses[0] <= RECONNECT_PAUSE.0 && pauses[0] >= RECONNECT_PAUSE.0 / 2);
        assert!(pauses.iter().all(|pause| *pause <= Duration::from_secs(2)));
        assert!((50..80).contains(&pauses.len()), "{}", pauses.len());
    }

    #[test]
    fn who_answers_that_it_cannot_be_done_is_asked_for_a_shorter_time_than_who_is_away() {
        let began = Instant::now();
        let mut backoff = Backoff::within(Duration::from_secs(3600));
        assert!(backoff.may_retry(true, began) && !backoff.may_retry(true, began + REFUSAL_MAX));
        assert!(backoff.may_retry(false, began + REFUSAL_MAX * 9));
        assert!(backoff.may_retry(true, began + REFUSAL_MAX * 9), "a new refusal");
    }
}
