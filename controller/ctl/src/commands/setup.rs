//! `setup`: creates a cluster and starts a controller and an agent on this host, using the packaged systemd units.
//!
//! Each step is skipped if its result exists, so an interrupted run can be repeated.

use super::{access::token, cluster::address::REMOTE_ACCESS_HINT, get, init};
use crate::{
    cli::{InitArgs, SetupArgs},
    cluster::Cluster,
    context::Context,
    error::{Result, fault, invalid, io, lift, lift_display},
};
use holdfast_core::{ErrorKind, Name, message};
use holdfast_net::{address::with_port, retry::Backoff};
use std::{
    io::Write as _,
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
    time::Duration,
};

const CONTROLLER_UNIT: &str = "holdfast-controller.service";
const AGENT_UNIT: &str = "holdfast-agent.service";
/// The program that the packaged unit runs.
const AGENT_PROGRAM: &str = "/usr/bin/holdfast-agent";
/// `holdfast-agent join` writes this file after it has stored the agent's identity, so the file shows that the join is
/// complete.
const AGENT_CONFIG: &str = "/etc/holdfast/agent.toml";
/// How long to wait for the new agent to connect.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) async fn run(config_dir: PathBuf, args: &SetupArgs) -> Result<()> {
    let agent = args.agent.clone().map_or_else(host_name, Ok)?;
    check_host(&args.allow)?;
    let controller_dir = Path::new(init::SERVICE_CONFIG_DIR);
    let has_joined = Path::new(AGENT_CONFIG).exists();

    if Context::exists(&config_dir) && controller_dir.join("controller.toml").exists() {
        check_address(&Context::load(config_dir.clone())?.addresses, &args.address)?;
        message!("Using the existing cluster. No new recovery kit was written.");
    } else if has_joined {
        let text = format!("{AGENT_CONFIG} exists, so this host already belongs to a cluster");
        return Err(fault(ErrorKind::Conflict, text));
    } else {
        let init = InitArgs {
            name: args.name.clone(),
            address: args.address.clone(),
            recovery_kit: args.recovery_kit.clone(),
            controller_dir: controller_dir.into(),
            admin: args.admin.clone(),
            controller: "ctl1".parse().map_err(lift_display)?,
        };
        init::create(config_dir.clone(), &init)?;
        message!(
            "Created cluster {}. The recovery kit is {}.\n\
             The kit decrypts every backup. Store it offline in two places, then delete it from this host.",
            args.name,
            args.recovery_kit.display()
        );
    }
    start(CONTROLLER_UNIT)?;
    let cluster = Cluster::connect(Context::load(config_dir)?, crate::report::notices()).await?;
    if has_joined {
        message!("Using the existing {AGENT_CONFIG}. Edit `allow` there to permit other directories.");
    } else {
        join(&token::for_agent(&cluster, &agent).await?, &args.allow)?;
    }
    start(AGENT_UNIT)?;
    wait_connected(&cluster, &agent).await?;
    message!(
        "The controller and agent {agent} are running. Backups are stored in {}.\n\
         Next: holdfastctl backup create {agent}/NAME DIR",
        init::Layout::of(controller_dir)?.store()?.display()
    );
    Ok(())
}

/// Fails if `--address` differs from the addresses of the existing cluster, because a repeated run cannot change them.
fn check_address(existing: &[String], requested: &str) -> Result<()> {
    if requested == SetupArgs::DEFAULT_ADDRESS || existing.contains(&with_port(requested).map_err(lift)?) {
        return Ok(());
    }
    let text = format!(
        "the cluster already exists at {}, and setup does not change its address to {requested}",
        existing.join(", ")
    );
    Err(fault(ErrorKind::Conflict, text).with_hint(REMOTE_ACCESS_HINT))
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
    let is_installed = |unit| {
        let load_state = systemctl(&["show", "--value", "--property=LoadState", unit]);
        load_state.is_ok_and(|output| output.stdout.trim_ascii() == b"loaded")
    };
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

fn systemctl(arguments: &[&str]) -> Result<Output> {
    let output = Command::new("systemctl").args(arguments).output();
    output.map_err(io("run systemctl"))
}

/// Enables a unit and waits until it is ready.
fn start(unit: &str) -> Result<()> {
    if systemctl(&["enable", "--now", unit])?.status.success() {
        return Ok(());
    }
    Err(
        fault(ErrorKind::Unavailable, format!("{unit} did not start")).with_hint(format!(
            "find the cause with `journalctl -u {unit}`, fix it, and run this command again"
        )),
    )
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
            return Err(fault(ErrorKind::Unavailable, text).with_hint(format!("journalctl -u {AGENT_UNIT}")));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_run_refuses_another_address() {
        let known = ["ctl1:7443".to_owned()];
        for same in ["ctl1", "ctl1:7443", SetupArgs::DEFAULT_ADDRESS] {
            assert!(check_address(&known, same).is_ok(), "{same}");
        }
        let refusal = check_address(&known, "ctl2").unwrap_err();
        assert!(refusal.hint.unwrap().contains("listen"));
    }
}
