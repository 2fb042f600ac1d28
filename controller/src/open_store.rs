//! Opens the configured store, or makes it where nothing can be lost by that.

use crate::{
    catalog::{Actor, CatalogView, Command, Queries as _, model},
    config::Store as StoreConfig,
    copies::repair_keys,
    error::{Error, Result},
    raft::Catalog,
};
use holdfast_core::{ErrorKind, StoreId};
use holdfast_store::{Area, DirStore, MARKER, Store};
use std::{path::Path, sync::Arc};

/// Opens the configured store. It is made where nothing lies yet, unless the catalog counts on packs: then an empty directory is a disk
/// that is not mounted, or lost, or the wrong one.
///
/// # Errors
/// `Unavailable` when the store is not there, `Conflict` when it is in use, `Invalid` for another one.
pub async fn open_store(catalog: &Catalog, config: &StoreConfig) -> Result<Arc<dyn Store>> {
    let site = config
        .site
        .parse()
        .map_err(|error: holdfast_core::NameError| Error::Config(error.to_string()))?;
    let path = config.path.display().to_string();
    let view = catalog.view();
    let stores = view.stores()?;
    let recorded = stores.iter().find(|record| record.path == path);
    let has_packs = has_packs(&view)?;
    // Who may not look there is told so by the attempt to open it.
    let store = match (DirStore::is_unused(&config.path).unwrap_or(false), has_packs) {
        (true, false) => {
            let id = recorded.map_or_else(StoreId::generate, |record| record.id);
            DirStore::create(&config.path, id)?
        }
        (true, true) => return Err(offline(&config.path, &stores)),
        (false, _) => DirStore::open(&config.path)?,
    };
    let is_expected = |expected: &model::Store| expected.id == store.id();
    let expected = recorded.or(stores.first().filter(|_| has_packs));
    if let Some(expected) = expected
        && !recorded.map_or_else(|| stores.iter().any(is_expected), is_expected)
    {
        return Err(Error::Config(format!(
            "{path} holds store {}, but the catalog expects {} there; mount the right one",
            store.id(),
            expected.id
        )));
    }
    // One that was made, and never used. Who gives packs up for lost leaves nothing there but a marker.
    if has_packs
        && config.path.join(Area::Packs.dir()).is_dir()
        && store.list(Area::Packs, None, 1).await?.is_empty()
    {
        return Err(offline(&config.path, &stores));
    }
    let command = Command::AddStore {
        store: store.id(),
        site,
        path,
    };
    catalog.propose(Actor::System, None, command).await?;
    // A store that takes nothing still serves restores; `status` tells of it.
    if let Err(error) = repair_keys(&view, &store).await {
        tracing::warn!(%error, "key objects could not be put back");
    }
    Ok(Arc::new(store))
}

fn has_packs(view: &CatalogView) -> Result<bool> {
    for vault in view.vaults()? {
        if view.vault_use(vault.id)?.packs > 0 {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Only people can know that a disk will not come back.
fn offline(path: &Path, stores: &[model::Store]) -> Error {
    let places: Vec<&str> = stores.iter().map(|store| store.path.as_str()).collect();
    let recorded = stores.iter().find(|store| Path::new(&store.path) == path);
    let id = recorded.or(stores.first()).map(|store| store.id.to_string());
    let text = format!(
        "the store at {path} is offline: it holds no packs, but the backups of this cluster need those of its store (last at {}). \
         Mount the right disk, or correct `path`; to move a store, copy all of it first (cp -a). If it is lost for good, leave nothing in \
         {path} but a file {MARKER} with the two lines `version = 1` and `id = \"{}\"`, start again, and run `holdfastctl verify`: copies \
         at other sites fill it again, and the next backups send anew what none of them has",
        places.join(" or "),
        id.unwrap_or_default(),
        path = path.display(),
    );
    Error::refused(ErrorKind::Unavailable, text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::fixture::{VAULT, World, tree};
    use holdfast_core::HasKind as _;

    fn config(path: &Path) -> StoreConfig {
        StoreConfig {
            site: "primary".into(),
            path: path.to_owned(),
            reserve: None,
        }
    }

    #[tokio::test]
    async fn a_new_disk_becomes_a_store_with_all_keys_until_there_are_backups() {
        let world = World::new().await;
        let disk = |name: &str| world.dir.path().join(name);
        std::fs::create_dir_all(disk("new/lost+found")).unwrap();
        let store = open_store(&world.catalog, &config(&disk("new"))).await.unwrap();
        let keys = store.list(Area::Keys, None, 10).await.unwrap();
        assert_eq!(keys.len(), 2, "one for each vault");
        assert_eq!(
            store.get(&keys[0].name, 1 << 16).await.unwrap(),
            world.catalog.view().key_objects(VAULT).unwrap()[0]
        );
        let id = store.id();
        drop(store);
        // It was made while its disk was not mounted.
        std::fs::remove_dir_all(disk("new")).unwrap();
        assert_eq!(
            open_store(&world.catalog, &config(&disk("new")))
                .await
                .unwrap()
                .id(),
            id
        );
    }

    #[tokio::test]
    async fn a_cluster_with_backups_makes_no_store_by_itself() {
        let world = World::new().await;
        let disk = |name: &str| world.dir.path().join(name);
        let id = open_store(&world.catalog, &config(&disk("first")))
            .await
            .unwrap()
            .id();
        let (pack, top, _) = tree("a", 2, 1000);
        world.back_up(&[pack], &[top.id]).await;
        std::fs::create_dir_all(disk("mounted/lost+found")).unwrap();
        drop(DirStore::create(&disk("unused"), id).unwrap());
        for place in ["missing", "mounted", "unused"] {
            let error = open_store(&world.catalog, &config(&disk(place)))
                .await
                .err()
                .unwrap();
            assert_eq!(error.kind(), ErrorKind::Unavailable, "{place}: {error}");
            assert!(error.to_string().contains("/first)"), "{error}");
        }
        // What that error says to do when the disk is lost.
        let marker = disk("mounted").join(MARKER);
        std::fs::write(marker, format!("version = 1\nid = \"{id}\"\n")).unwrap();
        for _ in 0..2 {
            let store = open_store(&world.catalog, &config(&disk("mounted")))
                .await
                .unwrap();
            assert_eq!(store.id(), id);
            assert_eq!(store.list(Area::Keys, None, 10).await.unwrap().len(), 2);
        }
        drop(DirStore::create(&disk("other"), StoreId::generate()).unwrap());
        let error = open_store(&world.catalog, &config(&disk("other")))
            .await
            .err()
            .unwrap();
        assert_eq!(error.kind(), ErrorKind::Invalid, "{error}");
    }
}
