//! `setup`: creates a cluster and starts a controller and an agent on this host, using the packaged systemd units.
//!
//! Each step is skipped if its result exists, so an interrupted run can be repeated.

mod listen;

use super::{
    access::{custody, token},
    cluster::address,
    get, init, status,
};
use crate::{
    cli::{InitArgs, SetupArgs},
    cluster::Cluster,
    context::Context,
};
use holdfast_core::{
    Name, Result,
    fault::{conflict, invalid, io, unavailable},
    message,
};
use holdfast_net::{address::with_port, client::are_loopback, retry::Backoff, status::from_status};
use holdfast_proto::v1;
use std::{
    fs,
    io::Write as _,
    net::{SocketAddr, TcpListener, TcpStream, ToSocketAddrs as _},
    os::unix::fs::{MetadataExt as _, fchown},
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
    time::Duration,
};

pub(super) const CONTROLLER_UNIT: &str = "holdfast-controller.service";
const AGENT_UNIT: &str = "holdfast-agent.service";
/// The program that the packaged unit runs.
const AGENT_PROGRAM: &str = "/usr/bin/holdfast-agent";
/// `holdfast-agent join` writes this file after it has stored the agent's identity, so the file shows that the join is
/// complete.
const AGENT_CONFIG: &str = "/etc/holdfast/agent.toml";
/// How long to wait for the new agent to connect.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to wait for a test connection to a new address.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) async fn run(config_dir: PathBuf, args: &SetupArgs) -> Result<()> {
    check_host(&args.allow)?;
    let controller_dir = Path::new(init::SERVICE_CONFIG_DIR);
    let controller_config = controller_dir.join("controller.toml");
    let has_joined = Path::new(AGENT_CONFIG).exists();
    // An agent that has joined keeps its name, which need not be the host's.
    let agent = match &args.agent {
        None if !has_joined => Some(host_name()?),
        named => named.clone(),
    };

    if Context::exists(&config_dir) && controller_config.exists() {
        message!("Using the existing cluster. No new recovery kit was written.");
    } else if has_joined {
        let text = format!("{AGENT_CONFIG} exists, so this host already belongs to a cluster");
        return Err(conflict(text).with_hint(format!(
            "a repeated setup needs the administrator's context in {}",
            config_dir.display()
        )));
    } else {
        create_cluster(&config_dir, controller_dir, args).await?;
    }
    start(CONTROLLER_UNIT)?;
    let connect =
        async || Cluster::connect(Context::load(config_dir.clone())?, crate::report::notices()).await;
    let mut cluster = connect().await?;
    let stores = cluster
        .control()
        .status(v1::StatusRequest {})
        .await
        .map_err(from_status)?
        .into_inner()
        .stores;
    let bucket = stores
        .into_iter()
        .find(|store| store.is_bucket)
        .map(|store| store.location);
    let store_dir = init::Layout::of(controller_dir)?.store()?;
    let is_other_dir = |dir: &PathBuf| dir.canonicalize().ok() != store_dir.canonicalize().ok();
    if (args.primary.store.is_some() && args.primary.store != bucket)
        || args.primary.store_dir.as_ref().is_some_and(is_other_dir)
    {
        return Err(conflict("the existing cluster has another primary store")
            .with_hint("to move it, see holdfastctl store migrate --help"));
    }
    // An agent that joined first would get a new vault, under the name of the one to import.
    if let Some(command) = init::takeover_command(&args.primary) {
        message!("The controller is running.\nNext: {command}\nThen run setup again without --take-over.");
        return Ok(());
    }
    if args.address != SetupArgs::DEFAULT_ADDRESS {
        open(&cluster, &controller_config, &args.address).await?;
        cluster = connect().await?;
    }
    match &agent {
        Some(agent) if !has_joined => join(&token::for_agent(&cluster, agent).await?, &args.allow)?,
        _ if args.allow.is_empty() => {}
        _ => message!(
            "Using the existing {AGENT_CONFIG}. To add a directory: holdfast-agent protect files DIR"
        ),
    }
    start(AGENT_UNIT)?;
    if let Some(agent) = &agent {
        wait_connected(&cluster, agent).await?;
    }
    let store = bucket.unwrap_or_else(|| store_dir.display().to_string());
    message!(
        "The controller and the agent are running. Backups are stored in {store}.\n{}\n\n{}\n\n{}",
        describe_access(&cluster.addresses.in_order()),
        describe_keys(&cluster.context),
        status::next_steps::lines(&status::fetch(&cluster).await?.next_steps).trim_end()
    );
    Ok(())
}

async fn create_cluster(config_dir: &Path, controller_dir: &Path, args: &SetupArgs) -> Result<()> {
    let Some(kit) = &args.recovery_kit else {
        return Err(invalid("--recovery-kit is required on the first run")
            .with_hint("add --recovery-kit /root/kit.txt"));
    };
    check_first_address(&with_port(&args.address)?)?;
    let init = InitArgs {
        name: args.name.clone(),
        address: args.address.clone(),
        recovery_kit: kit.clone(),
        controller_dir: controller_dir.into(),
        admin: args.admin.clone(),
        controller: "ctl1".parse().map_err(invalid)?,
        primary: args.primary.clone(),
    };
    init::create(config_dir.into(), &init).await?;
    systemctl(&["daemon-reload"])?;
    message!(
        "Created cluster {}. The recovery kit is {}.",
        args.name,
        kit.display()
    );
    Ok(())
}

/// Refuses an address at which this host could not reach its own controller, before any key is written.
pub(super) fn check_first_address(address: &str) -> Result<()> {
    let problem = match address.parse::<SocketAddr>() {
        Ok(socket) => TcpListener::bind(socket).err(),
        Err(_) => address.to_socket_addrs().err(),
    };
    problem.map_or(Ok(()), |error| {
        Err(invalid(format!("this host cannot use the address {address}: {error}")).with_hint(
            "correct --address; if it is valid only on other hosts, run setup first without it and then with it",
        ))
    })
}

/// Makes the controller answer at `requested` as well. The address is advertised last, so that an interrupted run is
/// repeated in full.
async fn open(cluster: &Cluster, config: &Path, requested: &str) -> Result<()> {
    let known = &cluster.context.addresses;
    if *known == [with_port(requested)?] {
        return Ok(());
    }
    let text = fs::read_to_string(config).map_err(io(format!("read {}", config.display())))?;
    let opening = listen::plan(&text, requested)?;
    // The administrator may have restricted `listen` since the address was added.
    if known.contains(&opening.address) && !opening.was_closed {
        return Ok(());
    }
    if status::fetch(cluster).await?.members.len() > 1 {
        return Err(
            conflict("setup does not change the addresses of a cluster with several controllers")
                .with_hint("see holdfastctl cluster set-address --help"),
        );
    }
    message!("Restarting the controller to listen on {}.", opening.listen);
    let restart_with = |text: &str| {
        replace_file(config, text).map_err(io(format!("write {}", config.display())))?;
        control_unit(&["restart"], CONTROLLER_UNIT)
    };
    if let Err(error) = restart_with(&opening.config) {
        restart_with(&text)?;
        return Err(error);
    }
    address::put(cluster, opening.address.clone(), false).await?;
    let mut sockets = opening.address.to_socket_addrs().into_iter().flatten();
    if !sockets.any(|socket| TcpStream::connect_timeout(&socket, PROBE_TIMEOUT).is_ok()) {
        message!(
            "warning: this host cannot connect to {0}; if that address is wrong, run: holdfastctl address remove {0}",
            opening.address
        );
    }
    Ok(())
}

/// Replaces a file durably. It keeps its owner and mode, because the controller's account must be able to read it.
fn replace_file(path: &Path, text: &str) -> std::io::Result<()> {
    let path = path.canonicalize()?;
    let (dir, old) = (path.parent().unwrap_or(&path), fs::metadata(&path)?);
    let mut new = tempfile::NamedTempFile::new_in(dir)?;
    new.write_all(text.as_bytes())?;
    fchown(new.as_file(), Some(old.uid()), Some(old.gid()))?;
    new.as_file().set_permissions(old.permissions())?;
    new.as_file().sync_all()?;
    new.persist(&path)?;
    fs::File::open(dir)?.sync_all()
}

fn describe_access(addresses: &[String]) -> String {
    match addresses
        .iter()
        .find(|address| !are_loopback(std::slice::from_ref(address)))
    {
        Some(address) => format!("Other hosts connect to {address}; allow that TCP port in the firewall."),
        None => {
            "Only this host can connect. Before you add another, run: holdfastctl setup --address THIS_HOST"
                .into()
        }
    }
}

/// Lists the steps that remove the keys to all backups from this host.
fn describe_keys(context: &Context) -> String {
    if context.is_locked() {
        return "The keys on this host are locked.".into();
    }
    let kit =
        custody::remaining_kit(context).map_or("the recovery kit".into(), |kit| kit.display().to_string());
    let mut steps = vec!["Remove the keys from this host: holdfastctl key lock".to_owned()];
    if custody::is_unconfirmed(context) {
        let first = [
            format!("Store {kit} offline in two places, such as a password manager and a printout."),
            "Paste one of those copies into: holdfastctl key confirm-kit -".into(),
        ];
        steps.splice(0..0, first);
    }
    let lines = (1..)
        .zip(steps)
        .map(|(number, step): (u8, _)| format!("\n  {number}. {step}"));
    format!(
        "This host has the keys to all backups.{}",
        String::from_iter(lines)
    )
}

/// The host name without its domain.
fn host_name() -> Result<Name> {
    let uname = rustix::system::uname();
    let full = uname.nodename().to_string_lossy().to_lowercase();
    let short = full.split('.').next().unwrap_or_default();
    short.parse().map_err(|_| {
        invalid(format!("the host name {short:?} is not a valid agent name")).with_hint("set --agent NAME")
    })
}

/// Checks this host's prerequisites before anything is written.
fn check_host(allow: &[PathBuf]) -> Result<()> {
    if !rustix::process::geteuid().is_root() {
        return Err(invalid("setup must run as root"));
    }
    if let Some(unit) = [CONTROLLER_UNIT, AGENT_UNIT]
        .into_iter()
        .find(|unit| !is_installed(unit))
    {
        return Err(invalid(format!("systemd is not running, or {unit} is not installed")).with_hint(
            "install the holdfast-controller and holdfast-agent packages; without systemd, use `holdfastctl init`",
        ));
    }
    match allow.iter().find(|path| !path.exists()) {
        Some(path) => Err(invalid(format!("--allow: {} does not exist", path.display()))),
        None => Ok(()),
    }
}

/// Whether systemd is running and has the unit.
pub(super) fn is_installed(unit: &str) -> bool {
    let load_state = systemctl(&["show", "--value", "--property=LoadState", unit]);
    load_state.is_ok_and(|output| output.stdout.trim_ascii() == b"loaded")
}

fn systemctl(arguments: &[&str]) -> Result<Output> {
    let output = Command::new("systemctl").args(arguments).output();
    output.map_err(io("run systemctl"))
}

/// Enables a unit and waits until it is ready.
pub(super) fn start(unit: &str) -> Result<()> {
    control_unit(&["enable", "--now"], unit)
}

/// Restarts a unit after a change of its settings.
pub(super) fn reload_and_restart(unit: &str) -> Result<()> {
    systemctl(&["daemon-reload"])?;
    control_unit(&["restart"], unit)
}

fn control_unit(verb: &[&str], unit: &str) -> Result<()> {
    if systemctl(&[verb, &[unit]].concat())?.status.success() {
        return Ok(());
    }
    Err(unavailable(format!("{unit} did not start")).with_hint(format!(
        "find the cause with `journalctl -u {unit}`, fix it, and run this command again"
    )))
}

/// Runs `holdfast-agent join`. The token is passed through a pipe, so that it is never stored.
fn join(token: &str, allow: &[PathBuf]) -> Result<()> {
    let failed = || io(format!("run {AGENT_PROGRAM}"));
    let mut command = Command::new(AGENT_PROGRAM);
    command.args(["join", "--token-file", "-"]);
    for path in allow {
        command.arg("--allow").arg(path);
    }
    command.stdin(Stdio::piped()).stdout(Stdio::null());
    let mut child = command.spawn().map_err(failed())?;
    // A write error is reported last, because it usually results from the child's own failure.
    let written = child
        .stdin
        .take()
        .map(|mut pipe| pipe.write_all(token.as_bytes()));
    if !child.wait().map_err(failed())?.success() {
        return Err(invalid("the agent could not join the cluster")
            .with_hint("fix the error above, and run this command again"));
    }
    written.unwrap_or(Ok(())).map_err(failed())
}

async fn wait_connected(cluster: &Cluster, agent: &Name) -> Result<()> {
    let mut backoff = Backoff::within(CONNECT_TIMEOUT);
    loop {
        let agents = get::agents(cluster).await?;
        if agents
            .iter()
            .any(|row| row.name == agent.as_str() && row.connected)
        {
            return Ok(());
        }
        if !backoff.pause().await {
            let text = format!("agent {agent} has not connected");
            return Err(unavailable(text).with_hint(format!("journalctl -u {AGENT_UNIT}")));
        }
    }
}
