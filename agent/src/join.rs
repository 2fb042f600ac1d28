//! `join`: turns a token into an identity, the vault's keys and a configuration.

use crate::{
    error::{AgentError, Result},
    state::{Layout, Membership},
};
use holdfast_core::ErrorKind;
use holdfast_net::{
    Fault,
    client::{ConnectOptions, are_loopback, connect_join},
    durable,
    keys::{SealingKey, TlsKey},
    pem,
    pki::TlsIdentity,
    retry::Backoff,
    token::JoinToken,
};
use holdfast_proto::v1::{JoinRequest, JoinResponse, agent_service_client::AgentServiceClient};
use holdfast_repo::{SigningKey, VaultKeys};
use rustls_pki_types::CertificateDer;
use std::{
    path::{Path, PathBuf},
    time::Duration,
};

/// How long a host that joins tries while connections break.
const PATIENCE: Duration = Duration::from_secs(30);

/// What `join` was asked to do.
#[derive(Debug)]
pub struct Join {
    /// The token's file, or `-`.
    pub token_file: PathBuf,
    /// What may be backed up.
    pub allow: Vec<PathBuf>,
    /// The configuration to write unless it exists.
    pub config: PathBuf,
    /// Where to keep identity and keys.
    pub state_dir: PathBuf,
}

/// Joins the cluster. Says whether the configuration was written (or existed already).
///
/// # Errors
/// When the token is refused or used, the controllers are away, or this host has joined already.
pub async fn join(request: &Join) -> Result<(Membership, bool)> {
    let token = JoinToken::load(&request.token_file)?;
    let Some((vault, vault_name)) = token.vault.clone() else {
        return Err(AgentError::Invalid(
            "this token is for a controller, not for an agent".into(),
        ));
    };
    let layout = Layout(&request.state_dir);
    if layout.membership().exists() {
        return Err(AgentError::Invalid(format!(
            "{} already contains an identity; to join again, move that directory away first",
            request.state_dir.display()
        )));
    }
    durable::create_private_dir(&request.state_dir)?;
    durable::create_private_dir(&layout.identity())?;
    let key = TlsKey::generate()?;
    let asked = JoinRequest {
        join_auth: token.join_auth().to_vec().into(),
        name: token.name.to_string(),
        csr_der: key.certificate_request()?.into(),
        version: env!("CARGO_PKG_VERSION").into(),
        controller: None,
    };
    let (answer, root) = ask(&token, asked).await?;
    let chain = answer.chain_der.iter().map(|der| der.to_vec()).collect();
    let tls = TlsIdentity::from_der_chain(chain, key)?;
    let keys = VaultKeys::decode(&token.unwrap(&answer.wrapped_vault)?)?;
    if keys.vault() != vault {
        return Err(AgentError::Invalid(
            "the received keys do not belong to the token's vault".into(),
        ));
    }
    let membership = Membership {
        cluster: token.cluster,
        addresses: token.addresses.clone(),
        name: token.name.clone(),
        vault,
        vault_name,
    };
    let private = durable::PRIVATE_FILE;
    durable::write(&layout.vault(), &keys.encode(), private)?;
    durable::write(&layout.signing(), SigningKey::generate()?.pkcs8(), private)?;
    durable::write(
        &layout.sealing(),
        SealingKey::generate().to_text().as_bytes(),
        private,
    )?;
    durable::write(&layout.root(), pem::encode_certificate(&root).as_bytes(), private)?;
    tls.save(&layout.tls())?;
    // Last: its presence says that the rest is there.
    let text = serde_json::to_vec_pretty(&membership).map_err(|e| AgentError::Internal(e.to_string()))?;
    durable::write(&layout.membership(), &text, private)?;
    let written = write_config(request)?;
    Ok((membership, written))
}

/// Asks the controllers, again where the connection breaks: they have few places for hosts without a certificate, and many may join
/// at once.
async fn ask(token: &JoinToken, request: JoinRequest) -> Result<(JoinResponse, CertificateDer<'static>)> {
    let mut backoff = Backoff::within(PATIENCE);
    let mut is_broken = false;
    loop {
        let (connection, root) = connect_join(
            &token.addresses,
            token.ca_fingerprint,
            token.cluster,
            &ConnectOptions::default(),
        )
        .await
        .map_err(|error| explain_loopback(error.into(), token))?;
        let answer = AgentServiceClient::new(connection).join(request.clone()).await;
        let fault = match answer.map_err(Fault::from) {
            Ok(answer) => return Ok((answer.into_inner(), root)),
            Err(fault) => fault,
        };
        if is_broken && fault.kind == ErrorKind::Unauthenticated {
            let text = "the connection was lost while this host was joining: the token has been used, but no response \
                 was received";
            let hint = format!(
                "create another token: holdfastctl token create {} --replace",
                token.name
            );
            return Err(Fault::new(fault.kind, text).with_hint(hint).into());
        }
        is_broken |= !fault.is_answer;
        if !backoff.retry_after(&fault).await {
            return Err(fault.into());
        }
    }
}

/// A token of a controller that listens on loopback is useless on any other host.
fn explain_loopback(mut fault: Fault, token: &JoinToken) -> Fault {
    if fault.kind == ErrorKind::Unavailable && are_loopback(&token.addresses) {
        let before = fault.hint.map(|hint| format!("{hint}. ")).unwrap_or_default();
        fault.hint = Some(format!(
            "{before}The token has only a loopback address. If the controller is on another host, set `listen` in its \
             controller.toml, restart it, run `holdfastctl address add HOST:PORT`, and create a new token"
        ));
    }
    fault
}

/// Deletes the file of a token that was used, and says what became of it. With what controllers keep until the token's time is over,
/// it would still open the vault's keys.
#[must_use]
pub fn remove_token(path: &Path) -> Option<String> {
    let shown = path.display();
    // Not what only stands for something else: a pipe, standard input, a link to a secret of a service.
    let about = std::fs::symlink_metadata(path).ok()?;
    if about.is_file() && std::fs::remove_file(path).is_ok() {
        return Some(format!("deleted the used token file {shown}"));
    }
    let stays = std::fs::metadata(path).is_ok_and(|about| about.is_file());
    stays.then(|| format!("the used token file {shown} was not deleted: delete it and any copies"))
}

fn write_config(request: &Join) -> Result<bool> {
    if request.config.exists() {
        return Ok(false);
    }
    let quoted = |path: &Path| toml::Value::String(path.display().to_string()).to_string();
    let allow: Vec<_> = request.allow.iter().map(|path| quoted(path)).collect();
    let text = format!(
        "# Written by `holdfast-agent join`. The agent does only what this file allows, regardless of controller \
         requests.\n\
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
        quoted(&crate::config::default_scratch(&request.state_dir))
    );
    if let Some(parent) = request
        .config
        .parent()
        .filter(|parent| !parent.as_os_str().is_empty())
    {
        // A controller on the same host has its configuration there, too, and another user.
        holdfast_core::make_shared_dir(parent, 0o755).map_err(AgentError::io("create", parent))?;
    }
    durable::create(&request.config, text.as_bytes(), 0o644)?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn used_tokens_go_and_what_only_leads_to_them_stays() {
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
