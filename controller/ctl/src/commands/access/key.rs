//! `key rotate`, `key distribute` and `key status`.
//!
//! A new key is stored in the local keyring, and sent to agents, only after the cluster has accepted it. If a rotation
//! is interrupted or loses a race with another one, no data has therefore been encrypted with the discarded key. A
//! *grant* is a vault's keys, encrypted to one agent.

mod state;

use crate::{
    cli::{KeyArgs, KeyCommand},
    cluster::{Cluster, Control, bytes_of, request_id, retry},
    commands::get,
    output::{self, Format, count_of},
    rows::{AgentRow, VaultRow},
};
use holdfast_core::{
    ErrorKind, Fault, Name, Result, SourceRef,
    fault::{conflict, denied, invalid, not_found},
    message,
};
use holdfast_net::{keys::SealingRecipient, sealed};
use holdfast_proto::v1;
use holdfast_repo::VaultKeys;
use serde::Serialize;
use state::{KeyRow, State};
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// Maximum number of grants that the controller accepts in one request.
const GRANTS_PER_REQUEST: usize = 16;
/// How often the agents' epochs are read while waiting for them.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Serialize)]
struct Report<'a> {
    vault: &'a Name,
    epoch: u32,
    /// Whether every agent has confirmed the epoch.
    in_effect: bool,
    agents: &'a [KeyRow],
    skipped_stores: &'a BTreeMap<String, String>,
}

pub(crate) async fn run(cluster: &Cluster, command: KeyCommand) -> Result<()> {
    match command {
        KeyCommand::ConfirmKit { copy } => super::custody::confirm_kit(cluster, &copy).await,
        KeyCommand::Lock { passphrase_file } => {
            super::custody::lock(&cluster.context, passphrase_file.as_deref())
        }
        KeyCommand::Rotate(args) => {
            let (vault, keys) = rotate(cluster, &args.vault).await?;
            distribute(cluster, &vault, &keys, &args).await
        }
        KeyCommand::Distribute(args) => {
            let (vault, keys) = open_vault(cluster, &args.vault).await?;
            // The local keys are newer than the cluster's if the controller was restored from a copy that predates a
            // rotation.
            if keys.current_epoch() > vault.epoch() {
                publish(cluster, &vault, &args.vault, &keys).await?;
            }
            distribute(cluster, &vault, &keys, &args).await
        }
        KeyCommand::Status { vault, output } => status(cluster, vault.as_ref(), output.output).await,
    }
}

/// Publishes a new key, which the agents do not have yet.
async fn rotate(cluster: &Cluster, name: &Name) -> Result<(VaultRow, VaultKeys)> {
    let (vault, keys) = open_vault(cluster, name).await?;
    check_no_agent_is_ahead(&agents_of(cluster, &vault).await?, &keys)?;
    let keys = keys.rotated()?;
    publish(cluster, &vault, name, &keys).await?;
    message!(
        "note: to read new backups, users with keys need new credentials, and other administrators must run \
         `holdfastctl admin renew --kit FILE`"
    );
    Ok((vault, keys))
}

/// Gives a new key to the agents that remain in a vault, without waiting for them.
pub(super) async fn replace_key(cluster: &Cluster, name: &Name) -> Result<()> {
    let (vault, keys) = rotate(cluster, name).await?;
    send_grants(cluster, &vault, &keys).await.map(drop)
}

/// Finds a vault and its keys. The name that the cluster reports is checked against the signed name and the locally
/// recorded one, because the new key object will be signed with that name.
pub(super) async fn open_vault(cluster: &Cluster, name: &Name) -> Result<(VaultRow, VaultKeys)> {
    let (context, vault) = (&cluster.context, find_vault(cluster, name).await?);
    let signed_name = context
        .newest_keys(&vault)
        .and_then(|(_, signed_name, _)| signed_name);
    let recorded_name = context.vault_notes()?.remove(&vault.id).map(|note| note.name);
    if let Some(other_name) = signed_name
        .into_iter()
        .chain(recorded_name)
        .find(|known| known != name)
    {
        let text = format!("the cluster reports vault {name}, but the keys belong to vault {other_name}");
        return Err(denied(text)
            .with_hint("the controller may be compromised; inspect its host before distributing any keys"));
    }
    let keys = context.current_keys(&vault)?;
    // Fail if the local keys conflict with the cluster's key object. Other errors only mean that the object cannot be
    // opened here.
    match context.open_keys(&vault) {
        Err(fault) if fault.kind == ErrorKind::Conflict => Err(fault),
        _ => Ok((vault, keys)),
    }
}

async fn find_vault(cluster: &Cluster, name: &Name) -> Result<VaultRow> {
    let vaults = retry(|| get::vaults(cluster)).await?;
    let found = vaults.into_iter().find(|vault| vault.name == name.as_str());
    found.ok_or_else(|| not_found(format!("vault {name} does not exist")).with_hint("holdfastctl get vaults"))
}

async fn agents_of(cluster: &Cluster, vault: &VaultRow) -> Result<Vec<AgentRow>> {
    let agents = get::agents(cluster).await?;
    Ok(agents
        .iter()
        .filter_map(|agent| agent.in_vault(vault.id))
        .collect())
}

/// Fails if an agent already uses a newer epoch than `keys`, because a rotation would then reuse an epoch number for a
/// different key.
fn check_no_agent_is_ahead(agents: &[AgentRow], keys: &VaultKeys) -> Result<()> {
    match agents
        .iter()
        .find(|agent| agent.keys.epoch > keys.current_epoch())
    {
        None => Ok(()),
        Some(agent) => Err(conflict(format!(
            "agent {} already uses the newer key epoch {}",
            agent.name, agent.keys.epoch
        ))
        .with_hint("holdfastctl key status")),
    }
}

/// Makes `keys` the vault's current keys.
async fn publish(cluster: &Cluster, vault: &VaultRow, name: &Name, keys: &VaultKeys) -> Result<()> {
    let context = &cluster.context;
    // Key objects are numbered, and the new one follows the newest.
    let number = context.newest_keys(vault).map_or(0, |(header, ..)| header.number);
    let request = v1::RotateKeyRequest {
        request_id: request_id(),
        vault: bytes_of(vault.id.as_bytes()),
        previous_epoch: vault.epoch(),
        key_object: context.seal_keys(keys, name, number.saturating_add(1))?.into(),
    };
    cluster.call(Control::rotate_key, &request).await?;
    context.keep_keys(keys)
}

async fn distribute(cluster: &Cluster, vault: &VaultRow, keys: &VaultKeys, args: &KeyArgs) -> Result<()> {
    let (name, epoch) = (&args.vault, keys.current_epoch());
    let skipped_stores = send_grants(cluster, vault, keys)
        .await
        .map_err(|fault| match fault.hint {
            None if fault.kind != ErrorKind::Conflict => fault.with_hint(format!(
                "complete the rotation with: holdfastctl key distribute {name}"
            )),
            _ => fault,
        })?;
    for (store, reason) in &skipped_stores {
        message!(
            "warning: store {store} will receive the key before any further data; it was skipped: {reason}"
        );
    }
    let rows = wait_for_agents(cluster, vault, epoch, args.timeout).await?;
    let report = Report {
        vault: name,
        epoch,
        in_effect: rows.iter().all(|row| row.state == State::Current),
        agents: &rows,
        skipped_stores: &skipped_stores,
    };
    let table = output::rows(&rows, Format::Table)?;
    output::report_as(&report, args.output.output, || match report.in_effect {
        true => format!(
            "{table}Key epoch {epoch} of vault {name} is in effect. Data that was stored earlier remains readable with \
             the earlier keys.\n"
        ),
        false => table,
    })?;
    require_current_keys(&rows, ErrorKind::Partial)
}

/// Encrypts the keys to every agent whose public key the vault endorses. Returns the secondary stores that have not
/// received the keys, each with the reason.
async fn send_grants(
    cluster: &Cluster,
    vault: &VaultRow,
    keys: &VaultKeys,
) -> Result<BTreeMap<String, String>> {
    let mut grants = Vec::new();
    let agents = agents_of(cluster, vault).await?.into_iter();
    let (own, others): (Vec<_>, Vec<_>) = agents.partition(|agent| agent.vault == vault.id);
    for agent in own {
        if let Some(recipient) = recipient(&agent, keys) {
            grants.push(v1::AgentGrant {
                sealed_keys: sealed::age_seal(&keys.encode(), &[recipient])?.into(),
                sealing_key: agent.keys.sealing.into(),
                agent: agent.name,
            });
        } else if !agent.keys.signing.is_empty() {
            message!(
                "warning: no keys were sent to agent {}: its public key is not endorsed by the vault, so the \
                 controller may be compromised",
                agent.name
            );
        }
    }
    // Send one request even if there are no agents, because it also updates the stores.
    let mut batches: Vec<&[v1::AgentGrant]> = grants.chunks(GRANTS_PER_REQUEST).collect();
    if batches.is_empty() {
        batches.push(&[]);
    }
    let mut skipped = BTreeMap::new();
    for batch in batches {
        let request = v1::DistributeKeysRequest {
            request_id: request_id(),
            vault: bytes_of(vault.id.as_bytes()),
            epoch: keys.current_epoch(),
            grants: batch.to_vec(),
        };
        let response = cluster.call(Control::distribute_keys, &request).await?;
        skipped = response.skipped_stores.into_iter().collect();
    }
    for agent in &others {
        for shared in agent.keys_in(vault.id) {
            let source = &shared.source;
            // Otherwise, a controller could have the keys sent to any host by listing it as a member.
            if keys.endorse_shared(source, &agent.keys.sealing) == shared.approval[..] {
                share_keys(cluster, &source.parse().map_err(invalid)?, agent, keys).await?;
            } else {
                message!(
                    "warning: no keys were sent to agent {}: no administrator has approved it, so the controller may be \
                     compromised",
                    agent.name
                );
            }
        }
    }
    Ok(skipped)
}

/// Makes an agent of another vault a member of a source, and encrypts the keys of the source's vault to it.
pub(super) async fn share_keys(
    cluster: &Cluster,
    source: &SourceRef,
    agent: &AgentRow,
    keys: &VaultKeys,
) -> Result<()> {
    let (name, notes) = (&agent.name, cluster.context.vault_notes()?);
    for (host, reported) in [
        (name.as_str(), agent.vault),
        (source.agent.as_str(), keys.vault()),
    ] {
        let invited = notes
            .iter()
            .filter(|(_, note)| note.agents.iter().any(|other| other.as_str() == host));
        let invited: Vec<_> = invited.map(|(vault, _)| *vault).collect();
        if !invited.is_empty() && !invited.contains(&reported) {
            return Err(denied(format!(
                "the cluster reports another vault for {host} than its token had"
            ))
            .with_hint("the controller may be compromised; inspect its host before distributing any keys"));
        }
    }
    let own = cluster.vault_keys(agent.vault).await?;
    let recipient = recipient(agent, &own).ok_or_else(|| {
        conflict(format!("agent {name} has no public key that its vault endorses"))
            .with_hint("start the agent, and repeat this command")
    })?;
    let (source, sealed_keys) = (
        source.to_string(),
        sealed::age_seal(&keys.encode(), &[recipient])?,
    );
    let request = v1::ChangeSourceMemberRequest {
        request_id: request_id(),
        keys: Some(v1::SharedKeys {
            vault: bytes_of(keys.vault().as_bytes()),
            epoch: keys.current_epoch(),
            mac: bytes_of(own.endorse_shared(&source, &sealed_keys).as_bytes()),
            approval: bytes_of(keys.endorse_shared(&source, &agent.keys.sealing).as_bytes()),
            sealed_keys: sealed_keys.into(),
            ..v1::SharedKeys::default()
        }),
        source,
        agent: name.clone(),
        action: "add".into(),
        sealing_key: bytes_of(&agent.keys.sealing),
    };
    cluster
        .call(Control::change_source_member, &request)
        .await
        .map(drop)
}

/// The agent's public key, if a holder of the vault's keys endorsed it. This prevents a controller from substituting
/// its own key.
fn recipient(agent: &AgentRow, keys: &VaultKeys) -> Option<SealingRecipient> {
    let public = &agent.keys;
    if !keys.is_endorsed(&public.signing, &public.sealing, &public.mac) {
        return None;
    }
    std::str::from_utf8(&public.sealing).ok()?.parse().ok()
}

/// Waits until every connected agent has confirmed its grant, or until `timeout`. Returns the state of each agent.
async fn wait_for_agents(
    cluster: &Cluster,
    vault: &VaultRow,
    epoch: u32,
    timeout: Duration,
) -> Result<Vec<KeyRow>> {
    let deadline = Instant::now() + timeout;
    loop {
        let agents = agents_of(cluster, vault).await?;
        // A later rotation may have overtaken this one, so wait for the newest epoch that was granted.
        let granted = agents.iter().map(|agent| agent.keys.granted_epoch);
        let newest_epoch = granted.fold(epoch, u32::max);
        let rows: Vec<_> = agents
            .iter()
            .map(|agent| KeyRow::new(&vault.name, newest_epoch, agent))
            .collect();
        // Also wait for agents that reported a key conflict, because this grant may resolve it.
        let must_wait = agents
            .iter()
            .any(|agent| agent.connected && agent.keys.has_conflict)
            || rows.iter().any(|row| row.state == State::Unconfirmed);
        if !must_wait || Instant::now() >= deadline {
            return Ok(rows);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn status(cluster: &Cluster, name: Option<&Name>, format: Format) -> Result<()> {
    // Read the agents first, so that an agent never appears to be ahead of its vault.
    let agents = get::agents(cluster).await?;
    let vaults = match name {
        Some(name) => vec![find_vault(cluster, name).await?],
        None => retry(|| get::vaults(cluster)).await?,
    };
    let mut rows = Vec::new();
    for vault in &vaults {
        let epoch = vault.epoch();
        let vault_agents = agents.iter().filter_map(|agent| agent.in_vault(vault.id));
        rows.extend(vault_agents.map(|agent| KeyRow::new(&vault.name, epoch, &agent)));
    }
    output::print(&output::rows(&rows, format)?)?;
    require_current_keys(&rows, ErrorKind::Findings)?;
    let checked = vaults
        .iter()
        .try_for_each(|vault| cluster.context.check_keys(vault));
    checked.map_err(|fault| Fault {
        kind: ErrorKind::Findings,
        ..fault
    })
}

/// Fails with `kind` unless every agent uses its vault's current key.
fn require_current_keys(rows: &[KeyRow], kind: ErrorKind) -> Result<()> {
    let behind: Vec<_> = rows.iter().filter(|row| row.state != State::Current).collect();
    let Some(most_urgent) = behind.iter().max_by_key(|row| row.state) else {
        return Ok(());
    };
    let text = if most_urgent.state == State::UnknownKey {
        let ahead = behind.iter().filter(|row| row.state == State::UnknownKey).count();
        format!(
            "the cluster is missing a key that is in use on {}",
            count_of(ahead as u64, "agent")
        )
    } else {
        format!(
            "{} not switched to the current key yet",
            match behind.len() {
                1 => "1 agent has".to_owned(),
                count => format!("{count} agents have"),
            }
        )
    };
    Err(Fault::new(kind, text).with_hint(most_urgent.remedy()))
}
