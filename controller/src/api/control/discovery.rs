//! Discovery: lists and counts the servers and file systems that agents find, and ignores them on request.

use super::Control;
use crate::{
    catalog::{
        Actor, CatalogView, Command, Queries as _,
        discovery::{DiscoveryChange, DiscoveryQueries as _, ITEM_LEN_MAX},
        keys,
        model::{Agent, Source},
        paged,
    },
    error::{Error, Result},
    fleet::{NotScanned, Scanned},
    linked_data::{is_served, uncovered_targets},
    scope::Scope,
    wire::{invalid, wire_files, wire_opaque_spec, wire_postgres},
};
use holdfast_core::{ErrorKind, Name};
use holdfast_proto::v1;
use prost::Message as _;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::Instant;

/// Maximum size of the hosts in one response. It is below the message limit, and above the size of any one host.
const RESPONSE_BYTES_MAX: usize = 3 << 20;
/// How long a scan waits for an agent to reconnect.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const RECONNECT_POLL_INTERVAL: Duration = Duration::from_millis(100);

struct Host {
    agent: Name,
    scan: Result<Scanned, NotScanned>,
    /// The uncovered targets of links, except those that the scan has also found.
    link_targets: Vec<v1::DiscoveredItem>,
    ignored: Vec<String>,
}

impl Control {
    pub(super) async fn discover(
        &self,
        actor: Actor,
        request: v1::DiscoverRequest,
    ) -> Result<v1::DiscoverResponse> {
        let view = self.catalog.read().await?;
        let agents = match request.agent.as_str() {
            "" => visible_agents(&view, &self.scope(&actor)?)?,
            name => vec![self.existing_agent(&view, &actor, name)?],
        };
        let (mut response, mut bytes) = (v1::DiscoverResponse::default(), 0);
        for Host {
            agent,
            scan,
            link_targets,
            ignored,
        } in self.scan_hosts(&view, agents, request.is_fresh).await?
        {
            let state = scan.as_ref().map_or_else(|reason| reason.as_str(), |_| "scanned");
            let (report, scanned_at) = scan.unwrap_or_default();
            let host = v1::HostDiscovery {
                agent: agent.to_string(),
                state: state.into(),
                scanned_at,
                items: [report.items.clone(), link_targets].concat(),
                gaps: report.gaps.clone(),
                ignored,
            };
            if bytes + host.encoded_len() > RESPONSE_BYTES_MAX {
                response.hosts_omitted += 1;
            } else {
                bytes += host.encoded_len();
                response.hosts.push(host);
            }
        }
        Ok(response)
    }

    pub(super) async fn ignore_discovered(
        &self,
        actor: Actor,
        request: v1::IgnoreDiscoveredRequest,
    ) -> Result<v1::IgnoreDiscoveredResponse> {
        let v1::IgnoreDiscoveredRequest {
            request_id,
            agent,
            item,
            is_ignored,
        } = request;
        let view = self.catalog.read().await?;
        let agent = self.existing_agent(&view, &actor, &agent)?;
        if item.len() > ITEM_LEN_MAX {
            return Err(invalid("the item's ID is too long"));
        }
        let change = if is_ignored {
            if !view.ignored_items(&agent)?.contains(&item) {
                self.check_discovered(&view, &agent, &item).await?;
            }
            DiscoveryChange::Ignore { agent, item }
        } else {
            DiscoveryChange::Unignore { agent, item }
        };
        self.propose(actor, &request_id, Command::Discovery(change))
            .await?;
        Ok(v1::IgnoreDiscoveredResponse {})
    }

    /// The counts for `Status`.
    pub(super) async fn discovery_summary(
        &self,
        view: &CatalogView,
        scope: &Scope,
    ) -> Result<v1::DiscoverySummary> {
        let mut summary = v1::DiscoverySummary::default();
        for host in self.scan_hosts(view, visible_agents(view, scope)?, false).await? {
            match &host.scan {
                Ok((report, _)) if report.gaps.is_empty() => summary.hosts_scanned += 1,
                Ok(_) | Err(NotScanned::NoAnswer) => summary.hosts_incomplete += 1,
                Err(_) => summary.hosts_not_scanned += 1,
            }
            for item in &host.link_targets {
                if host.ignored.contains(&item.key()) {
                    summary.ignored += 1;
                } else {
                    summary.link_targets += 1;
                }
            }
            let items = host.scan.iter().flat_map(|(report, _)| &report.items);
            for item in items.filter(|item| item.sources.is_empty()) {
                if host.ignored.contains(&item.key()) {
                    summary.ignored += 1;
                } else if holdfast_specs::protect(&item.kind).placement.is_file_tree() {
                    summary.file_systems += 1;
                } else {
                    summary.servers += 1;
                }
            }
        }
        Ok(summary)
    }

    fn existing_agent(&self, view: &CatalogView, actor: &Actor, name: &str) -> Result<Name> {
        let name = self.agent_for(actor, name)?;
        match view.agent(&name)? {
            Some(_) => Ok(name),
            None => Err(Error::not_found(format!("there is no agent {name}"))),
        }
    }

    /// Refuses an item that the host does not report, so that a typing error is noticed.
    async fn check_discovered(&self, view: &CatalogView, agent: &Name, item: &str) -> Result<()> {
        let host = self.scan_hosts(view, vec![agent.clone()], true).await?.pop();
        if host
            .iter()
            .flat_map(|host| &host.link_targets)
            .any(|found| found.key() == item)
        {
            return Ok(());
        }
        let (kind, text) = match host.map_or(Err(NotScanned::Offline), |host| host.scan) {
            Ok((report, _)) if report.items.iter().any(|found| found.key() == item) => return Ok(()),
            Ok(_) => (ErrorKind::NotFound, format!("{agent}:{item} was not found")),
            Err(reason) => (
                ErrorKind::Conflict,
                format!("host {agent} cannot be scanned ({})", reason.as_str()),
            ),
        };
        Err(Error::refused(
            kind,
            format!("{text}; see `holdfastctl discover`"),
        ))
    }

    /// Scans the hosts concurrently.
    async fn scan_hosts(&self, view: &CatalogView, agents: Vec<Name>, is_fresh: bool) -> Result<Vec<Host>> {
        let scans = sources_by_agent(view, agents)?
            .into_iter()
            .map(|(agent, sources)| async move {
                let scan = self.scan_host(&agent, &sources, is_fresh).await;
                let ignored = view.ignored_items(&agent)?;
                let scanned = scan.as_ref().map_or(&[][..], |(report, _)| &report.items);
                let link_targets = link_targets(view, &agent, scanned)?;
                Ok(Host {
                    agent,
                    scan,
                    link_targets,
                    ignored,
                })
            });
        futures::future::try_join_all(scans).await
    }

    /// An agent reconnects when it is reloaded, as by `protect`. A fresh or interrupted scan waits briefly for that.
    async fn scan_host(
        &self,
        agent: &Name,
        sources: &[v1::ServedSource],
        is_fresh: bool,
    ) -> Result<Scanned, NotScanned> {
        let deadline = Instant::now() + RECONNECT_TIMEOUT;
        let may_reconnect = self.fleet.is_connected(agent) || is_fresh && self.fleet.last_seen(agent) > 0;
        loop {
            let scan = match self.fleet.scanner(agent) {
                Some(scanner) => scanner.scan(sources.to_vec(), is_fresh).await,
                None => Err(NotScanned::Offline),
            };
            if !matches!(scan, Err(NotScanned::Offline)) || !may_reconnect || Instant::now() >= deadline {
                return scan;
            }
            tokio::time::sleep(RECONNECT_POLL_INTERVAL).await;
        }
    }
}

/// The uncovered targets of the links in an agent's sources, without duplicates and without the `scanned` items.
fn link_targets(
    view: &CatalogView,
    agent: &Name,
    scanned: &[v1::DiscoveredItem],
) -> Result<Vec<v1::DiscoveredItem>> {
    let mut keys: BTreeSet<String> = scanned.iter().map(v1::DiscoveredItem::key).collect();
    let mut items = Vec::new();
    for source in view.sources_of(agent)? {
        items.extend(uncovered_targets(view, &source)?);
    }
    items.retain(|item| keys.insert(item.key()));
    Ok(items)
}

fn visible_agents(view: &CatalogView, scope: &Scope) -> Result<Vec<Name>> {
    let agents: Vec<Agent> = view.all(&[keys::AGENT])?;
    let visible = agents.into_iter().filter(|agent| scope.has_vault(agent.vault));
    Ok(visible.map(|agent| agent.name).collect())
}

/// The sources that each of the agents backs up.
fn sources_by_agent(view: &CatalogView, agents: Vec<Name>) -> Result<BTreeMap<Name, Vec<v1::ServedSource>>> {
    let mut lists: BTreeMap<_, _> = agents.into_iter().map(|agent| (agent, Vec::new())).collect();
    for source in paged(|after, limit| view.sources(after, limit)) {
        let source = source?;
        for agent in source.agents() {
            if let Some(list) = lists.get_mut(agent) {
                list.extend(served(view, &source)?);
            }
        }
    }
    Ok(lists)
}

/// The settings of a source, unless it is deleted or withdrawn.
pub(super) fn served(view: &CatalogView, source: &Source) -> Result<Option<v1::ServedSource>> {
    Ok(is_served(view, source)?.then(|| v1::ServedSource {
        source: source.source.to_string(),
        files: source.files.as_ref().map(wire_files),
        postgres: source.postgres.as_ref().map(wire_postgres),
        spec: source.spec.as_ref().map(wire_opaque_spec),
    }))
}
