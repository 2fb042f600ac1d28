//! Recreates the firewall of a lost host, unless it would lock the administrator out.

use super::{
    inventory::{network, units},
    tools::{self, systemctl},
};
use crate::restore::consent::Login;
use holdfast_core::{Result, fault};
use holdfast_inventory::{Inventory, compare::Difference, firewall::Rules, roles::Role};
use holdfast_policy::host_recovery::Aspect;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::{
    collections::BTreeSet,
    fs::File,
    io::{self, Read as _, Write as _},
    net::{IpAddr, TcpListener, TcpStream},
    os::fd::AsFd as _,
    process::{Child, Command, Stdio},
    time::Duration,
};

/// Maximum number of logins that are tried.
const LOGINS_MAX: usize = 8;
/// How long a trial connection waits before it counts as dropped.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(4);
const FIREWALLD: &str = "firewalld.service";
const TRIAL_CLIENT_INTERFACE: &str = "holdfast-trial";

/// The current SSH sessions from other machines.
pub(crate) fn logins() -> Result<BTreeSet<Login>> {
    let ports = Vec::from_iter(
        network::listening_sockets()?
            .into_iter()
            .filter(network::Socket::is_ssh),
    );
    let is_login = |socket: &network::Socket| {
        ports
            .iter()
            .any(|listener| listener.local.port() == socket.local.port())
            && !socket.peer.ip().is_loopback()
    };
    let sessions = network::sockets("established")?.into_iter().filter(is_login);
    Ok(sessions
        .map(|socket| Login {
            server: socket.local,
            client: socket.peer.ip(),
        })
        .collect())
}

/// Why the rules must not be loaded. `earlier` are the sessions at the time of the consent, which may have ended since.
pub(super) fn obstacle(lost: &Inventory, new: &Inventory, earlier: &BTreeSet<Login>) -> Option<Difference> {
    let rules = &lost.firewall.rules;
    let has_other_port = !new.ssh_ports.is_empty() && lost.ssh_ports.is_disjoint(&new.ssh_ports);
    let refused = || -> Result<Option<Login>> {
        let host = Namespace::new()?;
        let interfaces = network::interface_names()?;
        host.enter(|| load_for_trial(rules, &interfaces, None))?;
        for login in earlier.union(&logins()?).take(LOGINS_MAX) {
            if !admits(rules, &interfaces, login)? {
                return Ok(Some(login.clone()));
            }
        }
        Ok(None)
    };
    if rules.is_empty() {
        return None;
    }
    let text = match refused() {
        Ok(None) if has_other_port && earlier.is_empty() && logins().is_ok_and(|now| now.is_empty()) => {
            "the lost host had no SSH server on the new host's port, and no session is open with which to try its firewall".into()
        }
        Ok(None) => return None,
        Ok(Some(Login { server, client })) => {
            format!(
                "the lost host's firewall would refuse your SSH login from {client} to port {}",
                server.port()
            )
        }
        Err(error) => format!("the lost host's firewall cannot be loaded here: {error}"),
    };
    Some(Difference::problem(
        Aspect::Firewall,
        text,
        "set up the new host's firewall yourself",
    ))
}

/// Connects through the rules, between two private networks that have the addresses of the login.
fn admits(rules: &Rules, interfaces: &[String], login: &Login) -> Result<bool> {
    let route = tools::run("ip", &["route", "get", &login.client.to_string()])?;
    let interface = route.split_whitespace().skip_while(|word| *word != "dev").nth(1);
    let Some(interface) = interface.filter(|name| *name != "lo") else {
        return Ok(true);
    };
    let server = Namespace::new()?;
    let client = Namespace::new()?;
    let connect = |interface: &str, own: IpAddr, other: IpAddr| {
        let flag = if own.is_ipv6() { "nodad" } else { "" };
        let commands = format!(
            "link set {interface} up\naddress add {own} dev {interface} {flag}\nroute add {other} dev {interface}\n"
        );
        tools::run_with_input("ip", &["-batch", "-"], &commands)
    };
    let _listener = server.enter(|| {
        let pid = client.0.id();
        let pair =
            format!("link add name {interface} type veth peer name {TRIAL_CLIENT_INTERFACE} netns {pid}\n");
        tools::run_with_input("ip", &["-batch", "-"], &pair)?;
        connect(interface, login.server.ip(), login.client)?;
        load_for_trial(rules, interfaces, Some(interface))?;
        TcpListener::bind(login.server).map_err(fault::io("listen for a trial connection"))
    })?;
    client.enter(|| {
        connect(TRIAL_CLIENT_INTERFACE, login.client, login.server.ip())?;
        Ok(TcpStream::connect_timeout(&login.server, TRIAL_TIMEOUT).is_ok())
    })
}

/// Loads the rules in a private network. Some rules need the interfaces that they name, except for `existing`, to be created.
fn load_for_trial(rules: &Rules, interfaces: &[String], existing: Option<&str>) -> Result<()> {
    let is_needed = |name: &&String| {
        *name != "lo" && Some(name.as_str()) != existing && rules.words().any(|word| word == *name)
    };
    let needed = interfaces.iter().filter(is_needed);
    let commands: String = needed
        .map(|name| format!("link add name {name} type veth\n"))
        .collect();
    tools::run_with_input("ip", &["-batch", "-"], &commands)?;
    load(rules)
}

/// A private network, which exists as long as its process.
struct Namespace(Child);

impl Namespace {
    fn new() -> Result<Self> {
        let create = || {
            let mut command = Command::new("unshare");
            command
                .args(["--net", "cat"])
                .stdin(Stdio::piped())
                .stdout(Stdio::piped());
            let mut this = Self(command.spawn()?);
            // The echo shows that the process has left the host's network.
            let (Some(input), Some(output)) = (&mut this.0.stdin, &mut this.0.stdout) else {
                return Err(io::ErrorKind::BrokenPipe.into());
            };
            input.write_all(b"\n")?;
            output.read_exact(&mut [0])?;
            Ok(this)
        };
        create().map_err(fault::io("create a network namespace"))
    }

    /// Runs `work` on a thread in this network. The programs that it starts inherit the network.
    fn enter<T: Send>(&self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        let failed = || fault::io("enter a network namespace");
        let namespace = File::open(format!("/proc/{}/ns/net", self.0.id())).map_err(failed())?;
        let in_namespace = || {
            move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))
                .map_err(|errno| failed()(errno.into()))?;
            work()
        };
        let joined = std::thread::scope(|scope| scope.spawn(in_namespace).join());
        joined.map_err(|_| fault::internal("the trial of the firewall has failed"))?
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        // This closes the input of the process, which then exits.
        let _ = self.0.wait();
    }
}

fn load(rules: &Rules) -> Result<()> {
    let nft = rules.nft_script();
    let inputs: [(&str, &[&str], &str); 3] = [
        ("nft", &["--file", "-"], &nft),
        ("iptables-restore", &[], &rules.iptables),
        ("ip6tables-restore", &[], &rules.ip6tables),
    ];
    for (program, arguments, input) in inputs.into_iter().filter(|(_, _, input)| !input.is_empty()) {
        tools::run_with_input(program, arguments, input)?;
    }
    Ok(())
}

/// Enables the lost host's firewall, whose files must have been installed, and runs `systemctl VERB` for its units.
/// Returns the failures of those units, provided that the recorded rules are in force without them.
pub(super) fn start(lost: &Inventory, verb: &str) -> Result<Vec<String>> {
    let earlier = network::rules()?;
    let is_firewall = |unit: &&String| Role::of(unit) == Role::Firewall;
    let enabled = lost.units.enabled.iter().filter(is_firewall);
    let active = lost.units.active.keys().filter(is_firewall);
    let present = units::read()?.0.enabled;
    let unwanted = present
        .iter()
        .filter(|unit| is_firewall(unit) && lost.units.is_switched_off(unit));
    let commands = unwanted
        .map(|unit| ("disable", unit))
        .chain(enabled.map(|unit| ("enable", unit)))
        .chain(active.map(|unit| (verb, unit)));
    let errors = commands.filter_map(|(verb, unit)| systemctl(&[verb, "--", unit]).err());
    let failures = Vec::from_iter(errors.map(|error| error.to_string()));
    if lost.units.active.contains_key(FIREWALLD) {
        // The unit is active before its rules are loaded. This waits for them.
        let _ = tools::run("firewall-cmd", &["--state"]);
    }
    // The configuration may differ from the rules that were in force, and only those have been tried.
    let rules = &lost.firewall.rules;
    load(&network::rules()?.changes_to(rules, &earlier))?;
    if failures.is_empty() || rules.lines().is_subset(&network::rules()?.lines()) {
        return Ok(failures);
    }
    Err(fault::conflict(format!(
        "the lost host's firewall is not in force, so no server is started: {}",
        failures.join("; ")
    )))
}

/// Loads the rules if any of them is not in force, for example after a restart of the host.
pub(super) fn require(rules: &Rules) -> Result<()> {
    if rules.is_empty() {
        return Ok(());
    }
    let present = network::rules()?;
    if rules.lines().is_subset(&present.lines()) {
        return Ok(());
    }
    load(&present.changes_to(rules, &present))
}
