//! Two conditions for standing in an election that Raft does not check: the candidate is not a clone of another
//! process, and its disk was not rolled back.

use super::election::is_quorum;
use crate::cluster::network::protocol::Report;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, LazyLock},
};

/// Returns a random ID that distinguishes this process from others with the same node ID and key.
pub(crate) fn instance() -> u64 {
    // The low 64 bits of a ULID are random.
    static INSTANCE: LazyLock<u64> = LazyLock::new(|| <(u64, u64)>::from(ulid::Ulid::generate()).1);
    *INSTANCE
}

/// Whether member `own_id` may campaign. `reports` holds its own report and those of all reachable members.
pub(crate) fn may_campaign(
    own_id: u64,
    voters: &[BTreeSet<u64>],
    reports: &BTreeMap<u64, Arc<Report>>,
) -> bool {
    let Some(candidate) = reports.get(&own_id) else {
        return false;
    };
    // If a reachable member has applied an entry that the candidate's log lacks, the candidate could win only with the
    // votes of members that have also lost that committed entry.
    let has_all_committed_entries = reports
        .values()
        .all(|report| report.last_applied <= candidate.last_log);
    // Detect a clone. Each other member reports which process answers at this member's address; this member cannot test
    // that itself, because a host behind NAT may be unable to reach its own address. At least one member must have
    // reached the candidate, unless it is the only voter: a leader that nobody reaches could not serve. Older versions
    // report no instances, and count as having reached the candidate.
    let other_reports = reports.iter().filter(|(id, _)| **id != own_id);
    let observed_instances: Vec<u64> = other_reports
        .filter_map(|(_, report)| match &report.instances {
            Some(instances) => instances.get(&own_id).copied(),
            None => Some(candidate.instance),
        })
        .collect();
    let is_original = observed_instances
        .iter()
        .all(|instance| *instance == candidate.instance)
        && (!observed_instances.is_empty() || is_quorum(voters, |id| id == own_id));
    has_all_committed_entries && is_original
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::store::LogId;

    /// The report of instance 7, whose log and catalog end at `index`. `reaches` is the instance that answers it at the
    /// address of member 1.
    fn member(index: u64, reaches: Option<u64>) -> Report {
        let last = Some(LogId::new(
            crate::catalog::store::LeaderId { term: 0, node_id: 0 },
            index,
        ));
        Report {
            instance: 7,
            instances: Some(reaches.map(|instance| (1, instance)).into_iter().collect()),
            last_log: last,
            last_applied: last,
            ..Report::default()
        }
    }

    /// Whether member 1, which is instance 7 at index 5, may campaign when members 2, 3, … report `others`.
    fn first_may_campaign<const N: usize>(voters: &[u64], others: [Report; N]) -> bool {
        let reports = std::iter::once(member(5, None)).chain(others).map(Arc::new);
        may_campaign(
            1,
            &[voters.iter().copied().collect()],
            &(1..).zip(reports).collect(),
        )
    }

    #[test]
    fn only_the_process_at_the_members_address_campaigns() {
        let three = [1, 2, 3];
        assert!(first_may_campaign(&three, [member(5, Some(7)), member(5, None)]));
        assert!(
            !first_may_campaign(&three, [member(5, Some(8))]),
            "the original is running"
        );
        assert!(
            !first_may_campaign(&three, [member(5, None)]),
            "the original is stopped"
        );
        assert!(
            first_may_campaign(&three, [Report::default()]),
            "an older version"
        );
        assert!(first_may_campaign(&[1], []), "the only voter");
    }

    #[test]
    fn a_member_that_lacks_a_committed_entry_does_not_campaign() {
        assert!(!first_may_campaign(
            &[1, 2, 3],
            [member(5, Some(7)), member(6, Some(7))]
        ));
    }
}
