//! `protect postgres`. It plans the set-up of a server with `--url`, and leaves a local server to the PostgreSQL driver.

mod login;
mod method;
mod saved;
mod steps;
mod undo;

use async_trait::async_trait;
use clap::Args;
use holdfast_core::Result;
use holdfast_driver_postgres::PostgresArgs;
use holdfast_engine::setup::protect::{
    Service,
    host::{Host, LocalHost},
    plan::Plan,
    selector,
};
use holdfast_postgres_spec::KIND as SUBCOMMAND;
use saved::{Remote, Saved};

/// Protect a running PostgreSQL server.
///
/// For a server on this host, creates a role and streams WAL for point-in-time recovery. With --url, uses the best
/// method that the server permits: physical replication, a logical stream for each database, or dumps alone. The server
/// is not restarted.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  holdfast-agent protect postgres
  holdfast-agent protect postgres --port 5433 --name reports --dry-run
  holdfast-agent protect postgres --url postgresql://backup@db.example.com
  holdfast-agent protect postgres --undo")]
pub(crate) struct ProtectArgs {
    #[command(flatten)]
    local: PostgresArgs,
    #[command(flatten)]
    remote: Remote,
}

impl ProtectArgs {
    fn selects_local_server(&self) -> bool {
        self.local.port.is_some() || self.local.data_dir.is_some()
    }
}

#[async_trait(?Send)]
impl Service for ProtectArgs {
    async fn plan<'a>(&self, host: &'a Host) -> Result<Plan<'a>> {
        let named = host
            .named_record(SUBCOMMAND)
            .filter(|_| !self.selects_local_server());
        let remote = match named.map(Saved::of).transpose()?.flatten() {
            _ if self.remote.url.is_some() => self.remote.with_absolute_paths()?,
            Some(saved) => saved.remote,
            None => return self.local.plan(host).await,
        };
        steps::plan(host, remote, self.local.password_file.as_deref()).await
    }

    async fn undo<'a>(&self, host: &'a LocalHost) -> Result<Plan<'a>> {
        if self.selects_local_server() {
            return self.local.undo(host).await;
        }
        let address = match self.remote.url {
            Some(_) => Some(self.remote.with_absolute_paths()?.addresses()?),
            None => None,
        };
        let matches = |record: &_| (address.as_ref()).is_none_or(|address| Saved::is_for(record, address));
        let Some(record) = selector::record_to_undo(host, SUBCOMMAND, matches)? else {
            return Ok(selector::nothing_to_undo());
        };
        let Some(mut saved) = Saved::of(record)? else {
            return self.local.undo(host).await;
        };
        if address.is_some() && self.local.password_file.is_some() {
            // The recorded role may no longer exist.
            saved.remote.url.clone_from(&self.remote.url);
        }
        undo::plan(host, record, saved, self.local.password_file.as_deref()).await
    }
}
