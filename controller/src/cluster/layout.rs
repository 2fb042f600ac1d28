//! Which site losses a cluster survives. Pure.

use super::status::{MemberState, MemberStatus};
use holdfast_core::Name;
use std::collections::BTreeSet;

/// What happens when a site is lost with its disks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Survival {
    /// The other members continue to serve backups and restores.
    Automatic,
    /// The other members serve restores, but have too few copies to acknowledge a write.
    ReadOnly,
    /// A store survives, but without a quorum or without the newest data. It needs a forced failover.
    Forced,
    /// No member with a store survives.
    None,
}

impl Survival {
    /// The name in JSON and on the wire.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Automatic => "automatic",
            Self::ReadOnly => "read-only",
            Self::Forced => "forced",
            Self::None => "none",
        }
    }
}

/// One site of the cluster.
#[derive(Debug, Clone)]
#[allow(
    missing_docs,
    reason = "the fields are documented at `holdfast.v1.MemberSite`"
)]
pub struct SiteStatus {
    pub name: Name,
    pub members: Vec<Name>,
    pub has_leader: bool,
    pub on_loss: Survival,
    pub on_loss_now: Survival,
}

/// The sites of the cluster.
#[derive(Debug, Clone)]
#[allow(missing_docs, reason = "the fields are documented at `holdfast.v1.Layout`")]
pub struct Layout {
    pub sites: Vec<SiteStatus>,
    pub preferred_site: Name,
    pub home_site: Name,
    pub min_copies: usize,
}

impl Layout {
    pub(super) fn new(
        members: &[MemberStatus],
        min_copies: usize,
        preferred_site: Name,
        home_site: Name,
    ) -> Self {
        let names: BTreeSet<&Name> = members.iter().map(|member| &member.site).collect();
        let status = |site: &Name| {
            let own = || members.iter().filter(|member| member.site == *site);
            SiteStatus {
                name: site.clone(),
                members: own().map(|member| member.name.clone()).collect(),
                has_leader: own().any(|member| member.is_leader),
                on_loss: survival(members, min_copies, site, |_| MemberState::InSync),
                on_loss_now: survival(members, min_copies, site, |member| member.state),
            }
        };
        Self {
            sites: names.into_iter().map(status).collect(),
            preferred_site,
            home_site,
            min_copies,
        }
    }
}

fn survival(
    members: &[MemberStatus],
    min_copies: usize,
    lost: &Name,
    state: impl Fn(&MemberStatus) -> MemberState,
) -> Survival {
    let is_running =
        |member: &MemberStatus| matches!(state(member), MemberState::InSync | MemberState::CatchingUp);
    let left = || {
        members
            .iter()
            .filter(|member| member.site != *lost && is_running(member))
    };
    let voters = members.iter().filter(|member| member.is_voter).count();
    let has_quorum = 2 * left().filter(|member| member.is_voter).count() > voters;
    let copies = left()
        .filter(|member| member.is_voter && !member.is_witness && state(member) == MemberState::InSync)
        .count();
    if has_quorum && copies >= min_copies {
        Survival::Automatic
    } else if has_quorum && copies > 0 {
        Survival::ReadOnly
    } else if left().any(|member| !member.is_witness) {
        Survival::Forced
    } else {
        Survival::None
    }
}

#[cfg(test)]
mod tests {
    use super::{
        Survival::{Automatic, Forced, None, ReadOnly},
        *,
    };

    /// Sites are separated by `/`. A member is in sync (`d`), catching up (`c`), unreachable (`u`), a learner (`l`), a
    /// witness (`w`) or an unreachable witness (`x`).
    fn layout(text: &str, min_copies: usize) -> Layout {
        let name = |site: usize| format!("site{site}").parse::<Name>().unwrap();
        let member = |site: usize, kind: char| MemberStatus {
            id: 0,
            name: name(site),
            address: String::new(),
            site: name(site),
            is_witness: "wx".contains(kind),
            is_leader: false,
            is_voter: kind != 'l',
            state: match kind {
                'c' => MemberState::CatchingUp,
                'u' | 'x' => MemberState::Unreachable,
                _ => MemberState::InSync,
            },
            version: String::new(),
            applied_index: 0,
            catalog_hash: String::new(),
            lag_entries: 0,
            missing_bytes: 0,
            log_sync_ms: 0,
            problems: Vec::new(),
            has_lost_backups: false,
        };
        let mut members = Vec::new();
        for (site, kinds) in text.split('/').enumerate() {
            members.extend(kinds.chars().map(|kind| member(site, kind)));
        }
        Layout::new(&members, min_copies, name(0), name(0))
    }

    #[test]
    fn each_layout_survives_the_losses_in_this_table() {
        let table: [(&str, usize, &[Survival]); 14] = [
            ("d", 1, &[None]),
            ("ddd", 2, &[None]),
            ("d/l", 1, &[Forced, Automatic]),
            ("d/d", 2, &[Forced, Forced]),
            ("dd/d", 2, &[Forced, Automatic]),
            ("dd/dl", 2, &[Forced, Automatic]),
            ("ddd/dd", 3, &[Forced, Automatic]),
            ("d/d/d", 2, &[Automatic; 3]),
            ("dd/dd/d", 3, &[Automatic; 3]),
            ("d/d/w", 1, &[Automatic; 3]),
            ("dd/dd/w", 2, &[Automatic; 3]),
            ("d/d/w", 2, &[ReadOnly, ReadOnly, Automatic]),
            ("dw/d", 1, &[Forced, Automatic]),
            ("dd/w", 1, &[None, Automatic]),
        ];
        for (text, min_copies, expected) in table {
            let sites = layout(text, min_copies).sites;
            let found: Vec<_> = sites.iter().map(|site| site.on_loss).collect();
            assert_eq!(found, expected, "{text}");
            assert!(
                sites.iter().all(|site| site.on_loss_now == site.on_loss),
                "{text}"
            );
        }
    }

    #[test]
    fn members_that_are_not_in_sync_weaken_only_the_current_verdict() {
        let table = [
            ("d/c/w", 1, [Forced, Automatic, Automatic]),
            ("d/u/w", 1, [None, Automatic, Forced]),
            ("d/d/x", 1, [Forced, Forced, Automatic]),
            ("d/c/d", 2, [ReadOnly, Automatic, ReadOnly]),
            ("dd/du/w", 2, [Forced, Automatic, Automatic]),
        ];
        for (text, min_copies, expected) in table {
            let sites = layout(text, min_copies).sites;
            let found: Vec<_> = sites.iter().map(|site| site.on_loss_now).collect();
            assert_eq!(found, expected, "{text}");
            assert!(sites.iter().all(|site| site.on_loss == Automatic), "{text}");
        }
    }
}
