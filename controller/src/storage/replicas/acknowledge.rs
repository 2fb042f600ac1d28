//! `after`: a snapshot or a page of WAL is acknowledged only once it restores from other sites too. That takes every pack that its
//! vault has so far, since it may rely on any of them, and the earlier roots, since WAL is of use only without gaps.

use super::{
    Sites, blocking, members,
    objects::{self, Object},
    placement::{policy_of, primary_sites},
    replica::Replica,
    transfer::Transfer,
};
use crate::{
    catalog::{
        keys,
        kv::Read as _,
        model::{ReplicaChange, Session},
    },
    error::{Error, Result},
};
use bytes::Bytes;
use futures::future::{join_all, select_ok};
use holdfast_core::{ErrorKind, Name, SnapshotId, SourceRef, UnixMillis, VaultId};
use holdfast_store::ObjectKind;
use std::{sync::Arc, time::Duration};

/// How long one attempt waits for a site: for a snapshot, and for WAL, which piles up on its server meanwhile.
const TIMEOUT: (Duration, Duration) = (Duration::from_secs(1800), Duration::from_secs(120));
/// How often a copy is repeated at once because the store may have lost objects meanwhile.
const ATTEMPTS: usize = 3;

/// A root whose acknowledgement is due.
pub(crate) struct Pending<'a> {
    pub session: &'a Session,
    pub id: SnapshotId,
    pub root: &'a Bytes,
    /// When all below it was found in the primary store.
    pub checked_at: UnixMillis,
}

impl Sites {
    /// Whether acknowledgements of a source wait for other sites.
    pub(crate) fn delays(&self, source: &SourceRef) -> Result<bool> {
        Ok(policy_of(&self.catalog.view(), source)?.is_some_and(|policy| !policy.after.is_empty()))
    }

    /// Refuses WAL that would wait for a site that is away: each attempt would leave its packs in the primary store.
    pub(crate) fn check_reachable(&self, source: &SourceRef) -> Result<()> {
        let (view, replicas) = (self.catalog.view(), self.replicas());
        let Some(policy) = policy_of(&view, source)?.filter(|policy| policy.on_unavailable.is_wait()) else {
            return Ok(());
        };
        for site in &policy.after {
            let is_there = |replica: &Arc<Replica>| {
                replica.document.site == *site && replica.state.lock().away.is_none()
            };
            if !replicas.iter().any(is_there) && !primary_sites(&view)?.contains(site) {
                let text = format!(
                    "policy {} requires site {site}, which is unavailable; see `holdfastctl status`",
                    policy.name
                );
                return Err(Error::refused(ErrorKind::Unavailable, text));
            }
        }
        members::check_in_sync(&view, &policy)
    }

    /// Returns once the root may be acknowledged; `Unavailable` lets its agent ask again.
    pub(crate) async fn before_acknowledging(&self, pending: Pending<'_>) -> Result<()> {
        let (view, source) = (self.catalog.view(), &pending.session.source);
        // A store stays in step only by getting this root too.
        let take = |replica: Arc<Replica>| {
            let mut state = replica.state.lock();
            let in_step_at = state.in_step.remove(source).then_some(state.epoch);
            drop(state);
            (replica, in_step_at)
        };
        let replicas: Vec<_> = self.replicas().into_iter().map(take).collect();
        let Some(policy) = policy_of(&view, source)?.filter(|policy| !policy.after.is_empty()) else {
            return Ok(());
        };
        let (primary, waits) = (primary_sites(&view)?, policy.on_unavailable.is_wait());
        let mut copies = Vec::new();
        let mut sites = Vec::new();
        for site in &policy.after {
            // Once degraded, nothing waits for a site until it has caught up.
            if !primary.contains(site) && (waits || view.get(&keys::degraded(site, source))?.is_none()) {
                sites.push(site);
                copies.push(self.copy_to_site(site, &replicas, &pending));
            }
        }
        for (site, copied) in sites.into_iter().zip(join_all(copies).await) {
            let Err(why) = copied else { continue };
            if waits {
                let text = format!("policy {} is waiting for site {site}: {why}", policy.name);
                // The agent then opens the journal anew, and is refused before it sends anything.
                let reopens = pending.session.is_journal && self.check_reachable(source).is_err();
                let kind = if reopens {
                    ErrorKind::Fenced
                } else {
                    ErrorKind::Unavailable
                };
                return Err(Error::refused(kind, text));
            }
            tracing::warn!(%source, %site, why, "acknowledged without a copy at a required site");
            self.note(ReplicaChange::Degrade {
                site: site.clone(),
                source: source.clone(),
                vault: pending.session.vault,
            })
            .await?;
        }
        self.wait_for_members(pending.session, pending.id).await
    }

    /// One store of the site is enough.
    async fn copy_to_site(
        &self,
        site: &Name,
        replicas: &[(Arc<Replica>, Option<u64>)],
        pending: &Pending<'_>,
    ) -> Result<(), String> {
        let mut copies = Vec::new();
        for (replica, in_step_at) in replicas {
            if replica.document.site == *site {
                copies.push(Box::pin(self.copy_to_store(replica, *in_step_at, pending)));
            }
        }
        if copies.is_empty() {
            return Err("the site has no store".into());
        }
        let timeout = if pending.session.is_journal {
            TIMEOUT.1
        } else {
            TIMEOUT.0
        };
        match tokio::time::timeout(timeout, select_ok(copies)).await {
            Ok(copied) => copied.map(drop).map_err(|error| error.to_string()),
            Err(_) => Err("the site has not caught up yet".into()),
        }
    }

    async fn copy_to_store(
        &self,
        replica: &Arc<Replica>,
        in_step_at: Option<u64>,
        pending: &Pending<'_>,
    ) -> Result<()> {
        for _ in 0..ATTEMPTS {
            if self.try_copy(replica, in_step_at, pending).await? {
                return Ok(());
            }
        }
        let text = format!(
            "store {} keeps changing; see `holdfastctl status`",
            replica.document.name
        );
        Err(Error::refused(ErrorKind::Unavailable, text))
    }

    /// A new root may rely on any pack of its vault, and an archived pack cannot be restored.
    async fn check_not_archived(&self, replica: &Replica, vault: VaultId) -> Result<()> {
        let (view, archived) = (self.catalog.view(), replica.state.lock().archived.clone());
        if archived.is_empty() {
            return Ok(());
        }
        let name = replica.document.name.clone();
        blocking(move || {
            for kind in archived {
                if Object::find(&view, kind)?.is_some_and(|object| object.vault == vault) {
                    let text = format!("store {name} has data in an archive tier; see `holdfastctl status`");
                    return Err(Error::refused(ErrorKind::Unavailable, text));
                }
            }
            Ok(())
        })
        .await
    }

    /// False if the listing that the copy relied on is no longer valid.
    async fn try_copy(
        &self,
        replica: &Arc<Replica>,
        in_step_at: Option<u64>,
        pending: &Pending<'_>,
    ) -> Result<bool> {
        let transfer = Transfer::begin(self, replica).await?;
        let vault = pending.session.vault;
        let epoch = {
            let state = replica.state.lock();
            if state.listed_at.is_none() {
                return Ok(false);
            }
            state.epoch
        };
        self.check_not_archived(replica, vault).await?;
        let kind = ObjectKind::Root(vault, pending.id);
        let mut earlier = Vec::new();
        if in_step_at != Some(epoch) {
            let (view, replica) = (self.catalog.view(), Arc::clone(replica));
            earlier = blocking(move || {
                objects::roots(&view, |root| {
                    root.vault == vault && root.kind != kind && !replica.has(root)
                })
            })
            .await?;
        }
        transfer.vault(vault, earlier, pending.checked_at).await?;
        if pending.session.is_journal {
            transfer.write_early(kind, vault, pending.root).await?;
        } else {
            transfer.write(kind, vault, pending.root.clone()).await?;
        }
        // A clone may have deleted packs during the copy.
        self.check_owner(replica, &*transfer.store).await?;
        let mut state = replica.state.lock();
        if state.epoch == epoch {
            state.in_step.insert(pending.session.source.clone());
        }
        Ok(state.epoch == epoch)
    }
}
