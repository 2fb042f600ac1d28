//! Executes the steps of recovery plans. A job supplies only names; everything else comes from `agent.toml`.

mod check;
mod command;
mod host;
mod ledger;
mod preflight;
mod projection;

pub(crate) use ledger::record_start;

use holdfast_core::{Code, Result, fault};
use holdfast_driver_postgres::{
    config::standby,
    jobs::standby::{self, promote},
};
use holdfast_engine::{
    job_context::{JobContext, Phase, succeeded},
    sources,
};
use holdfast_policy::host_recovery::COMMANDS;
use holdfast_proto::v1::{ActionWork, JobResult, action_work::Action};
use std::time::Duration;

/// Longer timeouts are reduced to this, so that deadlines cannot overflow.
const TIMEOUT_MAX: Duration = Duration::from_secs(30 * 24 * 3600);

/// Runs an action in this process.
pub(crate) async fn run(context: &JobContext, work: &ActionWork) -> Result<JobResult> {
    let (config, drill) = (&context.config, work.drill.as_deref());
    let timeout = (work.timeout_ms > 0).then(|| Duration::from_millis(work.timeout_ms).min(TIMEOUT_MAX));
    let summary = match &work.action {
        Some(Action::Command(name)) => {
            context.set_phase(Phase::Run);
            if drill.is_none() && COMMANDS.contains(&name.as_str()) {
                host::run(context, name, work.recovery.as_ref(), timeout).await?
            } else {
                command::run(context, name, drill, timeout).await?
            }
        }
        Some(Action::Check(name)) => {
            context.set_phase(Phase::Check);
            check::run(context, name, drill, timeout).await?
        }
        Some(Action::BuildStandby(build)) => {
            let section = standby(config, &build.name, drill)?;
            return standby::build(context, section, build).await;
        }
        Some(Action::Promote(promote)) => {
            let section = standby(config, &promote.name, drill)?;
            return promote::run(context, section, promote.force, timeout).await;
        }
        Some(Action::Preflight(preflight)) => {
            context.set_phase(Phase::Check);
            return preflight::run(context, &preflight.steps).await;
        }
        None => {
            return Err(fault::invalid(
                "this agent does not support that kind of step; upgrade it",
            ));
        }
    };
    Ok(succeeded(sources::findings(Code::Result, vec![summary])))
}
