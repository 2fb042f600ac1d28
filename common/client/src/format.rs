//! Text forms of times, sizes and paths.

pub use holdfast_core::{count_of, format_size as bytes};
use holdfast_restore::shown;

/// A path's bytes, for programs, where its text is not exactly them: it is not UTF-8, or control characters are escaped in it.
pub fn path_hex(path: &[u8]) -> Option<String> {
    (shown(path).as_bytes() != path).then(|| hex::encode(path))
}

/// A catalog time as text, `None` for never.
pub fn time(millis: u64) -> Option<String> {
    let millis = i64::try_from(millis).ok().filter(|millis| *millis != 0)?;
    jiff::Timestamp::from_millisecond(millis)
        .ok()
        .map(|time| format!("{time:.3}"))
}

/// A time for a table: to the second, `-` for never.
pub fn short_time(millis: u64) -> String {
    let millis = i64::try_from(millis).ok().filter(|millis| *millis != 0);
    millis
        .and_then(|millis| jiff::Timestamp::from_millisecond(millis).ok())
        .map_or_else(|| "-".into(), |time| format!("{time:.0}"))
}
