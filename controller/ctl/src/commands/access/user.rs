//! `user create`, `reissue`, `list` and `revoke`. Creating a user writes a configuration directory with the user's
//! certificate and, optionally, vault keys.

use crate::{
    cli::{CreateUserArgs, OutputArgs, UserCommand},
    cluster::{Cluster, Control, request_id},
    commands::{cluster::address, get},
    output::{self, Format, columns},
};
use holdfast_client::row;
use holdfast_core::{
    Fault, Name, Result,
    fault::{conflict, denied, internal, invalid, io, not_found},
    message,
};
use holdfast_net::{durable, keys::TlsKey, pki::TlsIdentity};
use holdfast_proto::v1;
use holdfast_repo::VaultKeys;
use serde::Serialize;
use std::path::PathBuf;

pub(crate) async fn run(cluster: &Cluster, command: UserCommand) -> Result<()> {
    match command {
        UserCommand::Create(args) => create(cluster, &args, false).await,
        UserCommand::Reissue { name, out, output } => reissue(cluster, name, out, output).await,
        UserCommand::List(args) => {
            let response = cluster
                .call(Control::list_users, &v1::ListUsersRequest {})
                .await?;
            let rows: Vec<UserRow> = response.users.into_iter().map(UserRow::from).collect();
            output::print(&output::rows(&rows, args.output)?)
        }
        UserCommand::Revoke { name, output } => revoke(cluster, &name, output.output).await,
    }
}

/// Creates a user with the permissions of a suspended one.
async fn reissue(cluster: &Cluster, name: Name, out: PathBuf, output: OutputArgs) -> Result<()> {
    let users = cluster
        .call(Control::list_users, &v1::ListUsersRequest {})
        .await?
        .users;
    let Some(user) = users.into_iter().rfind(|user| user.name == name.as_str()) else {
        return Err(not_found(format!("there is no user {name}")).with_hint("holdfastctl user list"));
    };
    if user.state != "suspended" {
        let text = format!(
            "user {name} is {}; credentials can be reissued only for a suspended user",
            user.state
        );
        return Err(conflict(text));
    }
    let vaults = user.vaults.iter().map(|vault| vault.parse().map_err(invalid));
    let args = CreateUserArgs {
        name,
        vault: vaults.collect::<Result<_>>()?,
        role: user.role,
        // The controller shortens this to the original expiry date.
        expires: user.expires_at.saturating_sub(user.created_at),
        keys: user.has_keys,
        out,
        output,
    };
    create(cluster, &args, true).await
}

async fn create(cluster: &Cluster, args: &CreateUserArgs, reissue: bool) -> Result<()> {
    let (name, out) = (&args.name, args.out.display());
    if args.out.try_exists().map_err(io(format!("check {out}")))? {
        return Err(conflict(format!("{out} already exists")).with_hint("choose another directory for --out"));
    }
    // Do the local steps that can fail first, so that a failure does not leave a user without credentials.
    let granted = if args.keys {
        permitted_keys(cluster, &args.vault).await?
    } else {
        Vec::new()
    };
    durable::create_private_dir(&args.out)?;
    let (user, tls) = enrol(cluster, args, reissue).await.inspect_err(|_| {
        // The directory is still empty. If it cannot be removed, the next attempt reports it.
        let _ = std::fs::remove_dir(&args.out);
    })?;
    save(cluster, args, tls, &granted).map_err(|fault| {
        fault.with_hint(format!(
            "remove {out}, run `holdfastctl user revoke {name}`, and create the user again"
        ))
    })?;
    if let Err(fault) = address::advertise_host_name(cluster).await {
        message!(
            "warning: cannot add the controller's host name to its certificate: {fault}; use `holdfastctl address add`"
        );
    }
    output::report_as(&user, args.output.output, || {
        let keys = match granted.len() {
            0 => "no vault keys".to_owned(),
            count => format!("the keys of {}", output::count_of(count, "vault")),
        };
        format!(
            "Created {} {name}, valid until {}.\n\
             {out} contains the credentials and {keys}. Transfer it securely, then delete this copy.\n\
             Next: holdfastctl --config-dir {out} status\n",
            user.role,
            output::short_time(user.expires_millis)
        )
    })
}

/// The keys of the named vaults, or of all vaults.
async fn permitted_keys(cluster: &Cluster, names: &[Name]) -> Result<Vec<(Name, VaultKeys)>> {
    let notes = cluster.context.vault_notes()?;
    let mut granted = Vec::new();
    for vault in get::vaults(cluster).await? {
        let name: Name = vault.name.parse().map_err(invalid)?;
        if !names.is_empty() && !names.contains(&name) {
            continue;
        }
        // Verify the vault's name. Otherwise a compromised controller could rename any vault, and so have its keys
        // given to this user. The name is trusted if it is signed with the keys, or was noted on this machine earlier.
        let signed_name = cluster.context.newest_keys(&vault).and_then(|(_, name, _)| name);
        let trusted_name = signed_name.or_else(|| notes.get(&vault.id).map(|note| note.name.clone()));
        if !names.is_empty() && trusted_name.as_ref() != Some(&name) {
            let text = format!(
                "no user was created: cannot verify that {} is the ID of vault {name}",
                vault.id
            );
            return Err(denied(text).with_hint("holdfastctl doctor"));
        }
        // With outdated keys, the user could not read new backups.
        let keys = cluster.context.current_keys(&vault).map_err(|fault| Fault {
            message: format!("no user was created: {}", fault.message),
            ..fault
        })?;
        granted.push((name, keys));
    }
    Ok(granted)
}

/// Creates the user in the cluster, and returns the user with a new TLS key and certificate.
async fn enrol(cluster: &Cluster, args: &CreateUserArgs, reissue: bool) -> Result<(UserRow, TlsIdentity)> {
    let key = TlsKey::generate()?;
    let request = v1::CreateUserRequest {
        request_id: request_id(),
        name: args.name.to_string(),
        role: args.role.clone(),
        vaults: args.vault.iter().map(Name::to_string).collect(),
        lifetime_ms: args.expires,
        csr_der: key.certificate_request()?.into(),
        has_keys: args.keys,
        reissue,
    };
    let response = cluster.call(Control::create_user, &request).await?;
    let chain = response.chain_der.into_iter().map(Vec::from).collect();
    let tls = TlsIdentity::from_der_chain(chain, key)?;
    Ok((response.user.ok_or_else(no_user)?.into(), tls))
}

/// Writes the new user's configuration directory, including the `granted` vault keys.
fn save(
    cluster: &Cluster,
    args: &CreateUserArgs,
    tls: TlsIdentity,
    granted: &[(Name, VaultKeys)],
) -> Result<()> {
    let context = cluster
        .context
        .for_user(args.out.clone(), tls, cluster.addresses.in_order())?;
    context.save()?;
    for (name, keys) in granted {
        context.keep_keys(keys)?;
        context.note_vault(keys.vault(), name, None)?;
    }
    Ok(())
}

async fn revoke(cluster: &Cluster, name: &Name, format: Format) -> Result<()> {
    let request = v1::RevokeUserRequest {
        request_id: request_id(),
        name: name.to_string(),
    };
    let response = cluster.call(Control::revoke_user, &request).await?;
    let user = UserRow::from(response.user.ok_or_else(no_user)?);
    output::report_as(&user, format, || format!("Revoked user {name}.\n"))?;
    if user.has_keys {
        message!(
            "note: {name} still has vault keys, which decrypt any copy of a store; protect new backups with \
             `holdfastctl key rotate`"
        );
    }
    Ok(())
}

fn no_user() -> Fault {
    internal("the controller's response contains no user")
}

row! {
    /// A user in its stable JSON form.
    #[derive(Serialize)]
    struct UserRow {
        name: String,
        role: String,
        /// The vaults that the user may access; empty for all vaults.
        vaults: Vec<String>,
        has_keys: bool,
        state: String,
        created_at: Option<String>,
        created_by: String,
        expires_at: Option<String>,
        revoked_at: Option<String>,
        /// For two-person approval: the person who created this user while approvals were required.
        counts_as: Option<String>,
        #[serde(skip)]
        expires_millis: u64 = expires_at,
    }
    from v1::User
}

columns! {
    row: UserRow, list = "UserList", name = row.name;

    "NAME" => row.name,
    "ROLE" => row.role,
    "VAULTS" => if row.vaults.is_empty() { "(all)".into() } else { row.vaults.join(",") },
    "KEYS" => if row.has_keys { "yes" } else { "no" },
    "STATE" => row.state,
    "EXPIRES" => output::short_time(row.expires_millis),
    "CREATED BY" => row.created_by,
    wide:
    "COUNTS AS" => row.counts_as.clone().unwrap_or_else(|| "-".into()),
}
