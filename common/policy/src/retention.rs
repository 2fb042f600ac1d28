//! Retention: decides which snapshots of a source are retained, and by which rules.
//!
//! Each rule examines the whole history independently, and a snapshot is retained if any rule selects it. Ages are
//! measured from the newest snapshot and not from the current time, so nothing expires while backups are failing.
//!
//! **Architecture invariants.** Pruning after every backup retains the same snapshots as pruning the full history once.
//! Only `at_least` is an exception, because it selects from the snapshots that remain. The newest complete snapshot is
//! always retained.

use crate::local_time::zoned;
use holdfast_core::UnixMillis;
use jiff::{ZonedDateTime, tz::TimeZone};
use std::{
    collections::{HashMap, hash_map::Entry},
    time::Duration,
};

/// How long extra snapshots are retained.
const EXTRA_AGE_MAX_MS: u64 = 24 * 3600 * 1000;
/// The number of the newest extra snapshots that are retained, in addition to one of each hour.
const EXTRA_LAST: u32 = 3;

/// Validated retention rules. A rule that is 0 selects nothing. If all are 0, every snapshot is retained.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Rules {
    /// Retain this many of the newest snapshots.
    pub last: u32,
    /// Retain all snapshots that are no older than this.
    pub within: Duration,
    /// Retain the last snapshot of each of this many hours that have backups, including the current hour.
    pub hourly: u32,
    /// Retain the last snapshot of each of this many days, including today.
    pub daily: u32,
    /// Retain the last snapshot of each of this many finished weeks, which run from Monday to Sunday.
    pub weekly: u32,
    /// Retain the last snapshot of each of this many finished months.
    pub monthly: u32,
    /// Retain the last snapshot of each of this many finished years.
    pub yearly: u32,
    /// Minimum number of complete snapshots to retain.
    pub at_least: u32,
}

/// The properties of a snapshot that retention considers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetentionCandidate {
    /// When its backup started. The start is used because, unlike the end, it falls into the period that the schedule
    /// intended.
    pub at: UnixMillis,
    /// The same instant in milliseconds on a monotonic clock, which is not affected by changes of the date; `None` if
    /// unknown.
    pub counted: Option<u64>,
    /// Whether the snapshot is complete, because all source data could be read. A partial snapshot never displaces
    /// another snapshot.
    pub is_whole: bool,
}

/// Why a snapshot is retained.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reason {
    /// There are no rules, so nothing expires.
    NoRules,
    /// It is the newest snapshot, or the newest complete one.
    Newest,
    /// Selected by `last`.
    Last,
    /// Selected by `within`.
    Within,
    /// Selected by `hourly`.
    Hourly,
    /// Selected by `daily`.
    Daily,
    /// Selected by `weekly`, or the current week's candidate for that rule.
    Weekly,
    /// Selected by `monthly`, or the current month's candidate for that rule.
    Monthly,
    /// Selected by `yearly`, or the current year's candidate for that rule.
    Yearly,
    /// Selected by `at_least`.
    AtLeast,
}

impl Reason {
    /// The name of the rule.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::NoRules => "no rules",
            Self::Newest => "newest",
            Self::Last => "last",
            Self::Within => "within",
            Self::Hourly => "hourly",
            Self::Daily => "daily",
            Self::Weekly => "weekly",
            Self::Monthly => "monthly",
            Self::Yearly => "yearly",
            Self::AtLeast => "at_least",
        }
    }
}

impl Rules {
    pub(crate) fn is_empty(&self) -> bool {
        let Self {
            last,
            within,
            hourly,
            daily,
            weekly,
            monthly,
            yearly,
            at_least: _,
        } = *self;
        within.is_zero()
            && [last, hourly, daily, weekly, monthly, yearly]
                .iter()
                .all(|n| *n == 0)
    }
}

/// Returns the reasons to retain each snapshot, in the order of `newest_first`. A snapshot without a reason may be
/// deleted. Hours, days and longer periods are those of `zone`.
pub fn retention_reasons(
    newest_first: &[RetentionCandidate],
    rules: &Rules,
    zone: &TimeZone,
) -> Vec<Vec<Reason>> {
    let mut reasons = vec![Vec::new(); newest_first.len()];
    if rules.is_empty() {
        reasons.fill(vec![Reason::NoRules]);
        return reasons;
    }
    let Some(newest) = newest_first.first() else {
        return reasons;
    };
    let complete: Vec<usize> = (0..newest_first.len())
        .filter(|index| newest_first[*index].is_whole)
        .collect();
    reasons[0].push(Reason::Newest);
    // If the newest snapshot is partial, the newest complete one is retained as well.
    if let Some(first @ 1..) = complete.first().copied() {
        reasons[first].push(Reason::Newest);
    }

    let last = rules.last as usize;
    // `last` retains the newest N snapshots and also the newest N complete ones, so partial ones displace nothing.
    let older_complete = complete.iter().copied().take(last).filter(|index| *index >= last);
    for index in (0..last.min(newest_first.len())).chain(older_complete) {
        reasons[index].push(Reason::Last);
    }

    for (snapshot, snapshot_reasons) in newest_first.iter().zip(&mut reasons) {
        if !rules.within.is_zero() && u128::from(age(newest, snapshot)) <= rules.within.as_millis() {
            snapshot_reasons.push(Reason::Within);
        }
    }

    // The periodic rules, `hourly` to `yearly`, work in local time.
    let times: Vec<ZonedDateTime> = newest_first
        .iter()
        .map(|snapshot| zoned(snapshot.at, zone))
        .collect();
    for (count, reason) in [
        (rules.hourly, Reason::Hourly),
        (rules.daily, Reason::Daily),
        (rules.weekly, Reason::Weekly),
        (rules.monthly, Reason::Monthly),
        (rules.yearly, Reason::Yearly),
    ] {
        for index in retained_by_period_rule(newest_first, &times, count, reason) {
            reasons[index].push(reason);
        }
    }

    // `at_least` adds the newest complete snapshots that no other rule retains, until there are enough.
    let retained_complete = complete
        .iter()
        .filter(|index| !reasons[**index].is_empty())
        .count();
    let missing_count = (rules.at_least as usize).saturating_sub(retained_complete);
    let extra: Vec<usize> = complete
        .iter()
        .copied()
        .filter(|index| reasons[*index].is_empty())
        .take(missing_count)
        .collect();
    for index in extra {
        reasons[index].push(Reason::AtLeast);
    }
    reasons
}

/// Returns which of the extra snapshots that `max_replay` created are retained: within a day of the source's `newest`
/// snapshot, the newest three and the last of each hour.
pub fn recent_extras(newest: &RetentionCandidate, extras_newest_first: &[RetentionCandidate]) -> Vec<bool> {
    let rules = Rules {
        last: EXTRA_LAST,
        hourly: 24,
        ..Rules::default()
    };
    let reasons = retention_reasons(extras_newest_first, &rules, &TimeZone::UTC);
    (extras_newest_first.iter().zip(reasons))
        .map(|(extra, reasons)| !reasons.is_empty() && age(newest, extra) < EXTRA_AGE_MAX_MS)
        .collect()
}

/// Returns how much older a snapshot is than the newest. The smaller of the wall-clock and monotonic differences is
/// used, so a temporarily wrong clock cannot age a snapshot.
fn age(newest: &RetentionCandidate, snapshot: &RetentionCandidate) -> u64 {
    // `None` if the snapshot is dated later than the newest one, because the clock was ahead when it was taken.
    let by_date = newest.at.checked_sub(snapshot.at);
    let monotonic_times = newest.counted.zip(snapshot.counted);
    let by_monotonic = monotonic_times.map(|(newest_at, snapshot_at)| newest_at.saturating_sub(snapshot_at));
    by_date.into_iter().chain(by_monotonic).min().unwrap_or_default()
}

/// Returns the indexes of the snapshots that a periodic rule (`hourly` to `yearly`) retains: the last complete snapshot
/// of each of `count` periods. `times` holds the local time of each snapshot.
///
/// The snapshot that represents a period (see `last_of_periods`) may be partial, or dated later than the newest
/// snapshot. Such a period does not use up `count`, and its snapshot is retained only while the period is among the
/// newest ones.
fn retained_by_period_rule(
    newest_first: &[RetentionCandidate],
    times: &[ZonedDateTime],
    count: u32,
    rule: Reason,
) -> Vec<usize> {
    let mut retained = Vec::new();
    // The current week, month or year does not use up the count, because its last snapshot is not known until it ends.
    let counts_current_period = matches!(rule, Reason::Hourly | Reason::Daily);
    let newest_periods = count as usize + usize::from(!counts_current_period);
    let mut remaining = count;
    // `rank` numbers the periods that have snapshots; 0 is the newest.
    for (rank, index) in last_of_periods(newest_first, times, rule).into_iter().enumerate() {
        if remaining == 0 {
            break;
        }
        let (snapshot, time) = (&newest_first[index], &times[index]);
        let is_dated_in_future = snapshot.at > newest_first[0].at;
        if snapshot.is_whole && !is_dated_in_future {
            // A period uses up the count only if it is over according to the snapshot's `age`. The date of the newest
            // snapshot alone is not trusted, because a clock that is ahead would end periods early.
            let is_over = || {
                let now = zoned(
                    snapshot.at.saturating_add(age(&newest_first[0], snapshot)),
                    time.time_zone(),
                );
                period_key(&now, rule) != period_key(time, rule)
            };
            let uses_count = if rank == 0 {
                counts_current_period
            } else {
                is_over()
            };
            remaining -= u32::from(uses_count);
            retained.push(index);
        } else if rank < newest_periods {
            retained.push(index);
        }
    }
    retained
}

/// Returns the index of each period's last complete snapshot, or of its last snapshot if none is complete. The newest
/// period comes first.
fn last_of_periods(newest_first: &[RetentionCandidate], times: &[ZonedDateTime], rule: Reason) -> Vec<usize> {
    let mut last: Vec<usize> = Vec::new();
    let mut rank_by_period = HashMap::new();
    for (index, time) in times.iter().enumerate() {
        match rank_by_period.entry(period_key(time, rule)) {
            Entry::Vacant(entry) => {
                entry.insert(last.len());
                last.push(index);
            }
            Entry::Occupied(entry) => {
                let chosen = &mut last[*entry.get()];
                if !newest_first[*chosen].is_whole && newest_first[index].is_whole {
                    *chosen = index;
                }
            }
        }
    }
    last
}

/// Returns a key that identifies the period containing `time`. An hour that repeats after a clock change counts as two
/// periods.
fn period_key(time: &ZonedDateTime, rule: Reason) -> (i16, i16, i32) {
    match rule {
        Reason::Hourly => (
            time.year(),
            time.day_of_year(),
            // Combines the hour with the UTC offset in seconds, which distinguishes a repeated hour.
            i32::from(time.hour()) * 100_000 + time.offset().seconds(),
        ),
        Reason::Daily => (time.year(), time.day_of_year(), 0),
        Reason::Weekly => {
            let week = time.date().iso_week_date();
            (week.year(), i16::from(week.week()), 0)
        }
        Reason::Monthly => (time.year(), i16::from(time.month()), 0),
        _ => (time.year(), 0, 0),
    }
}

#[cfg(test)]
mod tests;
