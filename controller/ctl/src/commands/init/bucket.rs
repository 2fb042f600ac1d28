//! Prepares the bucket that `init --store` makes the primary store.

use super::Layout;
use crate::{
    cli::PrimaryStoreArgs,
    error::{Result, conflict, invalid, io, lift, lift_display},
};
use holdfast_core::StoreId;
use holdfast_net::durable;
use holdfast_store::{BucketAddress, BucketStore, Store as _};
use zeroize::Zeroizing;

/// The name under which the packaged service gets the credentials file, in its configuration directory.
const SERVICE_CREDENTIALS: &str = "bucket-credentials.toml";
/// Maximum size of a credentials file.
const CREDENTIALS_MAX: usize = 1 << 20;

/// A bucket that has passed its tests.
pub(super) struct PreparedBucket {
    pub store: BucketStore,
    pub address: BucketAddress,
}

/// Tests the bucket, and creates the store in it. Returns `None` if the primary store is a directory.
pub(super) async fn prepare(args: &PrimaryStoreArgs) -> Result<Option<PreparedBucket>> {
    let (Some(location), Some(credentials)) = (&args.store, &args.credentials) else {
        return Ok(None);
    };
    let credentials = std::path::absolute(credentials).map_err(io("find the credentials file"))?;
    if credentials.to_str().is_none() {
        return Err(invalid("the name of the credentials file is not UTF-8"));
    }
    let store = if args.take_over {
        BucketStore::open(location, &credentials).await
    } else {
        BucketStore::open_or_create(location, &credentials, StoreId::generate(), false).await
    };
    let store = store.map_err(lift)?;
    if !args.take_over && store.is_used().await.map_err(lift)? {
        let text = format!("{location} is the store of another cluster");
        return Err(conflict(text).with_hint(
            "choose an empty prefix. If that cluster's controllers are lost, add --take-over, which stops them from \
             using the bucket",
        ));
    }
    store.probe().await.map_err(lift)?;
    let claims = store.claims().await.map_err(lift)?;
    let address = BucketAddress {
        id: store.id(),
        location: location.clone(),
        credentials,
        replaces: claims.last().map(|claim| claim.cluster),
    };
    Ok(Some(PreparedBucket { store, address }))
}

/// Writes the bucket's address for the controller's first start. The packaged service gets
/// its own copy of the credentials, because it cannot read the administrator's files.
pub(super) fn save(layout: &Layout, address: &mut BucketAddress) -> Result<()> {
    if layout.is_for_service() {
        let copy = layout.config_dir.join(SERVICE_CREDENTIALS);
        let text = Zeroizing::new(durable::read(&address.credentials, CREDENTIALS_MAX).map_err(lift)?);
        durable::write(&copy, &text, durable::PRIVATE_FILE).map_err(lift)?;
        layout.chown_file_to_service(&copy)?;
        address.credentials = copy;
    }
    let text = toml::to_string(&address).map_err(lift_display)?;
    let path = layout.identity.join(BucketAddress::FILE);
    durable::write(&path, text.as_bytes(), durable::PRIVATE_FILE).map_err(lift)
}
