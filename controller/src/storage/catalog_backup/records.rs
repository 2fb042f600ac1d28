//! The content of a catalog backup, and the fingerprints that show when a new one is due.
//!
//! A *fingerprint* is a set of hashes over the catalog's records, grouped by how soon a change must be backed up.

use crate::{
    catalog::{
        Actor, CatalogView, Queries as _,
        audit::{AuditQueries as _, OWN_LOG},
        keys,
        kv::Read as _,
        merges::{Difference, Merges},
        model::{
            Agent, Audit, Findings, GroupRun, GroupSpec, Meta, PolicyRecord, ReplicaRecord, Snapshot,
            SnapshotState, Source, Vault, Verdict, Version,
        },
        paged,
        query::groups::GroupQueries as _,
        recovery::{PlanRecord, RecoveryQueries as _},
        registration::{Registration, RegistrationQueries as _},
        settings::SettingsQueries as _,
    },
    error::{Error, Result},
    lineage::describe_second_primary,
};
use holdfast_core::{Name, PackId, SnapshotId, SourceRef, UnixMillis, VaultId, format_size, limits};
use holdfast_net::catalog_copy::pack_mark;
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeSet,
    hash::{DefaultHasher, Hash as _, Hasher as _},
};

/// Maximum number of new audit records that are searched. A longer burst causes a complete backup.
const AUDIT_SEARCHED: u64 = 4096;
/// Beyond this number, deleted on-change snapshots are listed only by ID. One busy source has 10,000 of them.
const DELETED_RECORDS_MAX: usize = 1000;
/// Maximum number of tombstones in a backup. A merge may bring back the snapshots and pages beyond it.
const FORGOTTEN_MAX: usize = 200_000;

/// The content of a catalog backup. The offline restore reads some of the fields by name
/// (`common/restore/src/offline/inventory.rs`). Format version 1 has only the fields up to `snapshots`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CatalogCopy {
    /// The format version.
    pub version: u32,
    /// Index of the last entry applied.
    pub applied_index: u64,
    /// The cluster's identity.
    pub meta: Option<Meta>,
    /// All vaults.
    pub vaults: Vec<Vault>,
    /// All agents.
    pub agents: Vec<Agent>,
    /// All sources.
    pub sources: Vec<Source>,
    /// All snapshots, except those in `deleted`.
    pub snapshots: Vec<Snapshot>,
    /// When the backup was made.
    pub written_at: UnixMillis,
    /// All policies.
    pub policies: Vec<PolicyRecord>,
    /// The policy of each source that has one.
    pub plans: Vec<(SourceRef, Name)>,
    /// All recovery plans, without their runs.
    pub recovery_plans: Vec<PlanRecord>,
    /// The secondary stores.
    pub replicas: Vec<ReplicaRecord>,
    /// The names of the stored channels. Their settings are omitted, as are stored credentials.
    pub channels: Vec<Name>,
    /// The recorded problems of each source's backups.
    pub findings: Vec<(SourceRef, Findings)>,
    /// The packs that were corrupt or missing in the primary store.
    pub damaged_packs: Vec<PackId>,
    /// All groups.
    pub groups: Vec<GroupSpec>,
    /// The runs of all groups, including deleted groups.
    pub group_runs: Vec<GroupRun>,
    /// Deleted snapshots whose records are omitted, because their root objects suffice to import them. Sorted.
    pub(crate) deleted: Vec<SnapshotId>,
    /// Removed snapshots and pages that a secondary store may still hold. Sorted.
    pub(crate) forgotten: Vec<SnapshotId>,
    /// Whether each source's host has registered or withdrawn it.
    pub(crate) registrations: Vec<(SourceRef, Registration)>,
    /// The sources with a second primary, each with a description of how that limits its recovery.
    unfollowed_primaries: Vec<(SourceRef, String)>,
    /// When the catalog was last found to be rolled back; 0 = never.
    rolled_back_at: UnixMillis,
    /// The newest backup of another catalog that was merged completely.
    pub(crate) merged: Version,
    /// The protection of earlier catalogs that this one lacks, and that no operator has given up.
    pub(crate) differences: Vec<Difference>,
    /// Whether no store can know more: it was written to the primary store, and no store awaited a merge.
    pub(crate) leads_all_stores: bool,
    /// The journal pages that hold the archived WAL of each source.
    pages: Vec<(SourceRef, Vec<SnapshotId>)>,
    contents: Vec<VaultContent>,
}

#[derive(Debug, Serialize, Deserialize)]
struct VaultContent {
    vault: VaultId,
    key_objects: Vec<Vec<u8>>,
    /// The `pack_mark` of each pack, derived from its ID and length.
    packs: Vec<u64>,
}

impl CatalogCopy {
    pub(super) fn of(view: &CatalogView, now: UnixMillis) -> Result<Self> {
        let applied_index = view.applied_index();
        // Read the runs before the snapshots, so that the backup contains every snapshot that they refer to.
        let group_runs =
            paged(|after, limit| view.list::<GroupRun>(&[keys::GROUP_RUN], after, limit)).into_vec()?;
        let (snapshots, deleted) = read_snapshots(view)?;
        let merges = Merges::read(view)?;
        let mut copy = Self {
            version: 2,
            forgotten: forgotten_roots(view)?,
            rolled_back_at: merges.rolled_back_at,
            merged: if merges.differences.is_empty() {
                merges.newest
            } else {
                merges.settled
            },
            differences: merges.open_differences(view)?,
            leads_all_stores: merges.unmerged.is_empty(),
            applied_index,
            meta: view.meta()?,
            group_runs,
            groups: view.groups()?.into_iter().map(|group| group.spec).collect(),
            snapshots,
            deleted,
            sources: paged(|after, limit| view.sources(after, limit)).into_vec()?,
            agents: paged(|after, limit| view.agents(after, limit)).into_vec()?,
            vaults: view.vaults()?,
            written_at: now,
            policies: view.policies()?,
            recovery_plans: view.recovery_plans()?,
            replicas: view.replicas()?,
            channels: view.stored_channel_names()?,
            damaged_packs: damaged_packs(view)?,
            ..Self::default()
        };
        for source in &copy.sources {
            if let Some((agent, timeline)) = source.second_primary() {
                let (limit, _) = describe_second_primary(&source.source, agent, timeline);
                copy.unfollowed_primaries.push((source.source.clone(), limit));
            }
        }
        for Source { source, journal, .. } in &copy.sources {
            let (shortfall, plan) = (view.shortfall(source)?, view.source_plan(source)?);
            copy.plans
                .extend(plan.as_ref().map(|plan| (source.clone(), plan.policy.clone())));
            copy.findings.push((source.clone(), Findings { shortfall, plan }));
            copy.registrations
                .push((source.clone(), view.registration(source)?));
            if let Some(current) = journal {
                let (closed_journals, mut pages) = (view.closed_journals(source)?, Vec::new());
                for journal in closed_journals
                    .iter()
                    .map(|closed| &closed.journal)
                    .chain([current])
                {
                    let files =
                        paged(|after, limit| view.journal_files(source, journal.generation(), after, limit));
                    pages.extend(files.select(|file| Some(file.page))?);
                }
                pages.sort_unstable();
                pages.dedup();
                copy.pages.push((source.clone(), pages));
            }
        }
        // Read the packs last, because every pack that the snapshots and pages above need was registered before them.
        for vault in &copy.vaults {
            copy.contents.push(VaultContent {
                vault: vault.id,
                key_objects: view.key_objects(vault.id)?,
                packs: paged(|after, limit| view.packs_of(vault.id, after, limit))
                    .select(|pack| Some(pack_mark(&pack.id, pack.len)))?,
            });
        }
        Ok(copy)
    }

    /// Its place among the backups of all catalogs.
    pub(crate) fn version(&self) -> Version {
        let of_meta = |meta| Version::new(meta, self.rolled_back_at, self.applied_index);
        self.meta.as_ref().map(of_meta).unwrap_or_default()
    }

    /// Removes the snapshots, pages and packs of all other vaults.
    pub(super) fn restrict_to(mut self, view: &CatalogView, vaults: &BTreeSet<VaultId>) -> Result<Self> {
        self.leads_all_stores = false;
        self.snapshots.retain(|snapshot| vaults.contains(&snapshot.vault));
        for (source, pages) in std::mem::take(&mut self.pages) {
            let newest = pages
                .last()
                .map(|id| view.journal_page(*id))
                .transpose()?
                .flatten();
            if newest.is_some_and(|page| vaults.contains(&page.vault)) {
                self.pages.push((source, pages));
            }
        }
        for content in self
            .contents
            .iter_mut()
            .filter(|content| !vaults.contains(&content.vault))
        {
            content.packs.clear();
        }
        Ok(self)
    }

    pub(super) fn encode(self) -> Result<Vec<u8>> {
        let records = rmp_serde::to_vec_named(&self).map_err(|error| Error::Internal(error.to_string()))?;
        drop(self);
        if records.len() > limits::SEALED_BLOB_MAX {
            return Err(Error::too_large(format!(
                "the catalog backup would take {}, but its limit is {}; retain fewer snapshots",
                format_size(records.len() as u64),
                format_size(limits::SEALED_BLOB_MAX as u64)
            )));
        }
        Ok(records)
    }
}

/// Returns the values of [`CatalogCopy::snapshots`] and [`CatalogCopy::deleted`].
fn read_snapshots(view: &CatalogView) -> Result<(Vec<Snapshot>, Vec<SnapshotId>)> {
    let (mut snapshots, mut deleted, mut omittable_count) = (Vec::new(), Vec::new(), 0);
    for snapshot in paged(|after, limit| view.snapshots(after, limit)) {
        let snapshot = snapshot?;
        let is_omittable = snapshot.state == SnapshotState::Deleted
            && snapshot.is_on_change
            && snapshot.hold.is_empty()
            && snapshot.anomaly.is_none();
        omittable_count += usize::from(is_omittable);
        if is_omittable && omittable_count > DELETED_RECORDS_MAX {
            deleted.push(snapshot.id);
        } else {
            snapshots.push(snapshot);
        }
    }
    deleted.sort_unstable();
    Ok((snapshots, deleted))
}

/// Returns the value of [`CatalogCopy::forgotten`].
fn forgotten_roots(view: &CatalogView) -> Result<Vec<SnapshotId>> {
    let tombstones = view.page(&[keys::ROOT_FORGOTTEN], None, FORGOTTEN_MAX)?;
    let ids = tombstones
        .iter()
        .filter_map(|(key, _)| SnapshotId::try_from(key.get(1..)?).ok());
    Ok(ids.collect())
}

/// Hashes of the catalog that change whenever the content of a backup would.
#[derive(Default, Clone, Copy, PartialEq, Eq)]
pub(super) struct Fingerprint {
    /// Keys, settings and the actions of people, whose changes cause a complete backup at once.
    pub urgent: u64,
    /// Snapshots and findings, whose changes cause an increment at once.
    pub snapshots: u64,
    /// Packs and WAL, which change constantly.
    routine: u64,
    /// Advances with each audit record about snapshots, WAL or access, such as a hold or a revocation.
    audited: u64,
    /// Like `audited`, but only with the records of people.
    requested: u64,
    /// The sequence number of the newest audit record.
    newest: u64,
}

impl Fingerprint {
    pub(super) fn of(view: &CatalogView, previous: &Self) -> Result<Self> {
        let [mut urgent, mut snapshots, mut routine] = [(); 3].map(|()| DefaultHasher::new());
        let newest = view
            .audit(None, 1)?
            .items
            .first()
            .map_or(0, |record| record.sequence);
        let read = |sequence| view.audit_record(OWN_LOG, sequence);
        let (audited, requested) = match changed_by(previous.newest, newest, read)? {
            ChangedBy::Nobody => (previous.audited, previous.requested),
            ChangedBy::System => (newest, previous.requested),
            ChangedBy::Person => (newest, newest),
        };
        audited.hash(&mut snapshots);
        requested.hash(&mut urgent);
        for vault in view.vaults()? {
            view.vault_use(vault.id)?.bytes.hash(&mut routine);
        }
        hash_settings(view, &mut urgent)?;
        damaged_packs(view)?.hash(&mut urgent);
        // A backup that lists a purged snapshot would make a takeover report it as lost.
        view.record::<u64>(&[keys::LAST_FORGOTTEN])?.hash(&mut urgent);
        for source in paged(|after, limit| view.sources(after, limit)).into_vec()? {
            let policy = view.source_plan(&source.source)?.map(|plan| plan.policy);
            (source.changed_at, policy).hash(&mut urgent);
            (source.latest, source.snapshots).hash(&mut snapshots);
            hash_findings(view, &source, &mut snapshots)?;
            if let Some(journal) = source.journal {
                // `journal.tails` holds the records of the agents' WAL spools.
                (journal.system_id, journal.tails.len()).hash(&mut urgent);
                (journal.next_page, journal.files).hash(&mut routine);
            }
        }
        Ok(Self {
            urgent: urgent.finish(),
            snapshots: snapshots.finish(),
            requested,
            routine: routine.finish(),
            audited,
            newest,
        })
    }
}

#[derive(Debug, PartialEq, Eq)]
enum ChangedBy {
    Nobody,
    System,
    Person,
}

/// Who changed snapshots, WAL or access in the audit records after `seen`. Records that are too many to search count
/// as a person's change.
fn changed_by(seen: u64, newest: u64, read: impl Fn(u64) -> Result<Option<Audit>>) -> Result<ChangedBy> {
    if newest.saturating_sub(seen) > AUDIT_SEARCHED {
        return Ok(ChangedBy::Person);
    }
    let kinds = ["snapshot.", "retention.", "journal.", "user.", "approval."];
    let (system, mut found) = (Actor::System.to_string(), ChangedBy::Nobody);
    for sequence in seen + 1..=newest {
        if let Some(record) = read(sequence)?
            && kinds.iter().any(|kind| record.action.starts_with(kind))
        {
            if record.actor != system {
                return Ok(ChangedBy::Person);
            }
            found = ChangedBy::System;
        }
    }
    Ok(found)
}

/// The fingerprint for a store that holds only some vaults. Backups to other vaults do not change it.
#[derive(PartialEq, Eq)]
pub(super) struct PartialFingerprint {
    /// Keys, settings and holds.
    pub settings: u64,
    /// Which snapshots exist, which are deleted, and the recorded problems of their sources.
    pub snapshots: u64,
    /// Packs and WAL.
    routine: u64,
}

impl PartialFingerprint {
    pub(super) fn of(view: &CatalogView, vaults: &BTreeSet<VaultId>) -> Result<Self> {
        let [mut settings, mut snapshots, mut routine] = [(); 3].map(|()| DefaultHasher::new());
        vaults.hash(&mut settings);
        hash_settings(view, &mut settings)?;
        for vault in vaults {
            let used = view.vault_use(*vault)?;
            (used.packs, used.bytes, used.last_loss_index).hash(&mut routine);
            for root in view.roots_of(*vault)?.iter().filter(|root| !root.is_page) {
                (root.id, root.deleted_at).hash(&mut snapshots);
                if root.has_hold
                    && let Some(snapshot) = view.snapshot(root.id)?
                {
                    (root.id, snapshot.hold, snapshot.hold_until).hash(&mut settings);
                }
            }
        }
        for source in paged(|after, limit| view.sources(after, limit)).into_vec()? {
            let policy = view.source_plan(&source.source)?.map(|plan| plan.policy);
            (source.changed_at, policy).hash(&mut settings);
            let host = &source.source.agent;
            let agent = view.agent(host)?.or(view.deleted_agent(host)?);
            if agent.is_some_and(|agent| !vaults.contains(&agent.vault)) {
                continue;
            }
            hash_findings(view, &source, &mut snapshots)?;
            if let Some(journal) = source.journal {
                (journal.system_id, journal.tails.len()).hash(&mut settings);
                (journal.next_page, journal.files).hash(&mut routine);
            }
        }
        Ok(Self {
            settings: settings.finish(),
            snapshots: snapshots.finish(),
            routine: routine.finish(),
        })
    }
}

/// Hashes the keys, stores, policies and agents, which every catalog backup contains.
fn hash_settings(view: &CatalogView, hasher: &mut DefaultHasher) -> Result<()> {
    for vault in view.vaults()? {
        vault.key_objects.hash(hasher);
    }
    for replica in view.replicas()? {
        replica.document.hash(hasher);
    }
    view.stored_channel_names()?.hash(hasher);
    for plan in view.recovery_plans()? {
        plan.document.hash(hasher);
    }
    for group in view.groups()? {
        group.spec.document.hash(hasher);
    }
    for policy in view.policies()? {
        policy.changed_at.hash(hasher);
    }
    view.page(&[keys::REGISTRATION], None, usize::MAX)?.hash(hasher);
    let merges = Merges::read(view)?;
    (merges.rolled_back_at, merges.differences.len()).hash(hasher);
    let agents = paged(|after, limit| view.agents(after, limit));
    agents.select(|agent| Some(agent.signing_key))?.hash(hasher);
    Ok(())
}

/// Hashes the findings that put a source at risk or pause its retention, and the last run of its group.
fn hash_findings(view: &CatalogView, source: &Source, hasher: &mut DefaultHasher) -> Result<()> {
    let (shortfall, plan) = (view.shortfall(&source.source)?, view.source_plan(&source.source)?);
    shortfall
        .deadline
        .map(|deadline| (deadline.sequence, deadline.at))
        .hash(hasher);
    // A group's run ends only after its last snapshot has become visible, so hashing the snapshots would miss its end.
    view.group_of(&source.source)?
        .map(|group| group.last_number)
        .hash(hasher);
    source.has_moved().hash(hasher);
    let second_primary = source.second_primary();
    second_primary
        .map(|(agent, copy)| (agent, copy.timeline))
        .hash(hasher);
    for loss in &shortfall.losses {
        (&loss.path, loss.until).hash(hasher);
    }
    for incident in shortfall.anomalies.iter().flat_map(|found| &found.incidents) {
        incident.since.hash(hasher);
    }
    plan.map(|plan| (plan.lost_since, plan.usual.surged_at))
        .hash(hasher);
    let failed_test = source
        .last_test
        .as_ref()
        .filter(|test| test.verdict != Verdict::Ok)
        .map(|test| test.snapshot);
    let refused = source
        .journal
        .as_ref()
        .and_then(|journal| journal.refused.as_ref());
    (failed_test, refused.map(|file| &file.name)).hash(hasher);
    Ok(())
}

fn damaged_packs(view: &CatalogView) -> Result<Vec<PackId>> {
    Ok(view.damaged_packs(None)?.iter().map(|damage| damage.id).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_of_records_does_not_hide_a_hold() {
        let read = |sequence: u64| {
            let (actor, action) = match sequence {
                2 => ("admin/ann".to_owned(), "snapshot.hold"),
                3 => (Actor::System.to_string(), "snapshot.delete"),
                _ => (Actor::System.to_string(), "backup.finish"),
            };
            Ok(Some(Audit {
                sequence,
                at: 0,
                actor,
                action: action.into(),
                object: String::new(),
                outcome: "ok".into(),
                hash: [0; 32],
            }))
        };
        assert_eq!(changed_by(1, 500, read).unwrap(), ChangedBy::Person);
        assert_eq!(
            changed_by(1, 2 * AUDIT_SEARCHED, read).unwrap(),
            ChangedBy::Person
        );
        assert_eq!(changed_by(2, 500, read).unwrap(), ChangedBy::System);
        assert_eq!(changed_by(3, 500, read).unwrap(), ChangedBy::Nobody);
    }
}
