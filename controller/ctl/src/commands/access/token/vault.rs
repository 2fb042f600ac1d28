//! Which vault's keys a new host gets. What controllers say of vaults is held against what an admin signed, and what is known on
//! this machine: a controller that was taken over could call the vault of a database that of a guest.

use crate::{
    cli::TokenArgs,
    cluster::{Cluster, bytes_of, request_id, retry},
    commands::get,
    error::{Result, fault, lift_display},
    keyring::VaultNotes,
    rows::{AgentRow, VaultRow},
};
use holdfast_core::{ErrorKind, Name, VaultId, message};
use holdfast_proto::v1;
use holdfast_repo::VaultKeys;

/// The vault of an invited agent.
pub(super) struct Invited {
    pub(super) keys: VaultKeys,
    pub(super) name: Name,
    /// The other agents that use it.
    pub(super) others: Vec<String>,
}

impl Invited {
    /// Who will read what the new host backs up, and the reverse.
    pub(super) fn in_words(&self) -> String {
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

/// What controllers say of a vault.
struct Told<'a> {
    id: VaultId,
    name: &'a Name,
    /// What its keys were signed with.
    signed: Option<&'a Name>,
    /// Nobody asked for it: it is the one that the agent's name has.
    is_of_agent: bool,
}

/// The vault, which is made if it is not there.
pub(super) async fn invite(cluster: &Cluster, args: &TokenArgs) -> Result<Invited> {
    let (vaults, agents) = (get::vaults(cluster).await?, get::agents(cluster).await?);
    let own = agents.iter().find(|agent| agent.name == args.name.as_str());
    let found = match (&args.vault, own) {
        // A rebuilt host keeps the vault that its name has.
        (None, Some(own)) => vaults.iter().find(|vault| vault.id == own.vault),
        (name, _) => {
            let name = name.as_ref().unwrap_or(&args.name);
            vaults.iter().find(|vault| vault.name == name.as_str())
        }
    };
    let is_of_agent = args.vault.is_none() && own.is_some();
    let (keys, name) = match found {
        Some(found) => known(cluster, found, &args.name, is_of_agent).await?,
        None => {
            let name = args.vault.clone().unwrap_or_else(|| args.name.clone());
            (make(cluster, &name).await?, name)
        }
    };
    cluster
        .context
        .note_vault(keys.vault(), &name, Some(&args.name))?;
    let others = |agent: &&AgentRow| agent.vault == keys.vault() && agent.name != args.name.as_str();
    let others = agents.iter().filter(others).map(|agent| agent.name.clone());
    Ok(Invited {
        others: others.collect(),
        keys,
        name,
    })
}

/// The keys of a vault that the cluster has, if that is the one that it is called.
async fn known(
    cluster: &Cluster,
    found: &VaultRow,
    agent: &Name,
    is_of_agent: bool,
) -> Result<(VaultKeys, Name)> {
    let context = &cluster.context;
    let name: Name = found.name.parse().map_err(lift_display)?;
    let newest = context.newest_keys(found);
    let signed = newest.as_ref().and_then(|(_, signed, _)| signed.as_ref());
    let told = Told {
        id: found.id,
        name: &name,
        signed,
        is_of_agent,
    };
    let notes = context.vault_notes()?;
    check(&told, agent, &notes)?;
    let keys = context.current_keys(found)?;
    if signed.is_none() {
        if !notes.contains_key(&found.id) {
            message!(
                "note: no administrator had signed these keys as belonging to vault {name}, so this command \
                 signs them; check that this is the intended vault"
            );
        }
        let number = newest.map_or(0, |(header, ..)| header.number);
        put(cluster, &keys, &name, number.saturating_add(1)).await?;
    }
    Ok((keys, name))
}

/// Refuses a vault that is called otherwise than it is.
fn check(told: &Told<'_>, agent: &Name, notes: &VaultNotes) -> Result<()> {
    let Told { id, name, .. } = told;
    let noted = notes.get(id).map(|note| &note.name);
    let other = told.signed.into_iter().chain(noted).find(|known| known != name);
    let same_name = notes
        .iter()
        .find(|(known, note)| *known != id && note.name == **name);
    let of_agent = notes.iter().find(|(_, note)| note.agents.contains(agent));
    let why = match (other, same_name, of_agent) {
        (Some(other), ..) => {
            format!("the cluster reports vault {name}, but the keys belong to vault {other}")
        }
        (_, Some((known, _)), _) => {
            format!("the cluster reports ID {id} for vault {name}, but this machine recorded {known}")
        }
        (.., Some((known, note))) if told.is_of_agent && known != id => format!(
            "the cluster reports that {agent} uses vault {name}, but its token was created for vault {}",
            note.name
        ),
        _ => return Ok(()),
    };
    Err(fault(ErrorKind::Denied, format!("no token was created: {why}"))
        .with_hint("the controller may be compromised; inspect its host before distributing any keys"))
}

/// A new vault, or one that this machine knows and the cluster has lost.
async fn make(cluster: &Cluster, name: &Name) -> Result<VaultKeys> {
    let context = &cluster.context;
    context.check_can_sign(name)?;
    let notes = context.vault_notes()?;
    let lost = notes.iter().find(|(_, note)| note.name == *name);
    let keys = match lost.map(|(id, _)| context.keys(*id)).transpose()?.flatten() {
        Some(keys) => keys,
        None => VaultKeys::generate(VaultId::generate())
            .map_err(|e| fault(ErrorKind::Internal, format!("generate vault keys: {e}")))?,
    };
    // Kept here before anyone hears of the vault: keys that exist nowhere cannot be asked for again.
    context.keep_keys(&keys)?;
    put(cluster, &keys, name, 1).await?;
    Ok(keys)
}

async fn put(cluster: &Cluster, keys: &VaultKeys, name: &Name, number: u32) -> Result<()> {
    let request = v1::PutVaultRequest {
        request_id: request_id(),
        vault: bytes_of(keys.vault().as_bytes()),
        name: name.to_string(),
        key_object: cluster.context.seal_keys(keys, name, number)?.into(),
    };
    retry(|| {
        let (mut control, request) = (cluster.control(), request.clone());
        async move { control.put_vault(request).await }
    })
    .await?;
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
        let refused = |id, called: &str, signed: Option<&str>, agent: &str, is_of_agent| {
            let (called, signed) = (name(called), signed.map(name));
            let told = Told {
                id,
                name: &called,
                signed: signed.as_ref(),
                is_of_agent,
            };
            check(&told, &name(agent), &notes)
                .err()
                .map(|fault| fault.message)
        };
        // As it is, and a vault that is not known here.
        assert_eq!(refused(db, "db1", Some("db1"), "db2", false), None);
        assert_eq!(refused(db, "db1", None, "db1", true), None);
        assert_eq!(refused(new, "guest", None, "guest", false), None);
        // The database's vault is called that of a guest.
        assert!(
            refused(db, "guest", None, "guest", false)
                .unwrap()
                .contains("db1")
        );
        assert!(refused(new, "guest", Some("db1"), "guest", false).is_some());
        // Another one is called that of the database, or of the agent.
        assert!(refused(new, "db1", None, "db2", false).is_some());
        assert!(
            refused(db, "db1", Some("db1"), "web1", true)
                .unwrap()
                .contains("web")
        );
        assert_eq!(refused(db, "db1", Some("db1"), "web1", false), None, "asked for");
    }

    #[test]
    fn who_shares_the_vault_is_said() {
        let words = |others: &[&str]| {
            let invited = Invited {
                keys: VaultKeys::generate(VaultId([1; 16])).unwrap(),
                name: name("db1"),
                others: others.iter().map(ToString::to_string).collect(),
            };
            invited.in_words()
        };
        assert!(words(&[]).ends_with("which no other agent uses."));
        assert!(words(&["db1"]).ends_with("which db1 also uses."));
        assert!(words(&["db1", "db2", "db3"]).ends_with("which db1, db2 and db3 also use."));
    }
}
