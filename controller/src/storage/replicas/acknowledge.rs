//! Implements a policy's `after` setting: a snapshot or WAL page is acknowledged only once it can be restored from the
//! named sites too.
//!
//! The site then needs every pack that the vault has so far, because the new root may rely on any of them. It also
//! needs the earlier roots, because WAL is useful only without gaps.

use super::{
    StoreSet, blocking, members,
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

/// How long one attempt waits for a site to receive a snapshot.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(1800);
/// The same for a journal page. It is shorter, because WAL accumulates on its server meanwhile.
const JOURNAL_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum number of immediate attempts at a copy. A copy is repeated if the store's epoch changed during it, which
/// means that the store may have lost objects.
const COPY_ATTEMPTS_MAX: usize = 3;

/// The root object of a snapshot or journal page that is waiting to be acknowledged.
pub(crate) struct PendingAcknowledgement<'a> {
    pub session: &'a Session,
    pub id: SnapshotId,
    pub root: &'a Bytes,
    /// When the check ran that found all of the root's data in the primary store.
    pub checked_at: UnixMillis,
}

impl StoreSet {
    /// Whether acknowledgements of a source wait for other sites.
    pub(crate) fn waits_for_sites(&self, source: &SourceRef) -> Result<bool> {
        Ok(policy_of(&self.catalog.view(), source)?.is_some_and(|policy| !policy.after.is_empty()))
    }

    /// Refuses WAL that would wait for an offline site, because each attempt would leave its packs in the primary
    /// store.
    pub(crate) fn check_reachable(&self, source: &SourceRef) -> Result<()> {
        let (view, replicas) = (self.catalog.view(), self.replicas());
        let Some(policy) = policy_of(&view, source)?.filter(|policy| policy.on_unavailable.is_wait()) else {
            return Ok(());
        };
        for site in &policy.after {
            let is_available = |replica: &Arc<Replica>| {
                replica.document.site == *site && replica.state.lock().unavailable_reason.is_none()
            };
            if !replicas.iter().any(is_available) && !primary_sites(&view)?.contains(site) {
                let text = format!(
                    "policy {} requires site {site}, which is unavailable; see `holdfastctl status`",
                    policy.name
                );
                return Err(Error::refused(ErrorKind::Unavailable, text));
            }
        }
        members::check_in_sync(&view, &policy)
    }

    /// Waits until the root may be acknowledged. On `Unavailable`, the agent retries.
    pub(crate) async fn before_acknowledging(&self, pending: PendingAcknowledgement<'_>) -> Result<()> {
        let (view, source) = (self.catalog.view(), &pending.session.source);
        // A store is in sync for a source if it has all the source's earlier roots. Clear that state for every store
        // now; it is set again only for the stores that receive this root too.
        let take_sync_state = |replica: Arc<Replica>| {
            let mut state = replica.state.lock();
            let in_sync_epoch = state.in_sync_sources.remove(source).then_some(state.epoch);
            drop(state);
            (replica, in_sync_epoch)
        };
        let replicas: Vec<_> = self.replicas().into_iter().map(take_sync_state).collect();
        let Some(policy) = policy_of(&view, source)?.filter(|policy| !policy.after.is_empty()) else {
            return Ok(());
        };
        let (primary, must_wait) = (primary_sites(&view)?, policy.on_unavailable.is_wait());
        let mut copies = Vec::new();
        let mut sites = Vec::new();
        for site in &policy.after {
            // Once a site is marked as degraded, acknowledgements do not wait for it until it has caught up.
            if !primary.contains(site) && (must_wait || view.get(&keys::degraded(site, source))?.is_none()) {
                sites.push(site);
                copies.push(self.copy_to_site(site, &replicas, &pending));
            }
        }
        for (site, copied) in sites.into_iter().zip(join_all(copies).await) {
            let Err(why) = copied else { continue };
            if must_wait {
                let text = format!("policy {} is waiting for site {site}: {why}", policy.name);
                // `Fenced` makes the agent reopen the journal, which is refused before it sends any data.
                let must_reopen = pending.session.is_journal && self.check_reachable(source).is_err();
                let kind = if must_reopen {
                    ErrorKind::Fenced
                } else {
                    ErrorKind::Unavailable
                };
                return Err(Error::refused(kind, text));
            }
            tracing::warn!(%source, %site, why, "acknowledged without a copy at a required site");
            self.propose_change(ReplicaChange::Degrade {
                site: site.clone(),
                source: source.clone(),
                vault: pending.session.vault,
            })
            .await?;
        }
        self.wait_for_members(pending.session, pending.id).await
    }

    /// Copies the root to a site. It succeeds as soon as one store of the site has it.
    ///
    /// `replicas` pairs each secondary store with the epoch in which it had all earlier roots of the source, if any.
    async fn copy_to_site(
        &self,
        site: &Name,
        replicas: &[(Arc<Replica>, Option<u64>)],
        pending: &PendingAcknowledgement<'_>,
    ) -> Result<(), String> {
        let mut copies = Vec::new();
        for (replica, in_sync_epoch) in replicas {
            if replica.document.site == *site {
                copies.push(Box::pin(self.copy_to_store(replica, *in_sync_epoch, pending)));
            }
        }
        if copies.is_empty() {
            return Err("the site has no store".into());
        }
        let timeout = if pending.session.is_journal {
            JOURNAL_TIMEOUT
        } else {
            SNAPSHOT_TIMEOUT
        };
        match tokio::time::timeout(timeout, select_ok(copies)).await {
            Ok(copied) => copied.map(drop).map_err(|error| error.to_string()),
            Err(_) => Err("the site has not caught up yet".into()),
        }
    }

    async fn copy_to_store(
        &self,
        replica: &Arc<Replica>,
        in_sync_epoch: Option<u64>,
        pending: &PendingAcknowledgement<'_>,
    ) -> Result<()> {
        for _ in 0..COPY_ATTEMPTS_MAX {
            if self.try_copy(replica, in_sync_epoch, pending).await? {
                return Ok(());
            }
        }
        let text = format!(
            "store {} keeps changing; see `holdfastctl status`",
            replica.document.name
        );
        Err(Error::refused(ErrorKind::Unavailable, text))
    }

    /// Fails if the store has moved any object of the vault to an archive tier. A new root may rely on any pack of its
    /// vault, and an archived pack cannot be restored.
    async fn check_not_archived(&self, replica: &Replica, vault: VaultId) -> Result<()> {
        let (view, archived) = (self.catalog.view(), replica.state.lock().in_archive_tier.clone());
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

    /// Copies the root and everything it needs to one store. Returns `false` if the listing that the copy relied on is
    /// no longer valid.
    async fn try_copy(
        &self,
        replica: &Arc<Replica>,
        in_sync_epoch: Option<u64>,
        pending: &PendingAcknowledgement<'_>,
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
        let mut earlier_roots = Vec::new();
        if in_sync_epoch != Some(epoch) {
            let (view, replica) = (self.catalog.view(), Arc::clone(replica));
            earlier_roots = blocking(move || {
                objects::roots(&view, |root| {
                    root.vault == vault && root.kind != kind && !replica.has(root)
                })
            })
            .await?;
        }
        transfer
            .copy_vault(vault, earlier_roots, pending.checked_at)
            .await?;
        if pending.session.is_journal {
            transfer.write_uncommitted_root(kind, vault, pending.root).await?;
        } else {
            transfer.write(kind, vault, pending.root.clone()).await?;
        }
        // A clone of this controller may have deleted packs during the copy.
        self.check_owner(replica, &*transfer.store).await?;
        let mut state = replica.state.lock();
        if state.epoch == epoch {
            state.in_sync_sources.insert(pending.session.source.clone());
        }
        Ok(state.epoch == epoch)
    }
}
