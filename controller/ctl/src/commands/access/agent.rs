//! `agent allow-protect` and `agent deny-protect`: whether a host may register its own sources.

use super::source_members;
use crate::{
    cli::AgentCommand,
    cluster::{Cluster, Control, bytes_of, request_id},
    output,
};
use holdfast_core::{Name, Result};
use holdfast_proto::v1;

pub(crate) async fn run(cluster: &Cluster, command: AgentCommand) -> Result<()> {
    let (args, allow) = match command {
        AgentCommand::AllowProtect(args) => (args, true),
        AgentCommand::DenyProtect(args) => (args, false),
        AgentCommand::AddMember(args) => return source_members::add(cluster, &args).await,
        AgentCommand::RemoveMember(args) => return source_members::remove(cluster, &args).await,
        AgentCommand::SetPrimary(args) => return source_members::set_primary(cluster, &args).await,
        AgentCommand::SetTest(args) => return source_members::set_test(cluster, &args).await,
    };
    let name = &args.name;
    set_permission(cluster, name, allow, &[]).await?;
    output::report_as(
        &serde_json::json!({"name": name, "may_protect": allow}),
        args.output.output,
        || {
            if allow {
                format!("agent {name} may register its own sources with `holdfast-agent protect`\n")
            } else {
                format!("agent {name} may not register sources; its existing sources are unchanged\n")
            }
        },
    )
}

/// Sets the permission of an agent or, unless `token_hash` is empty, of the host that joins with that token.
pub(super) async fn set_permission(
    cluster: &Cluster,
    name: &Name,
    allow: bool,
    token_hash: &[u8],
) -> Result<()> {
    let request = v1::AllowProtectRequest {
        request_id: request_id(),
        agent: name.to_string(),
        allow,
        join_auth_hash: bytes_of(token_hash),
    };
    cluster.call(Control::allow_protect, &request).await.map(drop)
}
