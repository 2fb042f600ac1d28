//! Implements `join`, which exchanges a token for an identity and the vault's keys, and writes an initial
//! configuration.

use holdfast_core::{
    ErrorKind, Fault, Name, Result,
    fault::{self, Origin},
};
use holdfast_engine::state::{Layout, Membership};
use holdfast_net::{
    Role,
    client::{ConnectOptions, are_loopback, connect_join},
    durable,
    keys::{SealingKey, TlsKey},
    pem,
    pki::TlsIdentity,
    retry::Backoff,
    status::from_status,
    token::JoinToken,
};
use holdfast_proto::v1::{JoinRequest, JoinResponse, agent_service_client::AgentServiceClient};
use holdfast_repo::{SigningKey, VaultKeys};
use rustls_pki_types::CertificateDer;
use std::{
    path::{Path, PathBuf},
    time::Duration,
};

/// How long a join is retried while connections keep breaking.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);

/// The arguments of `join`.
#[derive(Debug)]
pub struct Join {
    /// The token file, or `-` for standard input.
    pub token_file: PathBuf,
    /// The directories that may be backed up.
    pub allow: Vec<PathBuf>,
    /// The configuration file, which is written unless it exists.
    pub config: PathBuf,
    /// The directory for the identity and the keys.
    pub state_dir: PathBuf,
}

/// Joins the cluster. Returns the membership, and whether the configuration file was written (false if it already
/// existed). A reusable token needs a `name`.
pub(crate) async fn join(request: &Join, name: Option<&Name>) -> Result<(Membership, bool)> {
    let token = JoinToken::load(&request.token_file)?;
    let name = agent_name(&token, name)?;
    let layout = Layout(&request.state_dir);
    if layout.membership().exists() {
        return Err(fault::invalid(format!(
            "{} already contains an identity; to join again, move that directory away first",
            request.state_dir.display()
        )));
    }
    durable::create_private_dir(&request.state_dir)?;
    durable::create_private_dir(&layout.identity())?;
    let key = TlsKey::generate()?;
    let join_request = JoinRequest {
        join_auth: token.join_auth().to_vec().into(),
        name: name.to_string(),
        csr_der: key.certificate_request()?.into(),
        version: env!("CARGO_PKG_VERSION").into(),
        controller: None,
    };
    let (response, root) = send_join_request(&token, join_request).await?;
    let chain = response.chain_der.iter().map(|der| der.to_vec()).collect();
    let tls = TlsIdentity::from_der_chain(chain, key)?;
    let keys = VaultKeys::decode(&token.unwrap(&response.wrapped_vault)?)?;
    let (vault, vault_name) = match token.vault.clone() {
        Some(vault) => vault,
        None => {
            let vault_name = response.vault_name.parse::<Name>();
            (keys.vault(), vault_name.map_err(fault::invalid)?)
        }
    };
    if keys.vault() != vault {
        return Err(fault::invalid(
            "the received keys do not belong to the token's vault",
        ));
    }
    let membership = Membership {
        cluster: token.cluster,
        addresses: token.addresses.clone(),
        name,
        vault,
        vault_name,
    };
    let private = durable::PRIVATE_FILE;
    durable::write(&layout.vault_keys(), &keys.encode(), private)?;
    durable::write(&layout.signing_key(), SigningKey::generate()?.pkcs8(), private)?;
    durable::write(
        &layout.sealing_key(),
        SealingKey::generate().to_text().as_bytes(),
        private,
    )?;
    durable::write(
        &layout.root_certificate(),
        pem::encode_certificate(&root).as_bytes(),
        private,
    )?;
    tls.save(&layout.tls())?;
    // Written last, because its presence shows that all other files exist.
    let text = serde_json::to_vec_pretty(&membership).map_err(fault::internal)?;
    durable::write(&layout.membership(), &text, private)?;
    let written = write_config(request)?;
    Ok((membership, written))
}

/// Returns the name under which this host joins.
fn agent_name(token: &JoinToken, requested: Option<&Name>) -> Result<Name> {
    let name = &token.name;
    let reason = match (token.is_reusable(), requested) {
        _ if token.role != Role::Agent => "this token is for a controller, not for an agent".into(),
        (false, None) => return Ok(name.clone()),
        (true, Some(requested)) => return Ok(requested.clone()),
        (false, Some(_)) => format!("this is a single-use token for agent {name}; omit --name"),
        (true, None) => format!("this token is reusable; specify this host's name with --name {name}-NAME"),
    };
    Err(fault::invalid(reason))
}

/// Sends the join request, and retries if the connection breaks. The controllers accept only a few connections from
/// hosts without a certificate, and many hosts may join at once.
async fn send_join_request(
    token: &JoinToken,
    request: JoinRequest,
) -> Result<(JoinResponse, CertificateDer<'static>)> {
    let mut backoff = Backoff::within(JOIN_TIMEOUT);
    let mut has_lost_connection = false;
    loop {
        let (connection, root) = connect_join(
            &token.addresses,
            token.ca_fingerprint,
            token.cluster,
            &ConnectOptions::default(),
        )
        .await
        .map_err(|error| explain_loopback(error.into(), token))?;
        let response = AgentServiceClient::new(connection).join(request.clone()).await;
        let fault = match response.map_err(from_status) {
            Ok(response) => return Ok((response.into_inner(), root)),
            Err(fault) => fault,
        };
        if has_lost_connection && fault.kind == ErrorKind::Unauthenticated {
            let text = "the connection was lost while this host was joining: the token has been used, but no response \
                 was received";
            let hint = format!(
                "create another token: holdfastctl token create {} --replace",
                request.name
            );
            return Err(Fault::new(fault.kind, text).with_hint(hint));
        }
        has_lost_connection |= fault.origin != Origin::Controller;
        if !backoff.retry_after(&fault).await {
            return Err(fault);
        }
    }
}

/// Adds a hint if the token has only loopback addresses, which makes it useless on any other host.
fn explain_loopback(mut fault: Fault, token: &JoinToken) -> Fault {
    if fault.kind == ErrorKind::Unavailable && are_loopback(&token.addresses) {
        let existing_hint = fault.hint.map(|hint| format!("{hint}. ")).unwrap_or_default();
        fault.hint = Some(format!(
            "{existing_hint}The token has only a loopback address. If the controller is on another host, run `holdfastctl setup \
             --address HOST` there (without systemd: set `listen`, restart, and use `address add`), and create a new token"
        ));
    }
    fault
}

/// Deletes the file of a used token, and returns a message about the outcome, or `None` if the path is not a file.
///
/// A used token is still sensitive: until it expires, it can decrypt the copy of the vault's keys that the controllers
/// store.
pub fn remove_token(path: &Path) -> Option<String> {
    let display_path = path.display();
    // Delete only a regular file, and not a pipe, standard input or a link to a service's secret.
    let metadata = std::fs::symlink_metadata(path).ok()?;
    if metadata.is_file() && std::fs::remove_file(path).is_ok() {
        return Some(format!("deleted the used token file {display_path}"));
    }
    let file_remains = std::fs::metadata(path).is_ok_and(|metadata| metadata.is_file());
    file_remains
        .then(|| format!("the used token file {display_path} was not deleted: delete it and any copies"))
}

fn write_config(request: &Join) -> Result<bool> {
    if request.config.exists() {
        return Ok(false);
    }
    let quoted = |path: &Path| toml::Value::String(path.display().to_string()).to_string();
    let allow: Vec<_> = request.allow.iter().map(|path| quoted(path)).collect();
    let text = format!(
        "# Written by `holdfast-agent join`. The agent does only what this file and its drop-in files allow,\n\
         # regardless of controller requests.\n\
         state_dir = {}\n\
         # Directories that may be backed up.\n\
         allow = [{}]\n\
         # Directories that restores may write to.\n\
         restore_targets = []\n\
         # Test each source after its first backup and then weekly; \"on-request\" turns this off.\n\
         test_restores = \"automatic\"\n\
         # Test restores use this directory unless you set another.\n\
         # scratch = {}\n",
        quoted(&request.state_dir),
        allow.join(", "),
        quoted(&holdfast_engine::config::default_scratch(&request.state_dir))
    );
    if let Some(parent) = request
        .config
        .parent()
        .filter(|parent| !parent.as_os_str().is_empty())
    {
        // A controller on the same host keeps its configuration in this directory too, and runs as another user.
        holdfast_core::make_shared_dir(parent, 0o755).map_err(fault::io_at("create", parent))?;
    }
    durable::create(&request.config, text.as_bytes(), 0o644)?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_files_are_deleted_but_links_are_not() {
        let dir = tempfile::tempdir().unwrap();
        let (token, link) = (dir.path().join("token"), dir.path().join("link"));
        std::fs::write(&token, "secret").unwrap();
        std::os::unix::fs::symlink(&token, &link).unwrap();
        assert!(remove_token(&link).unwrap().contains("delete it"));
        assert!(remove_token(&token).unwrap().starts_with("deleted"));
        assert!(!token.exists() && link.is_symlink());
        for other in ["-", "/dev/null"] {
            assert_eq!(remove_token(Path::new(other)), None);
        }
    }
}
