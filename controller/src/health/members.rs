//! Alerts about the members of the controller cluster: their state, free space and the failure tolerance.

use super::{Concern, Kind, cluster::FULL_WARNING_MS, kinds, protection::Copies};
use crate::{
    catalog::{CatalogView, Queries as _, primary::is_bucket},
    cluster::{LocalMember, MemberState, MemberStatus, ToleranceSample},
    error::Result,
};
use holdfast_core::{Name, UnixMillis};
use holdfast_policy::format_duration;
use std::{collections::BTreeMap, time::Duration};

/// A fault may lower the failure tolerance for this long before it is a problem. Restarts and elections take less.
const FAULT_GRACE: Duration = Duration::from_secs(10);
/// A member that is catching up may lower the failure tolerance for this long.
const CATCH_UP_GRACE: Duration = Duration::from_secs(15 * 60);

/// An asynchronous member may lag by this long before it is reported.
const ASYNC_LAG_MAX_MS: u64 = 3600 * 1000;

/// Whether a member at `site` holds all data. Returns `Complete` for a site without members, which the caller judges by
/// its secondary stores instead.
pub(super) fn copies_at(members: &[MemberStatus], site: &Name) -> Copies {
    let at_site = members
        .iter()
        .filter(|member| member.site == *site && !member.is_witness);
    let is_catching_up = |member: &MemberStatus| {
        member.state == MemberState::CatchingUp
            && member.problems.is_empty()
            && member.lag_ms < Some(ASYNC_LAG_MAX_MS)
    };
    if at_site.clone().next().is_none() || at_site.clone().any(|member| member.state == MemberState::InSync) {
        Copies::Complete
    } else if at_site.clone().any(is_catching_up) {
        Copies::Awaited(format!("site {site} is catching up"))
    } else {
        Copies::Failing(format!("site {site} has no controller that is in sync"))
    }
}

/// Milliseconds until each member's store is full, by node ID. All members store the same data, so the leader's growth
/// rate applies to each.
pub(crate) fn full_in(
    view: &CatalogView,
    members: &[MemberStatus],
    now: UnixMillis,
) -> Result<BTreeMap<u64, u64>> {
    let mut full_in = BTreeMap::new();
    if is_bucket(view)? {
        return Ok(full_in);
    }
    for member in members {
        if let Some(space) = member.space
            && let Some(remaining_ms) = view.room(space.usable(), now)?
        {
            full_in.insert(member.id, remaining_ms);
        }
    }
    Ok(full_in)
}

pub(super) fn concerns(view: &CatalogView, local: &LocalMember, now: UnixMillis) -> Result<Vec<Concern>> {
    let members = local.statuses();
    let min_copies = view.roster()?.map_or(1, |roster| roster.min_copies());
    let mut concerns = state_concerns(&members, min_copies);
    // Report a low tolerance only if no member has a critical concern, which would already be alerted.
    if !concerns.iter().any(|concern| concern.is_broken) {
        concerns.extend(local.tolerance_sample().as_ref().and_then(tolerance_concern));
    }
    if members.len() > 1 {
        let full_in = full_in(view, &members, now)?;
        concerns.extend(
            members
                .iter()
                .filter_map(|member| space_concern(member, full_in.get(&member.id).copied())),
        );
    }
    Ok(concerns)
}

fn tolerance_concern(sample: &ToleranceSample) -> Option<Concern> {
    let tolerance = &sample.tolerance;
    let (kind, remedy) = if sample.faulty_for > FAULT_GRACE {
        (
            kinds::tolerance_lowered(),
            "correct this before another controller fails; see `holdfastctl cluster status`",
        )
    } else if sample.low_for > CATCH_UP_GRACE {
        let remedy = "check the disk and the network of the controller that is catching up; see \
                      `holdfastctl cluster status`";
        (kinds::catch_up_slow(), remedy)
    } else {
        return None;
    };
    let text = format!(
        "the failure tolerance is {} instead of {}: {}",
        tolerance.current,
        tolerance.design,
        tolerance.reasons.join("; ")
    );
    Some(
        Concern::new(kind, "members tolerance", "", text)
            .broken()
            .with_remedy(remedy),
    )
}

/// Warns that a member's store is full or filling. The leader's forecast is omitted, because it is reported with the
/// primary store.
fn space_concern(member: &MemberStatus, full_in: Option<u64>) -> Option<Concern> {
    let text = match (member.space?.is_full(), member.is_leader) {
        (true, true) => "its store is full, and it remains the leader because too few in-sync controllers have ample free space".to_owned(),
        (true, false) => "its store is full".to_owned(),
        (false, true) => return None,
        (false, false) => format!(
            "its store will be full in {} at the growth rate of recent weeks",
            format_duration(full_in.filter(|left| *left < FULL_WARNING_MS)?)
        ),
    };
    let name = &member.name;
    let concern = Concern::new(
        kinds::member_space(),
        format!("member {name} space"),
        format!("controller {name}"),
        text,
    );
    Some(concern.with_remedy("add storage to it"))
}

/// Reports each member that is not in sync, then checks that enough members store new data. `min_copies` is the number
/// of primary stores that a write must reach.
fn state_concerns(members: &[MemberStatus], min_copies: usize) -> Vec<Concern> {
    let mut concerns = Vec::new();
    for member in members {
        let name = &member.name;
        let concern = |kind: Kind, key: &str, text: String| {
            Concern::new(
                kind,
                format!("member {name} {key}"),
                format!("controller {name}"),
                text,
            )
        };
        if member.has_lost_backups {
            let text = "it may have the only copy of acknowledged backups, because the disks of other members were rolled back";
            let remedy = format!(
                "keep its directories. List the backups on its host with `holdfastctl recover --from STORE --kit FILE --list`; \
                 to return to them, stop the other controllers and run: holdfastctl site failover {} --force --kit FILE",
                member.site
            );
            concerns.push(
                concern(kinds::member_has_lost_backups(), "lost backups", text.into())
                    .broken()
                    .with_remedy(remedy),
            );
            continue;
        }
        let remedy = format!("repair and start it, or replace it: holdfastctl cluster remove {name}");
        // One key for all states, so that the alert clears only when the member is in sync again.
        let state_concern = match member.state {
            MemberState::InSync => None,
            MemberState::CatchingUp if member.lag_ms.is_some() => {
                member.lag_ms.filter(|lag| *lag >= ASYNC_LAG_MAX_MS).map(|lag| {
                    let text = format!("it lacks the backups of the last {}", format_duration(lag));
                    concern(kinds::member_behind(), "state", text)
                        .with_remedy("check its link and `node.catch_up_rate`")
                })
            }
            MemberState::CatchingUp => Some(concern(
                kinds::member_catching_up(),
                "state",
                format!("catching up, {} MiB left to copy", member.missing_bytes >> 20),
            )),
            MemberState::Unreachable => {
                let text = format!("unreachable at {}", member.address);
                Some(concern(kinds::member_down(name), "state", text).with_remedy(remedy))
            }
            MemberState::Failed if member.is_diverged => {
                let remedy = "keep its store, which may hold the only copy of some backups; compare \
                    `holdfastctl recover --from STORE --kit KIT --list` with the catalog before you remove the member";
                Some(
                    concern(kinds::member_diverged(), "state", "its catalog differs".into())
                        .with_remedy(remedy),
                )
            }
            MemberState::Failed => {
                Some(concern(kinds::member_down(name), "state", "failed".into()).with_remedy(remedy))
            }
        };
        let is_recovering = member.state == MemberState::CatchingUp && member.problems.is_empty();
        let is_critical = member.is_diverged || (member.is_voter && !is_recovering);
        concerns.extend(state_concern.map(|concern| if is_critical { concern.broken() } else { concern }));
        if !member.problems.is_empty() {
            concerns.push(concern(
                kinds::member_alert(name),
                "problems",
                member.problems.join("; "),
            ));
        }
    }
    let voters = members.iter().filter(|member| member.is_voter);
    let voter_count = voters.clone().count();
    let in_sync = voters
        .filter(|member| member.state == MemberState::InSync && !member.is_witness)
        .count();
    if voter_count > 1 && in_sync < min_copies {
        let text = format!(
            "only {in_sync} of {voter_count} controllers are in sync; backups and WAL archiving wait until {min_copies} hold all data"
        );
        concerns.push(Concern::new(kinds::too_few_in_sync(), "members in sync", "", text).broken());
    } else if voter_count > 1 && 2 * in_sync <= voter_count {
        // Only possible with a witness, whose vote lets writes continue on a minority of the stores.
        let text = format!(
            "only {in_sync} of {voter_count} voters can store new backups, so losing a minority of the controllers could lose acknowledged data"
        );
        let remedy = "bring the other controllers back in sync, or make writes wait with `holdfastctl site min-copies`";
        concerns.push(
            Concern::new(kinds::too_few_copies(), "members copies", "", text)
                .broken()
                .with_remedy(remedy),
        );
    }
    if members.iter().filter(|member| !member.is_async).count() == 2 {
        concerns.push(
            Concern::new(
                kinds::two_members(),
                "members",
                "",
                "a cluster of two controllers cannot fail over",
            )
            .with_remedy("add a third one"),
        );
    }
    concerns
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn catching_up_is_given_more_time_than_a_fault() {
        let is_problem = |low_minutes: u64, faulty_seconds| {
            let sample = ToleranceSample {
                low_for: Duration::from_secs(low_minutes * 60),
                faulty_for: Duration::from_secs(faulty_seconds),
                ..ToleranceSample::default()
            };
            tolerance_concern(&sample).is_some_and(|concern| concern.is_broken)
        };
        assert!(!is_problem(14, 9));
        assert!(is_problem(1, 11));
        assert!(is_problem(16, 0));
    }
}
