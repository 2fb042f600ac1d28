//! Estimates the recovery time of each PostgreSQL source. Reports an estimate that exceeds the RTO of a recovery plan,
//! and WAL that extra backups cannot keep within `max_replay`.

use super::{Concern, Protection, Report, kinds};
use crate::{
    catalog::{
        CatalogView, Queries as _,
        apply::is_extra_backup,
        model::{Replay, Snapshot, Source},
        recovery::RecoveryQueries as _,
    },
    error::Result,
    fleet::Fleet,
    policies::Policies,
    recovery::succession::current,
    replay,
};
use holdfast_core::{SourceRef, UnixMillis, format_size};
use holdfast_policy::{Estimate, MEASURABLE_BYTES, format_duration, max_replay_under_load};
use holdfast_proto::v1;
use holdfast_recovery::{Operation, ReplacedAgents};
use std::collections::BTreeMap;

/// WAL is reported from this multiple of `max_replay`. It always exceeds the limit while an extra backup is running.
const EXCESS_FACTOR: u64 = 2;
/// Shorter times are given in seconds, so that an estimate and an RTO that differ do not look equal.
const SECONDS_MAX_MS: u64 = 600_000;

/// Adds the recovery times of the sources that are already in the report.
pub(super) fn add(
    view: &CatalogView,
    policies: &Policies,
    fleet: &dyn Fleet,
    now: UnixMillis,
    report: &mut Report,
) -> Result<()> {
    let mut estimates = BTreeMap::new();
    for (name, health) in &report.sources {
        let is_monitored = |source: &Source| source.postgres.is_some() && health.state != Protection::Retired;
        let Some(source) = view.source(name)?.filter(is_monitored) else {
            continue;
        };
        let Some(base) = replay::base(view, &source)? else {
            continue;
        };
        let wal = replay::wal_since(
            view,
            &base,
            MEASURABLE_BYTES.min(source.max_replay().unwrap_or(u64::MAX)),
        )?;
        let wal_bytes = wal.known_bytes().unwrap_or(wal.busy_bytes);
        let mut timings = Vec::from_iter(replay::unrecorded_timing(view, &source)?);
        timings.extend(&source.timings);
        // An imported snapshot has no known size.
        let estimate =
            Estimate::of(&timings, base.stats.bytes, wal_bytes, now).filter(|_| base.stats.bytes > 0);
        let estimate = estimate.map(|estimate| Estimate {
            is_minimum: estimate.is_minimum || wal.known_bytes().is_none(),
            ..estimate
        });
        report
            .recovery_times
            .push(to_wire(&source, estimate, wal_bytes, now));
        let is_excessive = |max_replay| {
            wal_bytes / EXCESS_FACTOR >= replay::current_limit(&source, max_replay, &wal, fleet, now)
        };
        if let Some(limit) = source.max_replay().filter(|max_replay| is_excessive(*max_replay)) {
            (report.concerns).extend(excess_concern(
                view, policies, &source, &base, wal_bytes, limit, now,
            )?);
        }
        estimates.extend(estimate.map(|estimate| (name.clone(), estimate)));
    }
    if !estimates.is_empty() {
        add_rto_concerns(view, &estimates, &mut report.concerns)?;
    }
    Ok(())
}

fn format_time(millis: u64) -> String {
    if millis < SECONDS_MAX_MS {
        format!("{} s", millis.div_ceil(1000))
    } else {
        format_duration(millis)
    }
}

fn to_wire(source: &Source, estimate: Option<Estimate>, wal_bytes: u64, now: UnixMillis) -> v1::RecoveryTime {
    let unknown = v1::RecoveryTime {
        source: source.source.to_string(),
        basis: "none".into(),
        wal_bytes,
        max_replay_bytes: source.max_replay().unwrap_or_default(),
        text: "no estimate without a recent test restore of a similar size".into(),
        ..v1::RecoveryTime::default()
    };
    let Some(estimate) = estimate else {
        return unknown;
    };
    let (time, wal) = (format_time(estimate.total_ms()), format_size(wal_bytes));
    let (basis, claim) = if estimate.is_minimum {
        (
            "minimum",
            format!("estimated {time}, plus an unmeasured time to replay {wal} of WAL or more"),
        )
    } else {
        ("estimate", format!("estimated {time}, with about {wal} of WAL"))
    };
    let tested_ms = estimate.test.restore_ms.saturating_add(estimate.test.replay_ms);
    let age = format_duration(now.saturating_sub(estimate.test.at));
    v1::RecoveryTime {
        basis: basis.into(),
        estimate_ms: estimate.total_ms(),
        tested_at: estimate.test.at,
        tested_ms,
        text: format!(
            "{claim}; a test restore {age} ago took {}",
            format_time(tested_ms)
        ),
        ..unknown
    }
}

/// Explains why a source has far more WAL to replay than its `max_replay`.
fn excess_concern(
    view: &CatalogView,
    policies: &Policies,
    source: &Source,
    base: &Snapshot,
    wal_bytes: u64,
    limit: u64,
    now: UnixMillis,
) -> Result<Option<Concern>> {
    // WAL accumulates during any long backup, such as the regular full read.
    let job = source.active_job.map(|job| view.job(job)).transpose()?.flatten();
    let pace = replay::pace(view, policies, source, base, now)?;
    let Some(pace) = pace.filter(|_| job.as_ref().is_none_or(is_extra_backup)) else {
        return Ok(None);
    };
    let name = &source.source;
    let (kind, cause) = match pace.last_run {
        _ if pace.is_window_closed => (kinds::replay_outside_window(), "the policy's window is closed"),
        None => return Ok(None),
        Some(run) if run.has_failed(base.started_at) => (
            kinds::replay_backup_failed(name),
            "the last extra backup did not succeed",
        ),
        Some(run) if run.is_costly() => (
            kinds::replay_without_increments(),
            "extra backups are rare, because they are not increments",
        ),
        // The load that has postponed the extra backup has just ended.
        Some(_) if wal_bytes / EXCESS_FACTOR < max_replay_under_load(limit, &source.timings) => {
            return Ok(None);
        }
        Some(_) => (
            kinds::replay_too_fast(),
            "WAL arrives faster than extra backups may follow",
        ),
    };
    let text = format!(
        "a recovery would replay {} of WAL, but max_replay is {}: {cause}",
        format_size(wal_bytes),
        format_size(limit)
    );
    Ok(Some(Concern {
        source: Some(name.clone()),
        is_quiet: pace.is_window_closed,
        ..Concern::new(kind, format!("replay {name}"), name.to_string(), text).with_cause(cause)
    }))
}

/// Compares the RTO of each plan with the estimates of the sources that it restores. Like other problems of plans, these
/// are hidden from users who are limited to certain vaults.
fn add_rto_concerns(
    view: &CatalogView,
    estimates: &BTreeMap<SourceRef, Estimate>,
    concerns: &mut Vec<Concern>,
) -> Result<()> {
    for record in view.recovery_plans()? {
        let Some((rto, plan)) = record.plan().ok().and_then(|plan| Some((plan.rto_ms()?, plan))) else {
            continue;
        };
        let mut too_slow = BTreeMap::new();
        for task in current::plan(view, plan, None, &ReplacedAgents::default())?
            .plan
            .tasks()
        {
            let Operation::Restore(step) = task.operation else {
                continue;
            };
            for target in step.targets() {
                let Some((name, estimate)) = target.source.and_then(|name| estimates.get_key_value(&name))
                else {
                    continue;
                };
                let replays = target
                    .replay
                    .map_or(step.group.is_none(), |replay| replay == Replay::Latest);
                // An instant restore starts the server before it has fetched the data.
                let restore_ms = if target.instant { 0 } else { estimate.restore_ms };
                let millis = restore_ms.saturating_add(if replays { estimate.replay_ms } else { 0 });
                too_slow.extend((millis > rto).then_some((name, millis)));
            }
        }
        for (name, millis) in too_slow {
            let text = format!(
                "its estimated recovery time of {} exceeds the RTO of {} in plan {}",
                format_time(millis),
                format_time(rto),
                record.name
            );
            let key = format!("rto {} {name}", record.name);
            concerns.push(Concern::new(kinds::rto_exceeded(), key, name.to_string(), text));
        }
    }
    Ok(())
}
