//! The first steps of every `--undo`: they withdraw the source, and stop the agent from using its data.
//!
//! The host is cleaned up even if the controllers are unreachable or no longer know it. A file in the state directory
//! then marks the withdrawal as pending, so that a later `--undo` can complete it.

use super::{
    host::{LocalHost, remove_file},
    plan::Plan,
    record::Record,
    registrar::Registrar,
};
use crate::{
    config::drop_in,
    state::{member_password_file, shared_keys_file},
};
use holdfast_core::{ErrorKind, Fault, Name, Result, SourceRef};
use holdfast_net::durable;
use holdfast_proto::v1::JoinClusterRequest;
use std::path::PathBuf;

/// Starts the plan of `--undo`. After these steps, the agent no longer uses the source's server.
pub async fn plan<'a>(host: &'a LocalHost, record: &'a Record) -> Result<Plan<'a>> {
    plan_with(host, record, &[]).await
}

/// As [`plan`], for a set-up that has `other` sources besides the one with the record's name.
pub async fn plan_with<'a>(host: &'a LocalHost, record: &Record, other: &[Name]) -> Result<Plan<'a>> {
    let mut plan = withdraw_or_postpone(host, record, &record.name).await?;
    for name in other {
        plan.append(withdraw_or_postpone(host, record, name).await?);
    }
    let restores = drop_in::restores_file(&host.options.config);
    if restores.exists() {
        plan.note(format!(
            "{} is kept, so that restores to this host remain possible.",
            restores.display()
        ));
    }
    host.remove(&mut plan, &record.name, &["toml"]);
    host.reload(&mut plan);
    Ok(plan)
}

/// As [`plan`], for a source that several hosts may share. Also returns whether this host is known to be the last one.
pub async fn plan_shared<'a>(
    host: &'a LocalHost,
    record: &'a Record,
    source: &SourceRef,
) -> Result<(Plan<'a>, bool)> {
    let lookup = async {
        let registrar = Registrar::connect(&host.config).await?;
        Ok::<_, Fault>((registrar.shared_source(source).await?, registrar))
    };
    let (found, registrar) = lookup.await.ok().unzip();
    let (found, agent) = (found.flatten(), record.agent.as_ref().unwrap_or(&source.agent));
    if *agent == source.agent {
        // The controllers refuse this while the source has other members.
        let is_withdrawn = match &registrar {
            Some(registrar) => {
                registrar.source(&record.name) == *source
                    && registrar.withdraw(&record.name, true).await.is_ok()
            }
            None => false,
        };
        return Ok((plan(host, record).await?, is_withdrawn));
    }
    let mut plan = Plan::new(format!("Remove this host from {source}:"));
    let is_last = found
        .as_ref()
        .is_some_and(|found| found.members.iter().all(|member| member.name == agent.as_str()));
    if let Some(registrar) = registrar.filter(|_| found.is_some()) {
        let request = JoinClusterRequest {
            source: source.to_string(),
            leave: true,
            ..JoinClusterRequest::default()
        };
        registrar.join_cluster(&request, true).await?;
        plan.step(format!("Leave {source}"), async move {
            registrar.join_cluster(&request, false).await.map(drop)
        });
    } else {
        plan.note(format!("If `status` still lists this host, an administrator must run: holdfastctl agent remove-member {source} {agent}"));
    }
    if record.kind == "postgres" {
        plan.note(format!(
            "{source} is no longer protected whenever this server is the primary."
        ));
    }
    host.remove(&mut plan, &record.name, &["toml"]);
    host.reload(&mut plan);
    let files = [member_password_file, shared_keys_file].map(|file| file(&host.config.state_dir, source));
    for file in files.into_iter().filter(|file| file.exists()) {
        plan.step(
            format!("Remove {}", file.display()),
            async move { remove_file(&file) },
        );
    }
    Ok((plan, is_last))
}

/// The plan that completes a pending withdrawal, if `--name` refers to one.
pub async fn pending(host: &LocalHost) -> Result<Option<Plan<'_>>> {
    match &host.options.name {
        Some(name) if marker(host, name).exists() && !host.file(name, "record").exists() => {
            withdraw(host, name, None).await.map(Some)
        }
        _ => Ok(None),
    }
}

async fn withdraw_or_postpone<'a>(host: &LocalHost, record: &Record, name: &Name) -> Result<Plan<'a>> {
    match withdraw(host, name, record.agent.as_ref()).await {
        // A conflict means that a synchronous stream or other hosts depend on this set-up.
        Err(error) if error.kind != ErrorKind::Conflict => Ok(postpone(host, record, name, &error)),
        result => result,
    }
}

/// Starts a plan with the withdrawal. `registered_by` is the agent's name at the time of the set-up.
async fn withdraw<'a>(host: &LocalHost, name: &Name, registered_by: Option<&Name>) -> Result<Plan<'a>> {
    let registrar = Registrar::connect(&host.config).await?;
    let source = registrar.source(name);
    let mut plan = Plan::new(format!("Stop protecting {source}:"));
    if registrar.withdraw(name, true).await? {
        plan.note(format!("Existing backups remain restorable by time or by snapshot. The source is reported as at risk until an administrator runs: holdfastctl backup pause {source}"));
    }
    if let Some(former) = registered_by.filter(|agent| **agent != source.agent) {
        plan.note(format!("This host set the source up as {former}/{name}, which it cannot withdraw under its new name. If that agent still exists, an administrator must run: holdfastctl delete agent {former}"));
    }
    let (marker, name) = (marker(host, name), name.clone());
    plan.step(format!("Withdraw {source}"), async move {
        registrar.withdraw(&name, false).await?;
        remove_file(&marker)
    });
    Ok(plan)
}

/// Starts a plan that leaves the source registered.
fn postpone<'a>(host: &LocalHost, record: &Record, name: &Name, error: &Fault) -> Plan<'a> {
    let mut plan = Plan::new(format!("Stop protecting {name}, without the controllers:"));
    plan.note(format!("The source cannot be withdrawn now: {error}"));
    let agent = record.agent.as_ref().map_or("AGENT", Name::as_str);
    let mut remaining = format!(
        "Existing backups remain restorable. If this host's agent was deleted, nothing remains to do on the controllers. \
         Otherwise, they report the source as failing until you do one of the following:\n  \
         To retire the host, run on a controller: holdfastctl delete agent {agent}"
    );
    if host.config.state_dir.is_dir() {
        remaining.push_str(&format!(
            "\n  To keep the host, run on it when they are available: {} --undo",
            drop_in::protect_command(&record.kind, name.as_str(), &host.options.config)
        ));
        let marker = marker(host, name);
        plan.step("Record that the withdrawal is pending", async move {
            Ok(durable::write(&marker, b"", durable::PRIVATE_FILE)?)
        });
    }
    plan.note(remaining);
    plan
}

fn marker(host: &LocalHost, name: &Name) -> PathBuf {
    host.config.state_dir.join(format!("withdraw-{name}.pending"))
}
