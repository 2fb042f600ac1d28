//! `recover --locked`: finds the genuine version of each object in a bucket that a third party has written to.

use futures::{StreamExt as _, TryStreamExt as _, stream};
use holdfast_core::{Fault, PackId, Result, limits};
use holdfast_net::{
    audit_copy, catalog_copy,
    kit::RecoveryKit,
    sealed::{self, SealedKind},
};
use holdfast_repo::{
    Root,
    pack::{PackDirectory, pack_vault},
};
use holdfast_restore::OfflineRepository;
use holdfast_store::{Area, BucketStore, ObjectKind, ObjectName};
use std::sync::Arc;

/// Number of concurrent downloads.
const CONCURRENT_DOWNLOADS: usize = 8;

/// Selects the genuine version of each object that has several.
pub(super) async fn choose_versions(bucket: &Arc<BucketStore>, kit: &RecoveryKit) -> Result<()> {
    let ambiguous = bucket.prefer_locked().await?;
    let (roots, others): (Vec<_>, Vec<_>) =
        ambiguous.into_iter().partition(|name| name.area() == Area::Roots);
    choose(bucket, others, kit, None).await?;
    // Root objects come last, because they are verified with the key objects that were chosen above.
    if !roots.is_empty() {
        let repository = OfflineRepository::open_keys(bucket.clone(), kit).await?;
        choose(bucket, roots, kit, Some(&repository)).await?;
    }
    Ok(())
}

/// Chooses the genuine version of each named object. An object without one keeps its current choice, and the restore
/// reports it as damaged.
async fn choose(
    bucket: &BucketStore,
    names: Vec<ObjectName>,
    kit: &RecoveryKit,
    repository: Option<&OfflineRepository>,
) -> Result<()> {
    let choices = stream::iter(names).map(|name| async move {
        let accepts = |bytes: &[u8]| {
            name.kind()
                .is_some_and(|kind| is_genuine(kind, bytes, kit, repository))
        };
        bucket
            .choose(&name, max_object_len(&name), accepts)
            .await
            .map(drop)
    });
    choices
        .buffer_unordered(CONCURRENT_DOWNLOADS)
        .try_collect()
        .await
        .map_err(Fault::from)
}

/// The maximum size of an object with this name, in bytes.
pub(super) fn max_object_len(name: &ObjectName) -> usize {
    match name.area() {
        Area::Audit | Area::Catalog => catalog_copy::COPY_MAX,
        _ => limits::PACK_MAX,
    }
}

/// Whether `bytes` pass the integrity check for this kind of object. A root object passes only if `repository` supplies
/// the keys of its vault.
fn is_genuine(
    kind: ObjectKind,
    bytes: &[u8],
    kit: &RecoveryKit,
    repository: Option<&OfflineRepository>,
) -> bool {
    match kind {
        ObjectKind::Pack(id) => is_intact_pack(id, bytes),
        ObjectKind::Audit(id) => audit_copy::Object::open(audit_copy::Id(id), bytes, kit).is_ok(),
        ObjectKind::Catalog(_) => catalog_copy::open(bytes, &kit.recovery_key).is_ok(),
        ObjectKind::Key(vault, _) => kit.trusted_signers().is_ok_and(|trusted| {
            sealed::open(bytes, &kit.recovery_key, &trusted, vault, SealedKind::VaultKeys).is_ok()
        }),
        ObjectKind::Root(vault, id) => repository
            .and_then(|repository| repository.vaults().find(|found| found.keys.vault() == vault))
            .and_then(|found| Root::open(bytes, &found.keys).ok())
            .is_some_and(|root| root.clear.snapshot == id),
    }
}

pub(super) fn is_intact_pack(id: PackId, bytes: &[u8]) -> bool {
    pack_vault(bytes)
        .and_then(|vault| PackDirectory::verify(bytes, id, vault))
        .is_ok()
}
