//! Admits and registers packs that agents upload directly to the primary bucket.
//!
//! The controller reads only such a pack's header, trailer and directory. The agent checks the pack's hash, and the
//! service checks the checksum to which the upload is bound.

use super::{Announced, Ingest, check_len};
use crate::{
    catalog::{Queries as _, model::Session},
    error::{Error, Result},
    index::sync,
    storage::key_epoch,
};
use holdfast_core::{ErrorKind, HasKind as _};
use holdfast_repo::pack::{FIRST_EPOCH_END, first_epoch, pack_vault};
use holdfast_store::{ObjectName, Store};

impl Ingest {
    /// Whether an agent may upload this pack directly. `head` is its beginning. A pack that the catalog knows must go
    /// through the controller, which alone may replace an object.
    pub(crate) async fn admits_direct(
        &self,
        session: &Session,
        announced: Announced,
        head: &[u8],
    ) -> Result<bool> {
        check_len(announced.len)?;
        // A refused pack should not reach the bucket, because a controller imports the packs that it finds there after a
        // restore. This stops only an honest agent, since nothing binds `head` to the upload.
        self.check_head(session, announced, head)?;
        if self.is_known(announced)? {
            return Ok(false);
        }
        self.check_space(session, announced.len).await?;
        Ok(true)
    }

    /// Registers and indexes a pack that the agent reports to be in `bucket`. Returns `false` if it is not usable there.
    pub(crate) async fn register_direct(
        &self,
        session: &Session,
        announced: Announced,
        bucket: &dyn Store,
    ) -> Result<bool> {
        let Announced { pack, len } = announced;
        check_len(len)?;
        let _guard = self.uploads.begin(pack).await?;
        if self.is_stored(session, announced).await? {
            return Ok(true);
        }
        if self.is_known(announced)? {
            return Ok(false);
        }
        self.check_space(session, len).await?;
        let name = ObjectName::pack(&pack);
        let head = async { Ok(bucket.get_range(&name, 0, FIRST_EPOCH_END).await?) };
        let directory = sync::read_directory(bucket, pack, session.vault, len);
        let (head, directory) = match tokio::try_join!(head, directory) {
            Ok(parts) => parts,
            Err(error) if error.kind() == ErrorKind::Unavailable => return Err(error),
            Err(error) => {
                tracing::warn!(%pack, agent = %session.agent, %error, "a direct upload is not usable");
                return Ok(false);
            }
        };
        self.check_head(session, announced, &head)?;
        self.adopt(session, announced, &directory).await?;
        Ok(true)
    }

    fn is_known(&self, announced: Announced) -> Result<bool> {
        let pack = announced.pack;
        Ok(self.view.pack_exists(pack)? || self.view.pack_deleted_at(pack)?.is_some())
    }

    fn check_head(&self, session: &Session, announced: Announced, head: &[u8]) -> Result<()> {
        if pack_vault(head)? != session.vault {
            return Err(Error::denied(format!(
                "pack {} does not belong to the session's vault",
                announced.pack
            )));
        }
        key_epoch::check(&self.view, session, first_epoch(head).unwrap_or(0))
    }
}
