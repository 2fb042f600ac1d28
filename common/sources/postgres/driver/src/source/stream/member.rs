//! The follower's duties in a replicated cluster: it reports its server's role, and decides whether a promoted server
//! may take the journal over.
//!
//! A failover and a promotion for a test both start a newer timeline. They differ in that the former primary keeps
//! running after a test. The promoted server is then marked as a *copy*, so that it cannot capture the source later,
//! for example while the real primary restarts.

use crate::{
    config::ServerSettings,
    source::{connection::failure, node},
};
use holdfast_core::{ErrorKind, Result, StreamRange, UnixMillis};
use holdfast_engine::follow::FollowerContext;
use holdfast_net::durable;
use holdfast_postgres::TimelineHistory;
use holdfast_proto::{node_role, v1::DatabaseNode};
use std::{collections::VecDeque, time::Duration};
use tokio::time::sleep;

/// How often the server is observed, with and without other members.
const MEMBER_POLL: Duration = Duration::from_secs(4);
const SINGLE_POLL: Duration = Duration::from_secs(15);
/// A standby is current if it has replayed the position of this many observations ago.
const EARLIER_OBSERVATIONS: usize = 4;
/// A former primary that still runs this long after a promotion was noticed has not been replaced.
const FENCING_MS: u64 = 10_000;
/// How long a promoted server waits for evidence that the former primary still runs.
const EVIDENCE_MS: u64 = 25_000;
const DECISION_POLL: Duration = Duration::from_secs(1);
/// The file that holds the timeline on which the server is not the primary.
const COPY_MARKER: &str = "copy";
/// The file that records whether the server had standbys of its own while it was a standby.
const CASCADE_MARKER: &str = "cascade";
const SMALL_FILE_MAX: usize = 256;

/// Reports on the server until the run ends, and at least once.
pub(super) async fn report(context: FollowerContext, settings: ServerSettings, has_members: bool) {
    let mut positions = VecDeque::new();
    loop {
        let observed_at = context.now();
        let mut node = node::observe(&settings, has_members).await;
        let previous = context.node().unwrap_or_default();
        let has_advanced = previous.position != 0 && node.position > previous.position;
        node.advanced_at = if has_advanced {
            previous.observed_at
        } else {
            previous.advanced_at
        };
        node.observed_at = observed_at;
        if !node.has_timeline_of(&previous) {
            positions.clear();
        }
        positions.push_back(node.position);
        if positions.len() > EARLIER_OBSERVATIONS {
            node.earlier_position = positions.pop_front().unwrap_or(0);
        }
        if node.role == node_role::PRIMARY && is_marked(&context, &node) {
            node.role = node_role::COPY.into();
        }
        context.report_node(node.clone());
        if has_members && let Err(error) = remember_standby(&context, &settings, &node).await {
            tracing::warn!(source = %context.source, %error, "cannot record that the server is a standby");
        }
        tokio::select! {
            () = context.stop.cancelled() => return,
            () = sleep(if has_members { MEMBER_POLL } else { SINGLE_POLL }) => {}
        }
    }
}

/// Records what a later promotion is judged by. A standby that accepts writes without starting a timeline is a copy.
async fn remember_standby(
    context: &FollowerContext,
    settings: &ServerSettings,
    node: &DatabaseNode,
) -> Result<()> {
    let has_standbys = !node.standbys.is_empty();
    let is_recorded = is_marked(context, node) && had_standbys(context) == has_standbys;
    // The timeline was read after the role, so make sure that the server was not promoted in between.
    if node.is_receiving
        && node.timeline != 0
        && !is_recorded
        && node::observe(settings, true).await.is_receiving
    {
        durable::write(
            &context.dir.join(CASCADE_MARKER),
            has_standbys.to_string().as_bytes(),
            durable::PRIVATE_FILE,
        )?;
        durable::write(
            &context.dir.join(COPY_MARKER),
            &marker_of(node),
            durable::PRIVATE_FILE,
        )?;
    }
    Ok(())
}

fn had_standbys(context: &FollowerContext) -> bool {
    durable::read(&context.dir.join(CASCADE_MARKER), SMALL_FILE_MAX).is_ok_and(|text| text == b"true")
}

fn marker_of(node: &DatabaseNode) -> Vec<u8> {
    format!("{} {}", node.timeline, node.forked_at).into_bytes()
}

fn is_marked(context: &FollowerContext, node: &DatabaseNode) -> bool {
    durable::read(&context.dir.join(COPY_MARKER), SMALL_FILE_MAX)
        .is_ok_and(|marker| marker == marker_of(node))
}

/// Waits until it is clear that a primary with this history may write the journal. Fails if it is a copy.
pub(super) async fn await_turn(context: &FollowerContext, history: &TimelineHistory) -> Result<()> {
    let (source, agent) = (&context.source, &context.state.membership.name);
    let mark = |text: &[u8]| durable::write(&context.dir.join(COPY_MARKER), text, durable::PRIVATE_FILE);
    let mut noticed_at = None;
    loop {
        let own = DatabaseNode {
            timeline: history.timeline().get(),
            forked_at: node::fork_of(history),
            ..context.node().unwrap_or_default()
        };
        let (journal, is_marked) = (context.journal_end().await?, is_marked(context, &own));
        let timeline = journal.map_or(own.timeline.into(), |end| end.stream.0);
        // The caller refuses a server whose timeline is older than the journal's.
        if timeline > own.timeline.into() || (timeline == u64::from(own.timeline) && !is_marked) {
            return Ok(());
        }
        let Some(cluster) = context.cluster_source().await? else {
            return Ok(());
        };
        let others = (cluster.members.into_iter()).filter(|member| member.name != agent.as_str());
        let evidence = Evidence {
            others: others.map(|member| member.node).collect(),
            is_confirmed: cluster.confirmed_timeline == own.timeline,
            noticed_at: *noticed_at.get_or_insert(context.now()),
            own,
            journal,
            is_marked,
            had_standbys: had_standbys(context),
        };
        match evidence.verdict(context.now()) {
            Verdict::Undecided => sleep(DECISION_POLL).await,
            Verdict::Primary => return Ok(mark(b"")?),
            Verdict::Copy => {
                if !is_marked {
                    mark(&marker_of(&evidence.own))?;
                }
                let text = format!(
                    "the server was promoted beside a running primary or without a new timeline, so it is not backed up. If it \
                     has replaced the primary, run `holdfastctl agent set-primary {source} {agent}`; otherwise, \
                     make it a standby again"
                );
                return Err(failure(ErrorKind::Conflict, text));
            }
        }
    }
}

/// What a promoted server knows about its cluster.
#[derive(Default)]
struct Evidence {
    own: DatabaseNode,
    /// The servers of the other members; `None` if the agent does not report.
    others: Vec<Option<DatabaseNode>>,
    journal: Option<StreamRange>,
    is_marked: bool,
    /// Whether standbys were attached before the promotion. That they follow the server then proves nothing.
    had_standbys: bool,
    /// Whether an administrator has declared the server to be the primary.
    is_confirmed: bool,
    /// When the agent first reached the controllers after the promotion.
    noticed_at: UnixMillis,
}

#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Primary,
    Copy,
    Undecided,
}

impl Evidence {
    fn verdict(&self, now: UnixMillis) -> Verdict {
        let (own, nodes) = (&self.own, self.others.iter().flatten());
        let journal_timeline = self.journal.map_or(0, |end| end.stream.0);
        let is_follower = |node: &&DatabaseNode| node.role == node_role::STANDBY && node.is_receiving;
        // The servers that may still be on the timeline that the journal follows.
        let rivals = nodes.clone().filter(|node| {
            (node.role == node_role::PRIMARY || is_follower(node))
                && (node.timeline == 0 || u64::from(node.timeline) == journal_timeline)
                && !node.has_timeline_of(own)
        });
        let followers = nodes
            .filter(|node| is_follower(node) && node.has_timeline_of(own))
            .count();
        let is_elected = followers == self.others.len()
            || (!self.had_standbys && followers > rivals.clone().filter(is_follower).count());
        if self.is_confirmed || (is_elected && !own.standbys.is_empty()) {
            return Verdict::Primary;
        }
        let signs_of_life = rivals.clone().map(|node| match node.role.as_str() {
            node_role::PRIMARY => node.observed_at,
            _ if node.timeline != 0 && node.position > own.forked_at => node.advanced_at,
            _ => 0,
        });
        let alive_at = signs_of_life.chain(self.journal.map(|end| end.last_time)).max();
        if self.is_marked || alive_at > Some(self.noticed_at + FENCING_MS) {
            Verdict::Copy
        } else if (rivals.count() > 0 || self.others.contains(&None)) && now < self.noticed_at + EVIDENCE_MS {
            Verdict::Undecided
        } else {
            Verdict::Primary
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Verdict::*, *};
    use holdfast_core::StreamId;

    const FORK: u64 = 100;
    const LATE: u64 = FENCING_MS + 1;

    fn node(role: &str, timeline: u32, position: u64, at: UnixMillis) -> Option<DatabaseNode> {
        Some(DatabaseNode {
            role: role.into(),
            timeline,
            forked_at: FORK * u64::from(timeline - 1),
            position,
            observed_at: at,
            advanced_at: at,
            is_receiving: role == "standby",
            standbys: vec!["standby".into()],
            ..DatabaseNode::default()
        })
    }

    fn evidence(others: Vec<Option<DatabaseNode>>) -> Evidence {
        Evidence {
            own: node("primary", 2, FORK, 0).unwrap(),
            others,
            journal: Some(StreamRange {
                stream: StreamId(1),
                start: 0,
                end: FORK,
                last_time: 0,
            }),
            ..Evidence::default()
        }
    }

    #[test]
    fn a_promotion_is_a_failover_unless_the_former_primary_keeps_running() {
        for (others, expected) in [
            (vec![node("down", 1, 0, 0)], [Primary, Primary]),
            (vec![None], [Undecided, Primary]),
            // The last report of a host that was lost.
            (vec![node("primary", 1, FORK, 0)], [Undecided, Primary]),
            (vec![node("primary", 1, FORK, LATE)], [Copy, Copy]),
            (vec![None, node("standby", 1, FORK + 1, LATE)], [Copy, Copy]),
            // A delayed standby that has not reached the fork.
            (
                vec![None, node("standby", 1, FORK - 1, LATE)],
                [Undecided, Primary],
            ),
            (
                vec![node("primary", 1, FORK, LATE), node("standby", 2, FORK, 0)],
                [Primary, Primary],
            ),
        ] {
            let evidence = evidence(others);
            assert_eq!(
                [LATE, EVIDENCE_MS].map(|now| evidence.verdict(now)),
                expected,
                "{:?}",
                evidence.others
            );
        }
    }

    #[test]
    fn cascaded_standbys_do_not_outvote_the_primary() {
        let cascade = |former| Evidence {
            had_standbys: true,
            ..evidence(vec![former, node("standby", 2, FORK, 0)])
        };
        assert_eq!(cascade(node("primary", 1, FORK, LATE)).verdict(LATE), Copy);
        assert_eq!(cascade(node("down", 1, 0, 0)).verdict(0), Primary);
    }

    #[test]
    fn a_copy_needs_a_standby_or_an_administrator_to_become_the_primary() {
        let marked = |other| Evidence {
            is_marked: true,
            ..evidence(vec![other])
        };
        assert_eq!(marked(node("down", 1, 0, 0)).verdict(EVIDENCE_MS), Copy);
        assert_eq!(marked(node("standby", 2, FORK, 0)).verdict(0), Primary);
        assert_eq!(
            Evidence {
                is_confirmed: true,
                ..marked(None)
            }
            .verdict(0),
            Primary
        );
    }
}
