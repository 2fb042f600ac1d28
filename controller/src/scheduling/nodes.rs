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

    /// The timeline of a server whose history the journal has not accepted. Its number is 0 if the agent could not read it.
    pub fn unfollowed_timeline(&self) -> Option<NodeTimeline> {
        let node = self.node.as_ref().filter(|node| node.is_unfollowed)?;
        (!self.is_streaming).then_some(NodeTimeline {
            timeline: node.timeline,
            forked_at: node.forked_at,
        })
    }

    /// The timeline on which the server is a second primary, given the one that the catalog has `recorded`. It becomes one
    /// when its agent finds another primary, and remains one until it is streamed or is reported to accept no writes.
    pub fn copy_timeline(&self, recorded: Option<NodeTimeline>) -> Option<NodeTimeline> {
        match self.node.as_ref().map(|node| node.role.as_str()) {
            _ if self.is_streaming => None,
            // An agent also reports a copy as a primary while it cannot read its timeline.
            None | Some(node_role::PRIMARY) => recorded,
            Some(node_role::COPY) => self.unfollowed_timeline(),
            Some(_) => None,
        }
    }

    /// The timeline that an administrator can declare to be the primary or a test.
    pub fn declarable_timeline(&self, recorded: Option<NodeTimeline>) -> Option<NodeTimeline> {
        self.unfollowed_timeline()
            .filter(|reported| reported.timeline != 0)
            .or(self.copy_timeline(recorded))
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

/// A recorded second primary that is still one, and is not a declared test. The record lags behind the reports, so it
/// decides alone only for a member whose report is missing or inconclusive.
pub(crate) fn second_primary<'s>(source: &'s Source, fleet: &dyn Fleet) -> Option<(&'s Name, NodeTimeline)> {
    find_second_primary(source, |agent| Observed::of(&source.source, agent, fleet))
}

fn find_second_primary(
    source: &Source,
    observe: impl Fn(&Name) -> Observed,
) -> Option<(&Name, NodeTimeline)> {
    source.nodes.copies.iter().find_map(|(agent, recorded)| {
        let timeline = observe(agent).copy_timeline(Some(*recorded))?;
        source
            .needs_commits_of(agent, &timeline)
            .then_some((agent, timeline))
    })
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::model::PostgresSpec;

    const RECORDED: NodeTimeline = NodeTimeline {
        timeline: 2,
        forked_at: 200,
    };
    const LATER: NodeTimeline = NodeTimeline {
        timeline: 3,
        forked_at: 300,
    };
    const UNREAD: NodeTimeline = NodeTimeline {
        timeline: 0,
        forked_at: 0,
    };

    fn name(text: &str) -> Name {
        text.parse().unwrap()
    }

    /// A source whose members are all recorded as second primaries.
    fn source_with_copies(members: &[&str]) -> Source {
        let mut source = Source::new("db1/postgres".parse().unwrap(), 0);
        source.postgres = Some(PostgresSpec {
            cluster: name("postgres"),
            fast_checkpoint: true,
            members: members.iter().copied().map(name).collect(),
            streaming: None,
            method: Default::default(),
            options: String::new(),
        });
        source.nodes.copies = members.iter().map(|member| (name(member), RECORDED)).collect();
        source
    }

    fn report(role: &str, timeline: NodeTimeline) -> Observed {
        let node = v1::DatabaseNode {
            role: role.into(),
            timeline: timeline.timeline,
            forked_at: timeline.forked_at,
            is_unfollowed: [node_role::PRIMARY, node_role::COPY].contains(&role),
            ..v1::DatabaseNode::default()
        };
        Observed {
            node: Some(node),
            ..Observed::default()
        }
    }

    /// The first report of a stream still has the last observation of the copy.
    fn streamed_copy() -> Observed {
        Observed {
            is_streaming: true,
            ..report(node_role::COPY, RECORDED)
        }
    }

    #[test]
    fn a_second_primary_ends_with_a_conclusive_report_before_its_record_changes() {
        let source = source_with_copies(&["db2"]);
        for (observed, expected) in [
            (streamed_copy(), None),
            (report(node_role::STANDBY, RECORDED), None),
            (report(node_role::DOWN, UNREAD), None),
            (Observed::default(), Some(RECORDED)),
            (report(node_role::PRIMARY, UNREAD), Some(RECORDED)),
            (report(node_role::PRIMARY, RECORDED), Some(RECORDED)),
            (report(node_role::COPY, RECORDED), Some(RECORDED)),
            (report(node_role::COPY, LATER), Some(LATER)),
        ] {
            let found = find_second_primary(&source, |_| observed.clone());
            assert_eq!(found.map(|(_, timeline)| timeline), expected, "{observed:?}");
        }
    }

    #[test]
    fn a_streamed_member_does_not_hide_a_second_primary_on_the_same_timeline() {
        let source = source_with_copies(&["db2", "db3"]);
        let observe = |agent: &Name| match agent.as_str() {
            "db2" => streamed_copy(),
            _ => report(node_role::COPY, RECORDED),
        };
        assert_eq!(
            find_second_primary(&source, observe),
            Some((&name("db3"), RECORDED))
        );
    }

    #[test]
    fn a_declared_test_covers_only_its_own_timeline() {
        let mut source = source_with_copies(&["db2"]);
        source.nodes.tests.insert(name("db2"), RECORDED);
        for (observed, is_found) in [
            (Observed::default(), false),
            (report(node_role::PRIMARY, UNREAD), false),
            (report(node_role::COPY, RECORDED), false),
            (report(node_role::COPY, LATER), true),
        ] {
            let found = find_second_primary(&source, |_| observed.clone());
            assert_eq!(found.is_some(), is_found, "{observed:?}");
        }
    }

    #[test]
    fn a_declaration_never_names_an_unread_or_a_streamed_timeline() {
        let unread = report(node_role::PRIMARY, UNREAD);
        assert_eq!(unread.declarable_timeline(Some(RECORDED)), Some(RECORDED));
        assert_eq!(unread.declarable_timeline(None), None);
        assert_eq!(streamed_copy().declarable_timeline(Some(RECORDED)), None);
        let undecided = report(node_role::PRIMARY, LATER);
        assert_eq!(undecided.declarable_timeline(Some(RECORDED)), Some(LATER));
    }
}
