//! Chooses the agent that runs a job for a source with several members, such as a PostgreSQL primary and its standbys.

use super::nodes::Observed;
use crate::{
    catalog::{
        apply::policy_of_job,
        model::{Job, Source},
    },
    fleet::Fleet,
};
use holdfast_core::{Name, UnixMillis, limits};
use holdfast_proto::node_role;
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
    if !is_replicated(source) {
        return connected.first().copied();
    }
    let members = Vec::from_iter(
        connected
            .iter()
            .map(|agent| Observed::of(&source.source, agent, fleet)),
    );
    connected
        .get(choose(&members, source.prefers_standby())?)
        .copied()
}

fn is_replicated(source: &Source) -> bool {
    source.agents().count() > 1
}

/// Why a backup by `agent` is known not to contain the cluster's current data.
pub(crate) fn backup_obstacle(source: &Source, agent: &Name, fleet: &dyn Fleet) -> Option<&'static str> {
    let observe = |agent| Observed::of(&source.source, agent, fleet);
    let member = is_replicated(source).then(|| observe(agent))?;
    if member.role() == node_role::COPY {
        return Some("its server is a copy that the source does not follow");
    }
    let all: Vec<_> = source.agents().map(observe).collect();
    if is_contested(&member, &all) {
        return Some("another member is a primary too");
    }
    let primary = all.into_iter().find(|member| member.is_streaming)?.node?;
    let is_behind = member.role() == node_role::STANDBY && member.node?.position < primary.earlier_position;
    is_behind.then_some("its server is a standby that has not replayed the primary's recent WAL")
}

/// Whether a member of a streamed source is one of several primaries, and not the one that the journal has accepted.
fn is_contested(member: &Observed, all: &[Observed]) -> bool {
    let is_primary = |member: &Observed| member.node.is_some() && member.role() == node_role::PRIMARY;
    is_primary(member) && !member.is_streaming && all.iter().filter(|other| is_primary(other)).count() > 1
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

/// Returns the index of the member to back up: the one that streams, or else the primary on the newest timeline, or else
/// the most advanced standby. Among equals it is the first, because changing the member costs a full read.
fn choose(members: &[Observed], prefers_standby: bool) -> Option<usize> {
    let candidates = (members.iter().enumerate()).filter(|(_, member)| member.role() != node_role::COPY);
    let (best, member) = candidates.max_by_key(|(index, member)| {
        let is_primary = member.role() == node_role::PRIMARY;
        let is_running = member.role() != node_role::DOWN;
        let position = member.node.as_ref().map_or(0, |node| node.position);
        (
            member.is_streaming,
            is_primary,
            is_running,
            timeline_of(member),
            position,
            Reverse(*index),
        )
    })?;
    let standby = members.iter().position(|other| other.is_current(member));
    standby
        .filter(|_| prefers_standby && member.is_streaming)
        .or((!is_contested(member, members)).then_some(best))
}

fn timeline_of(member: &Observed) -> u32 {
    let pushed = member.queue.as_ref().and_then(|queue| {
        // A restarted agent reports no timeline until it archives a segment.
        let digits = queue.primary.as_ref()?.last_archived.get(..TIMELINE_DIGITS);
        let archived = digits.and_then(|digits| u32::from_str_radix(digits, 16).ok());
        Some(queue.timeline.max(archived.unwrap_or(1)))
    });
    (member.node.as_ref().map(|node| node.timeline))
        .or(pushed)
        .unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_proto::v1;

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
        let choose = |queues: &[v1::Queue]| {
            let members = queues.iter().map(|queue| Observed {
                queue: Some(queue.clone()),
                ..Observed::default()
            });
            choose(&Vec::from_iter(members), false)
        };
        assert_eq!(choose(&[]), None);
        assert_eq!(choose(&[down(), standby()]), Some(1));
        assert_eq!(choose(&[standby(), primary(2, "")]), Some(1));
        assert_eq!(choose(&[primary(0, ""), primary(2, "")]), Some(1));
        assert_eq!(choose(&[down(), primary(2, ""), primary(3, "")]), Some(2));
        assert_eq!(choose(&[primary(0, "00000003.history"), primary(2, "")]), Some(0));
    }

    #[test]
    fn a_standby_is_preferred_only_while_it_is_current() {
        let member = |role: &str, timeline, position| Observed {
            is_streaming: role == "primary",
            node: Some(v1::DatabaseNode {
                role: role.into(),
                timeline,
                position,
                earlier_position: position - 10,
                is_receiving: true,
                ..Default::default()
            }),
            ..Observed::default()
        };
        let members = [
            member("copy", 3, 200),
            member("standby", 1, 150),
            member("standby", 2, 89),
            member("primary", 2, 100),
            member("standby", 2, 90),
        ];
        assert_eq!(choose(&members, false), Some(3));
        assert_eq!(choose(&members, true), Some(4));
        assert_eq!(choose(&members[..4], true), Some(3));
        assert_eq!(choose(&members[..3], true), Some(2));
        assert_eq!(choose(&members[..1], true), None);
    }
}
