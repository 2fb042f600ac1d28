//! Copies objects between a directory and the bucket for a migration. Every copy is read back. Nothing is deleted.

use crate::{
    blocking::blocking,
    catalog::{CatalogView, Queries as _, primary::PrimaryBucket},
    error::{Error, Result},
    storage::{
        ingest::reserve_of,
        objects::{self, Content, Listing, Object},
    },
};
use bytes::Bytes;
use holdfast_core::{UnixMillis, limits};
use holdfast_net::catalog_copy::COPY_MAX;
use holdfast_store::{Area, ObjectKind, Store, StoreError};
use std::collections::HashSet;

/// The state of a member's part of a migration.
#[derive(Debug, Clone, Default)]
pub(crate) struct Progress {
    /// The index of the entry that began the migration to which the other fields refer.
    pub began: u64,
    pub objects_left: u64,
    pub bytes_left: u64,
    /// Whether the last pass left nothing to copy. The leader then also copies each new object before it is registered.
    pub is_caught_up: bool,
    /// Why the migration does not advance.
    pub obstacle: String,
}

impl Progress {
    /// The part that concerns the record's migration.
    pub(crate) fn of(self, record: &PrimaryBucket) -> Self {
        match (record.phase.is_migrating(), self.began == record.began) {
            (true, true) => self,
            (true, false) => Self {
                obstacle: self.obstacle,
                ..Self::default()
            },
            (false, _) => Self::default(),
        }
    }
}

/// A source and a target.
#[derive(Clone, Copy)]
pub(crate) struct Copier<'a> {
    pub view: &'a CatalogView,
    pub source: &'a dyn Store,
    pub target: &'a dyn Store,
    /// The configured reserve of a directory.
    pub reserve: Option<u64>,
}

impl Copier<'_> {
    /// Returns the objects that the target lacks or that may be unverified there, oldest first, and whether the target
    /// lists each.
    pub(crate) async fn plan(
        self,
        verified_until: UnixMillis,
        damaged: HashSet<ObjectKind>,
    ) -> Result<Vec<(Object, bool)>> {
        let (inventory, view) = (objects::list(self.target).await?, self.view.clone());
        blocking(move || {
            let mut wanted = objects::all(&view, |object| {
                !object.is_in(&inventory) || object.at >= verified_until || damaged.contains(&object.kind)
            })?;
            wanted.sort_by_key(|object| object.at);
            Ok(wanted
                .into_iter()
                .map(|object| (object, object.is_in(&inventory)))
                .collect())
        })
        .await
    }

    /// Gives the target an intact copy of a registered object. Returns false if the source has none; with
    /// `copies_damage`, the readable bytes are then copied.
    pub(crate) async fn copy_registered(
        self,
        object: Object,
        is_listed: bool,
        copies_damage: bool,
    ) -> Result<bool> {
        if is_listed && matches!(object.read(self.target).await?, Content::Intact(_)) {
            return Ok(true);
        }
        // A pending root is copied when it is published, or else raises the migration's `missed`.
        if let ObjectKind::Root(_, id) = object.kind
            && self.view.pending_root(id)?.is_some()
        {
            return Ok(true);
        }
        match object.read(self.source).await? {
            Content::Intact(bytes) => self.write(object.kind, bytes).await.map(|()| true),
            // Garbage collection has deleted it since the plan was made.
            Content::Damaged(_) if Object::find(self.view, object.kind)?.is_none() => Ok(true),
            Content::Damaged(bytes) => {
                if copies_damage && !is_listed && !bytes.is_empty() {
                    self.write(object.kind, bytes).await?;
                }
                Ok(false)
            }
        }
    }

    /// Copies an object that is about to be registered.
    pub(crate) async fn copy_new(self, kind: ObjectKind) -> Result<()> {
        let bytes = self.source.get(&kind.into(), limits::PACK_MAX).await?;
        self.write(kind, bytes).await
    }

    /// Copies the key objects, catalog backups and audit objects whose names the target lacks. They include those of
    /// earlier controllers, which this catalog cannot write again.
    pub(crate) async fn copy_other_areas(self) -> Result<()> {
        for area in [Area::Keys, Area::Catalog, Area::Audit] {
            let mut listing = Listing::new(self.source, area);
            while let Some(page) = listing.next_page().await? {
                for listed in page {
                    let Some(kind) = listed.name.kind() else { continue };
                    if self.target.head(&listed.name).await?.is_some() {
                        continue;
                    }
                    match self.source.get(&listed.name, COPY_MAX).await {
                        // A newer object has superseded it.
                        Err(StoreError::NotFound(_)) => {}
                        bytes => self.write(kind, bytes?).await?,
                    }
                }
            }
        }
        Ok(())
    }

    async fn write(self, kind: ObjectKind, bytes: Bytes) -> Result<()> {
        let space = self.target.space().await?;
        if space.free < reserve_of(self.reserve, space.total).saturating_add(bytes.len() as u64) {
            let text = format!("the store's directory is full ({} MiB free)", space.free >> 20);
            return Err(Error::no_space(text));
        }
        objects::write(self.target, kind, bytes.clone()).await?;
        let name = kind.into();
        if self.target.get(&name, bytes.len()).await? != bytes {
            return Err(Error::corrupt(
                name.as_str(),
                "the data read back differs from the data written",
            ));
        }
        Ok(())
    }
}
