//! Formats the times of recovery targets and events.

use holdfast_core::UnixMillis;

/// A time with milliseconds, in a form that `--at` accepts.
#[must_use]
pub fn exact_time(time: UnixMillis) -> String {
    let millis = i64::try_from(time).ok();
    let parsed = millis.and_then(|millis| jiff::Timestamp::from_millisecond(millis).ok());
    parsed.map_or_else(|| time.to_string(), |at| format!("{at:.3}"))
}
