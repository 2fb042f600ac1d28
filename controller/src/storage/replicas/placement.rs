//! Computes from the backup policies which vaults must be copied to which sites.
//!
//! A *site* is a named location with one or more secondary stores, and a policy lists the sites that receive its
//! sources' backups. A *vault* is the unit of deduplication: its sources share pack files, which cannot be split by
//! source. So if the policy of one source lists a site, that site receives the source's entire vault.

use super::StoreSet;
use crate::{
    catalog::{
        CatalogView, Queries as _, keys,
        model::Source,
        primary::{Phase, PrimaryBucket},
    },
    error::{Error, Result},
    policies::Policies,
    wire::invalid,
};
use holdfast_core::{Name, SourceRef, VaultId};
use holdfast_policy::{Policy, Priority};
use std::collections::{BTreeMap, BTreeSet};

/// The requirements that policies place on one site.
#[derive(Debug, Default, Clone)]
pub(crate) struct SiteRequirements {
    /// The vaults to copy to the site. Each has the longest time for which its data may remain uncopied, in
    /// milliseconds; if policies differ, the shortest applies.
    pub vaults: BTreeMap<VaultId, u64>,
    /// Sources whose backups are not acknowledged to the agent while the site is offline, because their policy requires
    /// a copy there first.
    pub waiting: BTreeSet<SourceRef>,
}

/// Which vaults must be copied to which sites, and how urgently. Sites of the controllers' own stores are not included.
#[derive(Debug, Default)]
pub(crate) struct Placement {
    pub sites: BTreeMap<Name, SiteRequirements>,
    /// For each site and vault, the most urgent priority among the policies that copy the vault there.
    priorities: BTreeMap<(Name, VaultId), Priority>,
}

impl Placement {
    /// Computes the placement from the policy of every source.
    pub fn read(view: &CatalogView) -> Result<Self> {
        let (policies, mut placement) = (Policies::read(view)?, Self::default());
        // Fast path: no policy lists a site.
        if policies
            .iter()
            .all(|policy| policy.policy.all_sites().next().is_none())
        {
            return Ok(placement);
        }
        let primary = primary_sites(view)?;
        for Source { source, .. } in view.all(&[keys::SOURCE])? {
            let assignment = view.source_plan(&source)?;
            let Some(compiled) = assignment.and_then(|assignment| policies.get(&assignment.policy)) else {
                continue;
            };
            let policy = &compiled.policy;
            for vault in vaults_of(view, &source)? {
                for site in policy.all_sites().filter(|site| !primary.contains(*site)) {
                    placement.add(site, vault, &source, policy);
                }
            }
        }
        Ok(placement)
    }

    /// Records that the `policy` of `source` copies `vault` to `site`.
    fn add(&mut self, site: &Name, vault: VaultId, source: &SourceRef, policy: &Policy) {
        // The most urgent priority sorts first.
        let priority = self
            .priorities
            .entry((site.clone(), vault))
            .or_insert(policy.priority);
        *priority = policy.priority.min(*priority);
        let requirements = self.sites.entry(site.clone()).or_default();
        let max_lag = requirements.vaults.entry(vault).or_insert(u64::MAX);
        *max_lag = policy.max_lag_ms().min(*max_lag);
        // `after` lists the sites that must have a backup before it is acknowledged.
        if policy.after.contains(site) && policy.on_unavailable.is_wait() {
            requirements.waiting.insert(source.clone());
        }
    }

    /// How urgently `vault` is copied to `site`.
    pub fn priority(&self, site: &Name, vault: VaultId) -> Priority {
        self.priorities
            .get(&(site.clone(), vault))
            .copied()
            .unwrap_or_default()
    }

    /// The vaults that must be copied to `site`.
    pub fn vaults(&self, site: &Name) -> BTreeSet<VaultId> {
        self.sites
            .get(site)
            .iter()
            .flat_map(|requirements| requirements.vaults.keys().copied())
            .collect()
    }
}

/// The vaults with a source's current data: the one that its agent writes to, and the one with its newest snapshot.
/// They differ if the agent has changed vaults since that snapshot.
fn vaults_of(view: &CatalogView, source: &SourceRef) -> Result<BTreeSet<VaultId>> {
    let agent = view.agent(&source.agent)?.or(view.deleted_agent(&source.agent)?);
    let newest = view.snapshots_of(source, None, 1)?.items;
    Ok(newest
        .iter()
        .map(|snapshot| snapshot.vault)
        .chain(agent.map(|agent| agent.vault))
        .collect())
}

/// The sites of the controllers' own (primary) stores. They need no copying: agents upload to the leader's store, which
/// is mirrored to the other cluster members.
pub(super) fn primary_sites(view: &CatalogView) -> Result<BTreeSet<Name>> {
    if let Some(roster) = view.roster()? {
        return Ok(roster.data_members().map(|member| member.site.clone()).collect());
    }
    Ok(view.stores()?.into_iter().map(|store| store.site).collect())
}

/// The policy of a source, if an operator applied one. The built-in policy names no site.
pub(super) fn policy_of(view: &CatalogView, source: &SourceRef) -> Result<Option<Policy>> {
    let Some(assignment) = view.source_plan(source)? else {
        return Ok(None);
    };
    let policy = view
        .policy(&assignment.policy)?
        .map(|record| Policy::from_json(&record.document));
    match policy.transpose() {
        // Without secondary stores, an unreadable policy does not block acknowledgements.
        Err(_) if view.replicas()?.is_empty() => Ok(None),
        policy => {
            policy.map_err(|error| Error::corrupt(format!("policy {}", assignment.policy), error.to_string()))
        }
    }
}

/// Refuses a policy that asks for a copy at one of several controller sites. With a primary bucket they have none.
pub(crate) fn check_member_sites(view: &CatalogView, policy: &Policy) -> Result<()> {
    let sites = primary_sites(view)?;
    match policy
        .all_sites()
        .find(|site| sites.len() > 1 && sites.contains(*site))
    {
        Some(site) => Err(invalid(format!(
            "policy {} names site {site}, but controllers hold no copy of the data while the primary store is a \
             bucket; name the site of a secondary store instead",
            policy.name
        ))),
        None => Ok(()),
    }
}

impl StoreSet {
    /// Refuses a policy that names a site without a store. The `planned` sites are about to get one.
    pub(crate) fn check_policy(&self, policy: &Policy, planned: &[Name]) -> Result<()> {
        let view = self.catalog.view();
        if PrimaryBucket::read(&view)?.is_some_and(|record| record.phase != Phase::Directory) {
            check_member_sites(&view, policy)?;
        }
        let mut known = primary_sites(&view)?;
        known.extend(
            self.replicas()
                .iter()
                .map(|replica| replica.document.site.clone()),
        );
        let Some(unknown) = policy
            .all_sites()
            .find(|site| !known.contains(*site) && !planned.contains(site))
        else {
            return Ok(());
        };
        let known: Vec<&str> = known.iter().map(Name::as_str).collect();
        Err(invalid(format!(
            "policy {}: site {unknown} has no store; run `holdfastctl store add` first, or use one of: {}",
            policy.name,
            known.join(", ")
        )))
    }
}
