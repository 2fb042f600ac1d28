//! Finds the source that a server shares with the other nodes of its replicated cluster.
//!
//! Clones and restored copies have the cluster's system identifier too. A server therefore joins a source only if it
//! replicates with one of its members, or if an administrator has made its host a member.

use super::{admin::Admin, role::Roles};
use crate::{
    config::CLUSTERS,
    detect::PostgresServer,
    source::{
        node::{POSITION, STANDBYS_QUERY, fork_of},
        slot_name,
    },
};
use holdfast_core::{Name, Result, SourceRef, fault};
use holdfast_engine::{
    detect,
    setup::protect::{
        conflict,
        host::Host,
        plan::{Plan, print},
        record::Record,
    },
};
use holdfast_postgres::{Lsn, TimelineHistory, TimelineId};
use holdfast_proto::{
    node_role,
    v1::{ClusterSource, DatabaseNode, FindClusterRequest, FindClusterResponse, JoinClusterRequest},
};
use std::{net::UdpSocket, path::Path, time::Duration};
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long to wait for a report that proves a replication link. It covers two reports of a source without members.
const LINK_TIMEOUT: Duration = Duration::from_secs(35);
/// How long to wait for other nodes that are registering the source.
const RESERVATION_TIMEOUT: Duration = Duration::from_secs(600);
const TIMELINE: &str = "CASE WHEN pg_is_in_recovery() THEN (SELECT greatest(timeline_id, min_recovery_end_timeline, \
    (SELECT received_tli FROM pg_stat_wal_receiver)) FROM pg_control_checkpoint(), pg_control_recovery()) \
    ELSE ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::int END";

/// A server's relation to the existing sources.
pub(super) struct Cluster {
    node: DatabaseNode,
    server: PostgresServer,
    /// The address from which a standby receives WAL.
    upstream: String,
    system_id: u64,
    /// Whether this host may join a source.
    pub accepts_members: bool,
    /// The source to which the server belongs, if it exists.
    pub found: Option<Candidate>,
    /// Another source with the same system identifier.
    unrelated: Option<SourceRef>,
}

/// A source that `protect` has created for the cluster, or for a copy of it.
#[derive(Clone)]
pub(super) struct Candidate {
    pub name: SourceRef,
    pub source: ClusterSource,
}

impl Cluster {
    pub async fn find(host: &Host, admin: &Admin, server: &PostgresServer, record: &Record) -> Result<Self> {
        let system_id: i64 = admin
            .value("SELECT system_identifier FROM pg_control_system()")
            .await?;
        let mut this = Self {
            node: observe(admin, server).await?,
            system_id: system_id.cast_unsigned(),
            server: server.clone(),
            upstream: admin
                .value("SELECT sender_host || ':' || sender_port FROM pg_stat_wal_receiver")
                .await?,
            accepts_members: false,
            found: None,
            unrelated: None,
        };
        // Recovered data continues the source that its plan determines.
        if host.registrar.recovered.is_some() {
            this.accepts_members = this.list(host).await?.accepts_members;
            return Ok(this);
        }
        let own = host.registrar.source(&record.name);
        let configured =
            (CLUSTERS.of(&host.config).get(&record.name)).and_then(|section| section.source.as_ref());
        let mut deadline = None;
        loop {
            let response = this.list(host).await?;
            this.accepts_members = response.accepts_members;
            let all = candidates(host, record, &Roles::query(admin, &[]).await?, response);
            let reached: Lsn = admin
                .value(&format!("greatest({POSITION}, pg_last_wal_receive_lsn())"))
                .await?;
            let mut listed = all.iter().filter(|candidate| candidate.lists(&own.agent));
            let found = (listed
                .clone()
                .find(|candidate| Some(&candidate.name) == configured))
            .or_else(|| listed.find(|candidate| this.may_resume(candidate, &own)))
            .or_else(|| {
                all.iter()
                    .find(|candidate| this.is_linked(&candidate.source, reached))
            });
            this.found = found.cloned();
            let other = all
                .iter()
                .find(|other| found.is_none_or(|found| found.name != other.name));
            this.unrelated = other.map(|other| other.name.clone());
            let Some(other) = other.filter(|_| found.is_none() && this.is_replicated()) else {
                return Ok(this);
            };
            let end = *deadline.get_or_insert_with(|| {
                print(&format!(
                    "Checking whether this server replicates with {} ...",
                    other.name
                ));
                Instant::now() + LINK_TIMEOUT
            });
            if Instant::now() >= end || !other.source.is_streamed {
                this.check_is_separate(other, &own.agent)?;
                return Ok(this);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Whether the server is a standby, or has one.
    pub fn is_replicated(&self) -> bool {
        self.node.role == node_role::STANDBY || !self.node.standbys.is_empty()
    }

    /// Whether this server, or that of a member, is the primary.
    pub fn has_primary(&self) -> bool {
        self.node.role == node_role::PRIMARY
            || self
                .found
                .as_ref()
                .is_some_and(|found| has_primary(&found.source))
    }

    /// Whether the source is to be registered with streaming. One with several members keeps its setting.
    pub fn wants_stream(&self) -> bool {
        (self.found.as_ref()).is_none_or(|found| found.source.members.len() < 2 || found.source.is_streamed)
    }

    /// Explains what the other nodes of a replicated cluster need.
    pub fn add_notes(&self, plan: &mut Plan<'_>) {
        if !self.accepts_members {
            plan.note("Protection ends at a failover. For the nodes to share this source, run `holdfastctl agent allow-protect` for each, and repeat this command on every node.");
            return;
        }
        plan.note("Run this command on every node of the cluster, so that the source follows the primary.");
        if let Some(other) = &self.unrelated {
            plan.note(format!("{other} is a separate source with the same system identifier. If it protects this very cluster, keep only the one that streams: run this command with --undo on the other source's host, and then again without."));
        }
    }

    pub fn join_request(&self, source: &SourceRef) -> JoinClusterRequest {
        JoinClusterRequest {
            source: source.to_string(),
            system_id: self.system_id,
            timeline: self.node.timeline,
            forked_at: self.node.forked_at,
            upstream: self.upstream.clone(),
            ..JoinClusterRequest::default()
        }
    }

    /// Lists the sources, once no other node is about to register the first one.
    async fn list(&self, host: &Host) -> Result<FindClusterResponse> {
        let request = FindClusterRequest {
            system_id: self.system_id,
            reserve: self.is_replicated() && !host.options.dry_run,
            ..FindClusterRequest::default()
        };
        let (started, mut awaited) = (Instant::now(), String::new());
        while started.elapsed() < RESERVATION_TIMEOUT {
            let response = host.registrar.find_cluster(&request).await?;
            if response.reserved_by.is_empty() {
                return Ok(response);
            }
            if std::mem::replace(&mut awaited, response.reserved_by) != awaited {
                print(&format!(
                    "Waiting for {awaited}, where `protect` was started for the same cluster ..."
                ));
            }
            sleep(POLL_INTERVAL).await;
        }
        Err(fault::timeout(format!("`protect` has not finished on {awaited}")))
    }

    /// Whether the server continues a source that lists this host, as after an approval or a rebuild of the host.
    fn may_resume(&self, candidate: &Candidate, own: &SourceRef) -> bool {
        let is_shared = candidate.name.agent != own.agent || candidate.source.members.len() > 1;
        if is_shared {
            self.node.role == node_role::STANDBY || !has_primary(&candidate.source)
        } else {
            candidate.name == *own
        }
    }

    /// Whether the server replicates with a member. That member must be on the same timeline, at a position that the
    /// server has passed since this command started. `reached` is its position now.
    fn is_linked(&self, source: &ClusterSource, reached: Lsn) -> bool {
        let own = &self.node;
        if !own.is_receiving && (own.standbys.is_empty() || has_primary(source)) {
            return false;
        }
        // A source that began on a standby has no positions until the primary has created its role.
        if !has_primary(source)
            && (source.timeline, source.forked_at) == (own.timeline, own.forked_at)
            && self.is_or_follows(&source.upstream)
        {
            return true;
        }
        let mut nodes = source.members.iter().filter_map(|member| member.node.as_ref());
        nodes.any(|node| {
            (node.role == node_role::PRIMARY || node.is_receiving)
                && node.has_timeline_of(own)
                && (own.position..=reached.0).contains(&node.position)
        })
    }

    /// Whether the server has this address, or receives its WAL from it.
    fn is_or_follows(&self, address: &str) -> bool {
        let Some((host, port)) = address.rsplit_once(':') else {
            return false;
        };
        // A socket can be bound only to an address of this host.
        let is_local = || {
            self.server.socket_dir.as_deref() == Some(Path::new(host)) || UdpSocket::bind((host, 0)).is_ok()
        };
        address == self.upstream || (port.parse() == Ok(self.server.port) && is_local())
    }

    /// Refuses to create a second source for a standby, unless the first one's primary is on another timeline.
    fn check_is_separate(&self, other: &Candidate, agent: &Name) -> Result<()> {
        let mut nodes = other
            .source
            .members
            .iter()
            .filter_map(|member| member.node.as_ref());
        if self.node.role == node_role::PRIMARY
            || !other.source.is_streamed
            || nodes.any(|node| node.role == node_role::PRIMARY && !node.has_timeline_of(&self.node))
        {
            return Ok(());
        }
        let name = &other.name;
        Err(conflict(
            format!(
                "this standby has the system identifier of {name}, but is not in step with a connected member"
            ),
            format!(
                "for a copy of that cluster, choose another --name. Otherwise, repeat this command when replication and \
                 the members' agents work, or after an administrator has run: holdfastctl agent add-member {name} {agent}"
            ),
        ))
    }
}

impl Candidate {
    /// Whether a host is a member, or has asked to become one.
    fn lists(&self, agent: &Name) -> bool {
        let members = self.source.members.iter().map(|member| &member.name);
        members
            .chain(&self.source.applicants)
            .any(|name| name == agent.as_str())
    }
}

/// Whether a record's source has moved to this cluster, as it does after `pg_upgrade` and a reset of its journal.
pub(super) async fn has_moved_to(host: &Host, record: &Record, system_id: &str) -> Result<bool> {
    let (Some(source), Ok(system_id)) = (&record.shared_source, system_id.parse::<i64>()) else {
        return Ok(false);
    };
    let request = FindClusterRequest {
        system_id: system_id.cast_unsigned(),
        ..FindClusterRequest::default()
    };
    let found = host.registrar.find_cluster(&request).await?.sources;
    Ok(found.iter().any(|found| found.source == source.to_string()))
}

fn has_primary(source: &ClusterSource) -> bool {
    source
        .members
        .iter()
        .any(|member| member.role == node_role::PRIMARY)
}

/// The sources that `protect` has created and that no other server on this host uses, the streamed ones first.
fn candidates(host: &Host, record: &Record, roles: &Roles, response: FindClusterResponse) -> Vec<Candidate> {
    let sources = response.sources.into_iter().filter(|_| response.accepts_members);
    let candidates = sources.filter_map(|mut source| {
        // A source that has only a standby does not stream yet, so it is no evidence of where the primary is.
        source.is_streamed &= source.members.len() > 1 || source.upstream.is_empty() || has_primary(&source);
        let name: SourceRef = source.source.parse().ok()?;
        let mut sections = CLUSTERS.of(&host.config).iter();
        let is_available = match sections.find(|(_, section)| section.source.as_ref() == Some(&name)) {
            Some((section, _)) => *section == record.name,
            None => (host.options.name.as_ref()).is_none_or(|wanted| *wanted == name.source),
        };
        let is_managed = source.timeline != 0 || roles.get(&slot_name(&name)).marker.is_some();
        (is_available && is_managed).then_some(Candidate { name, source })
    });
    let mut candidates: Vec<_> = candidates.collect();
    candidates.sort_by_key(|candidate| !candidate.source.is_streamed);
    candidates
}

async fn observe(admin: &Admin, server: &PostgresServer) -> Result<DatabaseNode> {
    let timeline: u32 = admin.value(TIMELINE).await?;
    let text = detect::small_text(server.data_dir.join(format!("pg_wal/{timeline:08X}.history")));
    let history = TimelineId::new(timeline).and_then(|id| TimelineHistory::parse(id, text.as_bytes()).ok());
    let is_standby = admin.is_true("pg_is_in_recovery()").await?;
    Ok(DatabaseNode {
        role: if is_standby {
            node_role::STANDBY
        } else {
            node_role::PRIMARY
        }
        .into(),
        timeline,
        forked_at: history.as_ref().map_or(0, fork_of),
        position: admin.value::<Lsn>(POSITION).await?.0,
        is_receiving: admin.is_true("EXISTS (SELECT FROM pg_stat_wal_receiver)").await?,
        standbys: admin.list(STANDBYS_QUERY).await?,
        ..DatabaseNode::default()
    })
}
