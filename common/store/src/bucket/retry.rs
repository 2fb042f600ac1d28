//! The delays between retries of a bucket request.
//!
//! Every transient failure gets a few *quick* retries with growing delays. Depending on the retry policy, *slow*
//! retries at a fixed interval follow.

use std::time::Duration;

/// The delays of the quick retries, in milliseconds.
const BACKOFF_MS: [u64; 5] = [50, 200, 500, 1500, 4000];
/// The delay of each slow retry.
const SLOW_DELAY: Duration = Duration::from_secs(10);
/// Number of slow retries while the service throttles requests.
const THROTTLED_RETRIES: usize = 3;
/// Number of slow retries for a caller that waits out outages. They last at least five minutes.
const OUTAGE_RETRIES: usize = 30;
/// Maximum `Retry-After` that is honoured.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(60);
/// Number of quick retries.
pub(super) const QUICK_RETRIES: usize = BACKOFF_MS.len();

/// How long a failure is retried.
#[derive(Clone, Copy)]
pub(super) enum RetryPolicy {
    /// Only the quick retries, for a few seconds.
    QuickOnly,
    /// About half a minute, for a service that throttles requests.
    Throttled,
    /// At least five minutes, for a caller that waits for an outage to end.
    WaitForOutage,
}

/// The delay before retry number `retry`, or `None` to give up. The random `jitter` adds up to half of the delay, so
/// that parallel requests spread out.
pub(super) fn delay(
    retry: usize,
    policy: RetryPolicy,
    retry_after: Option<Duration>,
    jitter: u8,
) -> Option<Duration> {
    let slow_retries = match policy {
        RetryPolicy::QuickOnly => 0,
        RetryPolicy::Throttled => THROTTLED_RETRIES,
        RetryPolicy::WaitForOutage => OUTAGE_RETRIES,
    };
    let backoff = BACKOFF_MS
        .get(retry)
        .copied()
        .map_or(SLOW_DELAY, Duration::from_millis);
    let delay = backoff.max(retry_after.unwrap_or_default().min(RETRY_AFTER_MAX));
    (retry < QUICK_RETRIES + slow_retries).then(|| delay + delay * u32::from(jitter) / 512)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retries_are_bounded_and_honour_retry_after() {
        let total = |policy, jitter| {
            let delays = (0..).map_while(|retry| delay(retry, policy, None, jitter));
            delays.sum::<Duration>().as_secs()
        };
        assert_eq!(
            (
                total(RetryPolicy::QuickOnly, 0),
                total(RetryPolicy::QuickOnly, 255)
            ),
            (6, 9)
        );
        assert_eq!(
            (
                total(RetryPolicy::Throttled, 0),
                total(RetryPolicy::WaitForOutage, 0)
            ),
            (36, 306)
        );
        for (after, expected) in [(3, 3), (u64::MAX, 60)] {
            let delay = delay(0, RetryPolicy::QuickOnly, Some(Duration::from_secs(after)), 0);
            assert_eq!(delay, Some(Duration::from_secs(expected)));
        }
    }
}
