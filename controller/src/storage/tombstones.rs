//! Finds the tombstones before the catalog's horizon that a store still needs, because it holds their objects.

use super::objects::Listing;
use crate::{
    catalog::{CatalogView, Queries as _, keys, maintenance::Horizon},
    error::Result,
};
use holdfast_store::{Area, ObjectKind, Store};
use std::collections::HashSet;

/// The catalog keys of tombstones.
pub(crate) type Tombstones = HashSet<Vec<u8>>;

/// The tombstones before the horizon that belong to these objects.
pub(crate) fn of_objects(
    view: &CatalogView,
    horizon: &Horizon,
    objects: impl IntoIterator<Item = ObjectKind>,
) -> Result<Tombstones> {
    let mut found = Tombstones::new();
    for object in objects {
        found.extend(match object {
            ObjectKind::Pack(id) => view
                .pack_deleted_at(id)?
                .filter(|index| horizon.covers_pack(*index))
                .map(|_| keys::pack_deleted(id)),
            ObjectKind::Root(_, id) => view
                .root_forgotten_at(id)?
                .filter(|at| horizon.covers_root(*at))
                .map(|_| keys::root_forgotten(id)),
            ObjectKind::Key(..) | ObjectKind::Catalog(_) | ObjectKind::Audit(_) => None,
        });
    }
    Ok(found)
}

/// Lists a store, and returns the tombstones before the horizon that belong to its objects.
pub(crate) async fn of_store(view: &CatalogView, horizon: &Horizon, store: &dyn Store) -> Result<Tombstones> {
    let mut found = Tombstones::new();
    for area in [Area::Roots, Area::Packs] {
        let mut listing = Listing::new(store, area);
        while let Some(page) = listing.next_page().await? {
            found.extend(of_objects(
                view,
                horizon,
                page.iter().filter_map(|listed| listed.name.kind()),
            )?);
        }
    }
    Ok(found)
}
