//! Counts the registered roots and packs that are missing from the store. Only existence and length are checked.

use crate::{
    catalog::{CatalogView, Queries as _, paged},
    error::Result,
};
use holdfast_store::{ObjectName, Store};

pub(super) async fn roots_missing(view: &CatalogView, store: &dyn Store) -> Result<u64> {
    let mut roots = paged(|after, limit| view.snapshots(after, limit))
        .select(|root| Some((root.vault, root.id, root.root_len)))?;
    let pages = paged(|after, limit| view.journal_pages(after, limit));
    roots.extend(pages.select(|root| Some((root.vault, root.id, root.root_len)))?);
    let mut missing = 0;
    for (vault, id, len) in roots {
        // Garbage collection may have deleted the root in the meantime.
        if store.head(&ObjectName::root(&vault, &id)).await? != Some(len)
            && (view.snapshot(id)?.is_some() || view.journal_page(id)?.is_some())
        {
            missing += 1;
        }
    }
    Ok(missing)
}

pub(super) async fn packs_missing(view: &CatalogView, store: &dyn Store) -> Result<u64> {
    let mut missing = 0;
    let packs = paged(|after, limit| view.packs(after, limit));
    for (id, len) in packs.select(|pack| Some((pack.id, pack.len)))? {
        if store.head(&ObjectName::pack(&id)).await? != Some(len) && view.pack_exists(id)? {
            missing += 1;
        }
    }
    Ok(missing)
}
