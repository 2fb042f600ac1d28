//! Reconciles the store with the catalog after a forced failover, and after the import of a former member.

use super::{BATCH, Gc};
use crate::{
    blocking::blocking,
    catalog::{
        Actor, Command, Queries as _, keys,
        model::{PolicyRecord, RootDamage, Snapshot, SnapshotState},
        primary,
        split::{Split, SplitChange},
    },
    error::Result,
    storage::{catalog_backup::CatalogCopy, objects, root_damage},
};
use holdfast_core::Name;
use holdfast_policy::{Policy, STANDARD, retains_as_much};
use holdfast_proto::v1::TakeOverResponse;
use holdfast_store::ObjectKind;
use std::collections::HashMap;

/// Maximum number of holds, and of sources, listed in the response to an import.
const LISTED_MAX: usize = 200;

impl Gc {
    /// Repairs the store after a forced failover. Runs before the controller starts serving.
    ///
    /// The surviving member's store may have lagged behind its catalog. The catalog then lists objects that never
    /// arrived, and records the deletion of old packs that those objects were to replace. This registers the old packs
    /// again, and repairs from secondary stores. Objects that are still missing are recorded as damaged, so that their
    /// loss is not overlooked.
    pub(crate) async fn check_after_forced_failover(&self) -> Result<()> {
        let view = self.catalog.view();
        // A `Split` record marks a forced failover that has not been resolved yet.
        if view.roster()?.is_none_or(|roster| roster.members.len() > 1) || Split::read(&view)?.is_none() {
            return Ok(());
        }
        let (inventory, catalog) = (objects::list(&*self.store).await?, view.clone());
        let (missing, mut deleted) = blocking(move || {
            let missing = objects::all(&catalog, |object| !object.is_in(&inventory))?;
            let mut deleted = Vec::new();
            for kind in inventory.keys() {
                if let ObjectKind::Pack(id) = kind
                    && catalog.pack_deleted_at(*id)?.is_some()
                {
                    deleted.push(*id);
                }
            }
            Ok((missing, deleted))
        })
        .await?;
        if missing.is_empty() {
            return Ok(());
        }
        tracing::warn!(
            objects = missing.len(),
            "the store is incomplete after the forced failover; repairing it"
        );
        // A former member may still delete them from a bucket, which never lags behind the catalog anyway.
        if primary::is_bucket(&view)? {
            deleted.clear();
        }
        for packs in deleted.chunks(BATCH) {
            let lift = SplitChange::LiftTombstones {
                packs: packs.to_vec(),
            };
            self.catalog
                .propose(Actor::System, None, Command::Split(lift))
                .await?;
        }
        // Indexing reads each missing pack from a secondary store, if one has it.
        self.register_found_packs(&view).await?;
        self.replace_missing_packs(&view).await?;
        let roots = missing.iter().filter_map(|object| match object.kind {
            ObjectKind::Root(_, id) => Some(id),
            _ => None,
        });
        root_damage::examine(&self.catalog, &*self.store, &roots.collect::<Vec<_>>()).await
    }

    /// The part of a takeover that applies only to the store of a former member. Clears the damage that the imported
    /// objects have repaired, and copies the former member's holds to the snapshots that both catalogs know.
    pub(super) async fn merge_former_member(
        &self,
        snapshots: &[Snapshot],
        report: &mut TakeOverResponse,
    ) -> Result<()> {
        let view = self.catalog.view();
        if Split::read(&view)?.is_none() {
            return Ok(());
        }
        let verify = self.verifier();
        for damage in view.damaged_packs(None)? {
            if let Some(pack) = view.pack(damage.id)? {
                // `examine` returns whether the pack is still damaged.
                report.repaired += u64::from(!verify.examine(&pack).await?);
            }
        }
        let damaged = view.all::<RootDamage>(&[keys::ROOT_DAMAGE])?;
        let roots: Vec<_> = damaged.iter().map(|damage| damage.id).collect();
        root_damage::examine(&self.catalog, &*self.store, &roots).await?;
        let remaining = view.all::<RootDamage>(&[keys::ROOT_DAMAGE])?.len();
        report.repaired += roots.len().saturating_sub(remaining) as u64;

        for old in snapshots.iter().filter(|old| !old.hold.is_empty()) {
            let now = self.catalog.both_clocks()?;
            let is_unprotected =
                |known: Snapshot| known.state == SnapshotState::Visible && !known.is_held(now);
            if (old.hold_until == 0 || old.hold_until > now.date)
                && view.snapshot(old.id)?.is_some_and(is_unprotected)
            {
                let hold = Command::HoldSnapshot {
                    snapshot: old.id,
                    reason: old.hold.clone(),
                    until: old.hold_until,
                };
                self.catalog.propose(Actor::System, None, hold).await?;
                if report.holds.len() < LISTED_MAX {
                    report.holds.push(format!("{}@{}", old.source, old.id));
                }
            }
        }
        Ok(())
    }

    /// Describes the sources for which retention would delete more than it did in a former member's catalog.
    pub(super) fn weaker_policies(&self, old: &CatalogCopy) -> Result<Vec<String>> {
        let (view, mut descriptions) = (self.catalog.view(), Vec::new());
        if Split::read(&view)?.is_none() {
            return Ok(descriptions);
        }
        let policies = view.policies()?;
        let old_policy_names: HashMap<_, _> = old
            .plans
            .iter()
            .map(|(source, policy)| (source, policy))
            .collect();
        for source in old.sources.iter().map(|record| &record.source) {
            let Some(plan) = view.source_plan(source)? else {
                continue;
            };
            let old_policy = old_policy_names
                .get(source)
                .and_then(|name| policy(&old.policies, name));
            if descriptions.len() < LISTED_MAX
                && !retains_as_much(policy(&policies, &plan.policy).as_ref(), old_policy.as_ref())
            {
                let old_policy = old_policy.and_then(|policy| policy.to_json().ok());
                descriptions.push(format!(
                    "{source} has policy {} here, but had {}",
                    plan.policy,
                    old_policy.as_deref().unwrap_or("no policy")
                ));
            }
        }
        Ok(descriptions)
    }
}

/// The applied or built-in policy with that name.
fn policy(records: &[PolicyRecord], name: &Name) -> Option<Policy> {
    match records.iter().find(|record| record.name == *name) {
        Some(record) => Policy::from_json(&record.document).ok(),
        None => (name.as_str() == STANDARD).then(|| Policy::standard(name.clone())),
    }
}
