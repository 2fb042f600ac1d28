//! The geometry of the charts. Positions are percentages, so that the SVG stretches and its text does not.

use super::{
    format::date,
    history::DAY,
    zone::{from_local, to_local},
};
use holdfast_core::UnixMillis;
use serde::Serialize;

const MINUTE: UnixMillis = 60_000;
const TICKS_MAX: u64 = 8;
/// Distances between the ticks of a time axis, in minutes.
const TICK_STEPS: [u64; 12] = [1, 5, 15, 60, 180, 360, 720, 1440, 2880, 7200, 20_160, 43_200];
/// Minimum number of bar positions. A chart with fewer bars leaves the rest of its width empty.
const BAR_SLOTS_MIN: usize = 14;

/// A linear time axis.
pub(in crate::console) struct Axis {
    from: UnixMillis,
    to: UnixMillis,
}

#[derive(Debug, Serialize)]
pub(in crate::console) struct Tick {
    x: f64,
    label: String,
}

impl Axis {
    /// Creates an axis from `first` to `last`, at least five minutes long, with margins of 2.5% before and 1.25% after.
    pub(in crate::console) fn new(first: UnixMillis, last: UnixMillis) -> Self {
        let span = last.saturating_sub(first).max(5 * MINUTE);
        Self {
            from: last.saturating_sub(span.saturating_add(span / 40)),
            to: last.saturating_add(span / 80),
        }
    }

    /// The horizontal position of a time, in percent.
    pub(in crate::console) fn x(&self, at: UnixMillis) -> f64 {
        percent(at.saturating_sub(self.from), self.to - self.from)
    }

    pub(in crate::console) fn ticks(&self) -> Vec<Tick> {
        let step_min = (self.to - self.from).div_ceil(TICKS_MAX);
        let step = TICK_STEPS
            .into_iter()
            .map(|step| step * MINUTE)
            .find(|step| *step >= step_min);
        let step = step.unwrap_or_else(|| step_min.next_multiple_of(DAY));
        // The label's precision depends on the step in days. Ticks at midnight always show the date.
        let pattern = |at: UnixMillis| match step / DAY {
            0 if !at.is_multiple_of(DAY) => "%H:%M",
            0..=30 => "%b %-d",
            _ => "%Y-%m-%d",
        };
        let ticks = (to_local(self.from).div_ceil(step)..=to_local(self.to) / step).map(|index| Tick {
            x: self.x(from_local(index * step)),
            label: date(from_local(index * step), pattern(index * step)),
        });
        // Labels at the very ends would be cut off.
        ticks.filter(|tick| (2.0..=98.0).contains(&tick.x)).collect()
    }
}

/// A bar chart with one bar per snapshot.
#[derive(Serialize)]
pub(in crate::console) struct Bars {
    bars: Vec<Bar>,
    width: f64,
    /// The largest value, formatted. `latest` is the newest value.
    top: String,
    latest: Option<String>,
}

#[derive(Serialize)]
struct Bar {
    x: f64,
    height: f64,
    at: UnixMillis,
    text: String,
}

impl Bars {
    /// Lays out `values`, which are ordered oldest first. `format_value` produces their labels.
    pub(in crate::console) fn new(values: &[(UnixMillis, u64)], format_value: fn(u64) -> String) -> Self {
        let top = values.iter().map(|(_, value)| *value).max().unwrap_or_default();
        // Each slot is 10 units wide: a bar of 8 units with a gap of 1 on each side.
        let slots = values.len().max(BAR_SLOTS_MIN) as u64;
        let bars = values.iter().zip(0..).map(|(&(at, value), index)| Bar {
            x: percent(index * 10 + 1, slots * 10),
            height: percent(value, top).max(1.0),
            at,
            text: format_value(value),
        });
        Self {
            bars: bars.collect(),
            width: percent(8, slots * 10),
            top: format_value(top),
            latest: values.last().map(|(_, value)| format_value(*value)),
        }
    }
}

/// Returns `part` as a percentage of `whole`, rounded to two decimals and at most 100.
fn percent(part: u64, whole: u64) -> f64 {
    (part.min(whole) as f64 / whole.max(1) as f64 * 10_000.0).round() / 100.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_axis_of_any_length_has_a_few_ordered_ticks() {
        let now = 1_800_000_000_000;
        for span in [0, MINUTE, 7 * 60 * MINUTE, DAY, 30 * DAY, 400 * DAY, now] {
            let axis = Axis::new(now - span, now);
            let ticks = axis.ticks();
            assert!((1..=9).contains(&ticks.len()), "{span}: {ticks:?}");
            assert!(ticks.is_sorted_by(|a, b| a.x < b.x), "{span}: {ticks:?}");
            assert!(axis.x(now - span) <= axis.x(now) && axis.x(now) < 100.0);
        }
    }
}
