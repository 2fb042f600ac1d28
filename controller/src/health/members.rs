//! Problems of the controller cluster's members.

use super::{Concern, protection::Copies};
use crate::cluster::{MemberState, MemberStatus};
use holdfast_core::Name;

/// Whether the members at a site hold all data. A site without members is judged by its secondary stores instead.
pub(super) fn copies_at(members: &[MemberStatus], site: &Name) -> Copies {
    let there = members
        .iter()
        .filter(|member| member.site == *site && !member.is_witness);
    let is_catching_up =
        |member: &MemberStatus| member.state == MemberState::CatchingUp && member.problems.is_empty();
    if there.clone().next().is_none() || there.clone().any(|member| member.state == MemberState::InSync) {
        Copies::Complete
    } else if there.clone().any(is_catching_up) {
        Copies::Awaited(format!("site {site} is catching up"))
    } else {
        Copies::Failing(format!("site {site} has no controller that is in sync"))
    }
}

pub(super) fn concerns(members: &[MemberStatus], min_copies: usize) -> Vec<Concern> {
    let mut concerns = Vec::new();
    for member in members {
        let name = &member.name;
        let concern = |key: &str, text: String| {
            Concern::new(format!("member {name} {key}"), format!("controller {name}"), text)
        };
        if member.has_lost_backups {
            let text = "it may have the only copy of acknowledged backups, because the disks of other members were rolled back";
            let remedy = format!(
                "keep its directories. List the backups on its host with `holdfastctl recover --from STORE --kit FILE --list`; \
                 to return to them, stop the other controllers and run: holdfastctl site failover {} --force --kit FILE",
                member.site
            );
            concerns.push(concern("lost backups", text.into()).broken().helps(remedy));
            continue;
        }
        let remedy = format!("repair and start it, or replace it: holdfastctl cluster remove {name}");
        // One key for all states, so that the alert clears only when the member is in sync again.
        let state = match member.state {
            MemberState::InSync => None,
            MemberState::CatchingUp => Some(concern(
                "state",
                format!("catching up, {} MiB left to copy", member.missing_bytes >> 20),
            )),
            MemberState::Unreachable => {
                Some(concern("state", format!("unreachable at {}", member.address)).helps(remedy))
            }
            MemberState::Failed => Some(concern("state", "failed".into()).helps(remedy)),
        };
        let is_recovering = member.state == MemberState::CatchingUp && member.problems.is_empty();
        concerns.extend(state.map(|state| {
            if member.is_voter && !is_recovering {
                state.broken()
            } else {
                state
            }
        }));
        if !member.problems.is_empty() {
            concerns.push(concern("problems", member.problems.join("; ")));
        }
    }
    let voters = members.iter().filter(|member| member.is_voter);
    let (count, in_sync) = (
        voters.clone().count(),
        voters
            .filter(|member| member.state == MemberState::InSync && !member.is_witness)
            .count(),
    );
    if count > 1 && in_sync < min_copies {
        let text = format!(
            "only {in_sync} of {count} controllers are in sync; backups and WAL archiving wait until {min_copies} hold all data"
        );
        concerns.push(Concern::new("members in sync", "", text).broken());
    } else if count > 1 && 2 * in_sync <= count {
        // Only possible with a witness, whose vote lets writes continue on a minority of the stores.
        let text = format!(
            "only {in_sync} of {count} voters can store new backups, so losing a minority of the controllers could lose acknowledged data"
        );
        let remedy = "bring the other controllers back in sync, or make writes wait with `holdfastctl site min-copies`";
        concerns.push(Concern::new("members copies", "", text).broken().helps(remedy));
    }
    if members.len() == 2 {
        concerns.push(
            Concern::new("members", "", "a cluster of two controllers cannot fail over")
                .helps("add a third one"),
        );
    }
    concerns
}
