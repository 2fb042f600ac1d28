//! Problems of the controller cluster's members.

use super::Concern;
use crate::cluster::{MemberState, MemberStatus};

pub(super) fn concerns(members: &[MemberStatus]) -> Vec<Concern> {
    let mut concerns = Vec::new();
    for member in members {
        let name = &member.name;
        let concern = |key: &str, text: String| {
            Concern::new(format!("member {name} {key}"), format!("controller {name}"), text)
        };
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
            .filter(|member| member.state == MemberState::InSync)
            .count(),
    );
    if count > 1 && 2 * in_sync <= count {
        let text = format!(
            "only {in_sync} of {count} controllers are in sync; backups and WAL archiving wait until a majority is"
        );
        concerns.push(Concern::new("members in sync", "", text).broken());
    }
    if members.len() == 2 {
        concerns.push(
            Concern::new("members", "", "a cluster of two controllers cannot fail over")
                .helps("add a third one"),
        );
    }
    concerns
}
