//! Reads the sockets, the interfaces and the firewall of this host.

use super::{files, units::Table};
use crate::restore::host::tools;
use holdfast_core::{Result, fault};
use holdfast_engine::detect::small_text;
use holdfast_inventory::{Inventory, Listener, Reach, firewall::Rules, roles::Role};
use serde::Deserialize;
use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv6Addr, SocketAddr},
    ops::RangeInclusive,
    path::PathBuf,
};

/// The ports that the kernel assigns by default. A listener on one has another port after each start.
const EPHEMERAL_PORTS: RangeInclusive<u16> = 32768..=60999;
/// Maximum size of a firewall's rules as text.
const RULES_MAX: usize = 256 << 10;
/// The units that load a firewall, each with its configuration.
const FIREWALLS: [(&str, &str); 6] = [
    ("nftables.service", "/etc/nftables* /etc/sysconfig/nftables.conf"),
    ("ufw.service", "/etc/ufw /etc/default/ufw"),
    ("firewalld.service", "/etc/firewalld"),
    ("netfilter-persistent.service", "/etc/iptables"),
    ("iptables.service", "/etc/sysconfig/iptables"),
    ("ip6tables.service", "/etc/sysconfig/ip6tables"),
];

/// A TCP socket of a visible process.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::restore::host) struct Socket {
    pub local: SocketAddr,
    pub peer: SocketAddr,
    program: String,
    /// It is 1 only if no other process has the socket.
    pid: u32,
}

impl Socket {
    pub fn is_ssh(&self) -> bool {
        self.program.starts_with("sshd")
    }

    /// Parses a line of `ss --processes` for one state.
    fn parse(line: &str) -> Option<Self> {
        let (columns, users) = line.split_once("users:((\"")?;
        let [_, _, local, peer] = Vec::from_iter(columns.split_whitespace())[..] else {
            return None;
        };
        let users = users.split("),(\"").filter_map(|user| {
            let (program, rest) = user.split_once("\",pid=")?;
            Some((rest.split(',').next()?.parse::<u32>().ok()?, program))
        });
        let (pid, program) = users.min_by_key(|(pid, _)| (*pid == 1, *pid))?;
        Some(Self {
            local: address(local)?,
            peer: address(peer)?,
            program: program.into(),
            pid,
        })
    }
}

fn address(text: &str) -> Option<SocketAddr> {
    let (host, port) = text.rsplit_once(':')?;
    let ip = match host.split('%').next()?.trim_matches(['[', ']']) {
        "*" => Ipv6Addr::UNSPECIFIED.into(),
        ip => ip.parse::<IpAddr>().ok()?.to_canonical(),
    };
    Some(SocketAddr::new(ip, port.parse().unwrap_or(0)))
}

/// `state` is that of `ss`, such as `established`.
pub(in crate::restore::host) fn sockets(state: &str) -> Result<Vec<Socket>> {
    let listing = tools::run(
        "ss",
        &["--no-header", "--tcp", "--numeric", "--processes", "state", state],
    )?;
    Ok(listing.lines().filter_map(Socket::parse).collect())
}

pub(in crate::restore::host) fn listening_sockets() -> Result<Vec<Socket>> {
    sockets("listening")
}

/// The ports of applications. `units` are needed to attribute the sockets that systemd holds.
pub(in crate::restore::host) fn listeners(sockets: &[Socket], units: &Table) -> BTreeMap<u16, Listener> {
    let mut listeners = BTreeMap::<u16, Listener>::new();
    for socket in sockets {
        let port = socket.local.port();
        let unit = if socket.pid == 1 {
            let end = format!(":{port} (Stream)");
            let holder = units
                .iter()
                .find(|(_, unit)| unit.all("Listen").any(|address| address.ends_with(&end)));
            let Some((name, _)) = holder else { continue };
            Some(name.clone())
        } else {
            tools::unit_of(socket.pid)
        };
        let is_hosts_own = socket.is_ssh()
            || socket.program.starts_with("holdfast")
            || unit.as_deref().is_some_and(|unit| Role::of(unit) == Role::Host);
        let reach = match socket.local.ip() {
            ip if ip.is_loopback() => Reach::Loopback,
            ip if ip.is_unspecified() => Reach::AllAddresses,
            _ => Reach::SomeAddresses,
        };
        let is_wider = listeners.get(&port).is_none_or(|other| reach > other.reach);
        if is_wider && !is_hosts_own && !EPHEMERAL_PORTS.contains(&port) {
            let program = socket.program.clone();
            listeners.insert(port, Listener { reach, program, unit });
        }
    }
    listeners
}

#[derive(Deserialize)]
struct Interface {
    ifname: String,
    #[serde(default)]
    addr_info: Vec<InterfaceAddress>,
}

#[derive(Deserialize)]
struct InterfaceAddress {
    #[serde(default)]
    local: String,
}

fn interfaces() -> Result<Vec<Interface>> {
    serde_json::from_str(&tools::run("ip", &["-json", "address"])?).map_err(fault::internal)
}

pub(in crate::restore::host) fn interface_names() -> Result<Vec<String>> {
    Ok(interfaces()?
        .into_iter()
        .map(|interface| interface.ifname)
        .collect())
}

/// It needs the inventory's units.
pub(super) fn read_firewall(inventory: &mut Inventory) -> Result<()> {
    let rules = rules()?;
    for interface in interfaces()? {
        // The application creates these interfaces itself.
        if !holdfast_inventory::roles::is_listed(
            "docker* br-* veth* virbr* wg* tun* tap* tailscale* zt*",
            &interface.ifname,
        ) {
            inventory
                .network_names
                .extend(interface.addr_info.into_iter().map(|address| address.local));
            inventory.network_names.insert(interface.ifname);
        }
    }
    let units = &inventory.units;
    let used = FIREWALLS
        .iter()
        .filter(|(unit, _)| units.enabled.contains(*unit) || units.active.contains_key(*unit));
    let paths: Vec<PathBuf> = used
        .flat_map(|(_, patterns)| patterns.split(' '))
        .flat_map(files::expand)
        .collect();
    inventory.firewall.files = files::read(paths)?;
    inventory.firewall.rules = rules;
    Ok(())
}

/// The rules in force in the network namespace of this thread.
pub(in crate::restore::host) fn rules() -> Result<Rules> {
    let output = |program, arguments: &[&str]| {
        tools::run_if_installed(program, arguments).map(Option::unwrap_or_default)
    };
    let nft = output("nft", &["--stateless", "list", "ruleset"])?;
    let rules = Rules::parse(
        &nft,
        &output("iptables-save", &[])?,
        &output("ip6tables-save", &[])?,
    );
    // The two variants of iptables do not see each other's rules.
    for (tables, program, recorded) in [
        (
            "/proc/net/ip_tables_names",
            "iptables-legacy-save",
            &rules.iptables,
        ),
        (
            "/proc/net/ip6_tables_names",
            "ip6tables-legacy-save",
            &rules.ip6tables,
        ),
    ] {
        if !small_text(tables).is_empty() {
            let legacy = Rules::parse("", &output(program, &[])?, "");
            if !legacy.is_empty() && legacy.iptables != *recorded {
                return Err(fault::invalid(format!(
                    "`{program}` shows rules that iptables does not manage"
                )));
            }
        }
    }
    if rules.nft_script().len() + rules.iptables.len() + rules.ip6tables.len() > RULES_MAX {
        return Err(fault::invalid("the firewall has too many rules"));
    }
    Ok(rules)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{prelude::*, test_runner::RngSeed};

    #[test]
    fn a_port_has_the_reach_of_its_widest_socket() {
        let listing = "0 511 127.0.0.1%lo:80 0.0.0.0:* users:((\"web app\",pid=4194304,fd=6))\n\
            0 511 *:80 *:* users:((\"web app\",pid=4194304,fd=7),(\"systemd\",pid=1,fd=3))\n\
            0 511 [::ffff:127.0.0.1]:81 *:* users:((\"java\",pid=4194304,fd=7))\n\
            0 128 [::]:22 [::]:* users:((\"sshd\",pid=4194304,fd=4))\n\
            0 128 0.0.0.0:40000 0.0.0.0:* users:((\"java\",pid=4194304,fd=4))\n\
            0 128 0.0.0.0:2049 0.0.0.0:*\n";
        let sockets = Vec::from_iter(listing.lines().filter_map(Socket::parse));
        let found = listeners(&sockets, &Table::new());
        let found = Vec::from_iter(
            found
                .iter()
                .map(|(port, found)| (*port, found.reach, found.program.as_str())),
        );
        assert_eq!(
            found,
            [
                (80, Reach::AllAddresses, "web app"),
                (81, Reach::Loopback, "java")
            ]
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn no_name_of_a_program_changes_the_address(name in ".{0,15}") {
            let socket = Socket::parse(&format!("0 1 10.0.0.1:5 *:* users:((\"{name}\",pid=7,fd=4))"));
            prop_assert!(socket.is_none_or(|socket| socket.local.to_string() == "10.0.0.1:5"));
        }
    }
}
