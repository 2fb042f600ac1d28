//! Warns about sources whose backups take nearly as long as the interval between them, or soon will.

use super::{Concern, kinds};
use crate::{
    catalog::{Queries, paged},
    error::Result,
    policies::CompiledPolicy,
};
use holdfast_core::{SourceRef, UnixMillis};
use holdfast_policy::{SlowBackups, format_duration};

/// Maximum number of snapshots that are examined, because most may be extra or on-change ones.
const SNAPSHOTS_MAX: usize = 200;

pub(super) fn concern(
    view: &impl Queries,
    name: &SourceRef,
    policy: &CompiledPolicy,
    now: UnixMillis,
) -> Result<Option<Concern>> {
    // Deleted snapshots count too, because retention may keep only one of each day.
    let snapshots = paged(|after, limit| view.snapshots_of(name, after, limit));
    let mut durations = Vec::new();
    for snapshot in snapshots.page_size(1).growing().take(SNAPSHOTS_MAX) {
        let snapshot = snapshot?;
        let duration = snapshot.finished_at.saturating_sub(snapshot.started_at);
        if durations.is_empty()
            && duration < SlowBackups::DURATION_MIN_MS
            && !snapshot.is_extra
            && !snapshot.is_on_change
        {
            return Ok(None);
        }
        // The first backup reads and sends everything.
        if snapshot.prev_root_hash.is_none() || durations.len() == SlowBackups::SAMPLES {
            break;
        }
        if !snapshot.is_extra && !snapshot.is_on_change {
            durations.push(duration);
        }
    }
    let interval = durations
        .first()
        .and_then(|_| policy.timetable.usual_interval(now));
    let Some((slow, interval)) = interval.and_then(|ms| Some((SlowBackups::find(&durations, ms)?, ms)))
    else {
        return Ok(None);
    };
    let growth = slow
        .earlier_ms
        .map(|ms| format!(", up from {}", format_duration(ms)));
    let text = format!(
        "its recent backups took at least {}{}, and one is scheduled every {}",
        format_duration(slow.recent_ms),
        growth.unwrap_or_default(),
        format_duration(interval)
    );
    let key = format!("slow {name}");
    Ok(Some(Concern::new(
        kinds::backups_slow(name),
        key,
        name.to_string(),
        text,
    )))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        catalog::{
            Command,
            model::JobState,
            testing::{World, commit, finish, name, source},
        },
        policies::Policies,
    };

    #[test]
    fn three_slow_backups_after_the_first_are_reported() {
        let mut world = World::new();
        let policies = Policies::read(&world.kv).unwrap();
        let daily = policies.get(&name("standard")).unwrap();
        for (number, hours, is_reported) in [
            (1, 30, false),
            (2, 21, false),
            (3, 22, false),
            (4, 23, true),
            (5, 1, false),
        ] {
            let (session, fence, job) = world.session(number);
            world.time += hours * 3_600_000;
            let mut command = commit(session, fence, world.index);
            if let Command::CommitSnapshot { snapshot, .. } = &mut command {
                snapshot.prev_root_hash = (number > 1).then_some([number - 1; 32]);
            }
            world.ok(command);
            world.ok(finish(job, JobState::Succeeded));
            let found = concern(&world.kv, &source(), daily, world.time).unwrap();
            let expected = "its recent backups took at least 21 h, and one is scheduled every 24 h";
            assert_eq!(
                found.map(|found| found.text).as_deref(),
                is_reported.then_some(expected)
            );
        }
    }
}
