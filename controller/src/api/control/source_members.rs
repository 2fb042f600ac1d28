//! The calls with which the nodes of a replicated PostgreSQL cluster come to share one source.

use super::{Control, name_of};
use crate::{
    catalog::{
        Actor, CatalogView, Command, Queries as _, Reply,
        access::AccessQueries as _,
        apply::CONCURRENT_ROTATION,
        model::{ConfirmedPrimary, MemberAction, MemberChange, NodeIdentity, SharedKeys, Source},
        paged,
        registration::{RegistrationChange, RegistrationQueries as _},
    },
    error::{Error, Result},
    lineage::lineage_of,
    scheduling::{Observed, members_of},
    storage::key_epoch,
    wire::{Convert as _, id, invalid},
};
use holdfast_core::{Name, SourceRef, limits};
use holdfast_proto::{node_role, v1};
use parking_lot::Mutex;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// How long other nodes wait for a host that is about to register their cluster's source.
const RESERVATION_TIME: Duration = Duration::from_secs(90);
/// Maximum number of sources that are listed for one system identifier.
const FOUND_MAX: usize = 64;
/// Maximum length of the address of a standby's primary.
const UPSTREAM_MAX: usize = 300;
const MAC_LEN: usize = 32;

/// The cluster for which each host is registering a source. Without this, concurrent runs of `protect` would each
/// create one.
#[derive(Default)]
pub(super) struct Reservations(Mutex<BTreeMap<Name, Reservation>>);

struct Reservation {
    system_id: u64,
    since: Instant,
}

impl Reservations {
    /// Returns the other host that has reserved a cluster, or else reserves it.
    fn acquire(&self, agent: &Name, system_id: u64) -> Option<Name> {
        let mut all = self.0.lock();
        all.retain(|holder, held| holder != agent && held.since.elapsed() < RESERVATION_TIME);
        if let Some((holder, _)) = all.iter().find(|(_, held)| held.system_id == system_id) {
            return Some(holder.clone());
        }
        let since = Instant::now();
        all.insert(agent.clone(), Reservation { system_id, since });
        None
    }
}

impl Control {
    /// The nodes of those sources that have several.
    pub(super) fn source_members<'a>(
        &self,
        names: impl Iterator<Item = &'a SourceRef>,
    ) -> Result<Vec<v1::SourceMember>> {
        let (view, mut all) = (self.catalog.view(), Vec::new());
        for name in names {
            if let Some(source) = view.source(name)?.filter(|source| source.postgres.is_some()) {
                let members = members_of(&view, &source, &*self.fleet, self.catalog.now())?;
                if members.len() > 1 {
                    all.extend(members);
                }
            }
        }
        Ok(all)
    }

    pub(super) async fn find_cluster(
        &self,
        agent: &Name,
        request: v1::FindClusterRequest,
    ) -> Result<v1::FindClusterResponse> {
        let view = self.catalog.read().await?;
        let mut response = v1::FindClusterResponse {
            accepts_members: true,
            ..v1::FindClusterResponse::default()
        };
        if !request.source.is_empty() {
            let source = view.source(&parse_source(&request.source)?)?;
            let source =
                source.filter(|found| found.is_served_by(agent) || found.nodes.applicants.contains(agent));
            response.sources.extend(
                source
                    .map(|found| self.cluster_source(&view, &found, agent))
                    .transpose()?,
            );
            return Ok(response);
        }
        self.permitted_vault(agent).await?;
        for source in paged(|after, limit| view.sources(after, limit)) {
            let source = source?;
            if source.cluster_id() == Some(request.system_id)
                && source.postgres.as_ref().is_none_or(|spec| spec.method.is_local())
                && !view.registration(&source.source)?.is_withdrawn
                && !view.is_retired(&source)?
                && response.sources.len() < FOUND_MAX
            {
                response.sources.push(self.cluster_source(&view, &source, agent)?);
            }
        }
        if request.reserve && response.sources.is_empty() {
            let holder = self.reservations.acquire(agent, request.system_id);
            response.reserved_by = holder.map(|holder| holder.to_string()).unwrap_or_default();
        }
        Ok(response)
    }

    fn cluster_source(
        &self,
        view: &CatalogView,
        source: &Source,
        caller: &Name,
    ) -> Result<v1::ClusterSource> {
        let mut members = members_of(view, source, &*self.fleet, self.catalog.now())?;
        members.retain(|member| member.is_member);
        // The caller may belong to another vault, and needs only roles and positions.
        for member in &mut members {
            (member.problem, member.remedy) = Default::default();
            if let Some(node) = &mut member.node {
                (node.problem, node.name, node.standbys) = Default::default();
            }
        }
        let nodes = &source.nodes;
        let first = nodes.first.clone().unwrap_or_default();
        let lineage = lineage_of(view, &source.source, source.generation())?;
        let (streamed, taken_over_at) = lineage
            .newest()
            .map_or((0, 0), |(record, at)| (record.timeline.get(), at));
        // A later failover ends a declaration.
        let is_valid = |confirmed: &ConfirmedPrimary| match confirmed.at {
            0 => confirmed.timeline > streamed,
            at => at > taken_over_at,
        };
        let confirmed =
            (nodes.confirmed.as_ref()).filter(|confirmed| confirmed.agent == *caller && is_valid(confirmed));
        let has_confirmed_rival = nodes.confirmed.as_ref().is_some_and(|confirmed| {
            let node = Observed::of(&source.source, &confirmed.agent, &*self.fleet).node;
            confirmed.agent != *caller
                && node.is_some_and(|node| {
                    node.role == node_role::PRIMARY && node.timeline == confirmed.timeline
                })
        });
        let mut observed = source
            .agents()
            .map(|agent| Observed::of(&source.source, agent, &*self.fleet));
        let primary = observed.find(|member| member.is_streaming);
        Ok(v1::ClusterSource {
            source: source.source.to_string(),
            vault: view
                .vault_of_source(&source.source)?
                .map(|vault| vault.convert())
                .unwrap_or_default(),
            members,
            applicants: nodes.applicants.iter().map(ToString::to_string).collect(),
            is_streamed: source.streaming().is_some(),
            timeline: first.timeline,
            forked_at: first.forked_at,
            upstream: first.upstream,
            confirmed_timeline: confirmed.map_or(0, |confirmed| confirmed.timeline),
            has_confirmed_rival,
            generation: source.generation().0,
            stored_position: primary.map_or(0, |primary| primary.stored_position),
        })
    }

    pub(super) async fn replace_history(
        &self,
        agent: &Name,
        request: v1::ReplaceHistoryRequest,
    ) -> Result<v1::ReplaceHistoryResponse> {
        let (name, view) = (parse_source(&request.source)?, self.catalog.read().await?);
        let source =
            (view.source(&name)?).filter(|source| source.is_served_by(agent) && source.agents().count() > 1);
        let source = source
            .ok_or_else(|| Error::denied(format!("agent {agent} is not one of several members of {name}")))?;
        if view.requires_approval()? {
            return Err(Error::conflict(format!(
                "the server's history contradicts the journal, and resets need an approval; if it is the correct server, run \
                 `holdfastctl journal reset {name}`"
            )));
        }
        if source.generation().0 == request.generation {
            let command = Command::ResetJournal { source: name };
            self.catalog
                .propose(Actor::Agent(agent.clone()), None, command)
                .await?;
        }
        Ok(v1::ReplaceHistoryResponse {})
    }

    pub(super) async fn join_cluster(
        &self,
        agent: &Name,
        request: v1::JoinClusterRequest,
    ) -> Result<v1::JoinClusterResponse> {
        let node = NodeIdentity {
            system_id: request.system_id,
            timeline: request.timeline,
            forked_at: request.forked_at,
            upstream: request.upstream.chars().take(UPSTREAM_MAX).collect(),
        };
        let change = RegistrationChange::Member(Box::new(MemberChange {
            source: parse_source(&request.source)?,
            agent: agent.clone(),
            action: if request.leave {
                MemberAction::Remove
            } else {
                MemberAction::Join(node)
            },
        }));
        let reply = self.change_own_source(agent, change, request.dry_run).await?;
        Ok(v1::JoinClusterResponse {
            needs_approval: matches!(reply, Reply::Put { created: true, .. }),
        })
    }

    pub(super) async fn change_source_member(
        &self,
        actor: Actor,
        request: v1::ChangeSourceMemberRequest,
    ) -> Result<v1::ChangeSourceMemberResponse> {
        let (source, agent) = (parse_source(&request.source)?, name_of(&request.agent)?);
        let action = match (request.action.as_str(), request.keys) {
            ("add", None) => MemberAction::Add(None),
            ("add", Some(keys)) => {
                let (vault, view) = (id(&keys.vault)?, self.catalog.read().await?);
                if keys.sealed_keys.len().max(request.sealing_key.len()) > limits::KEY_OBJECT_MAX
                    || [keys.mac.len(), keys.approval.len()] != [MAC_LEN; 2]
                {
                    return Err(invalid("the keys have invalid lengths"));
                }
                if key_epoch::current(&view, vault)? != keys.epoch {
                    return Err(Error::conflict(CONCURRENT_ROTATION));
                }
                self.store_rotated_keys(Some(vault)).await?;
                MemberAction::Add(Some(SharedKeys {
                    source: source.clone(),
                    vault,
                    epoch: keys.epoch,
                    sealing_key: request.sealing_key.into(),
                    sealed_keys: keys.sealed_keys.into(),
                    mac: keys.mac.into(),
                    approval: keys.approval.into(),
                }))
            }
            ("remove", None) => MemberAction::Remove,
            (action @ ("set-primary" | "set-test"), None) => {
                let stored = self.catalog.read().await?.source(&source)?;
                let recorded = stored.and_then(|stored| stored.nodes.copies.get(&agent).copied());
                let observed = Observed::of(&source, &agent, &*self.fleet);
                let Some(timeline) = observed.declarable_timeline(recorded) else {
                    return Err(Error::conflict(format!(
                        "agent {agent} reports no second primary of {source}; see `holdfastctl check {source}`"
                    )));
                };
                match action {
                    "set-test" => MemberAction::SetTest(timeline),
                    _ => MemberAction::SetPrimary {
                        timeline: timeline.timeline,
                    },
                }
            }
            _ => {
                return Err(invalid(
                    "the action must be add, remove, set-primary or set-test, and only add has keys",
                ));
            }
        };
        let change = RegistrationChange::Member(Box::new(MemberChange {
            source,
            agent,
            action,
        }));
        self.propose(actor, &request.request_id, Command::Registration(change))
            .await?;
        Ok(v1::ChangeSourceMemberResponse {})
    }
}

fn parse_source(text: &str) -> Result<SourceRef> {
    text.parse()
        .map_err(|_| invalid("the source must be written as AGENT/NAME"))
}
