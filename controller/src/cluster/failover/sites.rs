//! Site operations of the active member: configuration, planned failover, and the return to the preferred site.
//!
//! The *active* member is the leader while it serves clients, and a *tenure* is one such period. The *preferred* site
//! is the one whose members should lead.

use super::layout::Layout;
use crate::{
    catalog::{
        Actor, Command, Queries as _,
        model::{RosterChange, SiteChange},
    },
    cluster::{
        member::LocalMember,
        membership::current_roster,
        network::peers::POLL_INTERVAL,
        status::{MemberState, MemberStatus},
    },
    error::{Error, Result},
    fleet::Fleet,
    raft::Catalog,
};
use holdfast_core::Name;
use holdfast_policy::StoreDocument;
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

/// How long a member at the preferred site must have been ready before leadership returns to it.
const RETURN_DELAY: Duration = Duration::from_secs(10);
/// Maximum number of times that `RETURN_DELAY` doubles. It doubles with each return, so that an unstable site does not
/// keep interrupting the cluster.
const RETURN_DOUBLINGS_MAX: u32 = 6;
/// The delay goes back to `RETURN_DELAY` once leadership has not been returned for this long.
const RETURN_DELAY_RESET: Duration = Duration::from_secs(3600);

impl LocalMember {
    /// This member's site.
    pub(crate) fn site(&self) -> Result<Name> {
        let roster = self.catalog.view().roster()?;
        match roster.as_ref().and_then(|roster| roster.member(self.id())) {
            Some(own) => Ok(own.site.clone()),
            None => self.config.site(),
        }
    }

    /// The members' sites, and which losses the cluster survives.
    pub(crate) fn layout(&self, fleet: &dyn Fleet) -> Result<Layout> {
        let model = self.cluster_model(fleet);
        Ok(match self.catalog.view().roster()? {
            Some(roster) => Layout::new(&model, roster.preferred_site, roster.home_site),
            // A single controller's site is both the preferred site and the home site.
            None => Layout::new(&model, self.site()?, self.site()?),
        })
    }

    /// Records this member's store under its site.
    pub(crate) async fn record_store(&self, catalog: &Catalog) -> Result<()> {
        let command = Command::AddStore {
            store: self.copy.store.id(),
            site: self.site()?,
            path: self.config.served_store()?.path.display().to_string(),
        };
        catalog.propose(Actor::System, None, command).await.map(drop)
    }

    /// Refuses a site that has a secondary store. A site consists of either members or secondary stores, so that its
    /// name in a policy is unambiguous.
    pub(crate) fn check_site_is_free(&self, site: &Name) -> Result<()> {
        for store in self.catalog.view().replicas()? {
            if serde_json::from_str::<StoreDocument>(&store.document).is_ok_and(|store| store.site == *site) {
                return Err(Error::conflict(format!(
                    "site {site} belongs to the secondary store {}; choose another name for the controllers' site",
                    store.name
                )));
            }
        }
        Ok(())
    }

    pub(crate) async fn configure_sites(
        self: &Arc<Self>,
        catalog: &Catalog,
        actor: Actor,
        change: SiteChange,
    ) -> Result<()> {
        if let SiteChange::Assign { site, .. } = &change {
            self.check_site_is_free(site)?;
        }
        self.change(catalog, actor, RosterChange::Sites(change)).await?;
        self.record_store(catalog).await
    }

    /// Makes `site`, by default the home site, the preferred site, and starts a handover to it. Returns that site.
    ///
    /// Fails without a change unless a member there can take over now.
    pub(crate) async fn fail_over(
        self: &Arc<Self>,
        catalog: &Catalog,
        actor: Actor,
        site: Option<Name>,
    ) -> Result<Name> {
        let roster = current_roster(catalog).await?;
        let site = site.unwrap_or_else(|| roster.home_site.clone());
        let is_at_site = |id: &u64| roster.member(*id).is_some_and(|member| member.site == site);
        let successor = if is_at_site(&self.id()) {
            None
        } else {
            let ready = self.successors().into_iter().find(is_at_site);
            Some(ready.ok_or_else(|| cannot_take_over(&site, &self.statuses()))?)
        };
        if roster.preferred_site != site || successor.is_some() {
            let change = SiteChange::FailOver { site: site.clone() };
            self.change(catalog, actor, RosterChange::Sites(change)).await?;
            self.state.lock().transfer_to = successor;
        }
        Ok(site)
    }

    /// The member at the preferred site that should lead instead of this one.
    fn preferred_successor(&self) -> Option<u64> {
        let roster = self.roster()?;
        if roster.is_preferred(self.id()) || self.catalog.now() < roster.return_after {
            return None;
        }
        self.successors().into_iter().find(|id| roster.is_preferred(*id))
    }
}

/// Starts a handover once a member at the preferred site has been ready for long enough. Runs for the whole tenure.
pub(crate) async fn return_to_preferred(member: Arc<LocalMember>) {
    member.wait_until_clustered().await;
    let mut ready_since = Instant::now();
    loop {
        sleep(POLL_INTERVAL).await;
        let Some(successor) = member.preferred_successor() else {
            ready_since = Instant::now();
            continue;
        };
        let mut state = member.state.lock();
        let recent_returns = state.returns.filter(|(_, at)| at.elapsed() < RETURN_DELAY_RESET);
        let doublings = recent_returns.map_or(0, |(count, _)| count.min(RETURN_DOUBLINGS_MAX));
        if state.transfer_to.is_none() && ready_since.elapsed() >= RETURN_DELAY * 2_u32.pow(doublings) {
            tracing::info!(node = successor, "returning leadership to the preferred site");
            state.transfer_to = Some(successor);
            state.returns = Some((doublings + 1, Instant::now()));
            ready_since = Instant::now();
        }
    }
}

/// Explains for each member of a site why it cannot lead.
fn cannot_take_over(site: &Name, members: &[MemberStatus]) -> Error {
    let reason = |member: &MemberStatus| {
        let obstacle = match member.state {
            _ if member.is_witness => "is a witness and has no store",
            _ if member.is_async => "is asynchronous, so it needs --force",
            MemberState::Unreachable => "is unreachable",
            MemberState::Failed => "has failed",
            MemberState::CatchingUp => "is still catching up",
            MemberState::InSync if !member.is_voter => {
                "does not vote, because a cluster needs three or five voters"
            }
            MemberState::InSync if member.space.is_some_and(|space| space.is_full()) => "has a full store",
            MemberState::InSync => "is not ready to serve",
        };
        format!("{} {obstacle}", member.name)
    };
    let reasons: Vec<String> = members
        .iter()
        .filter(|member| member.site == *site)
        .map(reason)
        .collect();
    if reasons.is_empty() {
        return Error::not_found(format!(
            "site {site} has no controller; see `holdfastctl site list`"
        ));
    }
    Error::conflict(format!(
        "no controller at site {site} can take over: {}; see `holdfastctl cluster members`",
        reasons.join("; ")
    ))
}
