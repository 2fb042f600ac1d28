//! Pure functions that decide whether two members' clocks disagree, and which of them is trusted.

use crate::cluster::network::protocol::Report;
use holdfast_core::UnixMillis;
use holdfast_policy::format_duration;
use std::cmp::Reverse;

/// Clocks agree if they differ by at most this much: half of the time by which certificates are backdated.
const SKEW_MAX_MS: u64 = 5 * 60 * 1000;

/// Whether a clock offset in milliseconds is too large.
pub(crate) fn is_skewed(offset: i64) -> bool {
    offset.unsigned_abs() > SKEW_MAX_MS
}

/// Describes an offset in words. The caller appends the name of the member with the other clock.
pub(crate) fn describe(offset: i64) -> String {
    let direction = if offset > 0 { "ahead of" } else { "behind" };
    // Round to the nearest minute. Otherwise an offset just under three hours would be shown as two hours.
    let rounded = (offset.unsigned_abs() + 30_000) / 60_000 * 60_000;
    format!("{} {direction}", format_duration(rounded))
}

/// Describes how `wall` differs from `reference`, or returns `None` if they agree.
pub(crate) fn difference(wall: UnixMillis, reference: UnixMillis) -> Option<String> {
    let offset = wall.checked_signed_diff(reference).unwrap_or(i64::MAX);
    is_skewed(offset).then(|| describe(offset))
}

/// Whether the clock of `other` disagrees with that of `own` and is more credible. `offset` is the number of
/// milliseconds by which `other` is ahead.
///
/// The clock that more members agree with wins, then that of a member with a store, then the leader's. Finally the
/// earlier clock is trusted, because it does less damage if it is wrong.
pub(super) fn outvotes(other: &Report, offset: i64, own: &Report) -> bool {
    let credibility = |report: &Report, offset: i64| {
        (
            report.agreeing_clocks,
            !report.is_witness,
            report.leads,
            Reverse(offset),
        )
    };
    is_skewed(offset) && credibility(other, offset) > credibility(own, 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600_000;

    fn agreeing(agreeing_clocks: usize) -> Report {
        Report {
            agreeing_clocks,
            ..Report::default()
        }
    }

    #[test]
    fn the_majority_decides_and_small_offsets_are_ignored() {
        for offset in [HOUR, -HOUR] {
            assert!(outvotes(&agreeing(1), offset, &agreeing(0)));
            assert!(!outvotes(&agreeing(0), offset, &agreeing(1)));
        }
        assert!(!outvotes(&agreeing(2), 60_000, &agreeing(0)));
    }

    #[test]
    fn ties_prefer_a_data_member_then_the_leader_then_the_earlier_clock() {
        let leader = Report {
            leads: true,
            ..agreeing(0)
        };
        let witness = Report {
            is_witness: true,
            ..leader.clone()
        };
        assert!(!outvotes(&witness, -HOUR, &agreeing(0)));
        assert!(outvotes(&leader, HOUR, &agreeing(0)));
        assert!(outvotes(&agreeing(0), -HOUR, &agreeing(0)));
        assert!(!outvotes(&agreeing(0), HOUR, &agreeing(0)));
    }
}
