//! The file in the identity directory that names the primary bucket. `holdfastctl init` writes it for the first start.
//! Afterwards it follows the catalog, so that a controller whose catalog is lost or rolled back still finds its backups.

use crate::{
    catalog::{
        Actor, Command, durable,
        primary::{Phase, PrimaryBucket, PrimaryChange},
    },
    error::{Error, Result},
    raft::Catalog,
};
use holdfast_store::BucketAddress;
use std::path::Path;

pub(crate) fn load(identity_dir: &Path) -> Result<Option<BucketAddress>> {
    let path = identity_dir.join(BucketAddress::FILE);
    let parsed = durable::read(&path)?.map(|bytes| toml::from_str(&String::from_utf8_lossy(&bytes)));
    parsed
        .transpose()
        .map_err(|error| Error::corrupt(path.display().to_string(), error.to_string()))
}

/// Writes the file, or removes it if the primary store is a directory.
pub(crate) fn save(identity_dir: &Path, address: Option<&BucketAddress>) -> Result<()> {
    if load(identity_dir).is_ok_and(|saved| saved.as_ref() == address) {
        return Ok(());
    }
    let path = identity_dir.join(BucketAddress::FILE);
    let Some(address) = address else {
        durable::remove(&path)?;
        return durable::sync_dir(identity_dir);
    };
    let text = toml::to_string(address).map_err(|error| Error::Internal(error.to_string()))?;
    durable::replace(&path, text.as_bytes())
}

/// Makes the file's bucket the primary store of a single controller whose catalog predates that.
pub(crate) async fn adopt(catalog: &Catalog, identity_dir: &Path) -> Result<()> {
    let Some(address) = load(identity_dir)? else {
        return Ok(());
    };
    let is_older = PrimaryBucket::read(&catalog.read().await?)?.is_none_or(|record| match record.phase {
        Phase::ToBucket => record.address.id == address.id,
        // Each migration to a bucket has a new ID, so this record is about an earlier one.
        Phase::Directory => record.address.id != address.id,
        _ => false,
    });
    if is_older {
        let command = Command::Primary(PrimaryChange::Adopt { address });
        catalog.propose(Actor::System, None, command).await?;
    }
    Ok(())
}
