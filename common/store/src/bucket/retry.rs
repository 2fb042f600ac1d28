//! The delays between retries of a bucket request.

use std::time::Duration;

/// The first delays in milliseconds, which apply to every transient failure.
const BACKOFF_MS: [u64; 5] = [50, 200, 500, 1500, 4000];
/// The delay of all later retries.
const LATE_DELAY: Duration = Duration::from_secs(10);
/// Number of late retries while the service throttles requests.
const THROTTLED_RETRIES: usize = 3;
/// Number of late retries for a caller that waits out outages. They last at least five minutes.
const PATIENT_RETRIES: usize = 30;
/// Maximum `Retry-After` that is honoured.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(60);
/// The index of the first late retry, which follows those in `BACKOFF_MS`.
pub(super) const FIRST_LATE: usize = BACKOFF_MS.len();

/// How long a failure is retried.
#[derive(Clone, Copy)]
pub(super) enum Persistence {
    Brief,
    Throttled,
    Patient,
}

/// The delay before retry number `retry`, or `None` to give up. The random `jitter` adds up to half of the delay, so
/// that parallel requests spread out.
pub(super) fn delay(
    retry: usize,
    persistence: Persistence,
    retry_after: Option<Duration>,
    jitter: u8,
) -> Option<Duration> {
    let late_retries = match persistence {
        Persistence::Brief => 0,
        Persistence::Throttled => THROTTLED_RETRIES,
        Persistence::Patient => PATIENT_RETRIES,
    };
    let backoff = BACKOFF_MS
        .get(retry)
        .copied()
        .map_or(LATE_DELAY, Duration::from_millis);
    let delay = backoff.max(retry_after.unwrap_or_default().min(RETRY_AFTER_MAX));
    (retry < FIRST_LATE + late_retries).then(|| delay + delay * u32::from(jitter) / 512)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retries_are_bounded_and_honour_retry_after() {
        let total = |persistence, jitter| {
            let delays = (0..).map_while(|retry| delay(retry, persistence, None, jitter));
            delays.sum::<Duration>().as_secs()
        };
        assert_eq!(
            (total(Persistence::Brief, 0), total(Persistence::Brief, 255)),
            (6, 9)
        );
        assert_eq!(
            (total(Persistence::Throttled, 0), total(Persistence::Patient, 0)),
            (36, 306)
        );
        for (after, expected) in [(3, 3), (u64::MAX, 60)] {
            let delay = delay(0, Persistence::Brief, Some(Duration::from_secs(after)), 0);
            assert_eq!(delay, Some(Duration::from_secs(expected)));
        }
    }
}
