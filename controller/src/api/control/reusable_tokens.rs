//! Creates, lists and revokes reusable join tokens.

use super::{Control, name_of, unexpected};
use crate::{
    catalog::{
        Actor, Command, Reply,
        reusable_tokens::{ReusableTokenQueries as _, TokenChange, TokenVault},
    },
    error::Result,
    wire::{id, invalid},
};
use holdfast_core::limits;
use holdfast_proto::v1;

impl Control {
    pub(super) async fn create_reusable_token(
        &self,
        actor: Actor,
        request: v1::CreateReusableTokenRequest,
    ) -> Result<v1::CreateTokenResponse> {
        let change = TokenChange::Create {
            name: name_of(&request.name)?,
            auth_hash: auth_hash(&request.join_auth_hash)?,
            uses: request.uses,
            ttl_ms: request.ttl_ms,
        };
        match self.change_token(actor, &request.request_id, change).await? {
            Reply::Token { expires_at } => Ok(v1::CreateTokenResponse { expires_at }),
            other => Err(unexpected(&other)),
        }
    }

    pub(super) async fn assign_token_vaults(
        &self,
        actor: Actor,
        request: v1::AssignTokenVaultsRequest,
    ) -> Result<v1::AssignTokenVaultsResponse> {
        // The catalog checks the details. This only keeps large requests out of its log.
        let size: usize = request.vaults.iter().map(|vault| vault.wrapped_vault.len()).sum();
        if request.vaults.len() > limits::TOKEN_USES_MAX as usize || size > limits::KEY_OBJECT_MAX {
            return Err(invalid(
                "there are too many vaults, or their wrapped keys are too long",
            ));
        }
        let mut vaults = Vec::new();
        for vault in &request.vaults {
            vaults.push(TokenVault {
                id: id(&vault.vault)?,
                wrapped_keys: vault.wrapped_vault.to_vec(),
            });
        }
        let change = TokenChange::AssignVaults {
            name: name_of(&request.name)?,
            auth_hash: auth_hash(&request.join_auth_hash)?,
            vaults,
        };
        self.change_token(actor, &request.request_id, change).await?;
        Ok(v1::AssignTokenVaultsResponse {})
    }

    pub(super) async fn list_reusable_tokens(
        &self,
        _: Actor,
        _: v1::ListReusableTokensRequest,
    ) -> Result<v1::ListReusableTokensResponse> {
        let view = self.catalog.read().await?;
        let (used, now) = (view.used_vaults()?, self.catalog.now());
        let mut tokens = Vec::new();
        for token in view.reusable_tokens()? {
            let (state, remaining) = match token.free_vaults(&used).count() {
                _ if token.expires_at <= now => ("expired", 0),
                _ if token.vaults.is_none() => ("incomplete", 0),
                0 => ("exhausted", 0),
                free => ("valid", free),
            };
            tokens.push(v1::ReusableToken {
                name: token.name.to_string(),
                state: state.into(),
                uses: token.uses,
                remaining: u32::try_from(remaining).unwrap_or(u32::MAX),
                agents: token.agents.iter().map(ToString::to_string).collect(),
                created_at: token.created_at,
                expires_at: token.expires_at,
            });
        }
        tokens.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(v1::ListReusableTokensResponse { tokens })
    }

    pub(super) async fn revoke_reusable_token(
        &self,
        actor: Actor,
        request: v1::RevokeReusableTokenRequest,
    ) -> Result<v1::RevokeReusableTokenResponse> {
        let name = name_of(&request.name)?;
        self.change_token(actor, &request.request_id, TokenChange::Revoke { name })
            .await?;
        Ok(v1::RevokeReusableTokenResponse {})
    }

    async fn change_token(&self, actor: Actor, request_id: &[u8], change: TokenChange) -> Result<Reply> {
        self.propose(actor, request_id, Command::ReusableToken(change))
            .await
    }
}

fn auth_hash(bytes: &[u8]) -> Result<[u8; 32]> {
    bytes
        .try_into()
        .map_err(|_| invalid("join_auth_hash must be 32 bytes"))
}
