//! Monitors the *failure tolerance*: how many more controllers the cluster can lose without stopping backups.
//!
//! Every second, the leader builds a model of the cluster, computes its tolerance, and records how long that has been
//! lower than in a healthy cluster. The health check raises an alert if it stays low for too long.

use super::{Model, Node, ToleranceSample};
use crate::{
    cluster::{member::LocalMember, status::MemberStatus},
    fleet::Fleet,
};
use holdfast_core::{Clock as _, SystemClock};
use holdfast_proto::v1::AddressProbe;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, sleep};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

impl LocalMember {
    /// Builds a model of the cluster from the controllers' status reports and the agents' connection tests (probes).
    pub(crate) fn cluster_model(&self, fleet: &dyn Fleet) -> Model {
        let members = self.statuses();
        let local_report = Arc::new(self.report());
        // Group the connected agents by the set of members that they can reach.
        let mut agents_by_reached_members = BTreeMap::<_, Vec<_>>::new();
        let mut agents_with_unknown_reach = Vec::new();
        if members.len() > 1 {
            for (agent, probes) in fleet.address_probes() {
                match reached_members(&members, &probes) {
                    Some(member_ids) => agents_by_reached_members
                        .entry(member_ids)
                        .or_default()
                        .push(agent),
                    None => agents_with_unknown_reach.push(agent),
                }
            }
        }
        let to_node = |status: MemberStatus| Node {
            report: if status.id == self.id() {
                Arc::clone(&local_report)
            } else {
                self.peers.last_report(status.id).unwrap_or_default()
            },
            status,
        };
        Model {
            nodes: members.into_iter().map(to_node).collect(),
            min_copies: self.roster().map_or(1, |roster| roster.min_copies()),
            agents: agents_by_reached_members,
            unknown_agents: agents_with_unknown_reach,
        }
    }

    /// Returns the latest measurement of the tolerance, or `None` if this member is not the serving leader.
    pub(crate) fn tolerance_sample(&self) -> Option<ToleranceSample> {
        let sample = self.state.lock().tolerance.clone();
        if self.is_active() { sample } else { None }
    }

    /// Measures the failure tolerance periodically, for as long as this member is the serving leader.
    pub(crate) async fn watch_tolerance(self: Arc<Self>, fleet: Arc<dyn Fleet>) {
        self.state.lock().tolerance = None;
        // When the tolerance fell below its design value, which is that of a healthy cluster. This uses the boot clock,
        // which counts time in suspend and which tests can advance, because the alert follows only after minutes.
        let mut low_since: Option<Duration> = None;
        // When a fault began to lower the tolerance. This alert follows within seconds, so it uses `Instant`, which
        // does not count such jumps.
        let mut faulty_since: Option<Instant> = None;
        loop {
            // The model needs the store's free space. In a cluster, `probe_store` keeps that current; a single
            // controller measures it here. An error is ignored, because the store's health check reports it.
            if !self.is_clustered() {
                let _ = self.measure_store().await;
            }
            let model = self.cluster_model(&*fleet);
            let tolerance = model.tolerance();
            let uptime = SystemClock.boot();
            let is_low = tolerance.current < tolerance.design;
            // A member that is still copying data lowers the tolerance only temporarily. The cause is a fault if the
            // tolerance would remain low after all members have caught up.
            let is_low_from_fault = is_low && model.caught_up().losses_survived() < tolerance.design;
            if is_low {
                low_since = low_since.or(Some(uptime));
            } else {
                low_since = None;
            }
            if is_low_from_fault {
                faulty_since = faulty_since.or(Some(Instant::now()));
            } else {
                faulty_since = None;
            }
            self.state.lock().tolerance = Some(ToleranceSample {
                tolerance,
                low_for: low_since.map_or(Duration::ZERO, |since| uptime.saturating_sub(since)),
                faulty_for: faulty_since.map_or(Duration::ZERO, |since| since.elapsed()),
            });
            sleep(SAMPLE_INTERVAL).await;
        }
    }
}

/// Returns the IDs of the members to which an agent can connect, according to its probes. Returns `None` if that is
/// unknown.
pub(super) fn reached_members(members: &[MemberStatus], probes: &[AddressProbe]) -> Option<BTreeSet<u64>> {
    let successful_probes = || probes.iter().filter(|probe| probe.is_reached);
    let reached: BTreeSet<u64> = members
        .iter()
        .filter(|member| successful_probes().any(|probe| is_probe_of(probe, member, probes)))
        .map(|member| member.id)
        .collect();
    if reached.len() == members.len() {
        return Some(reached);
    }
    // The agent may still reach the other members if it has reported no probes yet, or if it reached an address that
    // belongs to no member, such as a load balancer's.
    let is_member_probe =
        |probe: &AddressProbe| members.iter().any(|member| is_probe_of(probe, member, probes));
    let has_other_route = successful_probes().any(|probe| !is_member_probe(probe));
    if probes.is_empty() || has_other_route {
        return None;
    }
    Some(reached)
}

/// Whether `probe` tested the address of `member`, or an alias of it. An alias resolves only to socket addresses to
/// which the member's address also resolves; `all_probes` provides those.
fn is_probe_of(probe: &AddressProbe, member: &MemberStatus, all_probes: &[AddressProbe]) -> bool {
    if probe.address == member.address {
        return true;
    }
    let Some(member_probe) = all_probes.iter().find(|other| other.address == member.address) else {
        return false;
    };
    !probe.resolved.is_empty()
        && probe
            .resolved
            .iter()
            .all(|socket| member_probe.resolved.contains(socket))
}
