//! Prepares the bucket that `init --store` makes the primary store.

use super::{Layout, service};
use crate::cli::PrimaryStoreArgs;
use holdfast_core::{
    Code, Fault, Result, StoreId,
    fault::{conflict, invalid, io},
    message,
};
use holdfast_net::durable;
use holdfast_store::{BucketAddress, BucketStore, Store as _, admission::Report, find_nesting};

/// A bucket that has passed its tests.
pub(super) struct PreparedBucket {
    pub store: BucketStore,
    pub address: BucketAddress,
}

/// Tests the bucket, and creates the store in it. Returns `None` if the primary store is a directory.
pub(super) async fn prepare(layout: &Layout, args: &PrimaryStoreArgs) -> Result<Option<PreparedBucket>> {
    let (Some(location), Some(credentials)) = (&args.store, &args.credentials) else {
        return Ok(None);
    };
    let credentials = std::path::absolute(credentials).map_err(io("find the credentials file"))?;
    if credentials.to_str().is_none() {
        return Err(invalid("the name of the credentials file is not UTF-8"));
    }
    let nesting = find_nesting(location, Some((&credentials).into())).await;
    judge(location, &nesting?, args.take_over)?;
    let store = if args.take_over {
        BucketStore::open(location, &credentials).await
    } else {
        BucketStore::open_or_create(location, &credentials, StoreId::generate(), false).await
    };
    let store = store?;
    if !args.take_over && store.is_used().await? {
        let text = format!("{location} is the store of another cluster");
        return Err(conflict(text).with_hint(
            "choose an empty prefix. If that cluster's controllers are lost, add --take-over, which stops them from \
             using the bucket",
        ));
    }
    let accept = |tested: Result<Report>| match tested {
        // A full bucket must be taken over before it can be collected or left.
        Err(error) if args.take_over && error.code == Some(Code::LargeUploadRefused) => {
            message!(
                "warning: the bucket may not accept new backups: {}",
                error.message
            );
            Ok(())
        }
        tested => judge(location, &tested?, args.take_over),
    };
    let credentials = if layout.is_for_service() {
        let files = service::Credentials::install(layout, &credentials)?;
        accept(files.admit(location).await)?;
        files.keep()
    } else {
        accept(store.admit().await.map_err(Fault::from))?;
        credentials
    };
    let claims = store.claims().await?;
    let address = BucketAddress {
        id: store.id(),
        location: location.clone(),
        credentials,
        replaces: claims.last().map(|claim| claim.cluster),
    };
    Ok(Some(PreparedBucket { store, address }))
}

/// Refuses a bucket in which backups would be deleted, and reports the other results of a test. A takeover is never
/// refused, because the backups are already there.
fn judge(location: &str, report: &Report, is_takeover: bool) -> Result<()> {
    if let Some(finding) = report.fatal().filter(|_| !is_takeover) {
        return Err(conflict(format!(
            "{location} cannot be the primary store: {}",
            finding.text
        )));
    }
    for finding in &report.findings {
        message!("warning: {location}: {}", finding.text);
    }
    for text in &report.untested {
        message!("note: {location}: not tested: {text}");
    }
    for name in &report.leftovers {
        message!("note: {location}: not deleted: {name}");
    }
    Ok(())
}

/// Writes the bucket's address for the controller's first start.
pub(super) fn save(layout: &Layout, address: &BucketAddress) -> Result<()> {
    let text = toml::to_string(address).map_err(invalid)?;
    let path = layout.identity.join(BucketAddress::FILE);
    durable::write(&path, text.as_bytes(), durable::PRIVATE_FILE).map_err(Fault::from)
}
