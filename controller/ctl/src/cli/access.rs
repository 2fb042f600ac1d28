//! `user` and `approve`: who may use the cluster, and two-person approval.

use super::{OutputArgs, examples};
use clap::{Args, Subcommand};
use holdfast_core::Name;
use std::path::PathBuf;

#[derive(Debug, Subcommand)]
pub(crate) enum UserCommand {
    /// Create a user and write its credentials to a directory.
    ///
    /// The directory can be passed to --config-dir. Other gRPC clients use its files ca.crt, user.crt and user.key.
    #[command(after_help = examples::USER_CREATE)]
    Create(CreateUserArgs),
    /// Issue new credentials for a user that `takeover` imported.
    ///
    /// The user keeps its role, vaults and expiry date. A store can predate a revocation, so first confirm that the
    /// user should still have access.
    Reissue {
        /// Name of the suspended user.
        name: Name,
        /// Directory to create; must not exist.
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// List the users.
    List(OutputArgs),
    /// Revoke a user and close its connections.
    Revoke {
        /// Name of the user.
        name: Name,
        #[command(flatten)]
        output: OutputArgs,
    },
}

#[derive(Debug, Args)]
pub(crate) struct CreateUserArgs {
    /// Name of the user.
    pub(crate) name: Name,
    /// A viewer reads the cluster's state. An auditor also reads the audit log. An operator runs backups and restores.
    /// An admin also changes settings and deletes backups.
    #[arg(long, value_parser = ["admin", "operator", "viewer", "auditor"])]
    pub(crate) role: String,
    /// How long the credentials are valid, such as 12h or 90d.
    #[arg(long, value_name = "DURATION", default_value = "365d", value_parser = lifetime_ms)]
    pub(crate) expires: u64,
    /// Limit the user to this vault. May be repeated [default: all vaults].
    #[arg(long)]
    pub(crate) vault: Vec<Name>,
    /// Include the keys of the permitted vaults, which are needed to read backup content.
    #[arg(long)]
    pub(crate) keys: bool,
    /// Directory to create; must not exist.
    #[arg(long, value_name = "DIR")]
    pub(crate) out: PathBuf,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

#[derive(Debug, Args)]
pub(crate) struct ApproveArgs {
    /// ID of the request to show [default: list the open requests].
    pub(crate) id: Option<u64>,
    /// Approve the request.
    #[arg(long, requires = "id", group = "action")]
    pub(crate) yes: bool,
    /// Reject the request, or withdraw its approval.
    #[arg(long, requires = "id", group = "action")]
    pub(crate) reject: bool,
    /// Require two-person approval from now on. There must be a second administrator.
    #[arg(long, conflicts_with = "id", group = "action")]
    pub(crate) enable: bool,
    /// Stop requiring two-person approval. This needs approval itself.
    #[arg(long, conflicts_with = "id", group = "action")]
    pub(crate) disable: bool,
    /// With --enable, also require approval for reading backup content and for local restores. With --disable, stop
    /// requiring only that.
    #[arg(long, conflicts_with_all = ["id", "yes", "reject"], requires = "action")]
    pub(crate) reads: bool,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

fn lifetime_ms(text: &str) -> Result<u64, String> {
    holdfast_policy::millis(text)
        .filter(|millis| *millis >= 1000)
        .ok_or_else(|| format!("{text:?} is not a valid duration; use a value such as 12h or 90d"))
}

#[derive(Debug, Args)]
pub(crate) struct RenewArgs {
    /// Replace the keys that `key lock` has encrypted, because the passphrase is lost. Lock them again afterwards.
    #[arg(long)]
    pub(crate) forget_passphrase: bool,
    /// Recovery kit file.
    #[arg(long)]
    pub(crate) kit: PathBuf,
    /// Address of a controller (HOST or HOST:PORT) [default: from the context].
    #[arg(long)]
    pub(crate) address: Option<String>,
    /// Name of the administrator [default: from the context].
    #[arg(long)]
    pub(crate) admin: Option<Name>,
}
