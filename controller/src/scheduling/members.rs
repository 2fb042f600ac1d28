//! Chooses the agent that runs a job for a source with several members, such as a PostgreSQL primary and its standbys.

use crate::{
    catalog::{
        apply::policy_of_job,
        model::{Job, Source},
    },
    fleet::{Fleet, queue_of},
};
use holdfast_core::{Name, UnixMillis, limits};
use holdfast_proto::v1;
use std::{cmp::Reverse, time::Duration};

/// Hexadecimal digits of the timeline at the start of a WAL file name.
const TIMELINE_DIGITS: usize = 8;

/// The first connected agent of a source.
pub(crate) fn connected_agent<'s>(source: &'s Source, fleet: &dyn Fleet) -> Option<&'s Name> {
    source.agents().find(|agent| fleet.is_connected(agent))
}

/// The agent that should take the next backup.
pub(crate) fn serving_agent<'s>(source: &'s Source, fleet: &dyn Fleet) -> Option<&'s Name> {
    let connected: Vec<&Name> = source
        .agents()
        .filter(|agent| fleet.is_connected(agent))
        .collect();
    let queue = |agent: &&Name| {
        queue_of(fleet.queues(agent).as_ref(), agent, &source.source)
            .cloned()
            .unwrap_or_default()
    };
    let queues: Vec<v1::Queue> = connected.iter().map(queue).collect();
    connected.get(choose(&queues)?).copied()
}

/// The agent to which a waiting backup should be reassigned, if any. A scheduled backup can always move. A manual one
/// stays on its agent unless that agent is still offline after one lease period.
pub(crate) fn better_agent<'s>(
    job: &Job,
    source: &'s Source,
    fleet: &dyn Fleet,
    now: UnixMillis,
) -> Option<&'s Name> {
    let has_waited = Duration::from_millis(now.saturating_sub(job.created_at)) > limits::LEASE_TTL;
    let may_move = policy_of_job(job).is_some() || (has_waited && !fleet.is_connected(&job.agent));
    serving_agent(source, fleet).filter(|agent| may_move && **agent != job.agent)
}

/// Returns the index of the member to back up, given the status (`Queue`) that each one reported. This is the first
/// member if its server is a running standby, and otherwise the primary on the newest timeline. Without a primary, it
/// is the first member.
fn choose(members: &[v1::Queue]) -> Option<usize> {
    let first = members.first()?;
    if first.primary.is_none() && !first.is_server_down {
        return Some(0);
    }
    let primaries = members.iter().enumerate().filter_map(|(index, queue)| {
        // A restarted agent reports no timeline until it archives a segment.
        let digits = queue.primary.as_ref()?.last_archived.get(..TIMELINE_DIGITS);
        let archived = digits.and_then(|digits| u32::from_str_radix(digits, 16).ok());
        Some((Reverse(queue.timeline.max(archived.unwrap_or(1))), index))
    });
    Some(primaries.min().map_or(0, |(_, index)| index))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn primary_on_the_newest_timeline_is_chosen() {
        let standby = v1::Queue::default;
        let down = || v1::Queue {
            is_server_down: true,
            ..standby()
        };
        let primary = |timeline, archived: &str| v1::Queue {
            timeline,
            primary: Some(v1::PrimaryState {
                last_archived: archived.into(),
                ..Default::default()
            }),
            ..standby()
        };
        assert_eq!(choose(&[]), None);
        assert_eq!(choose(&[down(), standby()]), Some(0));
        assert_eq!(choose(&[standby(), primary(2, "")]), Some(0));
        assert_eq!(choose(&[primary(0, ""), primary(2, "")]), Some(1));
        assert_eq!(choose(&[down(), primary(2, ""), primary(3, "")]), Some(2));
        assert_eq!(choose(&[primary(0, "00000003.history"), primary(2, "")]), Some(0));
    }
}
