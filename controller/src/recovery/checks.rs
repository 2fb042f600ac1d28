//! Checks every recovery plan periodically, so that `status` can report a plan that could not run.

use super::{notify::ChannelMap, readiness::PlanCheckContext};
use crate::{
    catalog::{
        CatalogView, Command,
        recovery::{RecoveryChange, RecoveryQueries as _},
    },
    cluster::mirror::tail_spans::TailSpans,
    duty::{Duty, LeaderTerm, Next},
    error::{Error, Result},
    fleet::Fleet,
};
use holdfast_core::{Name, UnixMillis};
use holdfast_notify::ChannelConfig;
use holdfast_recovery::{Finding, RecoveryPlan, RunId, RunKind, RunState};
use std::{collections::BTreeMap, sync::Arc, time::Duration};

const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The interval between checks of a plan that is ready.
const READY_INTERVAL_MS: u64 = 6 * 3_600_000;
/// The interval between checks of a plan that is not ready.
const NOT_READY_INTERVAL_MS: u64 = 15 * 60_000;

/// The duty that starts a check of each recovery plan when one is due.
#[derive(Clone)]
pub struct PlanChecks {
    fleet: Arc<dyn Fleet>,
    channels: Arc<ChannelMap>,
    tails: TailSpans,
}

impl PlanChecks {
    /// Creates the duty for these agents and notification channels.
    #[must_use]
    pub fn new(fleet: Arc<dyn Fleet>, channels: Arc<BTreeMap<Name, ChannelConfig>>) -> Self {
        Self {
            fleet,
            channels,
            tails: TailSpans::default(),
        }
    }

    /// Makes checks also count the streamed WAL in the stream tails.
    #[must_use]
    pub fn with_tails(self, tails: TailSpans) -> Self {
        Self { tails, ..self }
    }

    /// Returns the context in which a plan is checked.
    pub(crate) fn check_context<'a>(
        &'a self,
        view: &'a CatalogView,
        now: UnixMillis,
    ) -> PlanCheckContext<'a> {
        PlanCheckContext {
            view,
            tails: self.tails.clone(),
            fleet: &*self.fleet,
            channels: &self.channels,
            now,
        }
    }
}

#[async_trait::async_trait]
impl Duty for PlanChecks {
    fn name(&self) -> &'static str {
        "plan checks"
    }

    async fn step(&mut self, leader: &LeaderTerm) -> Result<Next> {
        let (view, mut started) = (leader.view(), Vec::new());
        for record in view.recovery_plans()? {
            // `status` reports an invalid plan.
            let Ok(plan) = record.plan() else { continue };
            let context = self.check_context(&view, leader.now());
            if !is_due(&context, &plan)? {
                continue;
            }
            let run = context.new_check(RunId::generate(), &plan)?;
            match leader
                .propose(Command::Recovery(RecoveryChange::Start(Box::new(run))))
                .await
            {
                Ok(_) => started.push(record.name.to_string()),
                Err(Error::Refused(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(if started.is_empty() {
            Next::idle(POLL_INTERVAL)
        } else {
            Next::did(POLL_INTERVAL, format!("started checks of {}", started.join(", ")))
        })
    }
}

fn is_due(context: &PlanCheckContext<'_>, plan: &RecoveryPlan) -> Result<bool> {
    // Wait for a check that is in progress, and for a real run, which changes the targets that a check examines.
    let runs = context.view.recovery_runs(&plan.name)?;
    if runs
        .iter()
        .any(|run| matches!(run.kind, RunKind::Real | RunKind::Check) && !run.state.is_over())
    {
        return Ok(false);
    }
    let Some(check) = context.last_check(plan)? else {
        return Ok(true);
    };
    let age = context.now.abs_diff(check.started_at);
    if check.state == RunState::Succeeded {
        return Ok(age >= READY_INTERVAL_MS);
    }
    // If the last check found a problem in the catalog, such as a missing agent or backup, it could not examine that
    // step on its host. Check again as soon as the catalog has no such problem.
    let prevented_agent_check = |finding: &Finding| finding.is_blocking && finding.reported_by.is_none();
    Ok(age >= NOT_READY_INTERVAL_MS
        || (check.findings.iter().any(prevented_agent_check) && context.catalog_problems(plan)?.is_empty()))
}
