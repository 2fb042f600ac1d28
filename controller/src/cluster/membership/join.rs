//! `holdfast-controller join`: exchanges a token for a node ID and the members' keys, and writes a configuration.

use super::directory::{Directory, MemberFile, PEER_KEY_FILE};
use crate::{
    config::Config,
    error::{Error, Result, from_net_error},
    wire::{self, invalid},
};
use holdfast_core::{ErrorKind, Name};
use holdfast_net::{
    Role,
    address::with_port,
    client::{ConnectOptions, connect_join},
    durable,
    pki::peer,
    seed::ControllerIdentity,
    status::from_status,
    token::JoinToken,
};
use holdfast_proto::v1::{JoinRequest, PeerInfo, agent_service_client::AgentServiceClient};
use std::{
    net::SocketAddr,
    os::unix::fs::{MetadataExt as _, lchown},
    path::{Path, PathBuf},
};

/// The arguments of `join`.
#[derive(Debug, clap::Args)]
pub struct Join {
    /// File with the token from `holdfastctl token create NAME --role controller`, or - for standard input.
    #[arg(long)]
    pub token_file: PathBuf,
    /// Address at which agents and the other controllers reach this one (HOST or HOST:PORT).
    #[arg(long)]
    pub address: String,
    /// The configuration file; written unless it exists.
    #[arg(long, default_value = "/etc/holdfast/controller.toml")]
    pub config: PathBuf,
    /// Directory for identity, catalog and store; ignored if the configuration exists.
    #[arg(long, default_value = "/var/lib/holdfast-controller")]
    pub state_dir: PathBuf,
    /// Join as a witness, which votes and keeps the catalog, but has no store and never serves clients.
    #[arg(long)]
    pub witness: bool,
}

/// Joins the cluster and returns this controller's name. It becomes a member only with `holdfastctl cluster add`.
pub async fn join(args: &Join) -> Result<Name> {
    let token = JoinToken::load(&args.token_file).map_err(from_net_error)?;
    if token.role != Role::Controller {
        return Err(invalid(
            "this token is for an agent; create one with --role controller",
        ));
    }
    let address = with_port(&args.address).map_err(from_net_error)?;
    if address
        .parse::<SocketAddr>()
        .is_ok_and(|address| address.ip().is_unspecified())
    {
        return Err(invalid(
            "--address must be an address that other hosts can connect to, not a wildcard",
        ));
    }

    // Determine the identity directory, and check that it is unused.
    let state_dir =
        std::path::absolute(&args.state_dir).map_err(|error| Error::io("resolve", &args.state_dir, error))?;
    let has_config = args.config.exists();
    let identity_dir = if has_config {
        let config = Config::load(&args.config)?;
        if config.node.witness != args.witness {
            return Err(invalid(format!(
                "`node.witness` in {} must be true with --witness, and false or absent without it",
                args.config.display()
            )));
        }
        config.identity_dir
    } else {
        state_dir.join("identity")
    };
    if ControllerIdentity::exists(&identity_dir) || MemberFile::load(&identity_dir)?.is_some() {
        return Err(Error::conflict(format!(
            "{} already holds a controller's identity; to join again, move the identity, data and store directories away",
            identity_dir.display()
        )));
    }

    // Write files before using the token, so that a permission error does not waste it.
    let key = peer::generate(token.cluster).map_err(from_net_error)?;
    durable::create_private_dir(&identity_dir)
        .and_then(|()| key.save(&identity_dir.join(PEER_KEY_FILE)))
        .map_err(from_net_error)?;
    if let Some(parent) = args
        .config
        .parent()
        .filter(|parent| !has_config && !parent.as_os_str().is_empty())
    {
        holdfast_core::make_shared_dir(parent, 0o755).map_err(|error| Error::io("create", parent, error))?;
        holdfast_net::preflight::check_writable(parent).map_err(from_net_error)?;
    }

    // Redeem the token.
    let request = JoinRequest {
        join_auth: token.join_auth().to_vec().into(),
        name: token.name.to_string(),
        csr_der: key.key().certificate_request().map_err(from_net_error)?.into(),
        version: env!("CARGO_PKG_VERSION").into(),
        controller: Some(PeerInfo {
            // The cluster assigns the node ID in its reply.
            node: 0,
            address: address.clone(),
            key: key.identity().name.to_string(),
        }),
    };
    let (connection, _) = connect_join(
        &token.addresses,
        token.ca_fingerprint,
        token.cluster,
        &ConnectOptions::default(),
    )
    .await
    .map_err(from_net_error)?;
    let response = AgentServiceClient::new(connection)
        .join(request)
        .await
        .map_err(from_status);
    let answer = response
        .map_err(|fault| Error::refused(fault.kind, fault.message))?
        .into_inner();
    if answer.peers.is_empty() {
        return Err(Error::refused(
            ErrorKind::Unsupported,
            "the existing controller is too old to form a cluster; upgrade it, then create a new token",
        ));
    }

    // Save the membership, and write a configuration unless there is one.
    let peers = answer.peers.into_iter().map(wire::peer).collect::<Result<_>>()?;
    MemberFile {
        id: answer.node,
        name: token.name.clone(),
        store: None,
        directory: Directory {
            peers,
            ..Directory::default()
        },
    }
    .save(&identity_dir)?;
    inherit_owner(&identity_dir).map_err(|error| Error::io("change the owner of", &identity_dir, error))?;
    if !has_config {
        durable::create(
            &args.config,
            config_text(&state_dir, answer.node, &address, args.witness).as_bytes(),
            0o644,
        )
        .map_err(from_net_error)?;
    }
    Ok(token.name)
}

/// When run as root, gives the new files to the owner of `dir`, or of its parent if root owns `dir`. systemd changes
/// the ownership only if the state directory is new.
fn inherit_owner(dir: &Path) -> std::io::Result<()> {
    if !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    let parent = dir.parent().unwrap_or(dir).metadata()?;
    let dir_metadata = dir.metadata()?;
    let owner = if dir_metadata.uid() == 0 {
        parent
    } else {
        dir_metadata
    };
    [
        dir.join(PEER_KEY_FILE),
        dir.join(crate::config::MEMBER_FILE),
        dir.to_owned(),
    ]
    .iter()
    .try_for_each(|path| lchown(path, Some(owner.uid()), Some(owner.gid())))
}

fn config_text(state_dir: &Path, id: u64, address: &str, is_witness: bool) -> String {
    let path = |name: &str| toml::Value::from(state_dir.join(name).display().to_string());
    // For a host name other than `localhost`, listen on all interfaces.
    let listen = match address.rsplit_once(':') {
        Some(("localhost", port)) => format!("127.0.0.1:{port}"),
        Some((_, port)) if address.parse::<SocketAddr>().is_err() => format!("0.0.0.0:{port}"),
        _ => address.to_owned(),
    };
    let role = if is_witness {
        "witness = true".to_owned()
    } else {
        format!("\n[[store]]\npath = {}", path("store"))
    };
    format!(
        "# Written by `holdfast-controller join`. Copy any [notify] sections from the other controllers.\n\
         data_dir = {}\nidentity_dir = {}\n\n[node]\nid = {id}\nlisten = \"{listen}\"\n{role}\n\n[telemetry]\nlog = \"console\"\n",
        path("data"),
        path("identity"),
    )
}
