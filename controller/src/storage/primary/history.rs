//! Notices a bucket that lacks recent objects: one that was restored from an older copy, or a copy at another endpoint.
//! Such a bucket has the right marker and may have the right claim, so only its contents show the difference.

use super::{Bucket, catalog_failure};
use crate::{catalog::Queries as _, storage::objects::Object};
use holdfast_core::{PackId, SnapshotId};
use holdfast_store::{ObjectKind, ObjectName, Store as _, StoreError};

#[derive(Default)]
pub(super) struct History {
    /// The root that this leader has confirmed last. Any older state of the bucket lacks it.
    newest_root: Option<ObjectKind>,
    /// Such a root that was found missing, until the root scrub takes it.
    lost_root: Option<SnapshotId>,
    /// A registered pack that this member could not index.
    unindexed_pack: Option<PackId>,
}

impl Bucket {
    /// Checks that the newest root still exists. `next` then takes its place.
    pub(crate) async fn check_newest_root(&self, next: Option<ObjectKind>) -> Result<(), StoreError> {
        let (view, newest) = (&self.0.view, self.0.state.lock().history.newest_root);
        if let Some(kind @ ObjectKind::Root(_, id)) = newest
            && self.is_missing(&kind.into()).await?
        {
            let is_needed = Object::find(view, kind).map_err(catalog_failure)?.is_some();
            let history = &mut self.0.state.lock().history;
            history.newest_root.take_if(|newest| *newest == kind);
            if is_needed {
                tracing::error!(root = %id, "the bucket has lost its newest root; checking all others");
                history.lost_root = Some(id);
            }
        }
        if next.is_some() {
            self.0.state.lock().history.newest_root = next;
        }
        Ok(())
    }

    /// Returns the root that [`Self::check_newest_root`] has found missing since the last call.
    pub(crate) fn take_lost_root(&self) -> Option<SnapshotId> {
        self.0.state.lock().history.lost_root.take()
    }

    /// Records a pack that could not be indexed, and that the next test therefore looks up.
    pub(crate) fn record_unindexed(&self, pack: PackId) {
        self.0.state.lock().history.unindexed_pack = Some(pack);
    }

    pub(crate) fn has_unindexed(&self) -> bool {
        self.0.state.lock().history.unindexed_pack.is_some()
    }

    /// Fails while this member does not find a pack that the leader believes to be stored.
    pub(super) async fn check_unindexed(&self) -> Result<(), StoreError> {
        let Some(id) = self.0.state.lock().history.unindexed_pack else {
            return Ok(());
        };
        let view = &self.0.view;
        let damage = view
            .pack(id)
            .and_then(|pack| pack.map(|pack| view.pack_damage(pack.vault, id)).transpose());
        let is_expected = matches!(damage.map_err(catalog_failure)?, Some(None));
        if is_expected && self.is_missing(&ObjectName::pack(&id)).await? {
            return Err(self.unavailable(format!(
                "it lacks pack {id}, which the leader has stored; check that all credentials files name the same \
                 service, then run `holdfastctl verify`"
            )));
        }
        (self.0.state.lock().history.unindexed_pack).take_if(|pack| *pack == id);
        Ok(())
    }

    async fn is_missing(&self, name: &ObjectName) -> Result<bool, StoreError> {
        match self.head(name).await {
            Err(error) if error.is_unreadable() => Ok(false),
            len => Ok(len?.is_none()),
        }
    }
}
