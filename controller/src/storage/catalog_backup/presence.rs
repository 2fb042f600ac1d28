//! Counts the registered roots and packs that are missing from the store. Only existence and length are checked.

use crate::{
    blocking::blocking,
    catalog::CatalogView,
    error::Result,
    storage::objects::{self, Object, Presence, reads_at_once},
};
use futures::{StreamExt as _, stream};
use holdfast_store::Store;

/// Returns the numbers of missing roots and of missing packs.
pub(super) async fn count_missing(view: &CatalogView, store: &dyn Store) -> Result<(u64, u64)> {
    let (listed, catalog) = (Presence::list_all(store).await?, view.clone());
    let unlisted = blocking(move || objects::all(&catalog, |object| !listed.has(object))).await?;
    let mut lookups = stream::iter(unlisted)
        .map(|object| async move { (object, store.head(&object.name()).await) })
        .buffer_unordered(reads_at_once(store));
    let (mut roots, mut packs) = (0, 0);
    while let Some((object, len)) = lookups.next().await {
        // Garbage collection may have deleted the object in the meantime.
        if len? != Some(object.len) && Object::find(view, object.kind)?.is_some() {
            let count = if object.is_pack() { &mut packs } else { &mut roots };
            *count += 1;
        }
    }
    Ok((roots, packs))
}
