//! Opens the store of a former member for its import: its directory, or the primary bucket that it shared.

use crate::{
    cluster::Cluster,
    commands::{
        recover::{
            self,
            member_view::{MemberView, tag_of},
        },
        stores::migrate,
    },
};
use holdfast_core::{
    ErrorKind, Fault, Name, Result, StoreId,
    fault::{invalid, not_found},
};
use holdfast_net::kit::RecoveryKit;
use holdfast_restore::OfflineRepository;
use holdfast_store::{Area, Store};
use std::{path::Path, sync::Arc};

/// Returns the location of the primary bucket, if there is one.
pub(super) async fn primary_bucket(cluster: &Cluster) -> Result<Option<String>> {
    match migrate::fetch(cluster).await {
        Ok(state) => Ok(state.is_bucket.then_some(state.bucket)),
        // The controller's version has no primary buckets.
        Err(fault) if fault.kind == ErrorKind::Unsupported => Ok(None),
        Err(fault) => Err(fault),
    }
}

/// Opens a former member's store. Checks that it is not the store of a rebuilt member, which often has the same path.
/// `generation` is the cluster's current one.
pub(super) async fn open(
    cluster: &Cluster,
    kit: &RecoveryKit,
    (name, path): (&Name, &str),
    credentials: Option<&Path>,
    generation: u64,
) -> Result<Arc<dyn Store>> {
    let store = match (primary_bucket(cluster).await?, credentials) {
        (None, None) => open_directory(name, path)?,
        (None, Some(_)) => {
            return Err(invalid(
                "--credentials applies only if the primary store is a bucket",
            ));
        }
        (Some(location), None) => {
            return Err(invalid(format!("the backups of {name} are in {location}"))
                .with_hint("add --credentials FILE for that bucket"));
        }
        (Some(location), Some(_)) => {
            let directory = (path != location)
                .then(|| open_directory(name, path))
                .transpose()?;
            let bucket = recover::open_location(&location, credentials, false, kit).await?;
            let mut view = MemberView {
                id: directory
                    .as_ref()
                    .map_or_else(StoreId::generate, |store| store.id()),
                bucket: Arc::clone(&bucket),
                directory,
                hidden_tag: None,
            };
            // Hide the current generation's catalog backups. The former members' have their holds and policies.
            let backups = bucket.list(Area::Catalog, None, usize::MAX).await?;
            let keys = OfflineRepository::open_keys(bucket, kit).await?;
            if keys.catalog_generation() == Some(generation) {
                view.hidden_tag = backups.last().and_then(|newest| tag_of(&newest.name));
            }
            Arc::new(view)
        }
    };
    let keys = OfflineRepository::open_keys(Arc::clone(&store), kit).await?;
    if keys.catalog_time().is_none() {
        let text = format!("{path} contains no catalog backup that this kit opens");
        return Err(not_found(text).with_hint(format!("specify the store of {name}")));
    }
    if keys.catalog_generation() == Some(generation) {
        let text = format!("{path} is or was in use by the cluster after the failover");
        return Err(invalid(text).with_hint(format!("specify the store that {name} had before the failover")));
    }
    Ok(store)
}

fn open_directory(name: &Name, path: &str) -> Result<Arc<dyn Store>> {
    let option = format!("--import {name}=STORE");
    recover::open_directory(path).map_err(|fault| Fault {
        message: fault.message.replace("--from", &option),
        hint: fault
            .hint
            .map(|hint| hint.replace("as --from", &format!("as {option}"))),
        ..fault
    })
}
