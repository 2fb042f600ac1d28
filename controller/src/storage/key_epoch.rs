//! A vault's current key epoch, and the rule that no data is accepted under a key that the recovery kit cannot open.

use crate::{
    catalog::{CatalogView, Queries as _, model::Session},
    error::{Error, Result},
};
use holdfast_core::{ErrorKind, VaultId};
use holdfast_net::sealed::{self, FIRST_EPOCH};

/// The newest epoch in the vault's key objects.
pub(crate) fn current(view: &CatalogView, vault: VaultId) -> Result<u32> {
    Ok(sealed::newest_epoch(&view.key_objects(vault)?))
}

/// Refuses data that is encrypted with a key that the catalog lacks. This happens after the controller was restored
/// from a copy that predates a key rotation. A backup fails (`Denied`), while WAL is retried until the key is imported
/// (`Unavailable`).
pub(crate) fn check(view: &CatalogView, session: &Session, epoch: u32) -> Result<()> {
    if epoch <= FIRST_EPOCH {
        return Ok(());
    }
    let agent = view.agent(&session.agent)?;
    if epoch <= current(view, session.vault)? && !agent.is_some_and(|agent| agent.rotation.has_conflict) {
        return Ok(());
    }
    Err(Error::refused(
        if session.is_journal {
            ErrorKind::Unavailable
        } else {
            ErrorKind::Denied
        },
        format!(
            "the data is encrypted with a key (epoch {epoch}) that this cluster does not have, so it could not be \
             recovered; see `holdfastctl key status`"
        ),
    ))
}
