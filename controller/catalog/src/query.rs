//! Typed queries of the catalog, shared by `apply`, services and tools.

pub mod groups;
mod paging;
pub mod ranges;

pub use paging::{Paged, paged};

use crate::{
    error::Result,
    keys,
    kv::{Read, decode},
    model::{
        Admin, Agent, Applicants, Audit, ClockLeap, ClosedJournal, Degraded, FreeSpaceHistory, GcRun, Job,
        JournalFile, JournalPage, Meta, Pack, PendingRoot, PolicyRecord, ReplicaRecord, Retirement,
        RootDamage, Roster, Scrub, SentAlert, Session, Shortfall, Snapshot, SnapshotState, Source,
        SourcePlan, Store, Token, Vault, VaultUse,
    },
    root_table::{RootSummary, RootTable},
    store::CatalogStore,
};
use holdfast_core::{Generation, JobId, Name, PackId, SessionId, SnapshotId, SourceRef, UnixMillis, VaultId};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::sync::Arc;

/// The parts of the catalog key under which a pack's record is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PackPlace {
    pub vault: VaultId,
    /// Index of the Raft entry that registered the pack.
    pub index: u64,
    /// The pack's position within that entry.
    pub ordinal: u32,
}

/// A registered pack that was found damaged. No new data may rely on it, and its blobs are read from it only if no
/// other pack has them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PackDamage {
    pub id: PackId,
    pub vault: VaultId,
    /// When the damage was recorded.
    pub noted_at: UnixMillis,
    /// Whether a repair has copied the needed chunks to other packs, and recorded the others as lost.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_traced: bool,
}

/// One page of a list, with the cursor for the next page.
#[derive(Debug, Clone)]
pub struct Page<T> {
    pub items: Vec<T>,
    /// The value to pass as `after` for the next page; `None` at the end.
    pub next: Option<Vec<u8>>,
}

/// A live view of one node's catalog. Each call sees the state at the time of that call.
#[derive(Clone)]
pub struct CatalogView {
    store: Arc<CatalogStore>,
}

impl CatalogView {
    pub fn new(store: Arc<CatalogStore>) -> Self {
        Self { store }
    }

    /// Index of the last entry applied.
    pub fn applied_index(&self) -> u64 {
        self.store.applied_index()
    }

    /// Returns the applied index and the catalog hash at that index, read atomically.
    pub fn hash(&self) -> (u64, String) {
        let (index, hash) = self.store.index_and_hash();
        (index, hash.to_string())
    }

    /// The vaults that have, or have had, snapshots or journal pages.
    pub fn vaults_with_roots(&self) -> Result<Vec<VaultId>> {
        self.store.with_roots(RootTable::vaults)
    }

    /// A vault's snapshots, newest first, and then its journal pages, oldest first. This reads no records.
    pub fn roots_of(&self, vault: VaultId) -> Result<Vec<RootSummary>> {
        self.store.with_roots(|roots| roots.of_vault(vault))
    }
}

impl Read for CatalogView {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        self.store.get(key)
    }

    fn page(&self, prefix: &[u8], after: Option<&[u8]>, limit: usize) -> Result<Vec<crate::kv::Row>> {
        self.store.page(prefix, after, limit)
    }
}

/// Typed catalog queries. To read the next page of a list, pass the previous page's `next` as `after`.
pub trait Queries: Read + Sized {
    /// At most `limit` records under `prefix`.
    fn list<T: DeserializeOwned>(
        &self,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
    ) -> Result<Page<T>> {
        let rows = self.page(prefix, after, limit)?;
        let next = if rows.len() < limit {
            None
        } else {
            rows.last().map(|(key, _)| key.clone())
        };
        let items = rows
            .iter()
            .map(|(_, value)| decode(value))
            .collect::<Result<_>>()?;
        Ok(Page { items, next })
    }

    /// Every record under `prefix`; only for tables that are known to be short.
    fn all<T: DeserializeOwned>(&self, prefix: &[u8]) -> Result<Vec<T>> {
        let mut items = Vec::new();
        self.scan(prefix, |_, value| {
            items.push(decode(value)?);
            Ok(true)
        })?;
        Ok(items)
    }

    /// The cluster's identity; `None` before it is initialised.
    fn meta(&self) -> Result<Option<Meta>> {
        self.record(&[keys::META])
    }

    /// Catalog time of the last applied Raft entry.
    fn catalog_time(&self) -> Result<UnixMillis> {
        Ok(self.record(&[keys::CLOCK])?.unwrap_or(0))
    }

    /// The last large forward jump of catalog time; `None` if there was none or its record has expired.
    fn clock_leap(&self) -> Result<Option<ClockLeap>> {
        self.record(&[keys::CLOCK_LEAP])
    }

    /// Counted time: the milliseconds that controllers have measured on their monotonic boot clocks, up to the last
    /// Raft entry. It excludes periods without a running controller and ignores the wall clock, so it never overstates
    /// an age.
    fn counted_time(&self) -> Result<u64> {
        Ok(self.record(&[keys::COUNTED])?.unwrap_or(0))
    }

    /// The garbage collection in progress.
    fn gc_run(&self) -> Result<Option<GcRun>> {
        self.record(&[keys::GC])
    }

    /// Whether an exclusive garbage collection, which blocks backups, is running.
    fn is_gc_exclusive(&self) -> Result<bool> {
        // `is_beside` is set for a collection that runs concurrently with backups.
        Ok(self.gc_run()?.is_some_and(|run| !run.is_beside))
    }

    fn vault(&self, id: VaultId) -> Result<Option<Vault>> {
        self.record(&keys::vault(id))
    }

    /// The job that last backed up a PostgreSQL cluster.
    fn cluster_job(&self, system_id: u64) -> Result<Option<JobId>> {
        self.record(&keys::cluster_job(system_id))
    }

    fn vault_by_name(&self, name: &Name) -> Result<Option<Vault>> {
        match self.record::<VaultId>(&keys::vault_name(name))? {
            Some(id) => self.vault(id),
            None => Ok(None),
        }
    }

    fn vaults(&self) -> Result<Vec<Vault>> {
        self.all(&[keys::VAULT])
    }

    /// A vault's key objects, oldest first.
    fn key_objects(&self, id: VaultId) -> Result<Vec<Vec<u8>>> {
        let objects: Vec<serde_bytes::ByteBuf> = self.all(&keys::key(keys::VAULT_KEY, &[id.as_bytes()]))?;
        Ok(objects.into_iter().map(serde_bytes::ByteBuf::into_vec).collect())
    }

    /// A vault's storage usage.
    fn vault_use(&self, id: VaultId) -> Result<VaultUse> {
        Ok(self.record(&keys::vault_use(id))?.unwrap_or_default())
    }

    /// The number and total size of all packs.
    fn pack_totals(&self) -> Result<(u64, u64)> {
        let (mut packs, mut bytes) = (0, 0);
        for vault in self.vaults()? {
            let used = self.vault_use(vault.id)?;
            packs += used.packs;
            bytes += used.bytes;
        }
        Ok((packs, bytes))
    }

    fn agent(&self, name: &Name) -> Result<Option<Agent>> {
        self.record(&keys::agent(name))
    }

    /// The record of a deleted agent. Its backups are retained. A host that joins under the same name continues as that
    /// agent, with a higher incarnation number.
    fn deleted_agent(&self, name: &Name) -> Result<Option<Agent>> {
        self.record(&keys::agent_deleted(name))
    }

    /// How long backups are retained after the last deletion of an agent with this name. The record remains even if the
    /// name is in use again.
    fn last_retirement(&self, agent: &Name) -> Result<Option<Retirement>> {
        self.record(&keys::retirement(agent))
    }

    /// How long a source's backups are retained now that all its agents are deleted. Returns `None` if one of its
    /// agents still exists, or if the backups are retained forever (`until` is 0).
    fn retirement(&self, source: &SourceRef) -> Result<Option<Retirement>> {
        let Some(retirement) = self
            .last_retirement(&source.agent)?
            .filter(|last| last.until != 0)
        else {
            return Ok(None);
        };
        for agent in self.source(source)?.iter().flat_map(Source::agents) {
            if self.agent(agent)?.is_some() {
                return Ok(None);
            }
        }
        Ok(Some(retirement))
    }

    /// Agents, sorted by name.
    fn agents(&self, after: Option<&[u8]>, limit: usize) -> Result<Page<Agent>> {
        self.list(&[keys::AGENT], after, limit)
    }

    /// The record of an administrator whose certificate was renewed.
    fn admin(&self, name: &Name) -> Result<Option<Admin>> {
        self.record(&keys::admin(name))
    }

    /// All administrators whose certificates were renewed.
    fn admins(&self) -> Result<Vec<Admin>> {
        self.all(&[keys::ADMIN])
    }

    /// The join token with that hash.
    fn token(&self, auth_hash: &[u8; 32]) -> Result<Option<Token>> {
        self.record(&keys::token(auth_hash))
    }

    fn source(&self, source: &SourceRef) -> Result<Option<Source>> {
        self.record(&keys::source(source))
    }

    /// Sources, sorted by name.
    fn sources(&self, after: Option<&[u8]>, limit: usize) -> Result<Page<Source>> {
        self.list(&[keys::SOURCE], after, limit)
    }

    /// The sources that an agent owns.
    fn sources_of(&self, agent: &Name) -> Result<Vec<Source>> {
        self.all(&keys::sources_prefix(agent))
    }

    fn policy(&self, name: &Name) -> Result<Option<PolicyRecord>> {
        self.record(&keys::policy(name))
    }

    /// All applied policies, sorted by name.
    fn policies(&self) -> Result<Vec<PolicyRecord>> {
        self.all(&[keys::POLICY])
    }

    /// A source's policy and schedule state; `None` if it has no policy.
    fn source_plan(&self, source: &SourceRef) -> Result<Option<SourcePlan>> {
        self.record(&keys::source_plan(source))
    }

    /// The progress of the scrub, which rereads all stored data.
    fn scrub(&self) -> Result<Scrub> {
        Ok(self.record(&[keys::SCRUB])?.unwrap_or_default())
    }

    /// The alerts that have been sent.
    fn told(&self) -> Result<Vec<SentAlert>> {
        self.all(&[keys::TOLD])
    }

    /// The milliseconds until the primary store's recent growth uses up `free` bytes; see
    /// [`FreeSpaceHistory::time_to_fill`].
    fn room(&self, free: u64, now: UnixMillis) -> Result<Option<u64>> {
        let history: FreeSpaceHistory = self.record(&[keys::ROOM])?.unwrap_or_default();
        Ok(history.time_to_fill(free, now))
    }

    /// Unresolved problems with the backups of a source.
    fn shortfall(&self, source: &SourceRef) -> Result<Shortfall> {
        Ok(self.record(&keys::shortfall(source))?.unwrap_or_default())
    }

    /// The vault of a source, which is that of the agent in its name, even if that agent was deleted.
    fn vault_of_source(&self, source: &SourceRef) -> Result<Option<VaultId>> {
        let owner = self.agent(&source.agent)?.or(self.deleted_agent(&source.agent)?);
        Ok(owner.map(|owner| owner.vault))
    }

    /// Whether all agents of a source were deleted.
    fn is_retired(&self, source: &Source) -> Result<bool> {
        for agent in source.agents() {
            if self.agent(agent)?.is_some() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Whether `backup pause` has stopped the backups of a source.
    fn is_paused(&self, source: &SourceRef) -> Result<bool> {
        let record = self.source_plan(source)?.map(|plan| self.policy(&plan.policy));
        let record = record.transpose()?.flatten();
        let policy = record.and_then(|record| holdfast_policy::Policy::from_json(&record.document).ok());
        Ok(policy.is_some_and(|policy| policy.paused_from.is_some()))
    }

    /// The newest visible snapshot of a source that satisfies `predicate`.
    fn find_snapshot(
        &self,
        source: &SourceRef,
        mut predicate: impl FnMut(&Snapshot) -> bool,
    ) -> Result<Option<Snapshot>> {
        // The newest snapshot usually matches, so pages start small.
        let snapshots = paged(|after, limit| self.snapshots_of(source, after, limit));
        for snapshot in snapshots.page_size(1).growing() {
            let snapshot = snapshot?;
            if snapshot.state == SnapshotState::Visible && predicate(&snapshot) {
                return Ok(Some(snapshot));
            }
        }
        Ok(None)
    }

    /// A hash of all inputs to the retention decision for a source: its policy and the state of its snapshots.
    fn history_hash(&self, source: &SourceRef) -> Result<[u8; 32]> {
        let mut hasher = blake3::Hasher::new();
        if let Some(plan) = self.source_plan(source)? {
            hasher.update(plan.policy.as_str().as_bytes());
            let changed_at = self.policy(&plan.policy)?.map_or(0, |policy| policy.changed_at);
            hasher.update(&changed_at.to_le_bytes());
        }
        for snapshot in paged(|after, limit| self.snapshots_of(source, after, limit)).page_size(256) {
            let snapshot = snapshot?;
            hasher.update(snapshot.id.as_bytes());
            hasher.update(&[
                u8::from(snapshot.state == SnapshotState::Visible),
                u8::from(snapshot.partial),
                u8::from(snapshot.hold.is_empty()),
                u8::from(snapshot.is_brought_back),
            ]);
            hasher.update(&snapshot.hold_until.to_le_bytes());
        }
        Ok(*hasher.finalize().as_bytes())
    }

    fn job(&self, id: JobId) -> Result<Option<Job>> {
        self.record(&keys::job(id))
    }

    /// Jobs, newest first.
    fn jobs(&self, after: Option<&[u8]>, limit: usize) -> Result<Page<Job>> {
        self.list(&[keys::JOB], after, limit)
    }

    /// The unfinished jobs of one agent or of all; oldest first within an agent.
    fn active_jobs(&self, agent: Option<&Name>) -> Result<Vec<Job>> {
        let prefix = agent.map_or_else(|| vec![keys::JOB_ACTIVE], keys::job_active_prefix);
        let ids: Vec<JobId> = self.all(&prefix)?;
        ids.into_iter()
            .filter_map(|id| self.job(id).transpose())
            .collect()
    }

    fn session(&self, id: SessionId) -> Result<Option<Session>> {
        self.record(&keys::session(id))
    }

    /// All sessions, in any state.
    fn sessions(&self, after: Option<&[u8]>, limit: usize) -> Result<Page<Session>> {
        self.list(&[keys::SESSION], after, limit)
    }

    /// The open sessions, oldest first.
    fn open_sessions(&self) -> Result<Vec<Session>> {
        let ids: Vec<SessionId> = self.all(&[keys::SESSION_OPEN])?;
        ids.into_iter()
            .filter_map(|id| self.session(id).transpose())
            .collect()
    }

    fn snapshot(&self, id: SnapshotId) -> Result<Option<Snapshot>> {
        self.record(&keys::snapshot(id))
    }

    /// Snapshots of all sources, including deleted ones, newest first.
    fn snapshots(&self, after: Option<&[u8]>, limit: usize) -> Result<Page<Snapshot>> {
        self.list(&[keys::SNAPSHOT], after, limit)
    }

    /// Snapshots of one source, including deleted ones, newest first.
    fn snapshots_of(&self, source: &SourceRef, after: Option<&[u8]>, limit: usize) -> Result<Page<Snapshot>> {
        let ids = self.list::<SnapshotId>(&keys::snapshot_by_source_prefix(source), after, limit)?;
        let items = ids
            .items
            .into_iter()
            .filter_map(|id| self.snapshot(id).transpose())
            .collect::<Result<Vec<_>>>()?;
        Ok(Page {
            items,
            next: ids.next,
        })
    }

    fn journal_page(&self, id: SnapshotId) -> Result<Option<JournalPage>> {
        self.record(&keys::journal_page(id))
    }

    /// Pages of all journals.
    fn journal_pages(&self, after: Option<&[u8]>, limit: usize) -> Result<Page<JournalPage>> {
        self.list(&[keys::JOURNAL_PAGE], after, limit)
    }

    /// The root objects of removed snapshots and journal pages that have yet to be deleted from the store.
    fn roots_gone(&self) -> Result<Vec<(VaultId, SnapshotId)>> {
        self.all(&[keys::ROOT_GONE])
    }

    /// The file with this name in the given generation of a source's journal.
    fn journal_file(
        &self,
        source: &SourceRef,
        generation: Generation,
        name: &str,
    ) -> Result<Option<JournalFile>> {
        self.record(&keys::journal_file(source, generation, name))
    }

    /// A source's earlier journals, each closed by a reset, that still have files; oldest first.
    fn closed_journals(&self, source: &SourceRef) -> Result<Vec<ClosedJournal>> {
        self.all(&keys::journal_closed_prefix(source))
    }

    /// Files of a source's journal, sorted by name.
    fn journal_files(
        &self,
        source: &SourceRef,
        generation: Generation,
        after: Option<&[u8]>,
        limit: usize,
    ) -> Result<Page<JournalFile>> {
        self.list(&keys::journal_file_prefix(source, generation), after, limit)
    }

    /// A pack that is registered and not deleted.
    fn pack(&self, id: PackId) -> Result<Option<Pack>> {
        match self.record::<PackPlace>(&keys::pack_place(id))? {
            Some(place) => self.record(&keys::pack(place.vault, place.index, place.ordinal)),
            None => Ok(None),
        }
    }

    /// Whether the pack is registered and not deleted.
    fn pack_exists(&self, id: PackId) -> Result<bool> {
        Ok(self.get(&keys::pack_place(id))?.is_some())
    }

    /// Index of the entry that permanently deleted the pack; `None` if it was never deleted.
    fn pack_deleted_at(&self, id: PackId) -> Result<Option<u64>> {
        self.record(&keys::pack_deleted(id))
    }

    /// The damage record of a pack; `None` if no damage is recorded.
    fn pack_damage(&self, vault: VaultId, id: PackId) -> Result<Option<PackDamage>> {
        self.record(&keys::pack_damage(vault, id))
    }

    /// Whether a garbage collection is about to delete the pack.
    fn is_condemned(&self, id: PackId) -> Result<bool> {
        Ok(self.get(&keys::pack_condemned(id))?.is_some())
    }

    /// Packs that a garbage collection is about to delete.
    fn condemned_packs(&self) -> Result<Vec<PackId>> {
        self.all(&[keys::PACK_CONDEMNED])
    }

    /// Damaged packs of one vault or of all. A healthy store has none.
    fn damaged_packs(&self, vault: Option<VaultId>) -> Result<Vec<PackDamage>> {
        self.all(&vault.map_or_else(|| vec![keys::PACK_DAMAGE], keys::pack_damage_prefix))
    }

    /// The damage record of a snapshot or journal page that has lost its root object or chunks.
    fn root_damage(&self, source: &SourceRef, id: SnapshotId) -> Result<Option<RootDamage>> {
        self.record(&keys::root_damage(source, id))
    }

    /// The damage records of a source's journal pages and visible snapshots, oldest first, including accepted ones. A
    /// healthy source has none.
    fn damaged_roots(&self, source: &SourceRef) -> Result<Vec<RootDamage>> {
        let mut damaged = Vec::new();
        for damage in self.all::<RootDamage>(&keys::root_damage_prefix(source))? {
            // The damage record of a deleted snapshot is kept but skipped here. It applies again if the snapshot is
            // undeleted.
            let snapshot = self.snapshot(damage.id)?;
            if snapshot.is_none_or(|snapshot| snapshot.state == SnapshotState::Visible) {
                damaged.push(damage);
            }
        }
        Ok(damaged)
    }

    /// Packs of one vault in the order of registration.
    fn packs_of(&self, vault: VaultId, after: Option<&[u8]>, limit: usize) -> Result<Page<Pack>> {
        self.list(&keys::pack_prefix(vault), after, limit)
    }

    /// Packs of all vaults, vault by vault.
    fn packs(&self, after: Option<&[u8]>, limit: usize) -> Result<Page<Pack>> {
        self.list(&[keys::PACK], after, limit)
    }

    /// Packs that a session registered, oldest first.
    fn packs_of_session(&self, session: &Session) -> Result<Vec<Pack>> {
        // The session's fence is the index of the Raft entry that opened it. Packs sort by the index of their
        // registration, so the scan can start there.
        paged(|after, limit| self.packs_of(session.vault, after, limit))
            .after(Some(keys::pack(session.vault, session.fence, 0)))
            .select(|pack| (pack.session == Some(session.id)).then_some(pack))
    }

    /// The members of the cluster; `None` on a single controller.
    fn roster(&self) -> Result<Option<Roster>> {
        self.record(&[keys::ROSTER])
    }

    /// Controllers that are waiting to be added.
    fn applicants(&self) -> Result<Applicants> {
        Ok(self.record(&[keys::APPLICANTS])?.unwrap_or_default())
    }

    /// A committed root object that is not yet in enough stores.
    fn pending_root(&self, id: SnapshotId) -> Result<Option<PendingRoot>> {
        self.record(&keys::pending_root(id))
    }

    fn stores(&self) -> Result<Vec<Store>> {
        self.all(&[keys::STORE])
    }

    /// When automatic deletion was paused, if it is.
    fn retention_paused_at(&self) -> Result<Option<UnixMillis>> {
        self.record(&[keys::RETENTION_PAUSE])
    }

    /// The secondary stores.
    fn replicas(&self) -> Result<Vec<ReplicaRecord>> {
        self.all(&[keys::REPLICA])
    }

    /// The sources with acknowledged data that a required site still lacks.
    fn degraded(&self) -> Result<Vec<Degraded>> {
        self.all(&[keys::DEGRADED])
    }

    /// When a snapshot or journal page was permanently removed. Recorded only if secondary stores existed at that time.
    fn root_forgotten_at(&self, id: SnapshotId) -> Result<Option<UnixMillis>> {
        self.record(&keys::root_forgotten(id))
    }

    /// Audit records, newest first.
    fn audit(&self, after: Option<&[u8]>, limit: usize) -> Result<Page<Audit>> {
        self.list(&[keys::AUDIT], after, limit)
    }
}

impl<R: Read> Queries for R {}
