//! `token create`: creates a join token for a host. An agent's token also unlocks its vault's keys, which the
//! controllers cannot read.

mod reusable;
mod vault;

use crate::{
    cli::{OutputArgs, TokenArgs, TokenCommand},
    cluster::{Cluster, Control, bytes_of, request_id},
    commands::connect,
    output::{self, Format},
};
use holdfast_core::{
    Name, Result,
    fault::{conflict, invalid},
    limits, message,
};
use holdfast_net::{Role, client::are_loopback, durable, pki::Fingerprint, token::JoinToken};
use holdfast_proto::v1;
use serde::Serialize;
use std::{path::PathBuf, time::Duration};
use vault::AgentVault;
use zeroize::Zeroizing;

/// Lifetime of a token that the creating command uses immediately.
const IMMEDIATE_TTL: Duration = Duration::from_secs(120);

pub(crate) async fn run(config_dir: Option<PathBuf>, command: TokenCommand) -> Result<()> {
    match command {
        TokenCommand::Create(args) if args.uses.is_none() && args.ttl > limits::TOKEN_TTL_MAX => {
            Err(invalid("--ttl must be between 1s and 7d for a single-use token"))
        }
        TokenCommand::Create(args) => create(&connect(config_dir).await?, &args).await,
        TokenCommand::List(args) => reusable::list(&connect(config_dir).await?, args.output).await,
        TokenCommand::Revoke { name, output } => {
            reusable::revoke(&connect(config_dir).await?, &name, output.output).await
        }
    }
}

async fn create(cluster: &Cluster, args: &TokenArgs) -> Result<()> {
    if let Some(out) = args.out.as_deref().filter(|out| out.exists()) {
        return Err(
            conflict(format!("{} already exists", out.display())).with_hint("choose another file for --out")
        );
    }
    let (token, vault) = match args.uses {
        Some(uses) => (
            reusable::issue(cluster, new_token(cluster, args)?, uses, args.ttl).await?,
            None,
        ),
        None => issue(cluster, args).await?,
    };
    output_token(args, &token, vault.as_ref())
}

/// Returns the text of a token for an agent that joins immediately.
pub(crate) async fn for_agent(cluster: &Cluster, name: &Name) -> Result<Zeroizing<String>> {
    let args = TokenArgs {
        name: name.clone(),
        role: Role::Agent,
        vault: None,
        uses: None,
        ttl: IMMEDIATE_TTL,
        out: None,
        replace: false,
        allow_protect: true,
        output: OutputArgs {
            output: Format::Table,
        },
    };
    Ok(issue(cluster, &args).await?.0.to_text())
}

/// Creates a token without printing anything. Also returns the notes on its use.
pub(crate) async fn with_notes(cluster: &Cluster, args: &TokenArgs) -> Result<(JoinToken, String)> {
    let (token, vault) = issue(cluster, args).await?;
    let notes = notes(&token, vault.as_ref());
    Ok((token, notes))
}

/// Returns a token with a new secret, but without a vault or an expiry time.
fn new_token(cluster: &Cluster, args: &TokenArgs) -> Result<JoinToken> {
    Ok(JoinToken {
        cluster: cluster.context.cluster,
        ca_fingerprint: Fingerprint::of(&cluster.context.root),
        addresses: cluster.addresses.in_order(),
        name: args.name.clone(),
        role: args.role,
        vault: None,
        secret: JoinToken::new_secret()?,
        expires_at: 0,
    })
}

async fn issue(cluster: &Cluster, args: &TokenArgs) -> Result<(JoinToken, Option<AgentVault>)> {
    if args.allow_protect && args.role != Role::Agent {
        return Err(invalid("--allow-protect applies only to agents"));
    }
    let vault = match args.role {
        Role::Agent => Some(vault::find_or_create(cluster, args).await?),
        Role::Controller | Role::Admin | Role::User => None,
    };
    let mut token = new_token(cluster, args)?;
    token.vault = vault
        .as_ref()
        .map(|vault| (vault.keys.vault(), vault.name.clone()));
    let wrapped = match &vault {
        Some(vault) => token.wrap(&vault.keys.encode())?,
        None => Vec::new(),
    };
    let request = v1::CreateTokenRequest {
        request_id: request_id(),
        role: args.role.to_string(),
        name: args.name.to_string(),
        vault: token
            .vault
            .as_ref()
            .map(|(id, _)| bytes_of(id.as_bytes()))
            .unwrap_or_default(),
        join_auth_hash: bytes_of(&token.join_auth_hash()),
        wrapped_vault: wrapped.into(),
        ttl_ms: u64::try_from(args.ttl.as_millis()).unwrap_or(u64::MAX),
        replace: args.replace,
    };
    let response = cluster.call(Control::create_token, &request).await?;
    token.expires_at = response.expires_at;
    if args.allow_protect {
        super::agent::set_permission(cluster, &args.name, true, &request.join_auth_hash).await?;
    }
    Ok((token, vault))
}

/// A new token in its JSON form. `token` is set only if the token was not written to a file.
#[derive(Serialize)]
struct CreatedToken<'a> {
    name: &'a Name,
    role: String,
    vault: Option<&'a Name>,
    /// The other agents that use the vault.
    shared_with: &'a [String],
    expires_at: Option<String>,
    file: Option<String>,
    token: Option<&'a str>,
    /// The number of uses of a reusable token.
    #[serde(skip_serializing_if = "Option::is_none")]
    uses: Option<u32>,
}

/// Describes what the token grants and where it works, in complete lines.
fn notes(token: &JoinToken, vault: Option<&AgentVault>) -> String {
    let mut notes = vault
        .map(|vault| vault.describe_sharing() + "\n")
        .unwrap_or_default();
    if are_loopback(&token.addresses) {
        notes.push_str(&format!(
            "The token works only on the controller's host, because it has only a loopback address. For another host, run `holdfastctl setup --address HOST`, or without systemd {}; then create a new token.\n",
            crate::commands::cluster::address::REMOTE_ACCESS_HINT
        ));
    }
    notes
}

/// Writes the token to the `--out` file or to standard output, with instructions for its use.
fn output_token(args: &TokenArgs, token: &JoinToken, vault: Option<&AgentVault>) -> Result<()> {
    let text = token.to_text();
    let format = args.output.output;
    let created = CreatedToken {
        name: &args.name,
        role: args.role.to_string(),
        vault: vault.map(|vault| &vault.name),
        shared_with: vault.map(|vault| &vault.others[..]).unwrap_or_default(),
        expires_at: output::time(token.expires_at),
        file: args.out.as_ref().map(|out| out.display().to_string()),
        token: args.out.is_none().then_some(text.as_str()),
        uses: args.uses,
    };
    let is_machine_readable = matches!(format, Format::Json | Format::Yaml);
    let (program, options) = match args.role {
        Role::Controller => ("holdfast-controller", "--address HOST"),
        _ if args.allow_protect => ("holdfast-agent", "--install-unit"),
        _ => ("holdfast-agent", "--allow DIR"),
    };
    let (role, name) = (args.role, &args.name);
    let (kind, title, holder, name_option) = match args.uses {
        Some(uses) => (
            "reusable",
            "Reusable",
            format!("{} named {name}-NAME", output::count_of(uses, "agent")),
            format!(" --name {name}-NAME"),
        ),
        None => (
            "single-use",
            "Single-use",
            format!("{role} {name}"),
            String::new(),
        ),
    };
    let until = output::short_time(token.expires_at);
    let notes = notes(token, vault);
    match &args.out {
        Some(out) => {
            let line = Zeroizing::new(format!("{}\n", *text));
            durable::create(out, line.as_bytes(), durable::PRIVATE_FILE)?;
            if is_machine_readable {
                output::report(&output::value(&created, format)?);
                return Ok(());
            }
            message!(
                "Wrote a {kind} token for {holder} to {}, valid until {until}.\n\
                 {notes}Next, on that host: {program} join --token-file {}{name_option} {options}",
                out.display(),
                out.display()
            );
            Ok(())
        }
        None if is_machine_readable => output::print(&Zeroizing::new(output::value(&created, format)?)),
        None => {
            message!("{notes}{title} token for {holder}, valid until {until}:");
            output::print(&Zeroizing::new(format!("{}\n", *text)))
        }
    }
}
