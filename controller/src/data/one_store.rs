//! Reads from one named secondary store. These reads neither fall back to another store nor mark the primary store as
//! damaged.

use super::{Data, access::Reader, wire};
use crate::{
    catalog::Queries as _,
    error::{Error, Result},
    storage::objects::{page_object, root_object},
};
use holdfast_core::{Name, SnapshotId};
use holdfast_proto::v1 as pb;
use holdfast_store::Store;
use std::sync::Arc;

impl Data {
    pub(super) async fn secondary_store(&self, name: &str) -> Result<Arc<dyn Store>> {
        let name = name
            .parse::<Name>()
            .map_err(|error| Error::invalid(error.to_string()))?;
        match &self.sites {
            Some(sites) => sites.open_secondary(&name).await,
            None => Err(Error::not_found(format!("store {name} does not exist"))),
        }
    }

    /// Reads the root object of a snapshot or journal page from the secondary store named `store`.
    pub(super) async fn root_from(
        &self,
        reader: &Reader,
        id: SnapshotId,
        store: &str,
    ) -> Result<pb::GetRootResponse> {
        let view = self.parts.catalog.read().await?;
        let (root, snapshot) = match (view.journal_page(id)?, view.snapshot(id)?) {
            (Some(page), _) if reader.may_read(&view, page.vault)? => {
                let store = self.secondary_store(store).await?;
                (page_object(&*store, &page).await?, None)
            }
            (None, Some(snapshot)) if reader.may_read(&view, snapshot.vault)? => {
                let store = self.secondary_store(store).await?;
                (
                    root_object(&*store, &snapshot).await?,
                    Some(wire::snapshot(&snapshot)),
                )
            }
            _ => {
                return Err(Error::not_found(format!("there is no snapshot {id}")));
            }
        };
        Ok(pb::GetRootResponse {
            is_marked_in_use: false,
            root,
            snapshot,
            store: None,
        })
    }
}
