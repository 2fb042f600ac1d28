//! The retry policy for calls and background tasks: how long to wait between attempts, and when to give up.

use crate::status::from_status;
use holdfast_core::{
    Fault,
    fault::Origin,
    limits::{RECONNECT_PAUSE, REFUSAL_MAX},
};
use std::time::Duration;
use tokio::time::Instant;

/// How long a short call is retried so that it survives a change of leader.
const FAILOVER_MAX: Duration = Duration::from_secs(15);

/// Retries an idempotent call for as long as a change of leader may take.
///
/// That time counts from the first failure, because a connection that falls silent takes longer to be given up.
pub async fn across_failover<T, F>(call: impl FnMut() -> F) -> Result<T, Fault>
where
    F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
{
    retry_for(FAILOVER_MAX, call).await
}

async fn retry_for<T, F>(time: Duration, mut call: impl FnMut() -> F) -> Result<T, Fault>
where
    F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
{
    let mut backoff = None;
    loop {
        let fault = match call().await {
            Ok(answer) => return Ok(answer.into_inner()),
            Err(status) => from_status(&status),
        };
        let backoff = backoff.get_or_insert_with(|| Backoff::within(time));
        if !backoff.retry_after(&fault).await {
            return Err(fault);
        }
    }
}

/// Exponential backoff. [`Self::pause`] adds jitter and observes the deadline; [`Self::advance`] does neither.
#[derive(Debug)]
pub struct Backoff {
    first: Duration,
    next: Duration,
    longest: Duration,
    deadline: Option<Instant>,
    /// When the controllers began to answer with errors, as opposed to being unreachable.
    refused_at: Option<Instant>,
}

impl Backoff {
    /// Creates a backoff whose attempts all start within `time` from now.
    pub fn within(time: Duration) -> Self {
        Self {
            deadline: Some(Instant::now() + time),
            ..Self::between(RECONNECT_PAUSE)
        }
    }

    /// Creates a backoff without a deadline, whose pauses double from `first` to `longest`.
    pub fn between((first, longest): (Duration, Duration)) -> Self {
        Self {
            first,
            next: first,
            longest,
            deadline: None,
            refused_at: None,
        }
    }

    /// Limits the pause between attempts to `longest`.
    #[must_use]
    pub fn at_most(mut self, longest: Duration) -> Self {
        self.longest = longest;
        self
    }

    /// Sleeps until the next attempt. Returns false once the deadline has passed.
    pub async fn pause(&mut self) -> bool {
        let Some(pause) = self.next_pause(Instant::now()) else {
            return false;
        };
        tokio::time::sleep(pause).await;
        true
    }

    /// Sleeps before retrying a call that failed with `fault`. Returns false if a retry would not help or no time is
    /// left.
    pub async fn retry_after(&mut self, fault: &Fault) -> bool {
        fault.kind.is_transient()
            && self.may_retry(fault.origin == Origin::Controller, Instant::now())
            && self.pause().await
    }

    /// Limits retries to `REFUSAL_MAX` while the controllers answer with errors. This limit does not apply while they
    /// are unreachable.
    fn may_retry(&mut self, is_answer: bool, now: Instant) -> bool {
        if !is_answer {
            self.refused_at = None;
            return true;
        }
        let refused_at = *self.refused_at.get_or_insert(now);
        now.duration_since(refused_at) < REFUSAL_MAX
    }

    /// Returns the pause before the next attempt, for callers that do their own sleeping, or `None` once the deadline
    /// has passed.
    pub fn next_pause(&mut self, now: Instant) -> Option<Duration> {
        let left = self
            .deadline
            .map_or(Duration::MAX, |end| end.saturating_duration_since(now));
        (!left.is_zero()).then(|| jittered(self.advance()).min(left))
    }

    /// The pause that [`Self::advance`] returns next.
    pub fn peek(&self) -> Duration {
        self.next
    }

    /// Returns the next pause, and doubles the one after it.
    pub fn advance(&mut self) -> Duration {
        let pause = self.next;
        self.next = (pause * 2).min(self.longest);
        pause
    }

    /// Starts again from the first pause.
    pub fn reset(&mut self) {
        self.next = self.first;
    }
}

/// Returns 75% to 100% of `pause` at random, so that agents that lost their controller do not all reconnect at once.
pub fn jittered(pause: Duration) -> Duration {
    let mut byte = [128];
    // If no random numbers are available, the fixed default is used.
    let _ = getrandom::fill(&mut byte);
    // 255 / 1024 is just under a quarter.
    pause - pause * u32::from(byte[0]) / 1024
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_to_the_limit_and_stop_at_the_deadline() {
        let began = Instant::now();
        let mut backoff = Backoff::within(Duration::from_secs(100)).at_most(Duration::from_secs(2));
        let mut now = began;
        let mut pauses = Vec::new();
        while let Some(pause) = backoff.next_pause(now) {
            pauses.push(pause);
            now += pause;
        }
        assert_eq!(Some(now), backoff.deadline);
        assert!(pauses[0] <= RECONNECT_PAUSE.0 && pauses[0] >= RECONNECT_PAUSE.0 / 2);
        assert!(pauses.iter().all(|pause| *pause <= Duration::from_secs(2)));
        assert!((50..80).contains(&pauses.len()), "{}", pauses.len());
    }

    #[tokio::test]
    async fn a_call_is_retried_even_if_its_first_failure_took_longer_than_the_limit() {
        let limit = Duration::from_secs(1);
        let mut attempts = 0;
        let call = || {
            attempts += 1;
            let attempt = attempts;
            async move {
                if attempt > 1 {
                    return Ok(tonic::Response::new(attempt));
                }
                tokio::time::sleep(limit * 2).await;
                Err(tonic::Status::unavailable("keep-alive timed out"))
            }
        };
        assert_eq!(retry_for(limit, call).await.ok(), Some(2));
    }

    #[test]
    fn exact_pauses_double_to_the_limit_until_reset() {
        let mut backoff = Backoff::between((Duration::from_secs(1), Duration::from_secs(5)));
        assert_eq!([(); 5].map(|()| backoff.advance().as_secs()), [1, 2, 4, 5, 5]);
        backoff.reset();
        assert_eq!(backoff.peek(), Duration::from_secs(1));
    }

    #[test]
    fn refusals_are_retried_for_less_time_than_outages() {
        let began = Instant::now();
        let mut backoff = Backoff::within(Duration::from_secs(3600));
        assert!(backoff.may_retry(true, began) && !backoff.may_retry(true, began + REFUSAL_MAX));
        assert!(backoff.may_retry(false, began + REFUSAL_MAX * 9));
        assert!(backoff.may_retry(true, began + REFUSAL_MAX * 9), "a new refusal");
    }
}
