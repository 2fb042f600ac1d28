//! Typed questions to the catalog, the same for `apply`, services and tools.

pub mod groups;
pub mod ranges;

use crate::{
    error::Result,
    keys,
    kv::{Read, decode},
    model::{
        Admin, Agent, Applicants, Audit, ClockLeap, ClosedJournal, Degraded, GcRun, Job, JournalFile,
        JournalPage, Meta, Pack, PendingRoot, PolicyRecord, ReplicaRecord, Retirement, Room, RootDamage,
        Roster, Scrub, Session, Shortfall, Snapshot, SnapshotState, Source, SourcePlan, Store, Token, Told,
        Vault, VaultUse,
    },
    store::CatalogStore,
};
use holdfast_core::Generation;
use holdfast_core::{JobId, Name, PackId, SessionId, SnapshotId, SourceRef, UnixMillis, VaultId};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::sync::Arc;

/// Where a pack's record is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PackPlace {
    /// Whose.
    pub vault: VaultId,
    /// Index of the entry that registered it.
    pub index: u64,
    /// Which of that entry's packs.
    pub ordinal: u32,
}

/// A registered pack that was found damaged: nothing new relies on it, and what it holds is read from it only where there is
/// no other place.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PackDamage {
    /// The pack.
    pub id: PackId,
    /// Whose.
    pub vault: VaultId,
    /// When that was noted.
    pub noted_at: UnixMillis,
}

/// Part of a list, and the key to go on from.
#[derive(Debug, Clone)]
pub struct Page<T> {
    /// The records.
    pub items: Vec<T>,
    /// Give it as `after` for what follows; none at the end.
    pub next: Option<Vec<u8>>,
}

/// The catalog as one node has applied it, now: each call sees the state of its moment.
#[derive(Clone)]
pub struct CatalogView {
    store: Arc<CatalogStore>,
}

impl CatalogView {
    /// A view of this store.
    #[must_use]
    pub fn new(store: Arc<CatalogStore>) -> Self {
        Self { store }
    }

    /// Index of the last entry applied.
    #[must_use]
    pub fn applied_index(&self) -> u64 {
        self.store.applied_index()
    }

    /// The catalog hash at that index, both of one moment.
    #[must_use]
    pub fn hash(&self) -> (u64, String) {
        let (index, hash) = self.store.index_and_hash();
        (index, hash.to_string())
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

/// Typed questions. A page's `after` is the `next` of the page before.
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

    /// What the cluster is; none before it is founded.
    fn meta(&self) -> Result<Option<Meta>> {
        self.record(&[keys::META])
    }

    /// Catalog time of the last entry.
    fn catalog_time(&self) -> Result<UnixMillis> {
        Ok(self.record(&[keys::CLOCK])?.unwrap_or(0))
    }

    /// The last time that catalog time leapt ahead, for a while.
    fn clock_leap(&self) -> Result<Option<ClockLeap>> {
        self.record(&[keys::CLOCK_LEAP])
    }

    /// Milliseconds that controllers have counted until the last entry, each on its boot clock. Time without a controller is not in it:
    /// whatever a date is set to, nothing is older by this than it is.
    fn counted_time(&self) -> Result<u64> {
        Ok(self.record(&[keys::COUNTED])?.unwrap_or(0))
    }

    /// The garbage collection that runs.
    fn gc_run(&self) -> Result<Option<GcRun>> {
        self.record(&[keys::GC])
    }

    /// A vault.
    fn vault(&self, id: VaultId) -> Result<Option<Vault>> {
        self.record(&keys::vault(id))
    }

    /// The job that backed a PostgreSQL cluster up last.
    fn cluster_job(&self, system_id: u64) -> Result<Option<JobId>> {
        self.record(&keys::cluster_job(system_id))
    }

    /// The vault of that name.
    fn vault_by_name(&self, name: &Name) -> Result<Option<Vault>> {
        match self.record::<VaultId>(&keys::vault_name(name))? {
            Some(id) => self.vault(id),
            None => Ok(None),
        }
    }

    /// All vaults.
    fn vaults(&self) -> Result<Vec<Vault>> {
        self.all(&[keys::VAULT])
    }

    /// A vault's key objects, oldest first.
    fn key_objects(&self, id: VaultId) -> Result<Vec<Vec<u8>>> {
        let objects: Vec<serde_bytes::ByteBuf> = self.all(&keys::key(keys::VAULT_KEY, &[id.as_bytes()]))?;
        Ok(objects.into_iter().map(serde_bytes::ByteBuf::into_vec).collect())
    }

    /// What a vault holds.
    fn vault_use(&self, id: VaultId) -> Result<VaultUse> {
        Ok(self.record(&keys::vault_use(id))?.unwrap_or_default())
    }

    /// An agent.
    fn agent(&self, name: &Name) -> Result<Option<Agent>> {
        self.record(&keys::agent(name))
    }

    /// An agent that was deleted: what it stored stays, and a host that joins under its name is its next incarnation.
    fn deleted_agent(&self, name: &Name) -> Result<Option<Agent>> {
        self.record(&keys::agent_deleted(name))
    }

    /// What was decided when a host of that name was deleted last, also if there is one again.
    fn last_retirement(&self, agent: &Name) -> Result<Option<Retirement>> {
        self.record(&keys::retirement(agent))
    }

    /// How long a source is kept whose hosts are all deleted; none while one is there, and where it is kept for ever.
    fn retirement(&self, source: &SourceRef) -> Result<Option<Retirement>> {
        let Some(retirement) = self
            .last_retirement(&source.agent)?
            .filter(|kept| kept.until != 0)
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

    /// Agents by name.
    fn agents(&self, after: Option<&[u8]>, limit: usize) -> Result<Page<Agent>> {
        self.list(&[keys::AGENT], after, limit)
    }

    /// An admin, once a certificate was renewed.
    fn admin(&self, name: &Name) -> Result<Option<Admin>> {
        self.record(&keys::admin(name))
    }

    /// All of them.
    fn admins(&self) -> Result<Vec<Admin>> {
        self.all(&[keys::ADMIN])
    }

    /// The token that this hash belongs to.
    fn token(&self, auth_hash: &[u8; 32]) -> Result<Option<Token>> {
        self.record(&keys::token(auth_hash))
    }

    /// A source.
    fn source(&self, source: &SourceRef) -> Result<Option<Source>> {
        self.record(&keys::source(source))
    }

    /// Sources by name.
    fn sources(&self, after: Option<&[u8]>, limit: usize) -> Result<Page<Source>> {
        self.list(&[keys::SOURCE], after, limit)
    }

    /// The sources that an agent owns.
    fn sources_of(&self, agent: &Name) -> Result<Vec<Source>> {
        self.all(&keys::sources_prefix(agent))
    }

    /// A policy that was applied.
    fn policy(&self, name: &Name) -> Result<Option<PolicyRecord>> {
        self.record(&keys::policy(name))
    }

    /// All of them by name.
    fn policies(&self) -> Result<Vec<PolicyRecord>> {
        self.all(&[keys::POLICY])
    }

    /// By which policy a source is backed up; none when by none.
    fn source_plan(&self, source: &SourceRef) -> Result<Option<SourcePlan>> {
        self.record(&keys::source_plan(source))
    }

    /// How far all stored data was read again.
    fn scrub(&self) -> Result<Scrub> {
        Ok(self.record(&[keys::SCRUB])?.unwrap_or_default())
    }

    /// What people were told of.
    fn told(&self) -> Result<Vec<Told>> {
        self.all(&[keys::TOLD])
    }

    /// In how many milliseconds the primary store's recent growth uses up `free` bytes; see [`Room::time_to_fill`].
    fn room(&self, free: u64, now: UnixMillis) -> Result<Option<u64>> {
        let room: Room = self.record(&[keys::ROOM])?.unwrap_or_default();
        Ok(room.time_to_fill(free, now))
    }

    /// Unresolved problems with the backups of a source.
    fn shortfall(&self, source: &SourceRef) -> Result<Shortfall> {
        Ok(self.record(&keys::shortfall(source))?.unwrap_or_default())
    }

    /// Whether all hosts of a source were deleted.
    fn is_retired(&self, source: &Source) -> Result<bool> {
        for agent in source.agents() {
            if self.agent(agent)?.is_some() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// The newest visible snapshot of a source that satisfies `fits`.
    fn find_snapshot(
        &self,
        source: &SourceRef,
        mut fits: impl FnMut(&Snapshot) -> bool,
    ) -> Result<Option<Snapshot>> {
        // The newest one usually fits, so pages start small.
        let (mut after, mut limit) = (None, 1);
        loop {
            let page = self.snapshots_of(source, after.as_deref(), limit)?;
            let found = page
                .items
                .into_iter()
                .find(|snapshot| snapshot.state == SnapshotState::Visible && fits(snapshot));
            (after, limit) = (page.next, holdfast_core::limits::LIST_PAGE.min(limit * 4));
            if found.is_some() || after.is_none() {
                return Ok(found);
            }
        }
    }

    /// A hash over all that decides which snapshots of a source stay.
    fn history_hash(&self, source: &SourceRef) -> Result<[u8; 32]> {
        let mut hasher = blake3::Hasher::new();
        if let Some(plan) = self.source_plan(source)? {
            hasher.update(plan.policy.as_str().as_bytes());
            let changed_at = self.policy(&plan.policy)?.map_or(0, |policy| policy.changed_at);
            hasher.update(&changed_at.to_le_bytes());
        }
        let mut after = None;
        loop {
            let page = self.snapshots_of(source, after.as_deref(), 256)?;
            for snapshot in &page.items {
                hasher.update(snapshot.id.as_bytes());
                hasher.update(&[
                    u8::from(snapshot.state == SnapshotState::Visible),
                    u8::from(snapshot.partial),
                    u8::from(snapshot.hold.is_empty()),
                    u8::from(snapshot.is_brought_back),
                ]);
                hasher.update(&snapshot.hold_until.to_le_bytes());
            }
            after = page.next;
            if after.is_none() {
                return Ok(*hasher.finalize().as_bytes());
            }
        }
    }

    /// A job.
    fn job(&self, id: JobId) -> Result<Option<Job>> {
        self.record(&keys::job(id))
    }

    /// Jobs, newest first.
    fn jobs(&self, after: Option<&[u8]>, limit: usize) -> Result<Page<Job>> {
        self.list(&[keys::JOB], after, limit)
    }

    /// Jobs that are not over, of one agent or of all; oldest first within an agent.
    fn active_jobs(&self, agent: Option<&Name>) -> Result<Vec<Job>> {
        let prefix = agent.map_or_else(|| vec![keys::JOB_ACTIVE], keys::job_active_prefix);
        let ids: Vec<JobId> = self.all(&prefix)?;
        ids.into_iter()
            .filter_map(|id| self.job(id).transpose())
            .collect()
    }

    /// A session.
    fn session(&self, id: SessionId) -> Result<Option<Session>> {
        self.record(&keys::session(id))
    }

    /// All sessions, whatever became of them.
    fn sessions(&self, after: Option<&[u8]>, limit: usize) -> Result<Page<Session>> {
        self.list(&[keys::SESSION], after, limit)
    }

    /// Sessions that may write, oldest first.
    fn open_sessions(&self) -> Result<Vec<Session>> {
        let ids: Vec<SessionId> = self.all(&[keys::SESSION_OPEN])?;
        ids.into_iter()
            .filter_map(|id| self.session(id).transpose())
            .collect()
    }

    /// A snapshot.
    fn snapshot(&self, id: SnapshotId) -> Result<Option<Snapshot>> {
        self.record(&keys::snapshot(id))
    }

    /// Snapshots of all sources, newest first, deleted ones too.
    fn snapshots(&self, after: Option<&[u8]>, limit: usize) -> Result<Page<Snapshot>> {
        self.list(&[keys::SNAPSHOT], after, limit)
    }

    /// Snapshots of one source, newest first, deleted ones too.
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

    /// A page of a journal.
    fn journal_page(&self, id: SnapshotId) -> Result<Option<JournalPage>> {
        self.record(&keys::journal_page(id))
    }

    /// Pages of all journals.
    fn journal_pages(&self, after: Option<&[u8]>, limit: usize) -> Result<Page<JournalPage>> {
        self.list(&[keys::JOURNAL_PAGE], after, limit)
    }

    /// Root objects of snapshots and pages that were forgotten, until they are gone from the store.
    fn roots_gone(&self) -> Result<Vec<(VaultId, SnapshotId)>> {
        self.all(&[keys::ROOT_GONE])
    }

    /// The file of that name in a source's journal.
    fn journal_file(
        &self,
        source: &SourceRef,
        generation: Generation,
        name: &str,
    ) -> Result<Option<JournalFile>> {
        self.record(&keys::journal_file(source, generation, name))
    }

    /// Journals of a source that resets have closed and that still have files, oldest first.
    fn closed_journals(&self, source: &SourceRef) -> Result<Vec<ClosedJournal>> {
        self.all(&keys::journal_closed_prefix(source))
    }

    /// Files of a source's journal by name.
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

    /// Index of the entry that deleted the pack for ever; none when it never was.
    fn pack_deleted_at(&self, id: PackId) -> Result<Option<u64>> {
        self.record(&keys::pack_deleted(id))
    }

    /// Whether a pack was found damaged, and when.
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

    /// Whether the root of a snapshot or page was found corrupt or missing.
    fn root_damage(&self, source: &SourceRef, id: SnapshotId) -> Result<Option<RootDamage>> {
        self.record(&keys::root_damage(source, id))
    }

    /// Damaged roots of a source's pages and visible snapshots, oldest first. A healthy source has none.
    fn damaged_roots(&self, source: &SourceRef) -> Result<Vec<RootDamage>> {
        let mut damaged = Vec::new();
        for damage in self.all::<RootDamage>(&keys::root_damage_prefix(source))? {
            // A deleted snapshot keeps its record, which applies again if it is undeleted.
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
        let mut found = Vec::new();
        // Nothing of a session is older than its fence.
        let mut after = Some(keys::pack(session.vault, session.fence, 0));
        while let Some(from) = after {
            let page = self.packs_of(session.vault, Some(&from), 1000)?;
            found.extend(
                page.items
                    .into_iter()
                    .filter(|pack| pack.session == Some(session.id)),
            );
            after = page.next;
        }
        Ok(found)
    }

    /// The members of the cluster; none on a single controller.
    fn roster(&self) -> Result<Option<Roster>> {
        self.record(&[keys::ROSTER])
    }

    /// Controllers that wait to be added.
    fn applicants(&self) -> Result<Applicants> {
        Ok(self.record(&[keys::APPLICANTS])?.unwrap_or_default())
    }

    /// A committed root that too few stores have yet.
    fn pending_root(&self, id: SnapshotId) -> Result<Option<PendingRoot>> {
        self.record(&keys::pending_root(id))
    }

    /// All stores.
    fn stores(&self) -> Result<Vec<Store>> {
        self.all(&[keys::STORE])
    }

    /// Since when nothing is deleted automatically.
    fn retention_paused_at(&self) -> Result<Option<UnixMillis>> {
        self.record(&[keys::RETENTION_PAUSE])
    }

    /// The stores that hold copies.
    fn replicas(&self) -> Result<Vec<ReplicaRecord>> {
        self.all(&[keys::REPLICA])
    }

    /// Sources that were acknowledged without a site that has not caught up since.
    fn degraded(&self) -> Result<Vec<Degraded>> {
        self.all(&[keys::DEGRADED])
    }

    /// When a snapshot or page was forgotten for good, if there were stores with copies then.
    fn root_forgotten_at(&self, id: SnapshotId) -> Result<Option<UnixMillis>> {
        self.record(&keys::root_forgotten(id))
    }

    /// Audit records, newest first.
    fn audit(&self, after: Option<&[u8]>, limit: usize) -> Result<Page<Audit>> {
        self.list(&[keys::AUDIT], after, limit)
    }
}

impl<R: Read> Queries for R {}
