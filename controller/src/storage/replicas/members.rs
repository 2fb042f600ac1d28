//! Implements a policy's `after` setting for the sites of cluster members. Such a site counts only while one of its
//! members is in sync.

use super::{
    StoreSet,
    placement::{policy_of, primary_sites},
};
use crate::{
    catalog::{CatalogView, Queries as _, model::Session},
    error::{Error, Result},
};
use holdfast_core::{ErrorKind, Name, SnapshotId, SourceRef};
use holdfast_policy::Policy;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long one attempt waits for a member to catch up.
const TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl StoreSet {
    /// Waits until every controller site in the policy's `after` holds all packs, and also `root` if it is committed.
    pub(crate) async fn wait_for_members(&self, session: &Session, root: SnapshotId) -> Result<()> {
        let view = self.catalog.view();
        if view.roster()?.is_none() {
            return Ok(());
        }
        let Some(policy) =
            policy_of(&view, &session.source)?.filter(|policy| policy.on_unavailable.is_wait())
        else {
            return Ok(());
        };
        let deadline = Instant::now() + TIMEOUT;
        loop {
            // Read this before the members' state: the entry that clears the pending root also records which members
            // lack it.
            let is_stored = view.pending_root(root)?.is_none();
            let Some(site) = lagging_site(&view, &policy, is_stored)? else {
                return Ok(());
            };
            if Instant::now() >= deadline {
                // `Fenced` makes the agent reopen the journal, which is refused before it sends any data.
                let must_reopen = session.is_journal && is_stored;
                let kind = if must_reopen {
                    ErrorKind::Fenced
                } else {
                    ErrorKind::Unavailable
                };
                return Err(waiting_error(&view, kind, &policy, &site));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// The member sites at which a stream's frames must be stored before they are acknowledged. Secondary stores receive only
/// pages, so a synchronous writer is refused if its policy waits for one.
pub(crate) fn stream_sites(
    view: &CatalogView,
    source: &SourceRef,
    is_synchronous: bool,
) -> Result<Vec<Name>> {
    let Some(policy) = policy_of(view, source)? else {
        return Ok(Vec::new());
    };
    let primary = primary_sites(view)?;
    if let Some(site) = policy
        .after
        .iter()
        .find(|site| is_synchronous && !primary.contains(*site))
    {
        return Err(Error::invalid(format!(
            "{source} cannot be streamed synchronously: policy {} acknowledges only after site {site}, which has no controller. \
             Add a controller there, remove the site from `after`, or stream asynchronously",
            policy.name
        )));
    }
    let required = |site: &&Name| policy.on_unavailable.is_wait() && primary.contains(*site);
    Ok(policy.after.iter().filter(required).cloned().collect())
}

/// Refuses while a member site in the policy's `after` has no in-sync member.
pub(super) fn check_in_sync(view: &CatalogView, policy: &Policy) -> Result<()> {
    lagging_site(view, policy, true)?.map_or(Ok(()), |site| {
        Err(waiting_error(view, ErrorKind::Unavailable, policy, &site))
    })
}

/// The first controller site in the policy's `after` that has no in-sync member. Until `is_root_stored`, every such
/// site counts as lagging.
fn lagging_site(view: &CatalogView, policy: &Policy, is_root_stored: bool) -> Result<Option<Name>> {
    let Some(roster) = view.roster()? else {
        return Ok(None);
    };
    let mut sites = policy.after.iter().filter(|site| roster.has_store_at(site));
    Ok(sites
        .find(|site| !(is_root_stored && roster.is_in_sync_at(site)))
        .cloned())
}

fn waiting_error(view: &CatalogView, kind: ErrorKind, policy: &Policy, site: &Name) -> Error {
    if matches!(view.roster(), Ok(Some(roster)) if roster.is_async_site(site)) {
        return Error::invalid(format!(
            "policy {} waits for site {site}, whose controllers are asynchronous; remove the site from `after`",
            policy.name
        ));
    }
    let text = format!(
        "policy {} is waiting for site {site}: no controller there holds all data; see `holdfastctl cluster members`",
        policy.name
    );
    Error::refused(kind, text)
}
