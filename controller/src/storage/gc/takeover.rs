//! The merge of a store into the catalog, for a takeover or a failback. `reimport.rs` uses its import of roots after a
//! rollback.
//!
//! The client decrypts the store's *roots*, the root objects of snapshots and journal pages, with the earlier
//! controller's recovery kit. It sends the verified roots together with the newest backup of each catalog in the store.
//! This module adds the vaults, settings, snapshots and journal pages that they describe to the catalog, by the rules in
//! [`crate::catalog::merges`].
//!
//! **Architecture invariants.** Every verified root is imported, and is recorded as damaged if no connected store has all
//! its data. A host's vault is derived from such roots, never from a catalog backup, which is unsigned. No session is
//! open during a takeover and nothing is deleted, so an interrupted takeover can simply be repeated.

mod backup;
mod groups;
mod roots;
mod settings;

use super::{Gc, unknown::RootId};
use crate::{
    catalog::{
        Actor, CatalogView, Command, MergeChange, NewFile, Queries as _, Reply,
        losses::LossQueries as _,
        merges::Merges,
        model::{FilesSpec, JournalMode, PolicyChange, PostgresSpec, SnapshotState, Source, SourceSpec},
    },
    error::{Error, Result},
    storage::{
        catalog_backup::{CatalogCopy, repair_keys},
        objects::read_roots,
        root_damage,
    },
};
use futures::StreamExt as _;
use holdfast_core::{ErrorKind, HasKind as _, Name, SnapshotId, SourceRef, VaultId};
use holdfast_proto::v1::TakeOverResponse;
use holdfast_repo::{Root, RootClear};
use holdfast_store::{ObjectName, Store, suspect_packs};
use roots::{Histories, StoredRoot};
use std::{collections::BTreeSet, sync::Arc};

/// The remedy for a store that holds vaults which the catalog does not know.
pub const TAKEOVER_HINT: &str =
    "import them with the old recovery kit: `holdfastctl takeover --from STORE --kit OLD_KIT`";
/// Maximum number of reasons listed in the response.
const REASONS_MAX: usize = 20;

/// The input of a takeover, as found and verified by the holder of the old recovery kit.
#[derive(Default)]
pub struct Takeover {
    /// The newest catalog backup in the store; empty if there is none.
    pub copy: CatalogCopy,
    /// The backups of other catalogs in the store, newest first.
    pub earlier: Vec<CatalogCopy>,
    /// The old vaults.
    pub vaults: Vec<OldVault>,
    /// The snapshots and journal pages of those vaults.
    pub roots: Vec<GenuineRoot>,
    /// The secondary store in which they were found; `None` for the primary store.
    pub from: Option<Arc<dyn Store>>,
}

impl Takeover {
    /// Sets `copy` and `earlier`.
    pub(crate) fn set_backups(&mut self, view: &CatalogView, mut backups: Vec<CatalogCopy>) -> Result<()> {
        let own = backup::own_version(view)?;
        backups.sort_by_key(|copy| backup::rank(copy, own));
        self.copy = backups.pop().unwrap_or_default();
        backups.reverse();
        self.earlier = backups;
        Ok(())
    }
}

/// A vault of the earlier controller.
pub struct OldVault {
    pub id: VaultId,
    pub name: Name,
    /// The old key objects, followed by one for this cluster.
    pub key_objects: Vec<Vec<u8>>,
}

/// A root that was verified by decrypting it with its vault's keys.
#[derive(Clone)]
pub struct GenuineRoot {
    pub vault: VaultId,
    /// The ID of the snapshot or page.
    pub id: SnapshotId,
    /// The hash of the root object.
    pub hash: [u8; 32],
    /// Whether its source is a PostgreSQL cluster.
    pub is_postgres: bool,
    /// The recorded source kind; `None` for files and PostgreSQL.
    pub kind: Option<Name>,
    /// For a snapshot, the paths of its trees.
    pub paths: Vec<String>,
    /// For a journal page, its files.
    pub files: Vec<NewFile>,
}

impl Gc {
    /// Runs a takeover to completion in its own task. Sessions are blocked, as in an exclusive collection.
    ///
    /// # Errors
    /// `Conflict` while backups or a collection are running. Also if the catalog, the index or the whole store fails.
    pub async fn take_over(&self, actor: Actor, takeover: Takeover) -> Result<TakeOverResponse> {
        self.require_bucket().await?;
        let this = self.clone();
        let task = tokio::spawn(async move {
            let running = this.running.clone().lock_owned().await;
            let Reply::Gc { fence } = this
                .catalog
                .propose(Actor::System, None, Command::GcBegin)
                .await?
            else {
                return Err(Error::Internal("cannot block sessions for the takeover".into()));
            };
            *this.progress.lock() = Some("reading the snapshots and pages".into());
            let report = Box::pin(Merge::new(&this, actor, &takeover).run()).await;
            *this.progress.lock() = None;
            if this.end(fence).await.is_err() {
                tokio::spawn(this.retry_end(fence, running));
            }
            report
        });
        task.await
            .map_err(|_| Error::Internal("the takeover terminated abnormally".into()))?
    }

    /// Imports these snapshots of the primary store without a catalog backup. Their sources must exist.
    pub(super) async fn import_snapshots(&self, roots: Vec<GenuineRoot>) -> Result<()> {
        let takeover = Takeover {
            roots,
            ..Takeover::default()
        };
        Box::pin(Merge::new(self, Actor::System, &takeover).run_without_settings()).await
    }
}

/// One merge in progress.
struct Merge<'t> {
    gc: &'t Gc,
    actor: Actor,
    takeover: &'t Takeover,
    report: TakeOverResponse,
}

impl<'t> Merge<'t> {
    fn new(gc: &'t Gc, actor: Actor, takeover: &'t Takeover) -> Self {
        Self {
            gc,
            actor,
            takeover,
            report: TakeOverResponse::default(),
        }
    }

    async fn run(mut self) -> Result<TakeOverResponse> {
        let gc = self.gc;
        let takeover = self.takeover;
        let view = gc.catalog.read().await?;
        for root in &takeover.roots {
            self.report.known_snapshots += u64::from(view.snapshot(root.id)?.is_some());
            self.report.known_pages += u64::from(view.journal_page(root.id)?.is_some());
        }
        self.change(MergeChange::Begin).await?;

        // Make the stored data known to the catalog.
        self.revive_held_snapshots().await?;
        if let Some(from) = &takeover.from {
            gc.copy_from(&**from, &takeover.roots).await?;
        }
        self.import_vaults().await?;
        // Make the vaults readable with the new kit before anything is added to them.
        repair_keys(&view, &*gc.store).await?;
        gc.register_found_packs(&view).await?;

        let histories = self.read_histories().await?;
        self.merge_backup(&takeover.copy, &histories).await?;
        for copy in &takeover.earlier {
            // A later catalog may have merged it already.
            if copy.version() > Merges::read(&view)?.settled {
                self.merge_backup(copy, &histories).await?;
            }
        }
        drop(histories);

        self.examine_damage().await?;
        self.repair(view.vaults_with_roots()?).await?;
        if let Some(from) = &takeover.from {
            let stores = Merges::read(&view)?.unmerged.remove_entry(&from.id());
            let change = MergeChange::SetUnmerged {
                stores: Vec::from_iter(stores),
                is_unmerged: false,
            };
            self.change(change).await?;
        }
        self.change(MergeChange::Finish).await?;

        self.complete_report(&view)?;
        let unknown = gc.roots_to_reimport(&view).await?;
        gc.record_unknown(&view, &unknown, BTreeSet::new()).await?;
        Ok(self.report)
    }

    async fn run_without_settings(mut self) -> Result<()> {
        let view = self.gc.catalog.view();
        // Only its repetition finishes an interrupted takeover.
        let was_unfinished = Merges::read(&view)?.is_unfinished();
        if !self
            .propose_as(Actor::System, Command::Merge(MergeChange::Begin))
            .await?
        {
            return Ok(());
        }
        self.gc.register_found_packs(&view).await?;
        let histories = self.read_histories().await?;
        let backup = backup::Backup::new(&view, &self.takeover.copy)?;
        self.import_roots(&backup, histories.iter().collect()).await?;
        let vaults: BTreeSet<VaultId> = self.takeover.roots.iter().map(|root| root.vault).collect();
        self.repair(vaults).await?;
        if !was_unfinished {
            self.change(MergeChange::Finish).await?;
        }
        Ok(())
    }

    /// Adds the old vaults and their key objects to the catalog.
    async fn import_vaults(&mut self) -> Result<()> {
        let takeover = self.takeover;
        for vault in &takeover.vaults {
            for key_object in vault.key_objects.iter().cloned() {
                self.propose(Command::PutVault {
                    vault: vault.id,
                    name: vault.name.clone(),
                    key_object,
                })
                .await?;
            }
        }
        Ok(())
    }

    /// Reads the verified roots that the catalog lacks from the primary store, and groups them by source.
    async fn read_histories(&mut self) -> Result<Histories<'t>> {
        let gc = self.gc;
        let roots = gc.importable(&self.takeover.roots)?;
        let mut reads = read_roots(
            &*gc.store,
            roots.into_iter().map(|root| (root.key(), root)).collect(),
        );
        let mut histories = Histories::new();
        while let Some((genuine, bytes)) = reads.next().await {
            match bytes {
                Ok(bytes) if Root::hash(&bytes) == genuine.hash => {
                    let root = RootClear::decode(&bytes)?;
                    let stored = StoredRoot::new(genuine, &root, bytes.len());
                    histories.entry(root.source).or_default().push(stored);
                }
                Err(error) if error.kind() == ErrorKind::Unavailable => return Err(error.into()),
                _ => self.report_skipped(format!(
                    "{} is missing from the primary store or differs from the one in --from",
                    ObjectName::root(&genuine.vault, &genuine.id)
                )),
            }
        }
        for history in histories.values_mut() {
            history.sort_by_key(|stored| (stored.is_journal, stored.sequence, stored.genuine.id));
        }
        Ok(histories)
    }

    /// Checks the objects that this or the old catalog lists as damaged, and those that `recover --rebuild` found to be.
    /// The merge may have brought intact copies.
    async fn examine_damage(&mut self) -> Result<()> {
        let gc = self.gc;
        let view = gc.catalog.view();
        let recorded: BTreeSet<_> = view.damaged_packs(None)?.iter().map(|damage| damage.id).collect();
        let mut suspects = recorded.clone();
        suspects.extend(&self.takeover.copy.damaged_packs);
        if let Some(directory) = gc.store.directory() {
            suspects.extend(suspect_packs(directory)?);
        }
        let verify = gc.verifier();
        verify.check_unlisted_packs().await?;
        for id in suspects {
            if let Some(pack) = view.pack(id)? {
                let is_damaged = verify.examine(&pack).await?;
                self.report.repaired += u64::from(!is_damaged && recorded.contains(&id));
            }
        }
        let lost = gc.lost_roots()?;
        root_damage::examine(&gc.catalog, &*gc.store, &lost).await?;
        self.report.repaired += lost.len().saturating_sub(gc.lost_roots()?.len()) as u64;
        Ok(())
    }

    /// Completes the vaults' snapshots and pages from all connected stores, and records those that stay incomplete.
    async fn repair(&self, vaults: impl IntoIterator<Item = VaultId>) -> Result<()> {
        let vaults = Vec::from_iter(vaults);
        let from = self.takeover.from.as_slice();
        for (count, vault) in vaults.iter().enumerate() {
            self.gc
                .report_progress(format!("checked {count} of {} vaults", vaults.len()));
            self.gc
                .repair_locked(*vault, from, &self.takeover.copy.replicas)
                .await?;
        }
        Ok(())
    }

    /// Counts which of the verified roots the catalog has now, and adds the state in which the merge has left it.
    fn complete_report(&mut self, view: &CatalogView) -> Result<()> {
        let report = &mut self.report;
        let importable: BTreeSet<RootId> = (self.gc.importable(&self.takeover.roots)?.iter())
            .map(|root| root.key())
            .collect();
        for root in &self.takeover.roots {
            if let Some(snapshot) = view.snapshot(root.id)? {
                report.deleted += u64::from(snapshot.state == SnapshotState::Deleted);
                report.snapshots += 1;
            } else if view.journal_page(root.id)?.is_some() {
                report.pages += 1;
            } else {
                // The others were deleted deliberately.
                report.left += u64::from(importable.contains(&root.key()));
            }
        }
        report.incomplete = view.open_losses()?.len() as u64;
        let mut bare_sources = Vec::new();
        for name in &report.bare_sources {
            let source = name.parse().ok().map(|name| view.source(&name)).transpose()?;
            if source.flatten().is_some_and(|source| settings::is_bare(&source)) {
                bare_sources.push(name.clone());
            }
        }
        report.bare_sources = bare_sources;
        let differences = Merges::read(view)?.open_differences(view)?;
        report.differences = differences.iter().map(ToString::to_string).collect();
        Ok(())
    }

    /// Proposes a step that the catalog must accept.
    async fn change(&self, change: MergeChange) -> Result<()> {
        let proposed = self
            .gc
            .catalog
            .propose(Actor::System, None, Command::Merge(change));
        proposed.await.map(drop)
    }

    async fn propose(&mut self, command: Command) -> Result<bool> {
        self.propose_as(self.actor.clone(), command).await
    }

    /// Proposes a command, and returns whether the catalog accepted it. A refusal is added to the report.
    async fn propose_as(&mut self, actor: Actor, command: Command) -> Result<bool> {
        match self.gc.catalog.propose(actor, None, command).await {
            Err(Error::Refused(refusal)) => {
                self.report_skipped(refusal.text);
                Ok(false)
            }
            outcome => outcome.map(|_| true),
        }
    }

    fn report_skipped(&mut self, reason: String) {
        tracing::warn!(reason, "the merge skipped an item");
        if self.report.reasons.len() < REASONS_MAX && !self.report.reasons.contains(&reason) {
            self.report.reasons.push(reason);
        }
    }
}

impl GenuineRoot {
    /// Describes a root whose signature was verified, but which was not decrypted.
    pub(super) fn signed(root: &RootClear, hash: [u8; 32]) -> Self {
        Self {
            vault: root.vault,
            id: root.snapshot,
            hash,
            is_postgres: false,
            kind: None,
            paths: Vec::new(),
            files: Vec::new(),
        }
    }

    pub(super) fn key(&self) -> RootId {
        (self.vault, self.id)
    }
}

/// The command that applies a source's settings.
fn put_source(wanted: &Source, policy: Option<Name>) -> Command {
    Command::put_source(wanted, policy.map_or(PolicyChange::None, PolicyChange::Is))
}

/// Reconstructs a source from its roots alone.
fn bare_source(name: &SourceRef, history: &[StoredRoot<'_>], now: u64) -> Source {
    let mut source = Source::new(name.clone(), now);
    match history.last().map(|stored| stored.genuine) {
        Some(GenuineRoot { kind: Some(kind), .. }) => {
            source.spec = Some(SourceSpec {
                kind: kind.clone(),
                settings: "{}".into(),
                members: Vec::new(),
                // Infer the journal mode from the roots. Without it, a restore would ignore the stream, and a log
                // source, which has no snapshots, would appear to have missed its backups.
                journal: match history.iter().filter(|stored| stored.is_journal).count() {
                    0 => None,
                    pages if pages == history.len() => Some(JournalMode::Only),
                    _ => Some(JournalMode::Continuous),
                },
            })
        }
        Some(newest) if !newest.is_postgres => {
            source.files = Some(FilesSpec {
                roots: newest.paths.clone(),
                ..FilesSpec::default()
            })
        }
        _ => {
            source.postgres = Some(PostgresSpec {
                cluster: name.source.clone(),
                fast_checkpoint: false,
                members: Vec::new(),
                streaming: None,
                method: Default::default(),
                options: String::new(),
            })
        }
    }
    source.document = settings::BARE_DOCUMENT.into();
    source
}
