//! Matches PostgreSQL and Redis servers with the sources whose sections of `agent.toml` lead to them.

use holdfast_core::SourceRef;
use crate::detect::PostgresServer;
use holdfast_driver_redis::detect::RedisServer;
use holdfast_proto::v1::{DiscoveredItem, DiscoveryReport};
use holdfast_redis::Address;
use std::{os::unix::net::UnixStream, path::Path, sync::Arc};
use tokio_postgres::config::Host as PostgresHost;
use holdfast_engine::{setup::{coverage::HostSources as Host, discovery::attempt, endpoint::{is_same_path, tcp_server}}, config::postgres::{ClusterConfig, cluster_of, uses_replication}, detect, selection::check_allowed};

const POSTGRES_PORT: u16 = 5432;

/// Adds an item for each PostgreSQL server.
pub(super) fn add_postgres(host: &Host, servers: &[PostgresServer], report: &mut DiscoveryReport) {
    if servers.is_empty() {
        return;
    }
    let mut items: Vec<_> = servers
        .iter()
        .map(|server| postgres_item(host, server, servers))
        .collect();
    // Returns the server's index, and whether the agent may read its data directory.
    let mut locate = |source: &SourceRef, (name, port): (String, u16)| {
        let (servers, config) = (servers.to_vec(), Arc::clone(&host.config));
        attempt(source, report, move || {
            let index = postgres_server(&name, port, &servers)?;
            Some((
                index,
                check_allowed(&servers[index].data_dir, &config.allow).is_ok(),
            ))
        })?
    };
    for (name, settings) in host.sources_of::<holdfast_dump::Settings>(holdfast_dump::KIND) {
        let section = host
            .config
            .postgres_dump
            .get(settings.instance.as_ref().unwrap_or(&name.source));
        let server = section.and_then(|section| holdfast_dump::Server::new(section).ok());
        let Some((index, _)) = server.and_then(|server| locate(name, server.host_and_port())) else {
            continue;
        };
        let filters = [
            settings.databases,
            settings.exclude_databases,
            settings.tables,
            settings.exclude_tables,
        ];
        if settings.content == holdfast_dump::Content::All && filters.iter().all(Vec::is_empty) {
            items[index].sources.push(name.to_string());
        } else {
            items[index].note = format!("{name} dumps only selected data");
        }
    }
    for (name, source) in &host.sources {
        let Some(spec) = &source.postgres else { continue };
        let section = cluster_of(&host.config, &host.agent, name, &spec.cluster).ok();
        match section
            .and_then(host_and_port)
            .and_then(|address| locate(name, address))
        {
            Some((index, is_allowed)) if is_allowed || uses_replication(spec).is_ok_and(|uses| uses) => {
                items[index].sources.push(name.to_string());
            }
            Some((index, _)) => {
                items[index].note = format!("{name} cannot read it: the data directory is not in `allow`");
            }
            None => {}
        }
    }
    report.items.extend(items);
}

fn postgres_item(host: &Host, server: &PostgresServer, all: &[PostgresServer]) -> DiscoveredItem {
    let cluster = server
        .cluster_name
        .as_ref()
        .map(|name| format!("/{name}"))
        .unwrap_or_default();
    let (role, note) = if server.is_standby {
        (
            " standby",
            "if its primary has a source, make this host a member of it, or ignore this item".into(),
        )
    } else {
        ("", file_source_note(host, &server.data_dir))
    };
    let is_port_unique = all.iter().filter(|other| other.port == server.port).count() == 1;
    DiscoveredItem {
        kind: "postgres".into(),
        location: server.data_dir.display().to_string(),
        port: if is_port_unique { server.port.into() } else { 0 },
        description: format!(
            "PostgreSQL {}{cluster}{role} on port {}",
            server.version, server.port
        ),
        note,
        sources: Vec::new(),
    }
}

fn host_and_port(section: &ClusterConfig) -> Option<(String, u16)> {
    let settings = section.settings().ok()?;
    let host = match (settings.get_hostaddrs().first(), settings.get_hosts().first()) {
        (Some(address), _) => address.to_string(),
        (None, Some(PostgresHost::Tcp(name))) => name.clone(),
        (None, Some(PostgresHost::Unix(dir))) => dir.display().to_string(),
        (None, None) => return None,
    };
    Some((
        host,
        settings.get_ports().first().copied().unwrap_or(POSTGRES_PORT),
    ))
}

/// The index of the server at a host name or socket directory.
fn postgres_server(host: &str, port: u16, servers: &[PostgresServer]) -> Option<usize> {
    if !host.starts_with('/') {
        let addresses: Vec<_> = servers.iter().map(|server| &server.addresses[..]).collect();
        return tcp_server(host, port, &addresses);
    }
    // A server can have several socket directories. Each has a lock file with its PID and data directory.
    let lock = detect::small_text(format!("{host}/.s.PGSQL.{port}.lock"));
    let mut lines = lock.lines();
    let (pid, data_dir) = (lines.next()?, Path::new(lines.next()?));
    servers.iter().position(|server| {
        server.port == port
            && is_same_path(&server.data_dir, data_dir)
            && detect::small_text(server.data_dir.join("postmaster.pid"))
                .lines()
                .next()
                == Some(pid)
    })
}

/// Adds an item for each Redis server.
pub(super) fn add_redis(host: &Host, servers: &[RedisServer], report: &mut DiscoveryReport) {
    if servers.is_empty() {
        return;
    }
    let mut items: Vec<_> = servers
        .iter()
        .map(|server| redis_item(host, server, servers))
        .collect();
    for (name, settings) in host.sources_of::<holdfast_redis::Settings>(holdfast_redis::KIND) {
        let section = host
            .config
            .redis
            .get(settings.instance.as_ref().unwrap_or(&name.source));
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

fn redis_item(host: &Host, server: &RedisServer, all: &[RedisServer]) -> DiscoveredItem {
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
        kind: "redis".into(),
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

fn redis_server(address: &Address, servers: &[RedisServer]) -> Option<usize> {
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

/// Explains why a file source above a server's directory does not cover it; empty if there is no such source.
pub(super) fn file_source_note(host: &Host, dir: &Path) -> String {
    let above = host.sources.iter().find(|(_, source)| {
        source
            .files
            .iter()
            .flat_map(|files| &files.roots)
            .any(|root| dir.starts_with(root))
    });
    above.map_or_else(String::new, |(name, _)| {
        format!("the file source {name} cannot take a consistent backup of a running server")
    })
}
