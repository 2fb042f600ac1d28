//! Changes the addresses of members. An address is accepted only if the member answers there with its pinned key.

use crate::{
    catalog::{
        Actor, Queries as _,
        model::{Member, Peer, Roster, RosterChange},
    },
    cluster::{
        leadership::candidacy,
        member::LocalMember,
        network::{
            peers::{Peers, within},
            protocol::{FRAME_MAX, Report, Request, decode, encode},
        },
    },
    error::{Error, Result, from_net_error},
    raft::Catalog,
    wire::invalid,
};
use futures::future::join_all;
use holdfast_core::Name;
use holdfast_net::{address::with_port, client::connect_peer};
use holdfast_proto::v1::{self, peer_service_client::PeerServiceClient};
use std::{net::SocketAddr, sync::Arc, time::Duration};

/// Time to connect to an address and receive a report.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

impl LocalMember {
    /// Records new addresses in the roster.
    pub(crate) async fn set_addresses(
        self: &Arc<Self>,
        catalog: &Catalog,
        actor: Actor,
        requested: Vec<v1::MemberAddress>,
    ) -> Result<()> {
        let _guard = self.reconfiguring.lock().await;
        let roster = catalog.read().await?.roster()?.ok_or_else(not_a_cluster)?;
        let mut members = Vec::new();
        for (member, address) in validate_addresses(&roster, requested)? {
            if member.peer.address == address {
                continue;
            }
            if member.peer.id == self.id() {
                self.check_own_address(&roster, member, &address).await?;
            } else {
                self.check_address(member, &address).await?;
            }
            members.push((member.name.clone(), address));
        }
        if members.is_empty() {
            return Ok(());
        }
        self.change(catalog, actor, RosterChange::SetAddresses { members })
            .await
    }

    /// Contacts members at the given addresses until the member list changes or this process exits. Needs no quorum.
    /// Returns an error message for each address that was rejected.
    pub(crate) async fn locate(&self, requested: Vec<v1::MemberAddress>) -> Result<Vec<String>> {
        let roster = self.roster().ok_or_else(not_a_cluster)?;
        let mut others = validate_addresses(&roster, requested)?;
        others.retain(|(member, _)| member.peer.id != self.id());
        let outcomes = join_all(others.iter().map(|(member, address)| async move {
            self.check_address(member, address).await?;
            self.peers.redirect(member.peer.id, address);
            tracing::info!(member = %member.name, address, "found a member at a new address");
            Ok::<_, Error>(())
        }));
        let failures = outcomes.await.into_iter().filter_map(Result::err);
        Ok(failures.map(|error| error.to_string()).collect())
    }

    /// Checks that another member answers at `address`, and that no clone of it runs at its current address.
    async fn check_address(&self, member: &Member, address: &str) -> Result<()> {
        let (name, own) = (&member.name, &self.name);
        let report = probe(&self.peers, &member.peer, address).await.map_err(|error| {
            Error::conflict(format!(
                "controller {name} does not answer at {address}; start it there, and check that {own} can reach it: {error}"
            ))
        })?;
        let last_report = self.peers.reachable().remove(&member.peer.id);
        // An `instance` identifies a process, so two different ones suggest a clone. But the last report may predate a
        // restart, so probe the current address again.
        if last_report.is_some_and(|last| last.instance != report.instance)
            && let Ok(current) = probe(&self.peers, &member.peer, &member.peer.address).await
            && current.instance != report.instance
        {
            return Err(Error::conflict(format!(
                "two copies of controller {name} are running, at {} and at {address}; stop one of them",
                member.peer.address
            )));
        }
        Ok(())
    }

    /// Checks a new address of this member. The address from its configuration is not probed, because a host behind NAT
    /// may be unable to reach its own address. Every reachable member must be able to connect to the new address.
    async fn check_own_address(&self, roster: &Roster, local_member: &Member, address: &str) -> Result<()> {
        let is_configured = with_port(self.config.address()).is_ok_and(|configured| configured == address);
        if !is_configured
            && !probe(&self.peers, &local_member.peer, address)
                .await
                .is_ok_and(|report| report.instance == candidacy::instance())
        {
            return Err(Error::conflict(format!(
                "controller {} does not answer at {address}; correct `listen` in its controller.toml, or set `advertise` \
                 to that address if its host is behind NAT, and restart it",
                self.name
            )));
        }
        for id in self.peers.reachable().into_keys() {
            if let Some(other) = roster.member(id) {
                self.call_member::<()>(&other.name, Request::ReachLeader(address.into()))
                    .await?;
            }
        }
        Ok(())
    }
}

/// Fails if another process answers as this member. Must be called before this process listens. A failed probe proves
/// nothing, because a host behind NAT may be unable to reach its own address.
pub(crate) async fn refuse_if_running(peers: &Peers, name: &Name) -> Result<()> {
    let Ok(local_peer) = peers.get(peers.id) else {
        return Ok(());
    };
    if probe(peers, &local_peer, &local_peer.address).await.is_err() {
        return Ok(());
    }
    Err(Error::conflict(format!(
        "controller {name} is already running at {}, so this is a copy of it. Disable this service. To move the member \
         here, stop the other one, copy its directories again, and run `holdfastctl cluster set-address`",
        local_peer.address
    )))
}

/// Requests a member's report over a new connection to `address`.
async fn probe(peers: &Peers, peer: &Peer, address: &str) -> Result<Report> {
    let channel = connect_peer(address, &peer.key, &peers.key).map_err(from_net_error)?;
    let mut client = PeerServiceClient::new(channel).max_decoding_message_size(FRAME_MAX);
    let reply = within(PROBE_TIMEOUT, client.call(encode(&Request::Report)?)).await?;
    decode(reply.get_ref())
}

/// Looks up the named members, and validates the address for each.
fn validate_addresses(roster: &Roster, requested: Vec<v1::MemberAddress>) -> Result<Vec<(&Member, String)>> {
    let mut found: Vec<(&Member, String)> = Vec::new();
    for v1::MemberAddress { name, address } in requested {
        let name: Name = name.parse().map_err(invalid)?;
        let member = roster
            .named(&name)
            .ok_or_else(|| Error::not_found(format!("there is no member {name}")))?;
        if found.iter().any(|(known, _)| known.name == name) {
            return Err(invalid(format!("controller {name} is specified twice")));
        }
        let address = with_port(&address).map_err(from_net_error)?;
        let is_ip = |address: &str, test: fn(&std::net::IpAddr) -> bool| {
            address
                .parse::<SocketAddr>()
                .is_ok_and(|socket| test(&socket.ip()))
        };
        let is_loopback = |address: &str| {
            address.starts_with("localhost:") || is_ip(address, std::net::IpAddr::is_loopback)
        };
        let has_other_hosts = roster
            .members
            .iter()
            .any(|other| other.name != name && !is_loopback(&other.peer.address));
        if is_ip(&address, std::net::IpAddr::is_unspecified) || (has_other_hosts && is_loopback(&address)) {
            return Err(invalid(format!(
                "other hosts cannot connect to {address}; specify an address at which they reach {name}"
            )));
        }
        found.push((member, address));
    }
    Ok(found)
}

fn not_a_cluster() -> Error {
    Error::conflict(
        "this controller is not a member of a cluster; advertise its new address with `holdfastctl address add`",
    )
}
