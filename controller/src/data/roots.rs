//! Root objects of snapshots and journal pages: checks of the signer, write-once storage, and the proposal that records
//! them in the catalog.

use super::Data;
use crate::{
    catalog::{
        Actor, CatalogView, Command, Queries, Reply,
        model::{PendingRoot, Session},
        primary::PrimaryBucket,
    },
    error::{Error, Result},
    storage::{closure, links::LinkReader},
};
use bytes::Bytes;
use holdfast_core::{ErrorKind, HasKind, SnapshotId, VaultId, limits};
use holdfast_net::trace::current_traceparent;
use holdfast_repo::RootClear;
use holdfast_store::{Finished, ObjectName};
use std::sync::Arc;

/// Returns the error for a root that its session may not submit.
pub(super) fn denied<T>(reason: impl std::fmt::Display) -> Result<T> {
    Err(Error::denied(format!("the root was rejected: {reason}")))
}

impl Data {
    /// Decodes a root, and checks that the session's agent signed it and that its kind, vault and source match the
    /// session.
    pub(super) fn decode_root(&self, session: &Session, bytes: &[u8]) -> Result<RootClear> {
        let clear = RootClear::decode(bytes)?;
        let agent = self.parts.catalog.view().agent(&session.agent)?;
        let Some(agent) = agent.filter(|agent| agent.incarnation == session.incarnation) else {
            return denied(format_args!("agent {} is no longer registered", session.agent));
        };
        if agent.signing_key != clear.signer {
            return denied(format_args!(
                "it is not signed with the key that agent {} registered",
                session.agent
            ));
        }
        if clear.is_journal != session.is_journal {
            return denied("its type (snapshot or journal page) does not match the session");
        }
        if clear.vault != session.vault || clear.source != session.source {
            return denied("its vault or source differs from that of the session");
        }
        crate::storage::key_epoch::check(&self.parts.catalog.view(), session, clear.epoch)?;
        Ok(clear)
    }

    /// Returns a reader for the links of the vault's nodes.
    pub(super) fn link_reader(&self, vault: VaultId) -> LinkReader {
        LinkReader {
            store: Arc::clone(&self.parts.store),
            index: Arc::clone(&self.parts.index),
            vault,
        }
    }

    /// Makes a root object durable and proposes the command that records it. The outer error means that nothing was
    /// proposed; the inner result is that of the proposal, with its log index.
    ///
    /// In a cluster, and with a bucket, the root travels in the log entry, so no store gets one that was not committed.
    pub(super) async fn propose_root(
        &self,
        actor: Actor,
        command: Command,
        (vault, id): (VaultId, SnapshotId),
        root: &Bytes,
    ) -> Result<Result<(u64, Reply)>> {
        let catalog = &self.parts.catalog;
        if roots_travel_in_log(&catalog.view())? {
            let root = PendingRoot {
                vault,
                id,
                bytes: root.to_vec(),
            };
            return Ok(catalog
                .propose_with_root(actor, current_traceparent(), command, root)
                .await);
        }
        self.put_root(&ObjectName::root(&vault, &id), root).await?;
        Ok(catalog
            .propose_traced(actor, None, current_traceparent(), command)
            .await)
    }

    /// Stores a root under its name. A different existing root is not replaced, because the outcome of its proposal is
    /// unknown.
    async fn put_root(&self, name: &ObjectName, root: &Bytes) -> Result<()> {
        if self.parts.store.put(name, root.clone()).await? == Finished::AlreadyThere
            && self.parts.store.get(name, limits::ROOT_MAX).await? != *root
        {
            return Err(Error::conflict(format!(
                "a different root was already submitted as {name}; open a new session"
            )));
        }
        Ok(())
    }

    /// Deletes a root that the catalog will never record. Call this only after a final refusal.
    pub(super) async fn delete_rejected_root(&self, name: &ObjectName) {
        // Only a single controller deletes it. A cluster member stores a root only after it was committed, possibly by
        // a later leader.
        if !matches!(roots_travel_in_log(&self.parts.catalog.view()), Ok(false)) {
            return;
        }
        if let Err(error) = self.parts.store.delete(name).await {
            tracing::warn!(%name, %error, "a rejected root object remains in the store until the next gc");
        }
    }
}

fn roots_travel_in_log(view: &CatalogView) -> Result<bool> {
    Ok(view.roster()?.is_some() || PrimaryBucket::read(view)?.is_some())
}

/// Whether the catalog refused a root only because packs of its vault were lost after `as_of_index`, at which the
/// closure check began. The caller then checks again, without involving the agent.
pub(super) fn is_check_outdated(
    view: &CatalogView,
    vault: VaultId,
    as_of_index: u64,
    error: &Error,
) -> Result<bool> {
    let is_outdated =
        error.kind() == ErrorKind::Conflict && view.vault_use(vault)?.last_loss_index > as_of_index;
    if is_outdated {
        tracing::info!(%vault, "packs were deleted or found damaged during a commit check; checking again");
    }
    Ok(is_outdated)
}

/// Whether the catalog itself refused the proposal, so that it can never take effect. After a timeout, a missing quorum
/// or a full log disk, the outcome is unknown and the entry may still be committed.
pub(super) fn is_definite_refusal(error: &Error) -> bool {
    let is_known = !matches!(
        error.kind(),
        ErrorKind::NoQuorum | ErrorKind::NoSpace | ErrorKind::Timeout
    );
    matches!(error, Error::Refused(_)) && is_known
}

/// Concatenates the IDs of the missing chunks.
pub(super) fn missing_to_wire(missing: &closure::Missing) -> Bytes {
    missing.ids.iter().flat_map(|id| id.0).collect::<Vec<u8>>().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_catalogs_own_refusal_is_final() {
        for (kind, expected) in [
            (ErrorKind::Conflict, true),
            (ErrorKind::Fenced, true),
            (ErrorKind::NoQuorum, false),
            (ErrorKind::NoSpace, false),
            (ErrorKind::Timeout, false),
        ] {
            assert_eq!(
                is_definite_refusal(&Error::refused(kind, "no")),
                expected,
                "{kind:?}"
            );
        }
        assert!(!is_definite_refusal(&Error::Unavailable("away".into())));
    }
}
