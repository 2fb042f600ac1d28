//! Alerts for key epochs that the catalog lacks, and for agents that do not use their vault's current epoch.

use super::{Concern, kinds};
use crate::{
    catalog::{CatalogView, Queries as _, model::Agent, paged},
    error::Result,
    storage::key_epoch,
};
use holdfast_core::{UnixMillis, VaultId};
use holdfast_net::sealed::FIRST_EPOCH;
use std::collections::{BTreeMap, HashMap};

/// An unfinished rotation is shown at once, but causes a notification only after this time.
const QUIET_MS: u64 = 15 * 60 * 1000;

pub(super) fn concerns(
    view: &CatalogView,
    stored_epochs: &BTreeMap<VaultId, u32>,
    now: UnixMillis,
    concerns: &mut Vec<Concern>,
) -> Result<()> {
    let mut vaults = HashMap::new();
    for vault in view.vaults()? {
        let (name, epoch) = (vault.name, key_epoch::current(view, vault.id)?);
        if let Some(stored) = stored_epochs.get(&vault.id).filter(|stored| **stored > epoch) {
            let text = format!(
                "the store has key epoch {stored}, but the catalog has only epoch {epoch}, so newer backups cannot be restored"
            );
            let concern = Concern::new(
                kinds::key_lost(),
                format!("key lost {name}"),
                format!("vault {name}"),
                text,
            )
            .broken();
            concerns.push(
                concern.with_remedy("import the key with `holdfastctl takeover --from STORE --kit KIT`"),
            );
        }
        vaults.insert(vault.id, (name, epoch));
    }
    let is_rolled_back = view.retention_paused_at()?.is_some();
    for agent in paged(|after, limit| view.agents(after, limit)) {
        let agent = agent?;
        if let Some((vault, epoch)) = vaults.get(&agent.vault) {
            concerns.extend(agent_concern(&agent, vault.as_str(), *epoch, is_rolled_back, now));
        }
        for keys in &agent.shared_keys {
            if let Some((vault, epoch)) = vaults.get(&keys.vault).filter(|(_, epoch)| keys.epoch < *epoch) {
                let (name, source) = (&agent.name, &keys.source);
                let text =
                    format!("it lacks key epoch {epoch} of vault {vault}, so it cannot continue {source}");
                let (kind, key) = (kinds::key_not_sent(vault), format!("key epoch {name} {source}"));
                let concern = Concern::new(kind, key, format!("agent {name}"), text);
                concerns.push(concern.with_remedy(format!("run `holdfastctl key distribute {vault}`")));
            }
        }
    }
    Ok(())
}

/// The problem, if any, of an agent whose vault is at key epoch `epoch`.
fn agent_concern(
    agent: &Agent,
    vault: &str,
    epoch: u32,
    is_rolled_back: bool,
    now: UnixMillis,
) -> Option<Concern> {
    let (name, rotation) = (&agent.name, &agent.rotation);
    if rotation.has_conflict || rotation.epoch > epoch {
        let text =
            format!("its uploads are rejected because it uses a key that is missing from vault {vault}");
        let concern = Concern::new(
            kinds::key_unknown(vault),
            format!("key missing {name}"),
            format!("agent {name}"),
            text,
        );
        return Some(
            concern
                .broken()
                .with_remedy(format!("see `holdfastctl key status {vault}`")),
        );
    }
    // An agent without a signing key has never connected, and cannot store backups.
    if epoch <= FIRST_EPOCH || rotation.epoch == epoch || agent.signing_key.is_empty() {
        return None;
    }
    // After a catalog rollback, the agent may have been rolled back too. It then cannot read its own newest snapshots.
    if is_rolled_back && rotation.granted_epoch < epoch {
        let text =
            format!("it lacks key epoch {epoch} of vault {vault}, so its backups and restores can fail");
        let concern = Concern::new(
            kinds::key_not_sent(vault),
            format!("key missing {name}"),
            format!("agent {name}"),
            text,
        )
        .broken();
        return Some(concern.with_remedy(format!("run `holdfastctl key distribute {vault}`")));
    }
    let text = format!(
        "it has not switched to key epoch {epoch} of vault {vault}, and may still encrypt with an older key"
    );
    let (kind, remedy) = if rotation.granted_epoch < epoch {
        (
            kinds::key_not_sent(vault),
            format!("run `holdfastctl key distribute {vault}`"),
        )
    } else {
        (
            kinds::key_unconfirmed(),
            "start or upgrade the agent, and check its log".to_owned(),
        )
    };
    Some(Concern {
        is_quiet: now.saturating_sub(agent.joined_at.max(rotation.granted_at)) < QUIET_MS,
        ..Concern::new(kind, format!("key epoch {name}"), format!("agent {name}"), text).with_remedy(remedy)
    })
}
