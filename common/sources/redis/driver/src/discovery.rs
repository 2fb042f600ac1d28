//! Matches Redis servers with the sources whose sections of `agent.toml` lead to them.

use crate::{config::SECTIONS, detect::RedisServer};
use holdfast_engine::setup::{
    coverage::HostSources as Host,
    discovery::{attempt, file_source_note},
    endpoint::{is_same_path, tcp_server},
};
use holdfast_proto::v1::{DiscoveredItem, DiscoveryReport};
use holdfast_redis::{
    Address, Client, InstanceConfig,
    topology::{Mode, Topology},
};
use std::{os::unix::net::UnixStream, path::Path, sync::Arc};

/// Adds an item for each Redis server.
pub(crate) fn add(host: &Host, servers: &[RedisServer], report: &mut DiscoveryReport) {
    if servers.is_empty() {
        return;
    }
    let mut items: Vec<_> = servers.iter().map(|server| item(host, server, servers)).collect();
    for (name, settings) in host.sources_of::<holdfast_redis::Settings>(holdfast_redis::KIND) {
        let instance = settings.instance.as_ref().unwrap_or(&name.source);
        let section = SECTIONS.of(&host.config).get(instance);
        if let Some(section) = section.filter(|section| section.sentinel_master.is_some()) {
            let (section, candidates) = (section.clone(), servers.to_vec());
            let members = attempt(name, report, move || group_members(&section, &candidates));
            for index in members.flatten().unwrap_or_default() {
                items[index].sources.push(name.to_string());
            }
        }
        let addresses = section.and_then(|section| section.addresses().ok());
        for (position, address) in addresses.into_iter().flatten().enumerate() {
            let candidates = servers.to_vec();
            // A fallback is read only if it is a node of the same cluster.
            if let Some(Some(index)) = attempt(name, report, move || redis_server(&address, &candidates))
                && (position == 0 || servers[index].is_cluster)
            {
                items[index].sources.push(name.to_string());
            }
        }
    }
    report.items.extend(items);
}

fn item(host: &Host, server: &RedisServer, all: &[RedisServer]) -> DiscoveredItem {
    let port = server
        .port
        .filter(|_| all.iter().filter(|other| other.port == server.port).count() == 1);
    let address = server.addresses.first().map(ToString::to_string);
    let socket = server.socket.as_ref().map(|path| path.display().to_string());
    let product = if server.is_valkey { "Valkey" } else { "Redis" };
    let (role, note) = if server.is_cluster {
        (
            " cluster node",
            "one source backs up the whole cluster; if there is one, ignore this item".into(),
        )
    } else {
        (
            "",
            server
                .dir
                .as_ref()
                .map(|dir| file_source_note(host, dir))
                .unwrap_or_default(),
        )
    };
    DiscoveredItem {
        kind: crate::KIND.into(),
        description: format!(
            "{product}{role} on {}",
            address.as_deref().unwrap_or("a Unix socket")
        ),
        location: port
            .map(|port| port.to_string())
            .or(socket)
            .or(address)
            .unwrap_or_default(),
        port: port.map_or(0, u32::from),
        note,
        sources: Vec::new(),
    }
}

/// The indexes of the servers that belong to a section's Sentinel group.
fn group_members(section: &InstanceConfig, servers: &[RedisServer]) -> Option<Vec<usize>> {
    let topology = Topology::discover(&Client::new(section, Arc::default()).ok()?).ok()?;
    let group = topology
        .shards
        .first()
        .filter(|_| topology.mode == Mode::Sentinel)?;
    let addresses = group.replicas().iter().chain([&group.primary]);
    Some(
        addresses
            .filter_map(|address| redis_server(address, servers))
            .collect(),
    )
}

/// The index of the server that listens at an address.
pub(crate) fn redis_server(address: &Address, servers: &[RedisServer]) -> Option<usize> {
    let path = match address {
        Address::Unix(path) => path,
        Address::Tcp(host, port) => {
            let addresses: Vec<_> = servers.iter().map(|server| &server.addresses[..]).collect();
            return tcp_server(host, *port, &addresses);
        }
    };
    let has_socket = |server: &RedisServer| server.socket.as_ref().is_some_and(|own| is_same_path(own, path));
    servers.iter().position(has_socket).or_else(|| {
        // The sandbox hides the socket of a server whose configuration was not found. The source uses this socket
        // anyway, so open it to ask the kernel for the listener. Nothing is sent.
        servers.iter().find(|server| server.socket.is_none())?;
        let pid = peer_pid(path)?;
        servers.iter().position(|server| server.pid == pid)
    })
}

/// Tokio's credentials allow for the PID 0 of a peer in another namespace, unlike those of rustix.
fn peer_pid(socket: &Path) -> Option<u32> {
    let stream = UnixStream::connect(socket).ok()?;
    stream.set_nonblocking(true).ok()?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .build()
        .ok()?;
    let _context = runtime.enter();
    let peer = tokio::net::UnixStream::from_std(stream).ok()?.peer_cred().ok()?;
    peer.pid()?.try_into().ok()
}

/// Whether a file holds the data of one of `servers`. A server can share its directory with other files.
pub(crate) fn is_data_file(path: &Path, servers: &[RedisServer]) -> bool {
    let has_data_name = path.ends_with("appendonlydir")
        || path
            .extension()
            .is_some_and(|extension| extension == "rdb" || extension == "aof");
    has_data_name
        && servers
            .iter()
            .any(|server| server.dir.as_deref() == path.parent())
}
