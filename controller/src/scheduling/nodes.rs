//! Derives the role and readiness of each member of a PostgreSQL source from its agents' reports.

use crate::{
    catalog::{
        CatalogView, Queries as _,
        model::{NodeTimeline, Source},
    },
    error::Result,
    fleet::{Fleet, queue_of},
};
use holdfast_core::{Name, SourceRef, UnixMillis, escape};
use holdfast_proto::{node_role, v1};

/// An older observation no longer shows the state of a server.
const OBSERVATION_AGE_MAX_MS: u64 = 60_000;

/// The latest reports of one connected member.
#[derive(Debug, Clone, Default)]
pub(crate) struct Observed {
    /// Whether its follower writes the journal.
    pub is_streaming: bool,
    /// The position up to which its stream is stored.
    pub stored_position: u64,
    /// Absent without streaming, and if the agent is too old to report it.
    pub node: Option<v1::DatabaseNode>,
    pub queue: Option<v1::Queue>,
    /// Why its follower has failed.
    pub failure: Option<String>,
}

impl Observed {
    pub fn of(source: &SourceRef, agent: &Name, fleet: &dyn Fleet) -> Self {
        let (report, name) = (fleet.queues(agent), source.to_string());
        let mut followers = report.iter().flat_map(|report| &report.followers);
        let follower = followers.find(|follower| follower.source == name && follower.state != "removing");
        let failed = follower.filter(|follower| follower.state == "failed");
        Self {
            is_streaming: follower.is_some_and(|follower| follower.state == "streaming"),
            stored_position: follower.map_or(0, |follower| follower.offset),
            node: follower.and_then(|follower| follower.node.clone()),
            queue: queue_of(report.as_ref(), agent, source).cloned(),
            failure: failed.and_then(|follower| follower.problems.first().cloned()),
        }
    }

    pub fn role(&self) -> &str {
        match (&self.node, &self.queue) {
            _ if self.is_streaming => node_role::PRIMARY,
            (Some(node), _) => &node.role,
            (None, Some(queue)) if queue.primary.is_some() => node_role::PRIMARY,
            (None, Some(queue)) if queue.is_server_down => node_role::DOWN,
            (None, Some(_)) => node_role::STANDBY,
            (None, None) => node_role::UNKNOWN,
        }
    }

    /// The timeline of a server whose history the journal has not accepted.
    pub fn unfollowed_timeline(&self) -> Option<NodeTimeline> {
        let node = self.node.as_ref().filter(|node| node.is_unfollowed)?;
        (!self.is_streaming).then_some(NodeTimeline {
            timeline: node.timeline,
            forked_at: node.forked_at,
        })
    }

    /// That timeline, once the server's agent has found that another primary is running.
    pub fn copy_timeline(&self) -> Option<NodeTimeline> {
        self.unfollowed_timeline()
            .filter(|_| self.role() == node_role::COPY)
    }

    /// Whether this is a standby that receives the WAL of `primary`, and has replayed all but its last seconds.
    pub fn is_current(&self, primary: &Self) -> bool {
        let nodes = self.node.as_ref().zip(primary.node.as_ref());
        self.role() == node_role::STANDBY
            && nodes.is_some_and(|(standby, primary)| {
                standby.is_receiving
                    && standby.has_timeline_of(primary)
                    && standby.position >= primary.earlier_position
                    && standby.observed_at.abs_diff(primary.observed_at) < OBSERVATION_AGE_MAX_MS
            })
    }
}

/// Lists the members that exist, then the applicants, and then the standbys without an agent.
pub(crate) fn members_of(
    view: &CatalogView,
    source: &Source,
    fleet: &dyn Fleet,
    now: UnixMillis,
) -> Result<Vec<v1::SourceMember>> {
    let (name, mut rows) = (&source.source, Vec::new());
    let vault = view.vault_of_source(name)?;
    let mut observed = source.agents().map(|agent| Observed::of(name, agent, fleet));
    let primary = observed.find(|member| member.is_streaming).unwrap_or_default();
    let applicants = (source.nodes.applicants.iter()).filter(|agent| !source.is_served_by(agent));
    for agent in source.agents().chain(applicants) {
        let Some(record) = view.agent(agent)? else {
            continue;
        };
        let (observed, is_connected) = (Observed::of(name, agent, fleet), fleet.is_connected(agent));
        let (problem, remedy) = if !source.is_served_by(agent) || Some(record.vault_for(name)) != vault {
            let remedy = format!("run `holdfastctl agent add-member {name} {agent}`");
            ("it waits for an administrator's approval".into(), remedy)
        } else if !is_connected {
            (
                "its agent is not connected".into(),
                format!("start the agent on {agent}"),
            )
        } else {
            let remedy = format!("run `holdfastctl check {name} --agent {agent}`");
            obstacle(&observed, &primary, now).map_or_else(Default::default, |problem| (problem, remedy))
        };
        rows.push(v1::SourceMember {
            source: name.to_string(),
            name: agent.to_string(),
            is_member: source.is_served_by(agent),
            role: escape(if is_connected {
                observed.role()
            } else {
                node_role::OFFLINE
            }),
            problem: escape(&problem),
            remedy,
            is_current: observed.is_current(&primary),
            node: observed.node,
        });
    }
    let others = standbys_without_agent(&rows)
        .into_iter()
        .map(|standby| v1::SourceMember {
            source: name.to_string(),
            name: escape(&standby),
            role: node_role::STANDBY.into(),
            problem: "it has no agent for this source, so protection stops if it is promoted".into(),
            remedy: "join its host, and run `holdfast-agent protect postgres` there".into(),
            ..v1::SourceMember::default()
        });
    rows.extend(others);
    Ok(rows)
}

/// Why protection would not continue on a connected member.
fn obstacle(member: &Observed, primary: &Observed, now: UnixMillis) -> Option<String> {
    if member.is_streaming {
        return None;
    }
    if member.failure.is_some() {
        return member.failure.clone();
    }
    let Some(node) = &member.node else {
        return match member.role() {
            node_role::DOWN => Some("its server does not respond".into()),
            node_role::UNKNOWN => Some("its agent has not reported on its server".into()),
            _ => None,
        };
    };
    let other =
        (primary.node.as_ref()).filter(|primary| primary.timeline != 0 && !node.has_timeline_of(primary));
    if now.saturating_sub(node.observed_at) > OBSERVATION_AGE_MAX_MS {
        Some("its agent has not reported on its server for over a minute".into())
    } else if !node.problem.is_empty() {
        Some(node.problem.clone())
    } else if let Some(primary) = other {
        let (own, wanted) = (node.timeline, primary.timeline);
        Some(format!(
            "its timeline {own} is not the primary's timeline {wanted}"
        ))
    } else {
        (node.role == node_role::STANDBY && !node.is_receiving)
            .then(|| "it receives no WAL from a primary".into())
    }
}

/// The standbys that are connected to a member's server, and that no member accounts for.
fn standbys_without_agent(rows: &[v1::SourceMember]) -> Vec<String> {
    let nodes = rows.iter().filter_map(|row| row.node.as_ref());
    let mut names: Vec<String> = nodes.flat_map(|node| node.standbys.clone()).collect();
    // A host whose server's name is unknown may be any of the standbys.
    let mut unidentified = 0;
    for row in rows {
        let node = row.node.as_ref().filter(|node| node.role != node_role::DOWN);
        if node.is_some_and(|node| !node.is_receiving) {
            continue;
        }
        let name = node.map_or(&row.name, |node| &node.name);
        match names.iter().position(|other| other == name) {
            Some(index) => drop(names.remove(index)),
            None => unidentified += 1,
        }
    }
    if names.len() > unidentified {
        names
    } else {
        Vec::new()
    }
}
