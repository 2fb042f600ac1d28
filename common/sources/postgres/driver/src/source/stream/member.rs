//! The follower's duties in a replicated cluster: it reports its server's role, and decides whether a primary with another
//! history than the journal's may take it over.
//!
//! A failover and a promotion for a test both start a newer timeline. They differ in that the former primary keeps
//! running after a test. The promoted server is then marked as a *copy*, so that it cannot capture the source later,
//! for example while the real primary restarts. A former primary that returns is judged in the same way.

use super::{leader::is_patroni_leader, listing, store::diverged};
use crate::{
    config::{ClusterConfig, ServerSettings},
    source::{
        connection::{failure, unavailable},
        node,
    },
};
use holdfast_core::{ErrorKind, Fault, Result, UnixMillis, fault};
use holdfast_engine::follow::FollowerContext;
use holdfast_net::durable;
use holdfast_postgres::{Inheritance, Lineage, Lsn, TimelineHistory, TimelineId};
use holdfast_proto::{node_role, v1::DatabaseNode};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::{collections::VecDeque, sync::Arc, time::Duration};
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
/// Follows that timeline if the server began it by a promotion.
const PROMOTED_SUFFIX: &[u8] = b" promoted";
/// The file that records whether the server had standbys of its own while it was a standby.
const CASCADE_MARKER: &str = "cascade";
/// The file that holds the last [`SavedSuccession`].
const SUCCESSION_FILE: &str = "succession.json";
const SMALL_FILE_MAX: usize = 256;

/// What the runs of a follower have learnt about its server.
#[derive(Default)]
pub(super) struct Standing {
    /// Whether it waits for its turn, or was refused.
    pub is_unfollowed: bool,
    /// A timeline on which its WAL has turned out to differ from the journal's.
    pub diverged: Option<TimelineId>,
    /// Why it could not keep its slot while it was last a standby.
    pub slot_failure: Option<Fault>,
}

/// The beginning of a generation that this agent has started for its server.
#[derive(Clone, Copy)]
pub(super) struct Succession {
    pub inheritance: Inheritance,
    /// When the previous generation left the shared history.
    pub forked_at: UnixMillis,
}

/// A [`Succession`] is saved before the journal is reset, which restarts the follower.
#[derive(Serialize, Deserialize)]
struct SavedSuccession {
    generation: u64,
    /// The server's timeline and the position at which it began.
    server: (u32, u64),
    fork: u64,
    discarded: u32,
    forked_at: UnixMillis,
}

/// Reports on the server until the run ends, and at least once.
pub(super) async fn report(
    context: FollowerContext,
    settings: ServerSettings,
    has_members: bool,
    standing: Arc<Mutex<Standing>>,
) {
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
        if node.role == node_role::STANDBY {
            let mut standing = standing.lock();
            standing.is_unfollowed = false;
            standing.diverged = None;
            if let Some(error) = standing.slot_failure.as_ref().filter(|_| node.problem.is_empty()) {
                node.problem =
                    format!("it cannot keep the agent's slot, so a failover could leave a gap: {error}");
            }
        } else if node.role == node_role::PRIMARY && is_marked(&context, &node) {
            node.role = node_role::COPY.into();
            node.is_unfollowed = true;
        } else {
            node.is_unfollowed = node.role == node_role::PRIMARY && standing.lock().is_unfollowed;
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

fn read_marker(context: &FollowerContext) -> Vec<u8> {
    durable::read(&context.dir.join(COPY_MARKER), SMALL_FILE_MAX).unwrap_or_default()
}

fn write_marker(context: &FollowerContext, text: &[u8]) -> Result<()> {
    if read_marker(context) != text {
        durable::write(&context.dir.join(COPY_MARKER), text, durable::PRIVATE_FILE)?;
    }
    Ok(())
}

fn is_marked(context: &FollowerContext, node: &DatabaseNode) -> bool {
    let marker = read_marker(context);
    marker.strip_suffix(PROMOTED_SUFFIX).unwrap_or(&marker) == marker_of(node)
}

/// A primary that wants to write the journal.
pub(super) struct Candidate<'a> {
    pub context: &'a FollowerContext,
    pub section: &'a ClusterConfig,
    pub history: &'a TimelineHistory,
    /// The end of its WAL.
    pub position: Lsn,
    pub standing: &'a Mutex<Standing>,
    pub is_synchronous: bool,
}

impl Candidate<'_> {
    /// Forgets that the server was a standby or a copy. This must precede the record of its timeline.
    pub fn accept(&self) -> Result<()> {
        *self.standing.lock() = Standing::default();
        write_marker(self.context, b"")
    }

    /// Waits until it is clear that the server may write the journal. Fails if it is a copy, and after it has started a new
    /// generation.
    pub async fn await_turn(&self) -> Result<Option<Succession>> {
        let context = self.context;
        let timeline = self.history.timeline();
        let agent = &context.state.membership.name;
        let mut noticed_at = None;
        loop {
            let own = DatabaseNode {
                timeline: timeline.get(),
                forked_at: node::fork_of(self.history),
                ..context.node().unwrap_or_default()
            };
            let Some(cluster) = context.cluster_source().await? else {
                return Ok(None);
            };
            let end = context.journal_end().await?;
            let lineage = listing::lineage(context).await?;
            let recorded = lineage
                .newest()
                .map_or(0, |(record, _)| record.timeline.get().into());
            let journal_timeline = end.map_or(0, |end| end.stream.0).max(recorded);
            let marker = read_marker(context);
            let is_marked = is_marked(context, &own);
            // A standby that was promoted to a timeline of which the journal already has a record has reused its number.
            let is_promoted = !marker.is_empty() && marker != marker_of(&own);
            let suspect = self.standing.lock().diverged.or(is_promoted.then_some(timeline));
            let replacement = lineage.replacement(self.history, suspect);
            let succession = self.saved_succession(cluster.generation, &own);
            let continues = match journal_timeline {
                // After a reset, the server that was streamed before may still run.
                0 => succession.is_some() || (cluster.generation == 0 && !is_marked),
                // Without a record, the caller refuses a server whose timeline is older than the journal's.
                other => {
                    other > own.timeline.into()
                        || (other == u64::from(own.timeline) && (!is_marked || succession.is_some()))
                }
            };
            // A synchronous stream is taken over at once: commits wait for it, and it fences the former primary.
            if replacement.is_none() && (continues || self.is_synchronous) {
                return Ok(succession);
            }
            self.standing.lock().is_unfollowed = true;
            let others = (cluster.members.into_iter()).filter(|member| member.name != agent.as_str());
            let evidence = Evidence {
                others: others.map(|member| member.node).collect(),
                is_confirmed: cluster.confirmed_timeline == own.timeline
                    || is_patroni_leader(self.section).await,
                is_overruled: cluster.has_confirmed_rival,
                noticed_at: *noticed_at.get_or_insert(context.now()),
                own,
                journal_timeline,
                streamed_at: end.map_or(0, |end| end.last_time),
                replaces_history: replacement.is_some(),
                has_returned: u64::from(timeline.get()) < journal_timeline && !is_promoted,
                is_marked,
                had_standbys: had_standbys(context),
            };
            match (evidence.verdict(context.now()), replacement) {
                (Verdict::Undecided, _) => sleep(DECISION_POLL).await,
                (Verdict::Primary, None) => return Ok(succession),
                (Verdict::Primary, Some(Inheritance { fork, .. })) if self.position < fork => {
                    let detail = format!(
                        "the server's WAL ends at {}, before the fork at {fork}",
                        self.position
                    );
                    return Err(diverged(&context.source, &detail));
                }
                (Verdict::Primary, Some(inheritance)) => {
                    self.replace_history(cluster.generation, &evidence.own, &lineage, inheritance)
                        .await?;
                    return Err(unavailable(
                        "the journal is starting a new generation for the server's history",
                    ));
                }
                (Verdict::Copy, _) => {
                    let suffix = if is_promoted { PROMOTED_SUFFIX } else { b"" };
                    write_marker(context, &[&marker_of(&evidence.own)[..], suffix].concat())?;
                    let text = format!(
                        "the server accepts writes, but another one may be the primary, so it is not backed up. If it is the \
                         real primary, run `holdfastctl agent set-primary {} {agent}`; otherwise, make it a standby again",
                        context.source
                    );
                    return Err(failure(ErrorKind::Conflict, text));
                }
            }
        }
    }

    async fn replace_history(
        &self,
        generation: u64,
        own: &DatabaseNode,
        lineage: &Lineage,
        inheritance: Inheritance,
    ) -> Result<()> {
        let saved = SavedSuccession {
            generation: generation + 1,
            server: (own.timeline, own.forked_at),
            fork: inheritance.fork.0,
            discarded: inheritance.discarded.get(),
            forked_at: lineage.left_at(inheritance.fork),
        };
        let bytes = serde_json::to_vec(&saved).map_err(fault::internal)?;
        durable::write(
            &self.context.dir.join(SUCCESSION_FILE),
            &bytes,
            durable::PRIVATE_FILE,
        )?;
        tracing::warn!(source = %self.context.source, fork = %inheritance.fork, "the primary's history replaces that of the journal");
        self.context.replace_history(generation).await
    }

    fn saved_succession(&self, generation: u64, own: &DatabaseNode) -> Option<Succession> {
        let bytes = durable::read(&self.context.dir.join(SUCCESSION_FILE), SMALL_FILE_MAX).ok()?;
        let saved: SavedSuccession = serde_json::from_slice(&bytes).ok()?;
        let inheritance = Inheritance {
            fork: Lsn(saved.fork),
            discarded: TimelineId::new(saved.discarded)?,
        };
        ((saved.generation, saved.server) == (generation, (own.timeline, own.forked_at))).then_some(
            Succession {
                inheritance,
                forked_at: saved.forked_at,
            },
        )
    }
}

/// What a candidate knows about its cluster.
#[derive(Default)]
struct Evidence {
    own: DatabaseNode,
    /// The servers of the other members; `None` if the agent does not report.
    others: Vec<Option<DatabaseNode>>,
    /// The timeline that was streamed last, and the time of its last record; 0 if the journal is empty.
    journal_timeline: u64,
    streamed_at: UnixMillis,
    /// Whether its history contradicts the journal's.
    replaces_history: bool,
    /// Whether it is a former primary that was not promoted again.
    has_returned: bool,
    is_marked: bool,
    /// Whether standbys were attached before the promotion. That they follow the server then proves nothing.
    had_standbys: bool,
    /// Whether an administrator or Patroni has declared the server to be the primary.
    is_confirmed: bool,
    /// Whether an administrator has declared another running server to be the primary.
    is_overruled: bool,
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
        let is_follower = |node: &&DatabaseNode| node.role == node_role::STANDBY && node.is_receiving;
        // The servers that may be on the timeline that the journal follows, or that may succeed it.
        let rivals = nodes.clone().filter(|node| {
            let timeline = u64::from(node.timeline);
            if is_follower(node) {
                (timeline == 0 || timeline == self.journal_timeline) && !node.has_timeline_of(own)
            } else {
                node.role == node_role::PRIMARY && (timeline == 0 || timeline >= self.journal_timeline)
            }
        });
        // Such a server may have commits that a former primary lacks.
        let has_successor = (nodes.clone())
            .any(|node| node.role != node_role::DOWN && u64::from(node.timeline) >= self.journal_timeline);
        let followers = nodes
            .filter(|node| is_follower(node) && node.has_timeline_of(own))
            .count();
        let is_unanimous = followers == self.others.len();
        let has_majority = !self.had_standbys && followers > rivals.clone().filter(is_follower).count();
        let is_elected = (is_unanimous || has_majority) && !own.standbys.is_empty() && !self.is_overruled;
        // A standby reconnects to a former primary automatically, so a majority alone does not discard a stored history.
        if self.is_confirmed || (is_elected && (is_unanimous || !self.replaces_history)) {
            return Verdict::Primary;
        }
        let signs_of_life = rivals.clone().map(|node| match node.role.as_str() {
            node_role::PRIMARY => node.observed_at,
            _ if node.timeline != 0 && node.position > own.forked_at => node.advanced_at,
            _ => 0,
        });
        let is_contested = signs_of_life
            .chain([self.streamed_at])
            .any(|at| at > self.noticed_at + FENCING_MS);
        let lacks_reports = self.journal_timeline > 0 && self.others.contains(&None);
        let may_be_contested = rivals.count() > 0 || lacks_reports || self.has_returned;
        if is_contested || (self.is_marked && !is_elected) {
            Verdict::Copy
        } else if may_be_contested && now < self.noticed_at + EVIDENCE_MS {
            Verdict::Undecided
        } else if self.has_returned && (has_successor || !is_elected) {
            // After a power cut, it may merely have started before its successor.
            Verdict::Copy
        } else {
            Verdict::Primary
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Verdict::*, *};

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
            journal_timeline: 1,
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
    fn a_former_primary_returns_only_if_standbys_follow_it_instead_of_its_successor() {
        for (others, expected) in [
            (vec![node("standby", 1, FORK, 0)], [Primary, Primary]),
            (vec![node("down", 2, 0, 0)], [Undecided, Copy]),
            (vec![None], [Undecided, Copy]),
            (
                vec![node("down", 2, 0, 0), node("standby", 2, FORK, 0)],
                [Undecided, Copy],
            ),
            (vec![None, node("standby", 1, FORK, 0)], [Undecided, Primary]),
            (
                vec![node("primary", 2, FORK, LATE), node("standby", 1, FORK, 0)],
                [Copy, Copy],
            ),
        ] {
            let evidence = Evidence {
                own: node("primary", 1, FORK, 0).unwrap(),
                journal_timeline: 2,
                replaces_history: true,
                has_returned: true,
                ..evidence(others)
            };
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
