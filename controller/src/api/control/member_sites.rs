//! The calls behind `holdfastctl site`.

use super::{Control, name_of, optional_name_of};
use crate::{
    catalog::{Actor, model::SiteChange},
    cluster::SiteStatus,
    error::Result,
    wire::invalid,
};
use holdfast_proto::v1::{self, configure_sites_request::Change};

impl Control {
    pub(super) fn layout(&self) -> Result<v1::Layout> {
        let layout = self.health.member.layout(&*self.fleet)?;
        let site = |site: SiteStatus| v1::MemberSite {
            name: site.name.to_string(),
            members: site.members.iter().map(ToString::to_string).collect(),
            has_leader: site.has_leader,
            on_loss: site.on_loss.as_str().into(),
            on_loss_now: site.on_loss_now.as_str().into(),
        };
        Ok(v1::Layout {
            sites: layout.sites.into_iter().map(site).collect(),
            preferred_site: layout.preferred_site.to_string(),
            home_site: layout.home_site.to_string(),
            min_copies: layout.min_copies as u32,
            tolerance: Some(v1::FailureTolerance {
                current: layout.tolerance.current,
                design: layout.tolerance.design,
                reasons: layout.tolerance.reasons,
                unknown: layout.tolerance.unknown,
            }),
        })
    }

    pub(super) async fn list_sites(
        &self,
        _: Actor,
        _: v1::ListSitesRequest,
    ) -> Result<v1::ListSitesResponse> {
        // Confirm the leadership, so that the answer is not stale.
        self.catalog.read().await?;
        Ok(v1::ListSitesResponse {
            layout: Some(self.layout()?),
        })
    }

    pub(super) async fn configure_sites(
        &self,
        actor: Actor,
        request: v1::ConfigureSitesRequest,
    ) -> Result<v1::ConfigureSitesResponse> {
        // `Assign` and `MinCopies` need approval, because they can reduce the number of copies that an acknowledged
        // write has.
        let change = match request.change {
            Some(Change::Assign(v1::SiteAssignment { member, site })) => {
                let (name, site) = (name_of(&member)?, name_of(&site)?);
                let details = serde_json::json!({"site": site});
                self.authorize(&actor, "site.assign", name.as_str(), details)
                    .await?;
                SiteChange::Assign { name, site }
            }
            Some(Change::MinCopies(copies)) => {
                let copies = (copies > 0).then_some(copies as usize);
                let details = serde_json::json!({"min_copies": copies});
                self.authorize(&actor, "site.min-copies", "", details).await?;
                SiteChange::MinCopies { copies }
            }
            Some(Change::Prefer(site)) => SiteChange::Prefer {
                site: name_of(&site)?,
            },
            None => return Err(invalid("the request contains no change")),
        };
        self.health
            .member
            .configure_sites(&self.catalog, actor, change)
            .await?;
        Ok(v1::ConfigureSitesResponse {})
    }

    pub(super) async fn fail_over_site(
        &self,
        actor: Actor,
        request: v1::FailOverSiteRequest,
    ) -> Result<v1::FailOverSiteResponse> {
        let site = optional_name_of(&request.site)?;
        let site = self.health.member.fail_over(&self.catalog, actor, site).await?;
        Ok(v1::FailOverSiteResponse {
            site: site.to_string(),
        })
    }
}
