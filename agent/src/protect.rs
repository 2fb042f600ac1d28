//! Implements `protect`, which sets up the backups of one service on this host, and undoes that.
//!
//! The command inspects the host and builds a plan of the steps that are still missing. Every step can be repeated, and
//! the first one records what the others will create. An interrupted run can therefore be completed or undone.

mod args;
mod recovered;

pub(crate) use args::ProtectArgs;

use args::Subject;
use holdfast_engine::{
    error::Result,
    setup::protect::{
        host::{Host, LocalHost},
        withdrawal,
    },
};

/// Shows the plan, and runs it once it is confirmed.
pub(crate) async fn run(ProtectArgs { subject, options }: ProtectArgs) -> Result<()> {
    let service = match subject {
        Subject::Service(service) => service,
        Subject::Recovered(args) => return recovered::run(options, args.plan.as_ref()).await,
    };
    let setups = holdfast_drivers::setups();
    if options.undo {
        let host = LocalHost::read(options, setups)?;
        let plan = match withdrawal::pending(&host).await? {
            Some(plan) => plan,
            None => service.undo(&host).await?,
        };
        return plan.confirm_and_run(&host.options).await;
    }
    let host = Host::open(options, setups).await?;
    let plan = service.plan(&host).await?;
    plan.confirm_and_run(&host.options).await
}
