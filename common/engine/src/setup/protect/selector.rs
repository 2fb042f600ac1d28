//! Selects the server, the record and the source name that a command line refers to.

use super::{
    conflict,
    host::{Host, LocalHost},
    invalid,
    plan::Plan,
    record::Record,
    refusal,
};
use crate::{
    config::drop_in::config_option,
    detect::{Scan, Server},
};
use holdfast_core::{ErrorKind, Fault, Name, Result, escape, shell};
use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::Path,
};

/// Returns the only server that `matches` accepts. Otherwise, the error lists commands with each server's `selector`.
pub fn server<T: Server>(
    host: &Host,
    scan: &Scan<T>,
    matches: impl Fn(&T) -> bool,
    selector: impl Fn(&T) -> String,
) -> Result<T> {
    let kind = T::KIND;
    let matching: Vec<&T> = scan.found.iter().filter(|server| matches(server)).collect();
    match matching[..] {
        [server] => Ok(server.clone()),
        [] => {
            let mut text = format!("no matching {kind} server was found on this host");
            for gap in &scan.gaps {
                text.push_str(&format!("; {}", escape(gap)));
            }
            if !scan.in_containers.is_empty() {
                text.push_str("; servers in containers must be set up manually");
                if let Some(settings) = T::CONTAINER_SETTINGS {
                    text.push_str(&format!(", {settings}"));
                }
            }
            let next = match &scan.found[..] {
                [] => T::IF_ABSENT.into(),
                all => commands(host, kind, all.iter().map(selector)),
            };
            Err(refusal(ErrorKind::NotFound, text, next))
        }
        _ => {
            let text = format!("this host has {} {kind} servers", matching.len());
            Err(invalid(
                text,
                commands(host, kind, matching.into_iter().map(selector)),
            ))
        }
    }
}

/// Returns the record of an earlier run that `is_same` accepts, or else a new record. Its default name is `kind`,
/// followed by `suffix` if that is in use.
pub fn record(host: &Host, kind: &str, suffix: &str, is_same: impl Fn(&Record) -> bool) -> Result<Record> {
    let options = &host.options;
    let mut record = match host
        .records
        .iter()
        .find(|record| record.kind == kind && is_same(record))
    {
        // `protect recovered` only proposes a name.
        Some(record) if host.registrar.recovered.is_some() => record.clone(),
        Some(record) if options.name.as_ref().is_some_and(|name| *name != record.name) => {
            let text = format!(
                "this data is already set up as {}",
                host.registrar.source(&record.name)
            );
            return Err(conflict(text, "omit --name, or undo that source first"));
        }
        Some(record) => record.clone(),
        None => Record::new(kind, free_name(host, kind, suffix)?)?,
    };
    record.agent = Some(host.registrar.source(&record.name).agent);
    record.declines_restores =
        options.no_restore || (record.declines_restores && options.restore_to.is_none());
    Ok(record)
}

fn free_name(host: &Host, kind: &str, suffix: &str) -> Result<Name> {
    let candidates = match &host.options.name {
        Some(name) => vec![name.to_string()],
        None => vec![kind.to_owned(), format!("{kind}-{}", suffix.to_lowercase())],
    };
    candidates
        .iter()
        .filter_map(|name| name.parse().ok())
        .find(|name| is_free(host, name))
        .ok_or_else(|| {
            let text = format!("the name {} is used for other data on this host", candidates[0]);
            conflict(text, "choose another name with --name")
        })
}

/// Whether a new source may have this name.
pub fn is_free(host: &Host, name: &Name) -> bool {
    !(host.setups.iter()).any(|(_, driver)| driver.has_section(&host.config, name))
        && ["record", "toml", "password"]
            .iter()
            .all(|extension| !host.file(name, extension).exists())
}

/// Makes a new record continue the source `name`, which an earlier installation of this agent has set up for the same
/// data. Does nothing if that name is taken, or if `--name` specifies one.
pub fn inherit(host: &Host, record: &mut Record, name: Name) {
    if host.is_new(record) && host.options.name.is_none() && is_free(host, &name) {
        (record.name, record.is_inherited) = (name, true);
    }
}

/// Returns the record that `--undo` refers to, if there is one.
pub fn record_to_undo<'h>(
    host: &'h LocalHost,
    kind: &str,
    matches: impl Fn(&Record) -> bool,
) -> Result<Option<&'h Record>> {
    let is_named = |record: &Record| host.options.name.as_ref().is_none_or(|name| *name == record.name);
    let matching: Vec<_> = host
        .records
        .iter()
        .filter(|record| record.kind == kind && is_named(record) && matches(record))
        .collect();
    if matching.len() > 1 {
        let selectors = matching
            .iter()
            .map(|record| format!("--undo --name {}", record.name));
        let text = format!("this host has {} {kind} sources", matching.len());
        return Err(invalid(text, commands(host, kind, selectors)));
    }
    Ok(matching.first().copied())
}

/// The plan of `--undo` if no record matches.
pub fn nothing_to_undo<'a>() -> Plan<'a> {
    Plan::new("Nothing to undo: `protect` has set up no matching source on this host.")
}

/// The error for a server that was set up without `protect`.
pub fn already_configured(kind: &str, section: &Name) -> Fault {
    let text = format!("this server is already configured in [{kind}.{section}]");
    conflict(text, "keep using that section, or remove it first")
}

fn commands<R>(host: &Host<R>, kind: &str, selectors: impl Iterator<Item = String>) -> String {
    let config = config_option(&host.options.config);
    let lines: Vec<_> = selectors
        .map(|selector| format!("    holdfast-agent protect {kind} {selector}{config}"))
        .collect();
    format!("select one:\n{}", lines.join("\n"))
}

/// Quotes a path for a command that is shown to the user.
pub fn shell_word(path: &Path) -> String {
    shell::word(&escape(&path.to_string_lossy()))
}

/// The address at which a local client reaches a server that listens on `addresses`. Loopback is preferred.
pub fn local_address(addresses: impl Iterator<Item = SocketAddr>) -> Option<SocketAddr> {
    let reachable = addresses.map(|address| match address.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => (Ipv4Addr::LOCALHOST, address.port()).into(),
        IpAddr::V6(ip) if ip.is_unspecified() => (Ipv6Addr::LOCALHOST, address.port()).into(),
        _ => address,
    });
    reachable.min_by_key(|address| (!address.ip().is_loopback(), address.is_ipv6()))
}
