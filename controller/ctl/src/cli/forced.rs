//! The options of `site failover` and `site failback` for a site that was lost.

use clap::Args;
use holdfast_core::Name;
use std::path::PathBuf;

#[derive(Debug, Args)]
pub(crate) struct ForceArgs {
    /// Fail over without a quorum. One controller at the site becomes the only member, and recent backups may be lost.
    #[arg(long, requires = "kit")]
    pub(crate) force: bool,
    /// The recovery kit, which authorises a forced failover. It is not sent anywhere.
    #[arg(long, requires = "force")]
    pub(crate) kit: Option<PathBuf>,
    /// Address of the surviving controller, in addition to those in the context.
    #[arg(long, value_name = "HOST:PORT", requires = "force")]
    pub(crate) address: Option<String>,
    /// Generation number of an earlier forced failover whose controllers are also lost.
    #[arg(long, value_name = "N", requires = "force")]
    pub(crate) after_generation: Option<u64>,
    /// Do not ask for confirmation.
    #[arg(long, requires = "force")]
    pub(crate) yes: bool,
}

#[derive(Debug, Args)]
pub(crate) struct FormerMemberArgs {
    /// After a forced failover: import the store directory of a stopped former member. Can be repeated.
    #[arg(long, value_name = "NAME=STORE", value_parser = member_store, requires = "kit")]
    pub(crate) import: Vec<(Name, String)>,
    /// The recovery kit, which opens the imported stores. It is not sent anywhere.
    #[arg(long, requires = "import")]
    pub(crate) kit: Option<PathBuf>,
    /// If the primary store is a bucket: its credentials file. For a member whose directory is lost, STORE is the bucket.
    #[arg(long, value_name = "FILE", requires = "import")]
    pub(crate) credentials: Option<PathBuf>,
    /// Also import members that were already imported or declared lost.
    #[arg(long, requires = "import")]
    pub(crate) again: bool,
    /// Resume retention although the current policies retain less than those of the imported members.
    #[arg(long, requires = "import")]
    pub(crate) accept_policies: bool,
    /// After a forced failover: declare these former members lost, with the backups that only they hold.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    pub(crate) lost: Vec<Name>,
    /// Do not ask for confirmation of --lost.
    #[arg(long, requires = "lost")]
    pub(crate) yes: bool,
}

/// Parses the `NAME=STORE` value of `--import`.
fn member_store(text: &str) -> Result<(Name, String), String> {
    let (name, store) = text.split_once('=').ok_or("expected NAME=STORE")?;
    Ok((
        name.parse::<Name>().map_err(|error| error.to_string())?,
        store.to_owned(),
    ))
}
