//! Root objects as snapshots and journal pages have them: read back checked, taken only from their signer, put once.

use super::Data;
use crate::{
    catalog::{
        Actor, CatalogView, Command, Queries, Reply,
        model::{PendingRoot, Session},
    },
    error::{Error, Result},
    storage::{closure, links::LinkReader},
};
use bytes::Bytes;
use holdfast_core::{ErrorKind, HasKind, SnapshotId, VaultId, limits};
use holdfast_net::trace::current_traceparent;
use holdfast_repo::RootClear;
use holdfast_store::{Finished, ObjectName, Store};
use std::sync::Arc;

/// The refusal of a root that its session may not hand in.
pub(super) fn denied<T>(why: impl std::fmt::Display) -> Result<T> {
    Err(Error::refused(
        ErrorKind::Denied,
        format!("the root was rejected: {why}"),
    ))
}

impl Data {
    /// Decodes a root: signed by the session's agent, and of the session's kind, vault and source.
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

    /// Reads what chunks of a vault link to.
    pub(super) fn link_reader(&self, vault: VaultId) -> LinkReader {
        LinkReader {
            store: Arc::clone(&self.parts.store),
            index: Arc::clone(&self.parts.index),
            vault,
        }
    }

    /// Makes a root durable and proposes the command that records it. The inner result is that of the proposal.
    ///
    /// In a cluster the root travels in the entry, so no member ever stores a root that was not committed.
    pub(super) async fn propose_root(
        &self,
        actor: Actor,
        command: Command,
        (vault, id): (VaultId, SnapshotId),
        root: &Bytes,
    ) -> Result<Result<(u64, Reply)>> {
        let catalog = &self.parts.catalog;
        if catalog.view().roster()?.is_some() {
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

    /// Stores a root under its name. Another root that is there stays: what came of it is not known.
    async fn put_root(&self, name: &ObjectName, root: &Bytes) -> Result<()> {
        if self.parts.store.put(name, root.clone()).await? == Finished::AlreadyThere
            && self.parts.store.get(name, limits::ROOT_MAX).await? != *root
        {
            return Err(Error::refused(
                ErrorKind::Conflict,
                format!("a different root was already submitted as {name}; open a new session"),
            ));
        }
        Ok(())
    }

    /// Deletes a root that the catalog will never know. Only for one whose refusal is final.
    pub(super) async fn take_root_back(&self, name: &ObjectName) {
        // A cluster member stores a root only after it was committed, possibly by a later leader.
        if !matches!(self.parts.catalog.view().roster(), Ok(None)) {
            return;
        }
        if let Err(error) = self.parts.store.delete(name).await {
            tracing::warn!(%name, %error, "a rejected root object remains in the store until the next gc");
        }
    }
}

/// Whether the catalog refused a root only since packs of its vault were lost after it had been checked. Its agent need not know: it is
/// checked again.
pub(super) fn is_outdated(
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

/// Whether no later entry can bring what was refused: the catalog itself refused it. Whoever stopped waiting, for a quorum or
/// for room on the disk of the log, does not know, and the entry may still come.
pub(super) fn is_final(error: &Error) -> bool {
    let is_known = !matches!(
        error.kind(),
        ErrorKind::NoQuorum | ErrorKind::NoSpace | ErrorKind::Timeout
    );
    matches!(error, Error::Refused(_)) && is_known
}

/// The ids of missing chunks, one after the other.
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
            assert_eq!(is_final(&Error::refused(kind, "no")), expected, "{kind:?}");
        }
        assert!(!is_final(&Error::Unavailable("away".into())));
    }
}
