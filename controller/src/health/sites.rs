//! What is wrong with copies at further sites.

use super::{Concern, Health, Report, protection::Copies};
use crate::{
    catalog::{CatalogView, Queries as _, model::Snapshot},
    error::Result,
    sites::{Demand, Placement, ReplicaReport, rule},
};
use holdfast_core::{Name, UnixMillis};
use holdfast_policy::{Policy, words};
use holdfast_store::ObjectKind;

/// The state of all stores, as evidence for the verdict on each source.
pub(super) struct Storage {
    /// Why the primary store cannot be relied on.
    primary_fault: Option<String>,
    placement: Placement,
    stores: Vec<ReplicaReport>,
}

impl Storage {
    /// Whether a source has the copies that its policy demands, given its newest restorable snapshot.
    pub fn copies(
        &self,
        view: &CatalogView,
        policy: Option<&Policy>,
        newest: Option<&Snapshot>,
    ) -> Result<Copies> {
        if let Some(fault) = &self.primary_fault {
            return Ok(Copies::Failing(fault.clone()));
        }
        let Some(newest) = newest else {
            return Ok(Copies::Awaited("there is no snapshot to copy".into()));
        };
        if !view.damaged_packs(Some(newest.vault))?.is_empty() {
            return Ok(Copies::Failing("its vault has damaged or missing packs".into()));
        }
        let mut copies = Copies::Complete;
        let Some(policy) = policy else {
            return Ok(copies);
        };
        for site in policy
            .all_sites()
            .filter(|site| self.placement.sites.contains_key(*site))
        {
            let is_current = |store: &&ReplicaReport| {
                store.document.site == *site
                    && (store.status.error.is_empty() || (store.is_away && store.document.removable))
                    && store
                        .lags
                        .get(&newest.vault)
                        .is_none_or(|lag| *lag <= policy.max_lag_ms())
            };
            let stores: Vec<_> = self.stores.iter().filter(is_current).collect();
            if stores.is_empty() {
                return Ok(Copies::Failing(format!(
                    "site {site} has no working store within max_lag"
                )));
            }
            let is_copied = |snapshot: &Snapshot| {
                let root = ObjectKind::Root(snapshot.vault, snapshot.id);
                (!snapshot.partial || newest.partial)
                    && stores.iter().any(|store| {
                        store.lags.contains_key(&snapshot.vault) && !store.missing_roots.contains(&root)
                    })
            };
            if view.find_snapshot(&newest.source, is_copied)?.is_none() {
                copies = Copies::Awaited(format!("waiting for the first copy at site {site}"));
            }
        }
        Ok(copies)
    }
}

impl Health {
    pub(super) async fn copies(
        &self,
        view: &CatalogView,
        now: UnixMillis,
        report: &mut Report,
    ) -> Result<Storage> {
        let placement = Placement::read(view)?;
        let stores = self.sites.reports(&placement).await?;
        let concerns = &mut report.concerns;
        for (site, demand) in &placement.sites {
            concerns.extend(of_site(site, demand, &stores));
        }
        concerns.extend(stores.iter().flat_map(of_store));
        for degraded in view.degraded()? {
            let (site, source) = (&degraded.site, &degraded.source);
            if placement.vaults(site).contains(&degraded.vault) {
                let text = format!(
                    "degraded: its backups are acknowledged without site {site}, until that has caught up"
                );
                concerns.push(Concern {
                    since: degraded.since,
                    source: Some(source.clone()),
                    ..Concern::new(format!("degraded {site} {source}"), source.to_string(), text).broken()
                });
            }
        }
        let (lacks, healed) = (self.sites.primary_lacks(), self.sites.healed());
        if lacks > 0 {
            let text = format!(
                "the primary store lacks {lacks} objects; those that other stores have are read there and put back"
            );
            concerns.push(Concern::new("refill", "", text).broken());
        }
        if healed > 0 {
            let text = format!(
                "{healed} damaged or missing objects were healed from other stores since the controller started"
            );
            concerns.push(Concern::new("healed", "", text).helps("its log names them: check that disk"));
        }
        let is_sound = lacks == 0
            && view.damaged_packs(None)?.is_empty()
            && report.stores.iter().all(|store| store.state != "unreachable");
        report.rule = rule::judge(view, &placement, &stores, is_sound, now)?;
        report.copies = stores.iter().map(|store| store.status.clone()).collect();
        report.healed = healed;
        let primary_fault = match report.stores.iter().find(|store| store.state != "ok") {
            Some(store) => Some(format!("store {} is in state {}", store.location, store.state)),
            None if report.stores.is_empty() => Some("no store is configured".into()),
            None => (lacks > 0).then(|| format!("the primary store lacks {lacks} objects")),
        };
        Ok(Storage {
            primary_fault,
            placement,
            stores,
        })
    }
}

/// A site is as good as its best store, so that disks can take turns.
fn of_site(site: &Name, demand: &Demand, stores: &[ReplicaReport]) -> Option<Concern> {
    let concern = |text: String| Concern::new(format!("site {site}"), format!("site {site}"), text).broken();
    let stores: Vec<_> = stores
        .iter()
        .filter(|store| store.document.site == *site)
        .collect();
    if stores.is_empty() {
        return Some(
            concern("policies name it, and it has no store".into())
                .helps("apply a Store, or take the site out of them"),
        );
    }
    if let Some(source) = demand.waiting.first()
        && stores.iter().all(|store| !store.status.error.is_empty())
    {
        let text = format!("it takes no copies, and backups and WAL wait for it, such as those of {source}");
        return Some(concern(text).helps("bring it back, or set `on_unavailable: degrade`"));
    }
    demand.vaults.iter().find_map(|(vault, tolerated)| {
        let lag = stores.iter().filter_map(|store| store.lags.get(vault)).min()?;
        let text = format!(
            "it is {} behind, and policies tolerate {}",
            words(*lag),
            words(*tolerated)
        );
        (lag > tolerated).then(|| concern(text).helps("see `holdfastctl get stores`"))
    })
}

fn of_store(store: &ReplicaReport) -> Vec<Concern> {
    let (name, status) = (&store.document.name, &store.status);
    let concern =
        |key: &str, text: &str| Concern::new(format!("{key} {name}"), format!("store {name}"), text);
    let quiet = |concern: Concern| Concern {
        is_quiet: true,
        ..concern
    };
    let mut concerns = Vec::new();
    let is_carried_away = store.is_away && store.document.removable;
    if !status.error.is_empty() && !is_carried_away {
        concerns.push(concern("copy", &status.error).broken());
    }
    if let Some(error) = store.last_failure.as_ref().filter(|_| is_carried_away) {
        concerns.push(concern(
            "copy",
            &format!("when it was last here, copying failed: {error}"),
        ));
    }
    if let Some(tolerated) = store
        .document
        .max_lag_ms()
        .filter(|tolerated| status.lag_ms > *tolerated)
    {
        let text = format!(
            "it is {} behind, and its `max_lag` is {}",
            words(status.lag_ms),
            words(tolerated)
        );
        concerns.push(concern("lag", &text).broken());
    }
    if let Some(error) = &store.lock_error {
        concerns.push(concern("locks", &format!("its locks are not as promised: {error}")).broken());
    }
    if store.lags.is_empty() {
        let remedy = format!("add `sites: [{}]` to the policy of a source", status.site);
        concerns.push(quiet(concern("unused", "nothing is copied to it").helps(remedy)));
    }
    if store.shares_disk {
        concerns.push(quiet(concern(
            "disk",
            "it is on the file system of the primary store, and would be lost with it",
        )));
    }
    if status.deletions_waiting > 0 && !store.is_away {
        let text = format!(
            "it keeps {} snapshots or pages of WAL that the cluster does not have",
            status.deletions_waiting
        );
        concerns.push(concern("prune", &text).helps(format!(
            "`holdfastctl recover --from` restores them; nothing is deleted there before `holdfastctl store prune {name}`"
        )));
    }
    concerns
}
