//! `token create --uses`, `token list` and `token revoke`: tokens with which several agents can join.

use super::vault::create_vault;
use crate::{
    cluster::{Cluster, Control, bytes_of, request_id},
    output::{self, Format, columns},
};
use holdfast_client::row;
use holdfast_core::{Name, Result, fault::invalid};
use holdfast_net::token::JoinToken;
use holdfast_proto::v1;
use serde::Serialize;
use std::time::Duration;

/// Number of random bytes in a vault's name. They keep it from matching a host's name, which selects a host's vault.
const VAULT_SUFFIX_BYTES: usize = 6;

/// Registers `token`, and creates one vault for each use.
///
/// Vaults of earlier tokens are never reused, because only the controllers could tell whether they are empty.
pub(super) async fn issue(
    cluster: &Cluster,
    mut token: JoinToken,
    uses: u32,
    ttl: Duration,
) -> Result<JoinToken> {
    if !token.is_reusable() {
        return Err(invalid("--uses applies only to agents"));
    }
    cluster.context.check_can_sign(&token.name)?;
    let (name, join_auth_hash) = (token.name.to_string(), bytes_of(&token.join_auth_hash()));
    let request = v1::CreateReusableTokenRequest {
        request_id: request_id(),
        name: name.clone(),
        join_auth_hash: join_auth_hash.clone(),
        uses,
        ttl_ms: u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX),
    };
    token.expires_at = cluster
        .call(Control::create_reusable_token, &request)
        .await?
        .expires_at;
    let mut vaults = Vec::new();
    for _ in 0..uses {
        let suffix = hex::encode(&JoinToken::new_secret()?[..VAULT_SUFFIX_BYTES]);
        let vault: Name = format!("{name}-{suffix}").parse().map_err(invalid)?;
        let keys = create_vault(cluster, &vault).await?;
        cluster.context.note_vault(keys.vault(), &vault, None)?;
        vaults.push(v1::TokenVault {
            vault: bytes_of(keys.vault().as_bytes()),
            wrapped_vault: token.wrap(&keys.encode())?.into(),
        });
    }
    let request = v1::AssignTokenVaultsRequest {
        request_id: request_id(),
        name,
        join_auth_hash,
        vaults,
    };
    cluster.call(Control::assign_token_vaults, &request).await?;
    Ok(token)
}

pub(super) async fn list(cluster: &Cluster, format: Format) -> Result<()> {
    let response = cluster
        .call(Control::list_reusable_tokens, &v1::ListReusableTokensRequest {})
        .await?;
    let rows: Vec<TokenRow> = response.tokens.into_iter().map(TokenRow::from).collect();
    output::print(&output::rows(&rows, format)?)
}

pub(super) async fn revoke(cluster: &Cluster, name: &Name, format: Format) -> Result<()> {
    let request = v1::RevokeReusableTokenRequest {
        request_id: request_id(),
        name: name.to_string(),
    };
    cluster.call(Control::revoke_reusable_token, &request).await?;
    output::report_as(
        &serde_json::json!({"name": name, "revoked": true}),
        format,
        || format!("revoked token {name}; the agents that have joined with it are not affected\n"),
    )
}

row! {
    /// A reusable token in its stable JSON form.
    #[derive(Serialize)]
    struct TokenRow {
        name: String,
        state: String,
        uses: u32,
        remaining: u32,
        agents: Vec<String>,
        created_at: Option<String>,
        expires_at: Option<String>,
        #[serde(skip)]
        expires_millis: u64 = expires_at,
    }
    from v1::ReusableToken
}

columns! {
    row: TokenRow, list = "TokenList", name = row.name;

    "NAME" => row.name,
    "STATE" => row.state,
    "USES" => row.uses,
    "REMAINING" => row.remaining,
    "EXPIRES" => output::short_time(row.expires_millis),
    wide:
    "AGENTS" => row.agents.join(","),
}
