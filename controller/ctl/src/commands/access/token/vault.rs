//! Selects the vault whose keys a new agent receives.
//!
//! The vault that the controllers report is checked against the name that an administrator signed, and against the
//! *vault notes*, in which this machine records each vault's name and agents. Otherwise a compromised controller could
//! present a sensitive vault, such as a database's, as the vault of a less trusted host, which would then receive its
//! keys.

use crate::{
    cli::TokenArgs,
    cluster::{Cluster, Control, bytes_of, request_id},
    commands::get,
    keyring::VaultNotes,
    rows::{AgentRow, VaultRow},
};
use holdfast_core::{
    Name, Result, VaultId,
    fault::{denied, internal, invalid, not_found},
    message,
};
use holdfast_proto::v1;
use holdfast_repo::VaultKeys;

/// The vault of the agent for which a token is created.
pub(super) struct AgentVault {
    pub(super) keys: VaultKeys,
    pub(super) name: Name,
    /// The other agents that use it.
    pub(super) others: Vec<String>,
}

impl AgentVault {
    /// Describes which other agents share the vault. They and the new agent can read each other's backups.
    pub(super) fn describe_sharing(&self) -> String {
        let name = &self.name;
        match self.others.split_last() {
            None => format!("The token grants access to vault {name}, which no other agent uses."),
            Some((only, [])) => format!("The token grants access to vault {name}, which {only} also uses."),
            Some((last, others)) => {
                let others = others.join(", ");
                format!("The token grants access to vault {name}, which {others} and {last} also use.")
            }
        }
    }
}

/// A vault as the controllers report it.
struct ReportedVault<'a> {
    id: VaultId,
    name: &'a Name,
    /// The vault name that was signed together with the keys.
    signed_name: Option<&'a Name>,
    /// Whether the vault was selected because the agent already uses it, rather than by `--vault`.
    is_agents_current_vault: bool,
}

/// Returns the vault for the new agent, and creates it if it does not exist.
pub(super) async fn find_or_create(cluster: &Cluster, args: &TokenArgs) -> Result<AgentVault> {
    let (vaults, agents) = (get::vaults(cluster).await?, get::agents(cluster).await?);
    let existing_agent = agents.iter().find(|agent| agent.name == args.name.as_str());
    let found = match (&args.vault, existing_agent) {
        // A rebuilt host keeps the vault of the existing agent with its name.
        (None, Some(existing_agent)) => vaults.iter().find(|vault| vault.id == existing_agent.vault),
        (name, _) => {
            let name = name.as_ref().unwrap_or(&args.name);
            vaults.iter().find(|vault| vault.name == name.as_str())
        }
    };
    let is_agents_current_vault = args.vault.is_none() && existing_agent.is_some();
    let (keys, name) = match found {
        Some(found) => existing_keys(cluster, found, &args.name, is_agents_current_vault).await?,
        None => {
            let name = args.vault.clone().unwrap_or_else(|| args.name.clone());
            refuse_name_of_agent(&name, &agents, &vaults)?;
            (create_vault(cluster, &name).await?, name)
        }
    };
    // The controllers refuse to move an existing agent, so its recorded vault must not change.
    let is_move = existing_agent.is_some_and(|agent| agent.vault != keys.vault());
    (cluster.context).note_vault(keys.vault(), &name, (!is_move).then_some(&args.name))?;
    let shares_vault = |agent: &&AgentRow| agent.vault == keys.vault() && agent.name != args.name.as_str();
    let others = agents.iter().filter(shares_vault).map(|agent| agent.name.clone());
    Ok(AgentVault {
        others: others.collect(),
        keys,
        name,
    })
}

/// Refuses to create a vault with the name of an agent, because the user probably means that agent's vault.
fn refuse_name_of_agent(name: &Name, agents: &[AgentRow], vaults: &[VaultRow]) -> Result<()> {
    let agent = agents.iter().find(|agent| agent.name == name.as_str());
    match agent.and_then(|agent| vaults.iter().find(|vault| vault.id == agent.vault)) {
        Some(vault) => Err(not_found(format!("{name} is an agent, not a vault"))
            .with_hint(format!("to share its keys, pass --vault {}", vault.name))),
        None => Ok(()),
    }
}

/// Returns the keys and name of an existing vault, after verifying its identity.
async fn existing_keys(
    cluster: &Cluster,
    found: &VaultRow,
    agent: &Name,
    is_agents_current_vault: bool,
) -> Result<(VaultKeys, Name)> {
    let context = &cluster.context;
    let name: Name = found.name.parse().map_err(invalid)?;
    let newest = context.newest_keys(found);
    let signed = newest.as_ref().and_then(|(_, signed, _)| signed.as_ref());
    let reported = ReportedVault {
        id: found.id,
        name: &name,
        signed_name: signed,
        is_agents_current_vault,
    };
    let notes = context.vault_notes()?;
    check(&reported, agent, &notes)?;
    let keys = context.current_keys(found)?;
    if signed.is_none() {
        if !notes.contains_key(&found.id) {
            message!(
                "note: no administrator had signed these keys as belonging to vault {name}, so this command \
                 signs them; check that this is the intended vault"
            );
        }
        let number = newest.map_or(0, |(header, ..)| header.number);
        put_key_object(cluster, &keys, &name, number.saturating_add(1)).await?;
    }
    Ok((keys, name))
}

/// Fails if the reported vault contradicts the signed name or this machine's records.
fn check(reported: &ReportedVault<'_>, agent: &Name, notes: &VaultNotes) -> Result<()> {
    let ReportedVault { id, name, .. } = reported;
    let noted = notes.get(id).map(|note| &note.name);
    let conflicting_name = reported
        .signed_name
        .into_iter()
        .chain(noted)
        .find(|known| known != name);
    let other_vault_with_name = notes
        .iter()
        .find(|(known, note)| *known != id && note.name == **name);
    let noted_vault_of_agent = notes.iter().find(|(_, note)| note.agents.contains(agent));
    let reason = match (conflicting_name, other_vault_with_name, noted_vault_of_agent) {
        (Some(conflicting_name), ..) => {
            format!("the cluster reports vault {name}, but the keys belong to vault {conflicting_name}")
        }
        (_, Some((known, _)), _) => {
            format!("the cluster reports ID {id} for vault {name}, but this machine recorded {known}")
        }
        (.., Some((known, note))) if reported.is_agents_current_vault && known != id => format!(
            "the cluster reports that {agent} uses vault {name}, but its token was created for vault {}",
            note.name
        ),
        _ => return Ok(()),
    };
    Err(denied(format!("no token was created: {reason}"))
        .with_hint("the controller may be compromised; inspect its host before distributing any keys"))
}

/// Creates a vault. If this machine has keys for a vault of this name that the cluster has lost, they are reused.
pub(super) async fn create_vault(cluster: &Cluster, name: &Name) -> Result<VaultKeys> {
    let context = &cluster.context;
    context.check_can_sign(name)?;
    let notes = context.vault_notes()?;
    let lost = notes.iter().find(|(_, note)| note.name == *name);
    let keys = match lost.map(|(id, _)| context.keys(*id)).transpose()?.flatten() {
        Some(keys) => keys,
        None => VaultKeys::generate(VaultId::generate())
            .map_err(|e| internal(format!("generate vault keys: {e}")))?,
    };
    // Save the keys locally before registering the vault, so that a vault never exists without its keys.
    context.keep_keys(&keys)?;
    put_key_object(cluster, &keys, name, 1).await?;
    Ok(keys)
}

/// Sends the vault's keys to the cluster as a key object that is signed together with `name`. `number` is the object's
/// position among the vault's key objects, from 1.
async fn put_key_object(cluster: &Cluster, keys: &VaultKeys, name: &Name, number: u32) -> Result<()> {
    let request = v1::PutVaultRequest {
        request_id: request_id(),
        vault: bytes_of(keys.vault().as_bytes()),
        name: name.to_string(),
        key_object: cluster.context.seal_keys(keys, name, number)?.into(),
    };
    cluster.call(Control::put_vault, &request).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keyring::VaultNote;

    fn name(text: &str) -> Name {
        text.parse().unwrap()
    }

    #[test]
    fn a_vault_under_a_wrong_name_is_refused() {
        let (db, web, new) = (VaultId([1; 16]), VaultId([2; 16]), VaultId([3; 16]));
        let note = |vault: &str, agent: &str| VaultNote {
            name: name(vault),
            agents: [name(agent)].into(),
        };
        let notes = VaultNotes::from([(db, note("db1", "db1")), (web, note("web", "web1"))]);
        // Returns the refusal, if any. The last argument is whether the vault was chosen because the agent already uses
        // it.
        let refused =
            |id, reported_name: &str, signed: Option<&str>, agent: &str, is_agents_current_vault| {
                let (reported_name, signed) = (name(reported_name), signed.map(name));
                let reported = ReportedVault {
                    id,
                    name: &reported_name,
                    signed_name: signed.as_ref(),
                    is_agents_current_vault,
                };
                check(&reported, &name(agent), &notes)
                    .err()
                    .map(|fault| fault.message)
            };
        // Correctly reported vaults, and a vault that this machine does not know.
        assert_eq!(refused(db, "db1", Some("db1"), "db2", false), None);
        assert_eq!(refused(db, "db1", None, "db1", true), None);
        assert_eq!(refused(new, "guest", None, "guest", false), None);
        // The database's vault is presented as the guest's.
        assert!(
            refused(db, "guest", None, "guest", false)
                .unwrap()
                .contains("db1")
        );
        assert!(refused(new, "guest", Some("db1"), "guest", false).is_some());
        // Another vault is presented as the database's, or as the agent's.
        assert!(refused(new, "db1", None, "db2", false).is_some());
        assert!(
            refused(db, "db1", Some("db1"), "web1", true)
                .unwrap()
                .contains("web")
        );
        assert_eq!(
            refused(db, "db1", Some("db1"), "web1", false),
            None,
            "an explicitly requested vault is accepted"
        );
    }

    #[test]
    fn the_description_names_the_agents_that_share_the_vault() {
        let description = |others: &[&str]| {
            let invited = AgentVault {
                keys: VaultKeys::generate(VaultId([1; 16])).unwrap(),
                name: name("db1"),
                others: others.iter().map(ToString::to_string).collect(),
            };
            invited.describe_sharing()
        };
        assert!(description(&[]).ends_with("which no other agent uses."));
        assert!(description(&["db1"]).ends_with("which db1 also uses."));
        assert!(description(&["db1", "db2", "db3"]).ends_with("which db1, db2 and db3 also use."));
    }
}
