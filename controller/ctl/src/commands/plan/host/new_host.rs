//! Finds the host that replaces a lost one, or has it join.

use super::survey::Survey;
use crate::{
    cli::{OutputArgs, TokenArgs},
    cluster::{Cluster, Control},
    commands::{access::token, get},
    output::Format,
};
use holdfast_core::{
    ErrorKind, Fault, Result, escape,
    fault::{conflict, invalid, not_found},
    message, shell,
};
use holdfast_proto::v1;
use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

/// How long the token is valid, and the command waits.
const JOIN_TIMEOUT: Duration = Duration::from_secs(3600);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The agents that a recovery concerns.
pub(super) struct Hosts {
    /// `None` if it was deleted or replaced.
    pub old: Option<v1::Agent>,
    pub new: Option<v1::Agent>,
}

impl Hosts {
    pub async fn read(cluster: &Cluster, survey: &Survey) -> Result<Self> {
        let request = |after| v1::ListRequest { after, limit: 0 };
        let all = cluster
            .list(Control::list_agents, request, |page| (page.agents, page.next))
            .await?;
        // Under the same name, the new host is one that has joined since the last backup.
        let is_new = |agent: &&v1::Agent| {
            agent.name == survey.to.as_str()
                && (survey.to != survey.host || agent.joined_at > survey.backed_up_at)
        };
        Ok(Self {
            old: all
                .iter()
                .find(|agent| agent.name == survey.host.as_str() && !is_new(agent))
                .cloned(),
            new: all.iter().find(is_new).cloned(),
        })
    }

    pub fn is_new_connected(&self) -> bool {
        self.new.as_ref().is_some_and(|agent| agent.connected)
    }

    pub fn require_old_stopped(&self) -> Result<()> {
        self.old.as_ref().filter(|agent| agent.connected).map_or(Ok(()), |agent| {
            Err(conflict(format!("{} is still connected; nothing was restored", agent.name))
                .with_hint("if it is the recovered host, the recovery is over. Otherwise shut it down, or use --dry-run; a host that has just failed counts as connected for up to a minute"))
        })
    }
}

/// The options with which the new host's owner consents, each after `separator`.
pub(super) fn consent_options(survey: &Survey, services: &[String], separator: &str) -> String {
    let mut options = BTreeSet::from_iter(services.iter().map(|unit| ("service", unit.clone())));
    for item in &survey.sources {
        options.extend(
            item.files
                .iter()
                .map(|path| ("files", path.display().to_string())),
        );
        options.extend(item.data.iter().map(|path| ("data", path.display().to_string())));
    }
    options
        .iter()
        .map(|(name, value)| format!("{separator}--{name} {}", shell::word(&escape(value))))
        .collect()
}

/// Prints the join command, and waits until the new host is connected.
pub(super) async fn join(
    cluster: &Cluster,
    survey: &Survey,
    hosts: &Hosts,
    services: &[String],
) -> Result<Hosts> {
    let host = &survey.host;
    let to = &survey.to;
    if to != host && hosts.new.is_some() {
        return Err(conflict(format!("agent {to} exists, but is not connected"))
            .with_hint("start that agent, or choose another name with --to"));
    }
    let vault = get::vaults(cluster)
        .await?
        .into_iter()
        .find(|vault| Some(vault.id) == survey.vault.map(|(_, id)| id));
    let vault = vault.ok_or_else(|| not_found(format!("the vault of {host} was not found")))?;
    let args = TokenArgs {
        name: to.clone(),
        role: holdfast_net::Role::Agent,
        vault: Some(vault.name.parse().map_err(invalid)?),
        uses: None,
        ttl: JOIN_TIMEOUT,
        out: None,
        replace: to == host && (hosts.old.is_some() || hosts.new.is_some()),
        allow_protect: true,
        output: OutputArgs {
            output: Format::Table,
        },
    };
    let (token, notes) = token::with_notes(cluster, &args).await?;
    message!(
        "\nOn the new host, install the application's packages and holdfast-agent. Then run this command there as root. It allows the\n\
         recovery to replace the listed paths, and to recreate the lost host's accounts, firewall, services and hooks.\n\
         It contains a secret token that is valid for an hour.\n\n\
         holdfast-agent join --token-file - --install-unit --recover {host}{} <<END\n{}\nEND\n\n\
         {notes}Waiting for {to} to join. You can interrupt this command, and repeat it afterwards.",
        consent_options(survey, services, " \\\n    "),
        *token.to_text()
    );
    let started = Instant::now();
    while started.elapsed() < JOIN_TIMEOUT {
        let hosts = Hosts::read(cluster, survey).await?;
        hosts.require_old_stopped()?;
        if hosts.is_new_connected() {
            return Ok(hosts);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Err(Fault::new(ErrorKind::Timeout, format!("{to} has not joined"))
        .with_hint("repeat this command for a new token"))
}
