//! Implements `protect`, which sets up the backups of one service on this host, and undoes that.
//!
//! The command inspects the host and builds a plan of the steps that are still missing. Every step can be repeated, and
//! the first one records what the others will create. An interrupted run can therefore be completed or undone.

mod allow_undo;
mod args;
mod recovered;

pub(crate) use args::ProtectArgs;

use args::Subject;
use holdfast_core::{Result, fault};
use holdfast_engine::setup::protect::{
    host::{Host, LocalHost},
    record::Record,
    withdrawal,
};

/// Shows the plan, and runs it once it is confirmed.
pub(crate) async fn run(
    ProtectArgs {
        subject,
        options,
        allow_undo,
    }: ProtectArgs,
) -> Result<()> {
    let (kind, service) = match subject {
        Subject::Service(kind, service) => (kind, service),
        Subject::Recovered(_) if allow_undo => {
            return Err(fault::invalid(
                "omit --allow-undo, and then run `holdfast-agent allow-undo SOURCE`",
            ));
        }
        Subject::Recovered(args) => return recovered::run(options, args.plan.as_ref()).await,
    };
    let setups = holdfast_drivers::setups();
    if options.undo {
        let host = LocalHost::read(options, setups, crate::kinds::tables())?;
        let plan = match withdrawal::pending(&host).await? {
            Some(plan) => plan,
            None => service.undo(&host).await?,
        };
        let result = plan.confirm_and_run(&host.options).await;
        return result.and(allow_undo::withdraw(&host.options, &host.config, &host.records));
    }
    let host = Host::open(options, setups, crate::kinds::tables()).await?;
    let plan = service.plan(&host).await?;
    let result = plan.confirm_and_run(&host.options).await;
    // The set-up of a standby ends with an error while it waits for an approval, and is then not repeated.
    let is_saved =
        Record::read_all(&host.options.config).is_ok_and(|records| records.len() > host.records.len());
    if result.is_ok() || is_saved {
        return result.and(allow_undo::offer(&host.options, &kind, &host.records, allow_undo));
    }
    result
}
