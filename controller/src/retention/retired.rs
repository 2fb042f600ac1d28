//! How long the snapshots of a deleted host or of an ended source are kept.

use crate::{
    catalog::{
        CatalogView, Queries,
        model::{Now, Snapshot},
        paged,
    },
    error::Result,
    policies::{CompiledPolicy, Policies},
    recovery::succession::withdrawal,
};
use holdfast_core::{Name, SourceRef, UnixMillis, timestamp};
use holdfast_policy::{RetentionCandidate, Rules};

const HOUR_MS: u64 = 3600 * 1000;
const DAY_MS: u64 = 24 * HOUR_MS;
const YEAR_MS: u64 = 366 * DAY_MS;

/// Returns the default retention period, in milliseconds, for the snapshots of a deleted host. It applies when the
/// operator specifies no date. Returns `None` if none of the host's sources has retention rules.
pub fn kept_for(view: &CatalogView, agent: &Name) -> Result<Option<u64>> {
    let policies = Policies::read(view)?;
    let mut longest = None;
    for source in paged(|after, limit| view.sources(after, limit)) {
        let name = source?.source;
        if name.agent == *agent {
            longest = longest.max(rules(view, &policies, &name)?.as_ref().map(longest_period));
        }
    }
    Ok(longest)
}

/// Returns when the scheduled snapshots of a source expire because its host was deleted.
pub fn kept_until(view: &CatalogView, policies: &Policies, source: &SourceRef) -> Result<Option<UnixMillis>> {
    let Some(retirement) = view.retirement(source)? else {
        return Ok(None);
    };
    Ok(rules(view, policies, source)?.map(|_| retirement.until))
}

/// Returns an imaginary backup for each day since a source has ended, newest first. The rules measure ages from the
/// newest backup, so its snapshots then expire as if it had continued. An administrator must have confirmed the end by
/// pausing the source, or a host could make its backups expire.
pub(super) fn days_since_end(
    view: &impl Queries,
    name: &SourceRef,
    policy: &CompiledPolicy,
    newest: Option<&Snapshot>,
    now: Now,
) -> Result<Vec<RetentionCandidate>> {
    let Some(newest) = newest.filter(|_| policy.policy.paused_from.is_some()) else {
        return Ok(Vec::new());
    };
    let has_moved = view.source(name)?.is_some_and(|source| source.has_moved());
    if !has_moved && withdrawal(view, name)?.is_none() {
        return Ok(Vec::new());
    }
    // A jump of the clock does not count.
    let by_date = now.date.saturating_sub(newest.finished_at);
    let elapsed = by_date.min(now.counted.saturating_sub(newest.finished_counted));
    let day = |number: u64| RetentionCandidate {
        at: newest.finished_at + number * DAY_MS,
        counted: Some(newest.finished_counted + number * DAY_MS),
        is_whole: true,
    };
    Ok((1..=elapsed / DAY_MS).rev().map(day).collect())
}

/// Formats a time as a date in UTC.
pub fn format_day(at: UnixMillis) -> String {
    timestamp(at)
        .unwrap_or(jiff::Timestamp::MAX)
        .strftime("%F")
        .to_string()
}

/// The retention rules of the source's policy; `None` if it has no usable policy, or the policy keeps everything.
fn rules(view: &CatalogView, policies: &Policies, source: &SourceRef) -> Result<Option<Rules>> {
    let plan = view.source_plan(source)?;
    Ok(plan.and_then(|plan| policies.get(&plan.policy)?.policy.rules().ok()?))
}

/// The longest period that the rules cover, in milliseconds; at least a year.
fn longest_period(rules: &Rules) -> u64 {
    let periods = [
        (rules.hourly, HOUR_MS),
        (rules.daily, DAY_MS),
        (rules.weekly, 7 * DAY_MS),
        (rules.monthly, 31 * DAY_MS),
        (rules.yearly, YEAR_MS),
    ];
    let within = u64::try_from(rules.within.as_millis()).unwrap_or(u64::MAX);
    let lengths = periods.map(|(count, length)| u64::from(count).saturating_mul(length));
    lengths.into_iter().fold(within.max(YEAR_MS), u64::max)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn period_is_the_longest_rule_and_at_least_a_year() {
        for (within, monthly, yearly, days) in [
            (7, 0, 0, 366),
            (0, 24, 1, 744),
            (0, 12, 7, 2562),
            (900, 12, 0, 900),
        ] {
            let rules = Rules {
                last: 0,
                within: Duration::from_millis(within * DAY_MS),
                hourly: 0,
                daily: 14,
                weekly: 8,
                monthly,
                yearly,
                at_least: 1,
            };
            assert_eq!(longest_period(&rules), days * DAY_MS);
        }
    }
}
