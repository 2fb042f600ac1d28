//! Implements `protect`, which sets up the backups of one service on this host, and undoes that.
//!
//! The command inspects the host and builds a plan of the steps that are still missing. Every step can be repeated, and
//! the first one records what the others will create. An interrupted run can therefore be completed or undone.

mod account;
mod args;
mod host;
mod paths;
mod plan;
mod postgres;
mod record;
mod recovered;
mod redis;
mod registrar;
mod selector;
mod server_file;
mod source;
mod volumes;
mod withdrawal;

pub(crate) use args::ProtectArgs;

use args::Service;
use holdfast_core::ErrorKind;
use holdfast_engine::error::{AgentError, Result};
use holdfast_net::Fault;
use host::{Host, LocalHost};

/// Shows the plan, and runs it once it is confirmed.
pub(crate) async fn run(ProtectArgs { service, options }: ProtectArgs) -> Result<()> {
    if let Service::Recovered { plan } = &service {
        return recovered::run(options, plan.as_ref()).await;
    }
    if options.undo {
        return undo(&LocalHost::read(options)?, &service).await;
    }
    let host = Host::open(options).await?;
    let plan = match &service {
        Service::Postgres(args) => postgres::plan(&host, args).await?,
        Service::Redis(args) => redis::plan(&host, args).await?,
        Service::Files {
            paths,
            exclude,
            on_change,
        } => paths::plan(&host, paths::FILES, paths, exclude, *on_change).await?,
        Service::Git { paths } => paths::plan(&host, paths::GIT, paths, &[], false).await?,
        Service::Volumes(args) => volumes::plan(&host, args).await?,
        Service::Recovered { .. } => return Ok(()),
    };
    plan.confirm_and_run(&host.options).await
}

async fn undo(host: &LocalHost, service: &Service) -> Result<()> {
    let plan = match (withdrawal::pending(host).await?, service) {
        (Some(plan), _) => plan,
        (None, Service::Postgres(args)) => postgres::undo::plan(host, args).await?,
        (None, Service::Redis(args)) => redis::undo::plan(host, args).await?,
        (None, Service::Files { paths, .. }) => paths::undo(host, paths::FILES, paths).await?,
        (None, Service::Git { paths }) => paths::undo(host, paths::GIT, paths).await?,
        (None, Service::Volumes(args)) => volumes::undo(host, args).await?,
        (None, Service::Recovered { .. }) => return Ok(()),
    };
    plan.confirm_and_run(&host.options).await
}

/// An error with the action that resolves it.
fn refusal(kind: ErrorKind, text: impl Into<String>, next: impl Into<String>) -> AgentError {
    Fault::new(kind, text.into()).with_hint(next.into()).into()
}
