//! Retention: which snapshots of a source stay, and why.
//!
//! Each rule looks at the whole history by itself, and a snapshot stays that any of them wants. Ages count from the newest snapshot, not
//! from today: while no backup succeeds, nothing goes.
//!
//! **Architecture invariants.** Who applies the plan after each backup ends with what one look at a history without any deletion would
//! keep; only `at_least` takes what is still there. The newest whole snapshot stays, whatever the rules say.

use crate::local_time::zoned;
use holdfast_core::UnixMillis;
use jiff::{Zoned, tz::TimeZone};
use std::{
    collections::{HashMap, hash_map::Entry},
    time::Duration,
};

/// How many snapshots stay. Rules that are 0 want nothing; where all are, everything stays.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Rules {
    /// So many of the newest.
    pub last: u32,
    /// All that are no older than this.
    pub within: Duration,
    /// The last one of so many hours with backups, this one included.
    pub hourly: u32,
    /// The last one of so many days, today included.
    pub daily: u32,
    /// The last one of so many weeks, from Monday to Sunday, that are over.
    pub weekly: u32,
    /// The last one of so many months that are over.
    pub monthly: u32,
    /// The last one of so many years that are over.
    pub yearly: u32,
    /// Never fewer whole ones than this.
    pub at_least: u32,
}

/// A snapshot, as far as retention looks at it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Taken {
    /// When its backup started. Unlike the end, this falls into the period that the schedule intended.
    pub at: UnixMillis,
    /// The same on a clock that counts on whatever the date is set to, where that is known.
    pub counted: Option<u64>,
    /// Nothing of it could not be read. One that is not whole takes no other's place.
    pub is_whole: bool,
}

/// Why a snapshot stays.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reason {
    /// No rule asks for anything to go.
    NoRules,
    /// It is the newest, or the newest whole one.
    Newest,
    /// By `last`.
    Last,
    /// By `within`.
    Within,
    /// By `hourly`.
    Hourly,
    /// By `daily`.
    Daily,
    /// By `weekly`, or as what this week may leave.
    Weekly,
    /// By `monthly`, or as what this month may leave.
    Monthly,
    /// By `yearly`, or as what this year may leave.
    Yearly,
    /// By `at_least`.
    AtLeast,
}

impl Reason {
    /// The name of the rule.
    #[must_use]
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

/// The reasons of each snapshot, which are given newest first; one without any can go. Hours, days and so on are those of the zone.
#[must_use]
pub fn plan(newest_first: &[Taken], rules: &Rules, zone: &TimeZone) -> Vec<Vec<Reason>> {
    let mut reasons = vec![Vec::new(); newest_first.len()];
    if rules.is_empty() {
        reasons.fill(vec![Reason::NoRules]);
        return reasons;
    }
    let Some(newest) = newest_first.first() else {
        return reasons;
    };
    let whole: Vec<usize> = (0..newest_first.len())
        .filter(|at| newest_first[*at].is_whole)
        .collect();
    reasons[0].push(Reason::Newest);
    if let Some(first @ 1..) = whole.first().copied() {
        reasons[first].push(Reason::Newest);
    }
    let last = rules.last as usize;
    let older = whole.iter().copied().take(last).filter(|at| *at >= last);
    for at in (0..last.min(newest_first.len())).chain(older) {
        reasons[at].push(Reason::Last);
    }
    for (taken, reasons) in newest_first.iter().zip(&mut reasons) {
        if !rules.within.is_zero() && u128::from(age(newest, taken)) <= rules.within.as_millis() {
            reasons.push(Reason::Within);
        }
    }
    let times: Vec<Zoned> = newest_first.iter().map(|taken| zoned(taken.at, zone)).collect();
    for (count, reason) in [
        (rules.hourly, Reason::Hourly),
        (rules.daily, Reason::Daily),
        (rules.weekly, Reason::Weekly),
        (rules.monthly, Reason::Monthly),
        (rules.yearly, Reason::Yearly),
    ] {
        for at in tier(newest_first, &times, count, reason) {
            reasons[at].push(reason);
        }
    }
    let kept = whole.iter().filter(|at| !reasons[**at].is_empty()).count();
    let lacking = (rules.at_least as usize).saturating_sub(kept);
    let more: Vec<usize> = whole
        .iter()
        .copied()
        .filter(|at| reasons[*at].is_empty())
        .take(lacking)
        .collect();
    for at in more {
        reasons[at].push(Reason::AtLeast);
    }
    reasons
}

/// How much older a snapshot is than the newest. A clock that was wrong for a while makes none older than it is.
fn age(newest: &Taken, taken: &Taken) -> u64 {
    // None for one that is dated later: the clock was ahead when it was taken.
    let by_date = newest.at.checked_sub(taken.at);
    let counted = newest.counted.zip(taken.counted);
    let counted = counted.map(|(newest, taken)| newest.saturating_sub(taken));
    by_date.into_iter().chain(counted).min().unwrap_or_default()
}

/// Which snapshots a rule for periods wants: the last whole one of so many, and of the newest periods also what there is instead.
fn tier(all: &[Taken], times: &[Zoned], count: u32, of: Reason) -> Vec<usize> {
    let mut wanted = Vec::new();
    // What is not over leaves its place to those that are: the last of a month cannot be known before its end.
    let running_counts = matches!(of, Reason::Hourly | Reason::Daily);
    let newest_periods = count as usize + usize::from(!running_counts);
    let mut places = count;
    for (rank, at) in last_of_periods(all, times, of).into_iter().enumerate() {
        if places == 0 {
            break;
        }
        let (taken, time) = (&all[at], &times[at]);
        if taken.is_whole && taken.at <= all[0].at {
            // Only when its age says so too: a clock that is ahead ends nothing.
            let is_over = || {
                let now = zoned(taken.at.saturating_add(age(&all[0], taken)), time.time_zone());
                period(&now, of) != period(time, of)
            };
            let counts = if rank == 0 { running_counts } else { is_over() };
            places -= u32::from(counts);
            wanted.push(at);
        } else if rank < newest_periods {
            wanted.push(at);
        }
    }
    wanted
}

/// The last whole snapshot of each period, or the last one where none is whole; newest period first.
fn last_of_periods(all: &[Taken], times: &[Zoned], of: Reason) -> Vec<usize> {
    let mut last: Vec<usize> = Vec::new();
    let mut ranks = HashMap::new();
    for (at, time) in times.iter().enumerate() {
        match ranks.entry(period(time, of)) {
            Entry::Vacant(entry) => {
                entry.insert(last.len());
                last.push(at);
            }
            Entry::Occupied(entry) => {
                let last = &mut last[*entry.get()];
                if !all[*last].is_whole && all[at].is_whole {
                    *last = at;
                }
            }
        }
    }
    last
}

/// What tells one period from the next. An hour that the clock shows twice is two.
fn period(time: &Zoned, of: Reason) -> (i16, i16, i32) {
    match of {
        Reason::Hourly => (
            time.year(),
            time.day_of_year(),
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
