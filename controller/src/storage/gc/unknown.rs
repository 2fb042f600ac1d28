//! Roots in the store that the catalog does not know: which of them nobody needs, and which stay.
//!
//! Such a root is what an interrupted commit or append left, or all that is left of a snapshot or page that a newer catalog
//! knew: this one may have come back from a copy. Numbers do not tell the two apart, since they are given out again. So a root
//! goes only by proof: the catalog forgot its snapshot, its agent gave it up, or known pages hold all that it holds. Any other
//! stays, with everything that it reaches, until an operator decides.

use super::{Gc, GcOptions};
use crate::{
    catalog::{CatalogView, Queries, model::SessionState},
    error::Result,
    storage::objects::page_object,
};
use holdfast_core::{ChunkId, ErrorKind, HasKind, SnapshotId, SourceRef, VaultId, limits};
use holdfast_repo::RootClear;
use holdfast_store::{Area, ObjectKind, ObjectName};
use std::collections::{BTreeSet, HashMap, HashSet};

/// A root object, by its vault and its snapshot or page.
pub(super) type RootId = (VaultId, SnapshotId);

/// The object's name in the store.
pub(super) fn name(root: &RootId) -> ObjectName {
    ObjectName::root(&root.0, &root.1)
}

/// What the store holds and the catalog does not know.
#[derive(Debug, Default)]
pub(super) struct Unknown {
    /// Roots that nobody needs.
    pub dead: Vec<RootId>,
    /// Roots that stay.
    pub kept: Vec<RootId>,
}

/// What pages of a journal hold, by vault and source.
type Held = HashMap<(VaultId, SourceRef), HashSet<ChunkId>>;

impl Gc {
    /// Sorts the roots that the catalog does not know. An operator who discards them has decided: none stays, unless the
    /// catalog does not even know its vault.
    pub(super) async fn unknown_roots(&self, view: &CatalogView, options: GcOptions) -> Result<Unknown> {
        let discard = options.discard_unknown;
        let mut roots = self.roots_without_record(view).await?;
        let mut unknown = Unknown::default();
        if roots.is_empty() {
            return Ok(unknown);
        }
        unknown.dead = take_dead(view, &mut roots, false)?;
        let gone = view.roots_gone()?.into_iter();
        unknown.dead.extend(gone.filter(|root| roots.remove(root)));
        // Another leader forgot these, and this member had not followed the tombstones yet.
        if view.roster()?.is_some() {
            for root in roots.clone() {
                if view.root_forgotten_at(root.1)?.is_some() && roots.remove(&root) {
                    unknown.dead.push(root);
                }
            }
        }
        // A page that seems to repeat others may be on its way into the catalog.
        let repeated = if options.beside {
            HashSet::new()
        } else {
            self.repeated_pages(view, &roots).await?
        };
        for root in roots {
            if repeated.contains(&root) || (discard && view.vault(root.0)?.is_some()) {
                unknown.dead.push(root);
            } else {
                unknown.kept.push(root);
            }
        }
        Ok(unknown)
    }

    /// Roots that may be snapshots or pages which a newer catalog knew. Only while nothing is served: then a root of an open session is
    /// one that the session has handed in.
    pub(super) async fn roots_to_take_back(&self, view: &CatalogView) -> Result<Vec<RootId>> {
        let mut roots = self.roots_without_record(view).await?;
        if !roots.is_empty() {
            take_dead(view, &mut roots, true)?;
            for gone in view.roots_gone()? {
                roots.remove(&gone);
            }
            let repeated = self.repeated_pages(view, &roots).await?;
            roots.retain(|root| !repeated.contains(root));
        }
        Ok(roots.into_iter().collect())
    }

    /// How many of these still are in the store and not in the catalog: what was being refused when they were listed is gone.
    pub(super) async fn count_unknown(&self, view: &CatalogView, kept: &[RootId]) -> Result<u64> {
        let mut count = 0;
        for root in kept {
            if !has_record(view, root.1)? && self.store.head(&name(root)).await?.is_some() {
                count += 1;
            }
        }
        if count > 0 {
            tracing::warn!(
                count,
                "the store has snapshots or journal pages that are not in the catalog; they and their data are retained"
            );
        }
        Ok(count)
    }

    async fn roots_without_record(&self, view: &CatalogView) -> Result<BTreeSet<RootId>> {
        let mut roots = BTreeSet::new();
        let mut after = None;
        loop {
            let page = self
                .store
                .list(Area::Roots, after.as_ref(), limits::LIST_PAGE)
                .await?;
            let Some(last) = page.last() else { return Ok(roots) };
            after = Some(last.name.clone());
            for listed in page {
                if let Some(ObjectKind::Root(vault, id)) = listed.name.kind()
                    && !has_record(view, id)?
                {
                    roots.insert((vault, id));
                }
            }
        }
    }

    /// Unknown pages of which known pages of the same journal hold everything. An agent whose append was interrupted or refused
    /// hands the same files in again; what nobody handed in again may be the only copy.
    async fn repeated_pages(&self, view: &CatalogView, roots: &BTreeSet<RootId>) -> Result<HashSet<RootId>> {
        let mut alone = Held::new();
        for root in roots {
            if let Some(page) = self.unknown_page(root).await? {
                let held = alone.entry((page.vault, page.source)).or_default();
                held.extend(page.links.0.iter().map(|link| link.id));
            }
        }
        let mut repeated = HashSet::new();
        if alone.is_empty() {
            return Ok(repeated);
        }
        self.take_out_known(view, &mut alone).await?;
        for root in roots {
            if let Some(page) = self.unknown_page(root).await?
                && let Some(alone) = alone.get(&(page.vault, page.source))
                && !page.links.0.is_empty()
                && !page.links.0.iter().any(|link| alone.contains(&link.id))
            {
                repeated.insert(*root);
            }
        }
        Ok(repeated)
    }

    /// Takes out of `held` what known pages hold too.
    async fn take_out_known(&self, view: &CatalogView, held: &mut Held) -> Result<()> {
        let mut after = None;
        loop {
            let pages = view.journal_pages(after.as_deref(), limits::LIST_PAGE)?;
            for page in &pages.items {
                let Some(held) = held.get_mut(&(page.vault, page.source.clone())) else {
                    continue;
                };
                if held.is_empty() {
                    continue;
                }
                // One that cannot be read proves nothing; marking tells of it.
                let root = page_object(&*self.store, page).await;
                if let Ok(root) = root.and_then(|bytes| Ok(RootClear::decode(&bytes)?)) {
                    for link in &root.links.0 {
                        held.remove(&link.id);
                    }
                }
            }
            after = pages.next;
            if after.is_none() {
                return Ok(());
            }
        }
    }

    async fn unknown_page(&self, root: &RootId) -> Result<Option<RootClear>> {
        match self.store.get(&name(root), limits::ROOT_MAX).await {
            Ok(bytes) => Ok(RootClear::decode(&bytes).ok().filter(|root| root.is_journal)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error.into()),
        }
    }
}

pub(super) fn has_record(view: &CatalogView, id: SnapshotId) -> Result<bool> {
    Ok(view.snapshot(id)?.is_some() || view.journal_page(id)?.is_some())
}

/// Takes out of `roots` those that backups of this catalog were to make, where it knows what became of them, and returns the
/// dead ones. A session that merely ended is no proof: its commit may be what a newer catalog knew.
pub(super) fn take_dead(
    view: &CatalogView,
    roots: &mut BTreeSet<RootId>,
    is_over: bool,
) -> Result<Vec<RootId>> {
    let mut dead = Vec::new();
    let mut after = None;
    loop {
        let sessions = view.sessions(after.as_deref(), limits::LIST_PAGE)?;
        for session in sessions.items.iter().filter(|session| !session.is_journal) {
            let root = (session.vault, session.snapshot);
            // A committed one's snapshot was there, and was forgotten since.
            let is_dead = session.given_up || session.state == SessionState::Committed;
            // An open one's root is stored just before its commit, unless all sessions are over.
            let is_decided = is_dead || (session.state == SessionState::Open && !is_over);
            // Asked after the session was read: a commit may have been applied since the store was listed.
            if is_decided && roots.remove(&root) && is_dead && !has_record(view, root.1)? {
                dead.push(root);
            }
        }
        after = sessions.next;
        if after.is_none() {
            return Ok(dead);
        }
    }
}
