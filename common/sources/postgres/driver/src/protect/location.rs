//! Decides which running server holds the cluster of a record. A system identifier is not enough, because standbys and
//! restored copies share it.

use super::{KIND, logins};
use crate::{
    config::{CLUSTERS, is_remote},
    detect::PostgresServer,
    source::DEFAULT_PORT,
};
use holdfast_core::Name;
use holdfast_engine::{
    detect,
    setup::protect::{
        host::{Host, real_path},
        record::Record,
    },
};
use holdfast_postgres::RESTORED_SETTING;
use std::path::Path;

/// Returns the server that runs a record's cluster, in the recorded directory or in another one. `requested` is a server
/// that the user has declared to be that of the record.
pub(super) fn server_of<'s, R>(
    host: &Host<R>,
    record: &Record,
    running: &'s [PostgresServer],
    requested: Option<&PostgresServer>,
) -> Option<&'s PostgresServer> {
    let is_at = |record: &Record, server: &PostgresServer| {
        record.kind == KIND && record.paths.contains(&server.data_dir)
    };
    let same_cluster = running.iter().filter(|server| holds(record, &server.data_dir));
    if let Some(server) = same_cluster.clone().find(|server| is_at(record, server)) {
        return Some(server);
    }
    let unclaimed = same_cluster.filter(|server| {
        !(host.records.iter()).any(|other| is_at(other, server) && holds(other, &server.data_dir))
    });
    let (slots, is_vacated) = (logins(host, record), has_left(record));
    let find =
        |is_evidence: &dyn Fn(&PostgresServer) -> bool| unclaimed.clone().find(|server| is_evidence(server));
    find(&|server| requested.is_some_and(|requested| requested.data_dir == server.data_dir))
        // Neither a backup nor a standby contains the slot.
        .or_else(|| find(&|server| slots.iter().any(|slot| has_slot(&server.data_dir, slot))))
        .or_else(|| find(&|server| section_of(host, server) == Some(&record.name) && !is_copy(server)))
        .or_else(|| find(&|server| is_vacated && server.is_standby != record.is_streamed && !is_copy(server)))
}

/// Whether a directory holds the record's cluster, or a standby or copy of it.
pub(super) fn holds(record: &Record, dir: &Path) -> bool {
    let control = detect::first_bytes(dir.join("global/pg_control"), size_of::<i64>() as u64);
    let system_id = control
        .first_chunk()
        .map(|bytes| i64::from_ne_bytes(*bytes).to_string());
    system_id.is_some() && system_id == record.system_id
}

/// Whether the recorded directory no longer holds the cluster.
pub(super) fn has_left(record: &Record) -> bool {
    !record.paths.iter().any(|dir| holds(record, dir))
}

/// A warning if the cluster was copied to `server`, and its stopped original still has one of the `slots`.
pub(super) fn stale_copy_note(record: &Record, server: &PostgresServer, slots: &[String]) -> Option<String> {
    let dir = record.paths.iter().find(|dir| **dir != server.data_dir)?;
    let slot = slots.iter().find(|slot| has_slot(dir, slot))?;
    Some(format!(
        "The former data directory {} still has a slot. If you start a server there, run on it: SELECT pg_drop_replication_slot('{slot}');",
        dir.display()
    ))
}

/// The section of the agent's configuration that connects to a server.
pub(super) fn section_of<'h, R>(host: &'h Host<R>, server: &PostgresServer) -> Option<&'h Name> {
    let leads_to_server = |settings: tokio_postgres::Config| {
        let is_same_host = match settings.get_hosts().first() {
            Some(tokio_postgres::config::Host::Unix(dir)) => {
                server.socket_dir.as_deref().map(real_path) == Some(real_path(dir))
            }
            _ => !server.addresses.is_empty() && !is_remote(&settings),
        };
        is_same_host && settings.get_ports().first().copied().unwrap_or(DEFAULT_PORT) == server.port
    };
    let mut sections = CLUSTERS.of(&host.config).iter();
    sections.find_map(|(name, section)| section.settings().is_ok_and(leads_to_server).then_some(name))
}

fn has_slot(data_dir: &Path, slot: &str) -> bool {
    data_dir.join("pg_replslot").join(slot).is_dir()
}

fn is_copy(server: &PostgresServer) -> bool {
    let settings = detect::small_text(server.data_dir.join("postgresql.auto.conf"));
    server.is_private_copy()
        || settings
            .lines()
            .any(|line| line.starts_with(&format!("{RESTORED_SETTING} ")))
}
