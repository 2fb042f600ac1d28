//! Collects the inputs of the failure tolerance on the active member, and measures how long the tolerance has been too
//! low.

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
    /// Builds the model of the cluster from the members' reports and the agents' address probes.
    pub(crate) fn model(&self, fleet: &dyn Fleet) -> Model {
        let (members, own) = (self.statuses(), Arc::new(self.report()));
        let (mut agents, mut unknown_agents) = (BTreeMap::<_, Vec<_>>::new(), Vec::new());
        if members.len() > 1 {
            for (agent, probes) in fleet.address_probes() {
                match reached_members(&members, &probes) {
                    Some(reached) => agents.entry(reached).or_default().push(agent),
                    None => unknown_agents.push(agent),
                }
            }
        }
        let node = |status: MemberStatus| Node {
            report: if status.id == self.id() {
                Arc::clone(&own)
            } else {
                self.peers.last_report(status.id).unwrap_or_default()
            },
            status,
        };
        Model {
            nodes: members.into_iter().map(node).collect(),
            min_copies: self.roster().map_or(1, |roster| roster.min_copies()),
            agents,
            unknown_agents,
        }
    }

    /// Returns the latest sample, or `None` unless this member is active.
    pub(crate) fn tolerance_sample(&self) -> Option<ToleranceSample> {
        let sample = self.state.lock().tolerance.clone();
        sample.filter(|_| self.is_active())
    }

    /// Samples the failure tolerance. Runs for the whole tenure.
    pub(crate) async fn watch_tolerance(self: Arc<Self>, fleet: Arc<dyn Fleet>) {
        self.state.lock().tolerance = None;
        let (mut low_since, mut faulty_since) = (None, None);
        loop {
            // Cluster members measure their store when they test it, so only a single controller does it here. A
            // failure is reported as a problem of the store.
            if !self.is_clustered() {
                let _ = self.measure_store().await;
            }
            let model = self.model(&*fleet);
            let (tolerance, boot) = (model.tolerance(), SystemClock.boot());
            let is_low = tolerance.current < tolerance.design;
            let is_faulty = is_low && model.caught_up().losses_survived() < tolerance.design;
            low_since = low_since.or(Some(boot)).filter(|_| is_low);
            faulty_since = faulty_since.or(Some(Instant::now())).filter(|_| is_faulty);
            self.state.lock().tolerance = Some(ToleranceSample {
                tolerance,
                low_for: low_since.map_or(Duration::ZERO, |since| boot.saturating_sub(since)),
                faulty_for: faulty_since.map_or(Duration::ZERO, |since| since.elapsed()),
            });
            sleep(SAMPLE_INTERVAL).await;
        }
    }
}

/// Returns the members to which an agent can connect. Returns `None` if it has not reported, or if it may reach more
/// through an address that belongs to no member, such as a load balancer's.
pub(super) fn reached_members(members: &[MemberStatus], probes: &[AddressProbe]) -> Option<BTreeSet<u64>> {
    // An address belongs to a member if it is the member's own, or resolves only to the same socket addresses.
    let is_address_of = |probe: &AddressProbe, member: &MemberStatus| {
        let member_probe = probes.iter().find(|probe| probe.address == member.address);
        let is_alias = |member_probe: &AddressProbe| {
            !probe.resolved.is_empty()
                && probe
                    .resolved
                    .iter()
                    .all(|socket| member_probe.resolved.contains(socket))
        };
        probe.address == member.address || member_probe.is_some_and(is_alias)
    };
    let answered = || probes.iter().filter(|probe| probe.is_reached);
    let reached = members
        .iter()
        .filter(|member| answered().any(|probe| is_address_of(probe, member)));
    let reached: BTreeSet<u64> = reached.map(|member| member.id).collect();
    let has_other_route = answered().any(|probe| !members.iter().any(|member| is_address_of(probe, member)));
    let is_known = reached.len() == members.len() || !(probes.is_empty() || has_other_route);
    is_known.then_some(reached)
}
