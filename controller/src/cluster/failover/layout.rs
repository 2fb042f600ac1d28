//! Computes which site losses a cluster survives. Performs no I/O.

use crate::cluster::tolerance::{Model, Survival, Tolerance};
use holdfast_core::Name;
use std::collections::BTreeSet;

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
    pub tolerance: Tolerance,
}

impl Layout {
    pub(crate) fn new(model: &Model, preferred_site: Name, home_site: Name) -> Self {
        let (members, fault_free) = (|| model.nodes.iter().map(|node| &node.status), model.designed());
        let names: BTreeSet<&Name> = members().map(|member| &member.site).collect();
        let status = |site: &Name| {
            let site_members = || members().filter(|member| member.site == *site);
            let lost = site_members().map(|member| member.id).collect();
            SiteStatus {
                name: site.clone(),
                members: site_members().map(|member| member.name.clone()).collect(),
                has_leader: site_members().any(|member| member.is_leader),
                on_loss: fault_free.survival(&lost),
                on_loss_now: model.survival(&lost),
            }
        };
        Self {
            sites: names.into_iter().map(status).collect(),
            preferred_site,
            home_site,
            min_copies: model.min_copies,
            tolerance: model.tolerance(),
        }
    }
}
