//! `agent add-member`, `remove-member`, `set-primary` and `set-test`: the hosts that share a PostgreSQL source.

use super::key::{open_vault, replace_key, share_keys};
use crate::{
    cli::{MemberArgs, MembersArgs},
    cluster::{Cluster, Control, request_id},
    commands::get,
    output,
    rows::AgentRow,
};
use holdfast_core::{
    ErrorKind, Fault, Name, Result, SourceRef, VaultId,
    fault::{denied, invalid, not_found},
    message,
};
use holdfast_net::retry::Backoff;
use holdfast_proto::v1;
use serde_json::json;
use std::time::Duration;

/// How long a connected agent may take to confirm its keys.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) async fn add(cluster: &Cluster, args: &MembersArgs) -> Result<()> {
    let (source, all) = (&args.source, get::agents(cluster).await?);
    let agents: Vec<_> = args
        .agents
        .iter()
        .map(|name| find(&all, name))
        .collect::<Result<_>>()?;
    let vault = vault_of(cluster, source, &all).await?;
    let name: Name = cluster.vault(vault).await?.name.parse().map_err(invalid)?;
    for agent in agents {
        if agent.vault == vault {
            change(cluster, source, &agent.name, "add").await?;
            continue;
        }
        let (_, keys) = open_vault(cluster, &name).await?;
        if keys.vault() != vault {
            return Err(denied(format!(
                "the cluster reports two vaults with the name {name}"
            )));
        }
        share_keys(cluster, source, agent, &keys).await?;
        message!(
            "note: {} has received the keys of vault {name}, and can read all backups in it",
            agent.name
        );
    }
    let mut backoff = Backoff::within(CONFIRMATION_TIMEOUT);
    let is_unconfirmed = |agent: &AgentRow| {
        let keys = agent.keys_for(source);
        agent.connected && keys.is_some_and(|keys| keys.confirmed_epoch < keys.epoch)
    };
    while let Some(agent) = get::agents(cluster).await?.into_iter().find(is_unconfirmed) {
        if !backoff.pause().await {
            let text = format!("agent {} is a member, but has not confirmed the keys", agent.name);
            return Err(
                Fault::new(ErrorKind::Partial, text).with_hint("upgrade that agent, and check its log")
            );
        }
    }
    output::report_as(
        &json!({"source": source, "added": args.agents}),
        args.output.output,
        || {
            let lines = args
                .agents
                .iter()
                .map(|agent| format!("{agent} is a member of {source}\n"));
            lines.collect()
        },
    )
}

pub(super) async fn remove(cluster: &Cluster, args: &MemberArgs) -> Result<()> {
    let MemberArgs {
        source,
        agent,
        output,
    } = args;
    let all = get::agents(cluster).await?;
    let has_keys = find(&all, agent).is_ok_and(|row| row.keys_for(source).is_some());
    change(cluster, source, agent.as_str(), "remove").await?;
    if has_keys {
        let vault = cluster.vault(vault_of(cluster, source, &all).await?).await?.name;
        let vault: Name = vault.parse().map_err(invalid)?;
        replace_key(cluster, &vault).await.map_err(|fault| {
            let text =
                format!("{agent} was removed, but still has the current key of vault {vault}: {fault}");
            Fault::new(ErrorKind::Partial, text).with_hint(format!("holdfastctl key rotate {vault}"))
        })?;
        message!("Vault {vault} has a new key, from which the members derive a new password.");
    }
    output::report_as(
        &json!({"source": source, "removed": agent}),
        output.output,
        || {
            format!(
                "{agent} is not a member of {source}; it does not continue the backups after a failover\n"
            )
        },
    )
}

pub(super) async fn set_primary(cluster: &Cluster, args: &MemberArgs) -> Result<()> {
    let MemberArgs {
        source,
        agent,
        output,
    } = args;
    change(cluster, source, agent.as_str(), "set-primary").await?;
    output::report_as(
        &json!({"source": source, "primary": agent}),
        output.output,
        || {
            format!(
                "{source} will follow the server on {agent}; check that with `holdfastctl status -o wide`\n"
            )
        },
    )
}

pub(super) async fn set_test(cluster: &Cluster, args: &MemberArgs) -> Result<()> {
    let MemberArgs {
        source,
        agent,
        output,
    } = args;
    change(cluster, source, agent.as_str(), "set-test").await?;
    output::report_as(&json!({"source": source, "test": agent}), output.output, || {
        format!("the server on {agent} is a test, and its commits are not backed up\n")
    })
}

async fn change(cluster: &Cluster, source: &SourceRef, agent: &str, action: &str) -> Result<()> {
    let request = v1::ChangeSourceMemberRequest {
        request_id: request_id(),
        source: source.to_string(),
        agent: agent.into(),
        action: action.into(),
        ..v1::ChangeSourceMemberRequest::default()
    };
    cluster
        .call(Control::change_source_member, &request)
        .await
        .map(drop)
}

fn find<'a>(agents: &'a [AgentRow], name: &Name) -> Result<&'a AgentRow> {
    let found = agents.iter().find(|agent| agent.name == name.as_str());
    found.ok_or_else(|| not_found(format!("agent {name} does not exist")).with_hint("holdfastctl get agents"))
}

/// The vault of a source. If its own agent was deleted, its snapshots show it.
async fn vault_of(cluster: &Cluster, source: &SourceRef, agents: &[AgentRow]) -> Result<VaultId> {
    match find(agents, &source.agent) {
        Ok(owner) => Ok(owner.vault),
        Err(fault) => {
            let newest = cluster.newest_snapshots(Some(source), 1).await?.pop();
            newest.map(|snapshot| snapshot.vault).ok_or(fault)
        }
    }
}
