//! Takeover: imports the backups that an earlier controller left in the store.
//!
//! The client decrypts the store's *roots*, the root objects of snapshots and journal pages, with the earlier
//! controller's recovery kit. It sends the verified roots together with the newest backup of the old catalog. This
//! module adds the vaults, policies, sources, snapshots and journal pages that they describe to the catalog.
//!
//! **Architecture invariants.** A root is imported only if the holder of the old recovery kit has verified it and
//! everything it references is stored. A host's vault is derived from such roots, never from the old catalog backup,
//! which is unsigned. No session is open during a takeover and nothing is deleted, so an interrupted takeover can
//! simply be repeated.

mod groups;
mod roots;

use super::{Gc, reimport::StoredRoot};
use crate::{
    catalog::{
        Actor, CatalogView, Command, NewFile, Queries as _, Reply,
        model::{Agent, FilesSpec, JournalMode, PostgresSpec, Snapshot, SnapshotState, Source, SourceSpec},
        recovery::{RecoveryChange, RecoveryQueries as _},
    },
    error::{Error, Result},
    storage::{
        catalog_backup::{CatalogCopy, repair_keys},
        objects::read_roots,
    },
};
use futures::StreamExt as _;
use holdfast_core::{ErrorKind, HasKind as _, Name, SnapshotId, SourceRef, VaultId, count_of};
use holdfast_proto::v1::TakeOverResponse;
use holdfast_repo::{Root, RootClear};
use holdfast_store::{ObjectName, Store, suspect_packs};
use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    sync::Arc,
};

/// The remedy for a store that holds vaults which the catalog does not know.
pub const TAKEOVER_HINT: &str =
    "import them with the old recovery kit: `holdfastctl takeover --from STORE --kit OLD_KIT`";
/// Maximum number of reasons listed in the response.
const REASONS_MAX: usize = 20;

/// The input of a takeover, as found and verified by the holder of the old recovery kit.
#[derive(Default)]
pub struct Takeover {
    /// The newest backup of the old catalog; empty if there is none.
    pub copy: CatalogCopy,
    /// The old vaults.
    pub vaults: Vec<OldVault>,
    /// The snapshots and journal pages of those vaults.
    pub roots: Vec<GenuineRoot>,
    /// The secondary store in which they were found; `None` for the primary store.
    pub from: Option<Arc<dyn Store>>,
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
            let snapshots = takeover
                .copy
                .snapshots
                .iter()
                .map(|record| (record.id, record))
                .collect();
            let run = TakeoverRun {
                gc: &this,
                actor,
                takeover: &takeover,
                snapshots,
                report: TakeOverResponse::default(),
            };
            *this.progress.lock() = Some("reading the snapshots and pages".into());
            let report = run.import_all().await;
            *this.progress.lock() = None;
            if this.end(fence).await.is_err() {
                tokio::spawn(this.retry_end(fence, running));
            }
            report
        });
        task.await
            .map_err(|_| Error::Internal("the takeover terminated abnormally".into()))?
    }
}

/// The roots of one source: snapshots, then pages, each in sequence order.
type History<'t> = Vec<(StoredRoot, &'t GenuineRoot)>;

/// The state of one takeover in progress.
struct TakeoverRun<'t> {
    gc: &'t Gc,
    actor: Actor,
    takeover: &'t Takeover,
    /// The snapshot records of the old catalog.
    snapshots: HashMap<SnapshotId, &'t Snapshot>,
    report: TakeOverResponse,
}

impl<'t> TakeoverRun<'t> {
    /// Runs all steps of the takeover, and returns its report.
    async fn import_all(mut self) -> Result<TakeOverResponse> {
        let (gc, takeover) = (self.gc, self.takeover);
        let view = gc.catalog.read().await?;
        for root in &takeover.roots {
            self.report.known_snapshots += u64::from(view.snapshot(root.id)?.is_some());
            self.report.known_pages += u64::from(view.journal_page(root.id)?.is_some());
        }

        // Copy the backups from a secondary store, if one was given. Then make the stored data known to the catalog.
        let importable = self.reserve_sequence_numbers().await?;
        let wanted: Vec<&StoredRoot> = importable.values().flatten().map(|(stored, _)| stored).collect();
        let copied = match &takeover.from {
            Some(from) => gc.import(&**from, &wanted).await?,
            None => HashSet::new(),
        };
        let mut histories = self.read_histories().await?;
        self.import_vaults().await?;
        // Make the vaults readable with the new kit before anything is added to them.
        repair_keys(&view, &*gc.store).await?;
        gc.register_found_packs(&view).await?;
        gc.merge_former_member(&takeover.copy.snapshots, &mut self.report)
            .await?;

        // Import the settings, then each source with its snapshots and journal pages.
        self.import_policies(&view).await?;
        self.import_recovery_plans().await?;
        let vaults = vaults_by_agent(takeover, &histories);
        for source in &takeover.copy.sources {
            histories.entry(source.source.clone()).or_default();
        }
        let mut accepted = Vec::new();
        for (source, history) in &histories {
            let Some(vault) = vaults.get(&source.agent) else {
                self.report_skipped(format!(
                    "{source} has no backups in this store; join its host and apply its document again"
                ));
                continue;
            };
            if self.import_source(source, *vault, history).await? {
                accepted.push(history);
            }
        }
        self.import_roots(&accepted).await?;
        self.count_imported(&view)?;
        self.import_groups().await?;
        self.report.weaker_policies = gc.weaker_policies(&takeover.copy)?;
        gc.remove_refused(&wanted, &copied).await?;
        // Check after importing the roots. Otherwise a snapshot with a damaged pack would be refused, although most of
        // it can be restored.
        self.examine_suspect_packs().await?;
        let unknown = gc.roots_to_reimport(&view).await?;
        gc.record_unknown(&view, &unknown, BTreeSet::new()).await?;
        Ok(self.report)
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

    /// Imports the policies whose names are not in use.
    async fn import_policies(&mut self, view: &CatalogView) -> Result<()> {
        let takeover = self.takeover;
        for policy in &takeover.copy.policies {
            if view.policy(&policy.name)?.is_none() {
                self.propose(Command::PutPolicy {
                    name: policy.name.clone(),
                    document: policy.document.clone(),
                    time_zone: policy.time_zone.clone(),
                })
                .await?;
            }
        }
        Ok(())
    }

    /// Counts in the report which of the verified roots the catalog has now, and which were left unimported.
    fn count_imported(&mut self, view: &CatalogView) -> Result<()> {
        let takeover = self.takeover;
        for root in &takeover.roots {
            if let Some(snapshot) = view.snapshot(root.id)? {
                self.report.deleted += u64::from(snapshot.state == SnapshotState::Deleted);
                self.report.snapshots += 1;
            } else if view.journal_page(root.id)?.is_some() {
                self.report.pages += 1;
            } else {
                self.report.left += 1;
            }
        }
        Ok(())
    }

    /// Returns the roots to import from a secondary store. Their sequence numbers are reserved before the slow copying
    /// starts. Otherwise, if the copying is interrupted, backups would resume and reuse those numbers.
    async fn reserve_sequence_numbers(&mut self) -> Result<BTreeMap<SourceRef, History<'t>>> {
        let (gc, takeover) = (self.gc, self.takeover);
        let mut importable: BTreeMap<_, History<'t>> = BTreeMap::new();
        let Some(from) = &takeover.from else {
            return Ok(importable);
        };
        for (stored, genuine) in gc.find_importable(&**from, &takeover.roots).await? {
            importable
                .entry(stored.root.source.clone())
                .or_default()
                .push((stored, genuine));
        }
        let view = gc.catalog.view();
        for (source, history) in &mut importable {
            history.sort_by_key(|(stored, _)| (stored.root.is_journal, stored.root.sequence));
            if let Some(vault) = history.last().map(|(stored, _)| stored.root.vault)
                && view.source(source)?.is_some()
                && view.vault(vault)?.is_some()
            {
                self.import_source(source, vault, history).await?;
            }
        }
        Ok(importable)
    }

    /// Imports the recovery plans whose names are not in use.
    async fn import_recovery_plans(&mut self) -> Result<()> {
        let (view, takeover) = (self.gc.catalog.view(), self.takeover);
        for record in &takeover.copy.recovery_plans {
            match record.plan() {
                Ok(plan) if view.recovery_plan(&plan.name)?.is_none() => {
                    let (name, document) = (plan.name, record.document.clone());
                    self.propose(Command::Recovery(RecoveryChange::Put { name, document }))
                        .await?;
                }
                Ok(_) => {}
                Err(error) => self.report_skipped(error.to_string()),
            }
        }
        Ok(())
    }

    /// Records the damage that the old catalog listed, and that `recover --rebuild` found while it filled the store.
    async fn examine_suspect_packs(&mut self) -> Result<()> {
        let gc = self.gc;
        let mut suspects: BTreeSet<_> = self.takeover.copy.damaged_packs.iter().copied().collect();
        if let Some(directory) = gc.store.directory() {
            suspects.extend(suspect_packs(directory)?);
        }
        let verify = gc.verifier();
        let mut damaged = 0_u64;
        for id in suspects {
            let Some(pack) = gc.catalog.view().pack(id)? else {
                continue;
            };
            damaged += u64::from(verify.examine(&pack).await?);
        }
        if damaged > 0 {
            self.report.reasons.push(format!(
                "the store has {}; `holdfastctl verify --read-data` lists the affected snapshots",
                count_of(damaged, "corrupt pack")
            ));
        }
        Ok(())
    }

    /// Reads the verified roots from the primary store, and groups them by source.
    async fn read_histories(&mut self) -> Result<BTreeMap<SourceRef, History<'t>>> {
        let mut histories: BTreeMap<_, History<'t>> = BTreeMap::new();
        let view = self.gc.catalog.view();
        let forgotten: BTreeSet<_> = view.roots_gone()?.into_iter().collect();
        let (gc, takeover) = (self.gc, self.takeover);
        let roots = takeover
            .roots
            .iter()
            .map(|root| ((root.vault, root.id), root))
            .collect();
        let mut reads = read_roots(&*gc.store, roots);
        while let Some((genuine, bytes)) = reads.next().await {
            let name = ObjectName::root(&genuine.vault, &genuine.id);
            match bytes {
                _ if forgotten.contains(&(genuine.vault, genuine.id))
                    || view.root_forgotten_at(genuine.id)?.is_some() =>
                {
                    self.report_skipped(format!("{name} was deleted in this cluster"))
                }
                Ok(bytes) if Root::hash(&bytes) == genuine.hash => {
                    let stored = StoredRoot {
                        root: RootClear::decode(&bytes)?,
                        hash: genuine.hash,
                        len: bytes.len() as u64,
                    };
                    histories
                        .entry(stored.root.source.clone())
                        .or_default()
                        .push((stored, genuine));
                }
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(error.into()),
                _ => self.report_skipped(format!(
                    "{name} is missing from the primary store or differs from the one in --from"
                )),
            }
        }
        for history in histories.values_mut() {
            history.sort_by_key(|(stored, _)| {
                (stored.root.is_journal, stored.root.sequence, stored.root.snapshot)
            });
        }
        Ok(histories)
    }

    /// Adds a source and its agent to the catalog. Returns whether the catalog accepted them.
    async fn import_source(
        &mut self,
        name: &SourceRef,
        vault: VaultId,
        history: &History<'_>,
    ) -> Result<bool> {
        let (backup, view, now) = (&self.takeover.copy, self.gc.catalog.view(), self.gc.catalog.now());
        let old_source = backup.sources.iter().find(|source| source.source == *name);
        let mut source = old_source
            .cloned()
            .unwrap_or_else(|| bare_source(name, history, now));
        // The catalog backup is unsigned, so its `next_sequence` is ignored for a source that this cluster already has.
        // Only verified roots advance the sequence of such a source.
        if view.source(name)?.is_some() {
            source.next_sequence = 0;
        }
        // Never reuse a sequence number, even that of a snapshot which is not imported.
        let snapshots = history.iter().filter(|(stored, _)| !stored.root.is_journal);
        source.next_sequence = snapshots
            .map(|(stored, _)| stored.root.sequence.saturating_add(1))
            .fold(source.next_sequence, u64::max);
        let old_agent = backup.agents.iter().find(|agent| agent.name == name.agent);
        // The old catalog has the source but not its agent, so the host had been deleted.
        let is_retired = old_source.is_some() && old_agent.is_none();
        let agent = Agent {
            name: name.agent.clone(),
            vault,
            incarnation: old_agent.map_or(1, |agent| agent.incarnation),
            signing_key: Vec::new(),
            sealing_key: Vec::new(),
            keys_mac: Vec::new(),
            joined_at: now,
            allow: Vec::new(),
            version: String::new(),
            rotation: Default::default(),
            shared_keys: Vec::new(),
        };
        // `plans` pairs each source with the name of its policy.
        let mut policy = backup
            .plans
            .iter()
            .find(|(source, _)| source == name)
            .map(|(_, policy)| policy.clone());
        // Do not assign a policy that has the same name but different settings in this cluster.
        if let Some(old) = backup
            .policies
            .iter()
            .find(|old| Some(&old.name) == policy.as_ref())
            && view
                .policy(&old.name)?
                .is_some_and(|new| new.document != old.document)
            && view.source(name)?.is_none()
        {
            self.report_skipped(format!(
                "{name} has no policy, because policy {} has different settings in this cluster; assign one",
                old.name
            ));
            policy = None;
        }
        let (had_agent, had_source) = (view.agent(&name.agent)?.is_some(), view.source(name)?.is_some());
        let findings = backup.findings.iter().find(|(source, _)| source == name);
        let findings = findings.map(|(_, findings)| findings.clone()).unwrap_or_default();
        let is_accepted = self
            .propose(Command::TakeOverSource {
                agent: Box::new(agent),
                is_retired,
                source: Box::new(source),
                policy,
                findings: Box::new(findings),
            })
            .await?;
        if !had_agent && view.agent(&name.agent)?.is_some() {
            self.report.agents.push(name.agent.to_string());
        }
        if is_accepted && !had_source && old_source.is_none() {
            self.report.bare_sources.push(name.to_string());
        }
        Ok(is_accepted)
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
        tracing::warn!(reason, "the takeover skipped an item");
        if self.report.reasons.len() < REASONS_MAX && !self.report.reasons.contains(&reason) {
            self.report.reasons.push(reason);
        }
    }
}

/// Maps each agent to its vault: that of its verified roots, or else the vault with the agent's name.
fn vaults_by_agent(
    takeover: &Takeover,
    histories: &BTreeMap<SourceRef, History<'_>>,
) -> HashMap<Name, VaultId> {
    let mut vaults: HashMap<Name, VaultId> = takeover
        .vaults
        .iter()
        .map(|vault| (vault.name.clone(), vault.id))
        .collect();
    for (source, history) in histories {
        vaults.extend(
            history
                .last()
                .map(|(stored, _)| (source.agent.clone(), stored.root.vault)),
        );
    }
    vaults
}

/// Reconstructs a source from its roots alone.
fn bare_source(name: &SourceRef, history: &History<'_>, now: u64) -> Source {
    let mut source = Source::new(name.clone(), now);
    match history.last() {
        Some((_, GenuineRoot { kind: Some(kind), .. })) => {
            source.spec = Some(SourceSpec {
                kind: kind.clone(),
                settings: "{}".into(),
                members: Vec::new(),
                // Infer the journal mode from the roots. Without it, a restore would ignore the stream, and a log
                // source, which has no snapshots, would appear to have missed its backups.
                journal: match history
                    .iter()
                    .filter(|(stored, _)| stored.root.is_journal)
                    .count()
                {
                    0 => None,
                    pages if pages == history.len() => Some(JournalMode::Only),
                    _ => Some(JournalMode::Continuous),
                },
            })
        }
        Some((_, newest)) if !newest.is_postgres => {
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
    source.document = "{}".into();
    source
}
