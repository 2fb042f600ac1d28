//! Each recovery plan's last drill and next due time. The drill schedule, `status` and the metrics all use this.

use crate::{
    catalog::{
        CatalogView,
        drills::{DrillQueries as _, DrillRecord},
        recovery::RecoveryQueries as _,
    },
    error::Result,
};
use holdfast_core::UnixMillis;
use holdfast_net::drill_report::Verdict;
use holdfast_recovery::RecoveryPlan;

/// The drill status of one recovery plan.
#[derive(Debug, Clone)]
pub(crate) struct PlanDrillStatus {
    pub(crate) plan: RecoveryPlan,
    /// The newest drill that was not stopped. Stopping a drill neither clears a failure nor satisfies the schedule.
    pub(crate) last: Option<DrillRecord>,
    /// When the next drill starts.
    pub(crate) next_at: Option<UnixMillis>,
    /// When the lack of a newer result becomes a problem.
    pub(crate) overdue_at: Option<UnixMillis>,
}

impl PlanDrillStatus {
    pub(crate) fn is_overdue(&self, now: UnixMillis) -> bool {
        self.overdue_at.is_some_and(|at| at <= now)
    }
}

/// Returns the drill status of every plan. Omits plans that this version cannot read; `status` reports those
/// separately.
pub(crate) fn drill_statuses(view: &CatalogView, now: UnixMillis) -> Result<Vec<PlanDrillStatus>> {
    let mut all = Vec::new();
    for record in view.recovery_plans()? {
        let Ok(plan) = record.plan() else {
            continue;
        };
        let drills = view.drill_records(&plan.name)?;
        // The time from which the next drill is scheduled. A time in the future was recorded before the clock was set
        // back. It is replaced by 0, so that it does not suspend the schedule.
        let since = |drill: Option<&DrillRecord>| {
            let since = drill.map_or(record.changed_at, |drill| drill.started_at);
            if since > now { 0 } else { since }
        };
        let last = drills
            .iter()
            .find(|drill| drill.report.verdict != Verdict::Stopped);
        let settings = plan.drill.as_ref();
        all.push(PlanDrillStatus {
            next_at: settings.and_then(|settings| settings.next(since(drills.first()))),
            overdue_at: settings.and_then(|settings| settings.overdue_at(since(last))),
            last: last.cloned(),
            plan,
        });
    }
    Ok(all)
}
