//! Pure functions that decide which member starts an election, and when.
//!
//! A member campaigns only if a majority sees no leader and would vote for it. An isolated member therefore never
//! raises its term, so it cannot disrupt the cluster when it returns.

use crate::{cluster::network::protocol::Report, raft::node::LEASE_MS};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

/// Time that each candidate has before the next one tries.
pub(crate) const TURN: Duration = Duration::from_millis(LEASE_MS + 150);

/// Whether the selected members are a majority of each voter set. There are two sets during a membership change.
pub(crate) fn is_quorum(voters: &[BTreeSet<u64>], selected: impl Fn(u64) -> bool) -> bool {
    !voters.is_empty()
        && voters
            .iter()
            .all(|set| 2 * set.iter().filter(|id| selected(**id)).count() > set.len())
}

/// Returns how long the cluster must be without a leader before member `own_id` campaigns, or `None` if it should not.
/// `reports` holds its own report and those of all reachable members.
pub(crate) fn campaign_delay(
    own_id: u64,
    voters: &[BTreeSet<u64>],
    reports: &BTreeMap<u64, Arc<Report>>,
) -> Option<Duration> {
    let successor = reports.values().find_map(|report| report.successor);
    let can_win = |id: u64, candidate: &Report| {
        let would_vote = |voter: &Arc<Report>| !voter.sees_leader && voter.last_log <= candidate.last_log;
        !candidate.sees_leader
            && candidate.successor.is_none()
            && voters.iter().any(|set| set.contains(&id))
            && is_quorum(voters, |voter| reports.get(&voter).is_some_and(would_vote))
    };
    // Order the possible winners; `false` sorts first. The named successor leads the order, followed by members that
    // can serve. A member that cannot serve still gets a turn, because it may have the only complete log: if it wins,
    // it replicates the log and hands over.
    let order: BTreeSet<_> = reports
        .iter()
        .filter(|(id, report)| can_win(**id, report))
        .map(|(id, report)| {
            (
                Some(*id) != successor,
                !report.can_serve,
                report.is_witness,
                !report.is_preferred,
                *id,
            )
        })
        .collect();
    let (rank, _) = (0..).zip(order).find(|(_, (.., id))| *id == own_id)?;
    Some(match successor {
        // After a handover, the successor waits one turn for the previous leader's lease to expire. The other members
        // wait several turns longer, so that the successor can win first.
        Some(id) if id == own_id => TURN,
        Some(_) => TURN * (rank + 4),
        None => TURN * rank,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::store::{LeaderId, LogId};

    fn member(last_index: u64, can_serve: bool) -> Report {
        Report {
            last_log: Some(LogId::new(LeaderId { term: 0, node_id: 0 }, last_index)),
            can_serve,
            ..Report::default()
        }
    }

    /// The campaign delay of each reachable member of a cluster with the voters 1, 2 and 3.
    fn delays<const N: usize>(reports: [Report; N]) -> Vec<Option<Duration>> {
        let reports: BTreeMap<_, _> = (1..).zip(reports.map(Arc::new)).collect();
        reports
            .keys()
            .map(|id| campaign_delay(*id, &[[1, 2, 3].into()], &reports))
            .collect()
    }

    #[test]
    fn a_minority_never_campaigns() {
        assert_eq!(delays([member(5, true)]), [None]);
        let connected = Report {
            sees_leader: true,
            ..member(5, true)
        };
        assert_eq!(delays([member(5, true), connected]), [None, None]);
    }

    #[test]
    fn in_sync_members_go_first_unless_their_log_is_shorter() {
        assert_eq!(
            delays([member(5, false), member(5, true)]),
            [Some(TURN), Some(Duration::ZERO)]
        );
        assert_eq!(
            delays([member(6, false), member(5, true)]),
            [Some(Duration::ZERO), None]
        );
    }

    #[test]
    fn the_preferred_site_goes_first_only_if_it_can_serve() {
        let preferred = |can_serve| Report {
            is_preferred: true,
            ..member(5, can_serve)
        };
        assert_eq!(
            delays([member(5, true), preferred(true)]),
            [Some(TURN), Some(Duration::ZERO)]
        );
        assert_eq!(
            delays([member(5, true), preferred(false)]),
            [Some(Duration::ZERO), Some(TURN)]
        );
    }

    #[test]
    fn a_witness_goes_last_unless_its_log_is_longer() {
        let witness = |log| Report {
            is_witness: true,
            ..member(log, false)
        };
        assert_eq!(
            delays([witness(5), member(5, false)]),
            [Some(TURN), Some(Duration::ZERO)]
        );
        assert_eq!(
            delays([witness(6), member(5, true)]),
            [Some(Duration::ZERO), None]
        );
    }

    #[test]
    fn a_named_successor_goes_first() {
        let leader = Report {
            successor: Some(3),
            ..member(5, true)
        };
        assert_eq!(
            delays([leader, member(5, true), member(5, true)]),
            [None, Some(TURN * 5), Some(TURN)]
        );
    }

    #[test]
    fn a_membership_change_needs_both_majorities() {
        let joint = [[1].into(), [1, 2, 3].into()];
        assert!(is_quorum(&joint, |id| id != 3));
        assert!(!is_quorum(&joint, |id| id != 1));
        assert!(!is_quorum(&joint, |id| id == 1));
        assert!(!is_quorum(&[], |_| true));
    }
}
