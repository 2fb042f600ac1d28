//! Merges one catalog backup, and records where the result protects less than either catalog did.

use super::{Merge, roots::Histories, settings::is_bare};
use crate::{
    catalog::{
        CatalogView, MergeChange, Queries as _,
        merges::{
            DIFFERENCES_MAX, Difference, MergeOutcome, Merges, built_in_document, policy_document,
            retains_less,
        },
        model::{Findings, Meta, PolicyRecord, Snapshot, Source, Version},
        paged,
        registration::Registration,
        split::Split,
    },
    error::{Error, Result},
    storage::{
        catalog_backup::{CatalogCopy, check_foreign_backups},
        gc::BATCH,
    },
};
use holdfast_core::{Name, SnapshotId, SourceRef, UnixMillis, VaultId};
use std::collections::{BTreeSet, HashMap, HashSet};

/// The rank of a backup that this catalog may have written itself. A clone's backups, and those from before an
/// undetected rollback, look the same. Such a backup supplies missing records, but replaces none.
const POSSIBLY_OWN: Version = Version {
    history: 0,
    generation: 0,
    index: 1,
};

/// A catalog backup, with its place among those that were merged before.
pub(super) struct Backup<'t> {
    pub copy: &'t CatalogCopy,
    pub version: Version,
    /// Whether it is newer than every backup that was merged before.
    pub is_newest: bool,
    /// Whether it comes from the same catalog as the newest of those.
    pub continues_newest: bool,
    /// The state of the merges before this one.
    pub merges: Merges,
    pub snapshots: HashMap<SnapshotId, &'t Snapshot>,
    pub sources: HashMap<&'t SourceRef, &'t Source>,
    pub policy_names: HashMap<&'t SourceRef, &'t Name>,
    pub findings: HashMap<&'t SourceRef, &'t Findings>,
    pub registrations: HashMap<&'t SourceRef, Registration>,
    meta: Meta,
}

impl<'t> Backup<'t> {
    pub fn new(view: &CatalogView, copy: &'t CatalogCopy) -> Result<Self> {
        let merges = Merges::read(view)?;
        let version = rank(copy, own_version(view)?);
        Ok(Self {
            copy,
            version,
            is_newest: version > merges.newest.max(POSSIBLY_OWN),
            continues_newest: version.is_same_catalog(merges.newest),
            merges,
            snapshots: copy.snapshots.iter().map(|record| (record.id, record)).collect(),
            sources: copy
                .sources
                .iter()
                .map(|record| (&record.source, record))
                .collect(),
            policy_names: copy.plans.iter().map(|(source, name)| (source, name)).collect(),
            findings: copy
                .findings
                .iter()
                .map(|(source, found)| (source, found))
                .collect(),
            registrations: copy
                .registrations
                .iter()
                .map(|(source, state)| (source, *state))
                .collect(),
            meta: meta_of(view)?,
        })
    }

    pub fn is_inherited(&self, changed_at: UnixMillis) -> bool {
        self.merges.is_inherited(&self.meta, changed_at)
    }

    /// Whether its setting replaces one that last changed at that time.
    pub fn replaces(&self, changed_at: UnixMillis) -> bool {
        self.is_newest && self.is_inherited(changed_at)
    }

    pub fn policy(&self, name: &Name) -> Option<&'t PolicyRecord> {
        self.copy.policies.iter().find(|record| record.name == *name)
    }

    /// The document of a source's policy.
    fn policy_of(&self, source: &SourceRef) -> Option<String> {
        let name = self.policy_names.get(source)?;
        let applied = self.policy(name).map(|record| record.document.clone());
        applied.or_else(|| built_in_document(name))
    }

    /// Those of the policies that it would replace by one that retains less.
    fn reductions(&self, protection: &[Difference]) -> Vec<Difference> {
        let is_reduced = |difference: &&Difference| match difference {
            Difference::Policy { source, document } if self.is_newest => {
                (self.policy_of(source)).is_some_and(|new| retains_less(&new, document.as_deref()))
            }
            _ => false,
        };
        protection
            .iter()
            .filter(is_reduced)
            .take(DIFFERENCES_MAX)
            .cloned()
            .collect()
    }

    /// The policy of each source, as the protection that it must keep.
    fn policy_protection(&self) -> impl Iterator<Item = Difference> {
        let sources = self.copy.sources.iter().filter(|source| !is_bare(source));
        sources.map(move |Source { source, .. }| Difference::Policy {
            source: source.clone(),
            document: self.policy_of(source),
        })
    }

    /// Whether its differences were reported by an earlier merge, or accepted.
    fn is_settled(&self) -> bool {
        let has_been_seen = self.version <= self.merges.settled || self.version == self.merges.newest;
        has_been_seen && self.version != POSSIBLY_OWN
    }
}

pub(super) fn own_version(view: &CatalogView) -> Result<Version> {
    let rolled_back_at = Merges::read(view)?.rolled_back_at;
    Ok(Version::new(
        &meta_of(view)?,
        rolled_back_at,
        view.applied_index(),
    ))
}

/// The version by which a backup is compared with the others. `own` is that of this catalog.
pub(super) fn rank(copy: &CatalogCopy, own: Version) -> Version {
    match copy.version() {
        version if version.is_same_catalog(own) && version <= own => POSSIBLY_OWN,
        version => version,
    }
}

fn meta_of(view: &CatalogView) -> Result<Meta> {
    view.meta()?
        .ok_or_else(|| Error::Unavailable("the cluster is not initialised".into()))
}

impl Merge<'_> {
    pub(super) async fn merge_backup(&mut self, copy: &CatalogCopy, histories: &Histories<'_>) -> Result<()> {
        let view = self.gc.catalog.view();
        let backup = Backup::new(&view, copy)?;
        let mut protection: Vec<Difference> = backup.policy_protection().collect();
        for known in paged(|after, limit| view.sources(after, limit))
            .select(|known| (!is_bare(&known)).then_some(known.source))?
        {
            let document = policy_document(&view, &known)?;
            protection.push(Difference::Policy {
                source: known,
                document,
            });
        }

        // Holds come first, so that no policy takes effect without them.
        protection.extend(self.update_known_snapshots(&backup).await?);
        self.announce(&backup, &backup.reductions(&protection)).await?;
        self.import_policies(&backup).await?;
        self.import_recovery_plans(&backup).await?;
        for agent in &backup.copy.agents {
            let has_sources = backup.sources.keys().any(|source| source.agent == agent.name);
            if !has_sources && self.gc.catalog.view().agent(&agent.name)?.is_none() {
                self.report.idle_agents.push(agent.name.to_string());
            }
        }
        let accepted = self.import_sources(&backup, histories).await?;
        let accepted = histories.iter().filter(|(source, _)| accepted.contains(source));
        self.import_roots(&backup, accepted.collect()).await?;
        self.import_groups(&backup).await?;
        if backup.is_newest {
            self.import_missing_snapshots(&backup).await?;
            self.end_deleted_sources(&backup).await?;
            self.import_tombstones(copy).await?;
            self.await_other_stores(copy).await?;
            protection.extend(copy.differences.iter().cloned());
        }
        self.record(&backup, protection).await
    }

    /// Imports the sources of the backup and of the roots. Returns those that the catalog has accepted.
    async fn import_sources(
        &mut self,
        backup: &Backup<'_>,
        histories: &Histories<'_>,
    ) -> Result<HashSet<SourceRef>> {
        let view = self.gc.catalog.view();
        let vaults = self.vaults_by_agent(histories)?;
        let names: BTreeSet<&SourceRef> = histories.keys().chain(backup.sources.keys().copied()).collect();
        let mut accepted = HashSet::new();
        for name in names {
            let history = histories.get(name).map_or(&[][..], Vec::as_slice);
            let was_deleted_later =
                !backup.is_newest && backup.continues_newest && view.source(name)?.is_none();
            if history.is_empty() && was_deleted_later {
                continue;
            }
            let Some(vault) = vaults.get(&name.agent) else {
                self.report_skipped(format!(
                    "{name} has no backups in this store; join its host and apply its document again"
                ));
                continue;
            };
            if self.import_source(backup, name, *vault, history).await? {
                accepted.insert(name.clone());
            }
        }
        Ok(accepted)
    }

    /// Maps each agent to its vault: that of its verified roots, of its record, or else the vault with its name.
    fn vaults_by_agent(&self, histories: &Histories<'_>) -> Result<HashMap<Name, VaultId>> {
        let view = self.gc.catalog.view();
        let named = self.takeover.vaults.iter();
        let mut vaults: HashMap<Name, VaultId> = named.map(|vault| (vault.name.clone(), vault.id)).collect();
        for source in paged(|after, limit| view.sources(after, limit)) {
            let agent = source?.source.agent;
            let known = view.agent(&agent)?.or(view.deleted_agent(&agent)?);
            if let Some(known) = known {
                vaults.entry(agent).or_insert(known.vault);
            }
        }
        for (source, history) in histories {
            vaults.extend(
                history
                    .last()
                    .map(|stored| (source.agent.clone(), stored.genuine.vault)),
            );
        }
        Ok(vaults)
    }

    /// Records the other catalog's deletions, so that a store that was offline does not bring the snapshots back.
    async fn import_tombstones(&self, copy: &CatalogCopy) -> Result<()> {
        if copy.forgotten.is_empty() {
            return Ok(());
        }
        // A collection would delete these without any undo period.
        let stored = self.gc.roots_without_record(&self.gc.catalog.view()).await?;
        let stored: HashSet<SnapshotId> = stored.into_iter().map(|(_, id)| id).collect();
        for ids in copy.forgotten.chunks(BATCH) {
            let roots = ids.iter().filter(|id| !stored.contains(id)).copied().collect();
            let packs = Vec::new();
            self.change(MergeChange::AddTombstones { packs, roots }).await?;
        }
        Ok(())
    }

    /// Pauses deletion until the other catalog's stores are merged too.
    async fn await_other_stores(&self, copy: &CatalogCopy) -> Result<()> {
        let known = self.gc.catalog.view().replicas()?;
        let new = (copy.replicas.iter())
            .filter(|old| !copy.leads_all_stores && old.id != self.gc.store.id())
            .filter(|old| known.iter().all(|known| known.id != old.id));
        let change = MergeChange::SetUnmerged {
            stores: new.map(|old| (old.id, old.name.clone())).collect(),
            is_unmerged: true,
        };
        self.change(change).await
    }

    /// Records differences before they arise, because the repetition of an interrupted merge would not see them.
    pub(super) async fn announce(&self, backup: &Backup<'_>, differences: &[Difference]) -> Result<()> {
        if differences.is_empty() || backup.is_settled() || Split::read(&self.gc.catalog.view())?.is_some() {
            return Ok(());
        }
        let outcome = MergeOutcome {
            differences: differences.to_vec(),
            ..MergeOutcome::default()
        };
        self.change(MergeChange::Record(outcome)).await
    }

    /// Records the backup as merged, together with the `protection` that the catalog now lacks.
    async fn record(&mut self, backup: &Backup<'_>, protection: Vec<Difference>) -> Result<()> {
        let view = self.gc.catalog.view();
        let mut differences = Vec::new();
        for difference in protection {
            if differences.len() < DIFFERENCES_MAX
                && !differences.contains(&difference)
                && difference.is_open(&view)?
            {
                differences.push(difference);
            }
        }
        // A failback keeps deletion paused itself, until the operator accepts the differences.
        if Split::read(&view)?.is_some() {
            let texts = differences.drain(..).map(|difference| difference.to_string());
            self.report.weaker_policies.extend(texts);
        }
        if backup.is_settled() {
            differences.clear();
        }
        let store = self.takeover.from.as_ref().unwrap_or(&self.gc.store);
        let (name, corrupt) = check_foreign_backups(&view, &**store).await?;
        differences.extend(corrupt.map(Difference::CorruptBackup));
        let outcome = MergeOutcome {
            version: backup.version,
            settled: if backup.version == POSSIBLY_OWN {
                Version::default()
            } else {
                backup.copy.merged
            },
            name,
            differences,
        };
        self.change(MergeChange::Record(outcome)).await
    }
}
