//! Derives from the policies which sites must hold which vaults. The sources of a vault share packs, so a site that one
//! of them names holds the entire vault.

use super::Sites;
use crate::{
    catalog::{CatalogView, Queries as _, keys, model::Source},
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
    /// The site's vaults, each with the strictest lag limit of any policy, in milliseconds.
    pub vaults: BTreeMap<VaultId, u64>,
    /// Sources whose acknowledgements wait while the site is offline.
    pub waiting: BTreeSet<SourceRef>,
}

/// The requirements that policies place on each site of secondary stores.
#[derive(Debug, Default)]
pub(crate) struct Placement {
    pub sites: BTreeMap<Name, SiteRequirements>,
    /// For each site and vault, the most urgent priority among the policies that copy the vault there.
    priorities: BTreeMap<(Name, VaultId), Priority>,
}

impl Placement {
    pub fn read(view: &CatalogView) -> Result<Self> {
        let (policies, mut placement) = (Policies::read(view)?, Self::default());
        if policies
            .iter()
            .all(|policy| policy.policy.all_sites().next().is_none())
        {
            return Ok(placement);
        }
        let primary = primary_sites(view)?;
        for Source { source, .. } in view.all(&[keys::SOURCE])? {
            let policy = view
                .source_plan(&source)?
                .and_then(|plan| policies.get(&plan.policy));
            let Some(policy) = policy.map(|policy| &policy.policy) else {
                continue;
            };
            for vault in vaults_of(view, &source)? {
                for site in policy.all_sites().filter(|site| !primary.contains(*site)) {
                    let priority = placement
                        .priorities
                        .entry((site.clone(), vault))
                        .or_insert(policy.priority);
                    *priority = policy.priority.min(*priority);
                    let requirements = placement.sites.entry(site.clone()).or_default();
                    let lag = requirements.vaults.entry(vault).or_insert(u64::MAX);
                    *lag = policy.max_lag_ms().min(*lag);
                    if policy.after.contains(site) && policy.on_unavailable.is_wait() {
                        requirements.waiting.insert(source.clone());
                    }
                }
            }
        }
        Ok(placement)
    }

    pub fn priority(&self, site: &Name, vault: VaultId) -> Priority {
        self.priorities
            .get(&(site.clone(), vault))
            .copied()
            .unwrap_or_default()
    }

    pub fn vaults(&self, site: &Name) -> BTreeSet<VaultId> {
        self.sites
            .get(site)
            .iter()
            .flat_map(|requirements| requirements.vaults.keys().copied())
            .collect()
    }
}

/// The vault that a source's host writes to, and that of its newest snapshot.
fn vaults_of(view: &CatalogView, source: &SourceRef) -> Result<BTreeSet<VaultId>> {
    let agent = view.agent(&source.agent)?.or(view.deleted_agent(&source.agent)?);
    let newest = view.snapshots_of(source, None, 1)?.items;
    Ok(newest
        .iter()
        .map(|snapshot| snapshot.vault)
        .chain(agent.map(|agent| agent.vault))
        .collect())
}

/// The sites of the controllers' own stores, which are filled by ingest and mirroring.
pub(super) fn primary_sites(view: &CatalogView) -> Result<BTreeSet<Name>> {
    if let Some(roster) = view.roster()? {
        return Ok(roster.data_members().map(|member| member.site.clone()).collect());
    }
    Ok(view.stores()?.into_iter().map(|store| store.site).collect())
}

/// The policy of a source, if an operator applied one. The built-in policy names no site.
pub(super) fn policy_of(view: &CatalogView, source: &SourceRef) -> Result<Option<Policy>> {
    let Some(plan) = view.source_plan(source)? else {
        return Ok(None);
    };
    let policy = view
        .policy(&plan.policy)?
        .map(|record| Policy::from_json(&record.document));
    match policy.transpose() {
        // Without secondary stores, an unreadable policy does not block acknowledgements.
        Err(_) if view.replicas()?.is_empty() => Ok(None),
        policy => {
            policy.map_err(|error| Error::corrupt(format!("policy {}", plan.policy), error.to_string()))
        }
    }
}

impl Sites {
    /// Refuses a policy that names a site without a store.
    pub(crate) fn check_policy(&self, policy: &Policy) -> Result<()> {
        let mut known = primary_sites(&self.catalog.view())?;
        known.extend(
            self.replicas()
                .iter()
                .map(|replica| replica.document.site.clone()),
        );
        let Some(unknown) = policy.all_sites().find(|site| !known.contains(*site)) else {
            return Ok(());
        };
        let known: Vec<&str> = known.iter().map(Name::as_str).collect();
        Err(invalid(format!(
            "policy {}: site {unknown} has no store; apply a Store document first, or use one of: {}",
            policy.name,
            known.join(", ")
        )))
    }
}
