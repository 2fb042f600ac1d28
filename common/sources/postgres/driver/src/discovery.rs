//! Matches PostgreSQL servers with the sources whose sections of `agent.toml` lead to them.

use crate::{
    KIND,
    config::{ClusterConfig, cluster_of, uses_replication},
    detect::PostgresServer,
};
use holdfast_core::SourceRef;
use holdfast_dump::connection::DEFAULT_PORT;
use holdfast_engine::{
    detect,
    selection::check_allowed,
    setup::{
        coverage::{Covered, HostSources as Host},
        discovery::{attempt, file_source_note, resolved},
        endpoint::{is_same_path, tcp_server},
    },
};
use holdfast_proto::v1::{DiscoveredItem, DiscoveryReport};
use holdfast_restore::server_files::linked_dirs;
use std::{
    path::{Path, PathBuf},
    sync::Arc,
};
use tokio_postgres::config::Host as PostgresHost;

/// Adds an item for each PostgreSQL server.
pub(crate) fn add(host: &Host, servers: &[PostgresServer], report: &mut DiscoveryReport) {
    if servers.is_empty() {
        return;
    }
    let mut items: Vec<_> = servers.iter().map(|server| item(host, server, servers)).collect();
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
    for (name, covered) in host.covered() {
        if let Covered::Server {
            kind: KIND,
            address,
            omission,
        } = covered
            && let Some((index, _)) = locate(name, address)
        {
            match omission {
                None => items[index].sources.push(name.to_string()),
                Some(note) => items[index].note = note,
            }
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

fn item(host: &Host, server: &PostgresServer, all: &[PostgresServer]) -> DiscoveredItem {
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
        kind: KIND.into(),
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
        settings.get_ports().first().copied().unwrap_or(DEFAULT_PORT),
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

/// The data directory, the WAL directory and the tablespaces of a server.
pub(crate) fn directories(data_dir: PathBuf) -> Vec<PathBuf> {
    let mut dirs = linked_dirs(&data_dir);
    dirs.extend(resolved([data_dir]));
    dirs
}
