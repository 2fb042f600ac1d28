//! Checks and recreates what surrounded the lost host's data: its firewall, accounts, units and crontabs.

use super::{
    accounts, aside, environment, firewall, inventory,
    layout::{Layout, Treatment},
};
use crate::restore::consent::{Consent, not_allowed};
use holdfast_core::{Accounts, Result, fault};
use holdfast_engine::{config::Config, job_context::JobContext, restore_job, setup::server::SettingsFile};
use holdfast_inventory::{
    File, Inventory,
    compare::{self, Difference},
};
use holdfast_policy::host_recovery::{Aspect, Decisions};
use holdfast_proto::v1::HostRecovery;
use std::path::{Component, Path};

/// Reads the inventory of the lost host and the administrator's decisions into the progress of a recovery.
pub(crate) async fn load(context: &JobContext, consent: &mut Consent, recovery: &HostRecovery) -> Result<()> {
    let mut roots = Vec::new();
    for id in &recovery.snapshots {
        let root = restore_job::open(context, restore_job::snapshot_id(id)?)
            .await?
            .snapshot
            .root()
            .clone();
        if root.clear.source.agent != consent.host {
            return Err(not_allowed(&format!(
                "the recovery of {}",
                root.clear.source.agent
            )));
        }
        roots.push(root);
    }
    consent.progress.lost = Inventory::newest(&roots).map(Box::new);
    consent.progress.decisions = Decisions {
        accept: recovery
            .accept
            .iter()
            .filter_map(|name| Aspect::named(name))
            .collect(),
        hold: recovery.hold.iter().cloned().collect(),
    };
    Ok(())
}

/// Describes each difference that needs a decision, as `problem; remedy`.
pub(crate) fn obstacles(config: &Config, consent: &Consent) -> Vec<String> {
    let decisions = &consent.progress.decisions;
    let lost = consent.progress.lost.as_deref();
    let mut found = Vec::from_iter(
        compare::undecided(lost, decisions)
            .into_iter()
            .map(compare::unknown),
    );
    if let Some(lost) = lost {
        let new = inventory::read(config);
        found.extend(compare::obstacles(lost, &new, decisions));
        let with_firewall = consent.firewall_to_restore();
        found.extend(with_firewall.and_then(|lost| firewall::obstacle(lost, &new, &consent.logins)));
    }
    found.sort_by_key(|difference| difference.aspect);
    found.iter().map(with_decision).collect()
}

pub(super) fn with_decision(difference: &Difference) -> String {
    let Difference {
        aspect, text, remedy, ..
    } = difference;
    format!("{text}; {remedy}. To continue as the new host is, add --accept {aspect}")
}

/// Recreates what must precede the data.
pub(crate) fn prepare(consent: &Consent) -> Result<()> {
    if let Some(lost) = &consent.progress.lost {
        match accounts::create(lost) {
            Err(error) if consent.progress.decisions.accepts(Aspect::Logins) => {
                tracing::warn!(%error, "some accounts were not created");
            }
            other => other?,
        }
    }
    if let Some(lost) = consent.firewall_to_restore() {
        install(consent, &lost.firewall.files)?;
        // A unit may fail for lack of a file that is not restored yet. It is started again before the databases.
        firewall::start(lost, "restart")?;
    }
    Ok(())
}

/// Fails unless the lost host's firewall is in force. It precedes each start of a server.
pub(crate) fn require_firewall(consent: &Consent) -> Result<()> {
    consent
        .firewall_to_restore()
        .map_or(Ok(()), |lost| firewall::require(&lost.firewall.rules))
}

/// Installs the units and crontabs, and removes the packages' files that the lost host had removed. It follows the restores,
/// because the inventory is newer than their snapshots.
pub(crate) fn complete(consent: &Consent) -> Result<()> {
    let Some(lost) = &consent.progress.lost else {
        return Ok(());
    };
    install(consent, &lost.files)?;
    environment::restore(consent, lost)?;
    let layout = Layout::read(consent)?;
    let is_unwanted = |path: &&std::path::PathBuf| {
        is_configuration(path) && path.is_file() && layout.treatment(path) == Treatment::Replace
    };
    for path in lost.packages.removed_files.iter().filter(is_unwanted) {
        aside::move_away(consent, path)?;
    }
    Ok(())
}

fn is_configuration(path: &Path) -> bool {
    (path.starts_with("/etc") || path.starts_with("/var/spool/cron"))
        && path.components().all(|part| part != Component::ParentDir)
}

fn install(consent: &Consent, files: &[File]) -> Result<()> {
    let accounts = |file| Accounts::read(file).map_err(fault::io_at("read", Path::new(file)));
    let users = accounts(Accounts::USERS)?;
    let groups = accounts(Accounts::GROUPS)?;
    for file in files {
        let content = file.content.as_bytes();
        if !is_configuration(&file.path) {
            return Err(not_allowed(&format!("the recovery of {}", file.path.display())));
        }
        if std::fs::read(&file.path).is_ok_and(|present| present == content) {
            continue;
        }
        if file.path.symlink_metadata().is_ok() {
            aside::keep_copy(consent, &file.path)?;
        }
        let file = SettingsFile {
            path: file.path.clone(),
            content: content.into(),
            mode: file.mode & 0o777,
            uid: users.number(file.user.as_bytes()).unwrap_or(0),
            gid: groups.number(file.group.as_bytes()).unwrap_or(0),
        };
        file.install()?;
    }
    Ok(())
}
