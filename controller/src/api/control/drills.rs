//! Starting drills, and exporting their signed reports.

use super::{Control, name_of};
use crate::{
    catalog::{
        Actor, Command, Queries as _,
        drills::{DrillChange, DrillQueries as _, DrillRecord},
        keys,
        recovery::RecoveryQueries as _,
    },
    error::{Error, Result},
    recovery::drills::{Target, html, new_run},
    report_file,
    wire::{id, invalid},
};
use holdfast_core::JobId;
use holdfast_proto::v1;
use holdfast_recovery::{DrillBackup, RecoveryPlan, ReplacedAgents, RunKind};

/// Maximum number of drills in one response.
const LISTED_MAX: usize = 1000;

impl Control {
    pub(super) async fn start_drill(
        &self,
        actor: Actor,
        request: v1::StartDrillRequest,
    ) -> Result<v1::StartDrillResponse> {
        let name = name_of(&request.plan)?;
        let run: JobId = if request.run.is_empty() {
            JobId::generate()
        } else {
            id(&request.run)?
        };
        let target = match (request.at, request.backup.as_str()) {
            (0, "") => Target::Planned,
            (0, "newest") => Target::Backup(DrillBackup::Newest),
            (0, "random") => Target::Backup(DrillBackup::Random),
            (at, "") if at > self.catalog.now() => {
                return Err(invalid("the time to recover to is in the future"));
            }
            (at, "") => Target::Time(at),
            _ => {
                return Err(invalid(
                    "a drill takes either a time, or the backup `newest` or `random`",
                ));
            }
        };
        self.record_successors(Actor::System, None).await?;
        let view = self.catalog.read().await?;
        let record = view.recovery_plan(&name)?.ok_or_else(|| {
            Error::not_found(format!("there is no plan {name}; see `holdfastctl get plans`"))
        })?;
        let mut plan = RecoveryPlan::from_stored(&record.document)
            .and_then(|plan| plan.check_drill().map(|()| plan))
            .map_err(|error| invalid(format!("plan {name}: {error}")))?;
        plan.consistent = request.consistent.unwrap_or(plan.consistent);
        // The client chooses the run's ID, so a retried request finds its drill and does not start another.
        let existing = view.recovery_run(run)?;
        if existing.is_none_or(|existing| existing.plan.name != name || existing.kind != RunKind::Drill) {
            let agents = ReplacedAgents::parse(&plan, &request.agents).map_err(invalid)?;
            let run = new_run(&self.plan_check_context(&view), run, plan, target, agents)?;
            let change = DrillChange::Start(Box::new(run));
            self.catalog.propose(actor, None, Command::Drill(change)).await?;
        }
        Ok(v1::StartDrillResponse { run: run.to_string() })
    }

    pub(super) async fn list_drill_reports(
        &self,
        _actor: Actor,
        request: v1::ListDrillReportsRequest,
    ) -> Result<v1::ListDrillReportsResponse> {
        let view = self.catalog.read().await?;
        let mut drills: Vec<DrillRecord> = match request.plan.as_str() {
            "" => view.all(&[keys::DRILL_RECORD])?,
            plan => view.drill_records(&name_of(plan)?)?,
        };
        drills.sort_by_key(|drill| std::cmp::Reverse(drill.started_at));
        let summaries = drills
            .iter()
            .take(LISTED_MAX)
            .map(|drill| serde_json::to_string(&drill.report.summary()));
        Ok(v1::ListDrillReportsResponse {
            summaries: summaries
                .collect::<Result<_, _>>()
                .map_err(|error| Error::Internal(error.to_string()))?,
        })
    }

    pub(super) async fn get_drill_report(
        &self,
        _actor: Actor,
        request: v1::GetDrillReportRequest,
    ) -> Result<v1::GetDrillReportResponse> {
        let (plan, run) = (name_of(&request.plan)?, request.run);
        let view = self.catalog.read().await?;
        if view
            .open_drill(&plan)?
            .is_some_and(|open| open.run.to_string() == run)
        {
            return Err(Error::conflict(format!("drill {run} has not finished")));
        }
        let mut drills = view.drill_records(&plan)?.into_iter();
        let Some(DrillRecord { mut report, .. }) =
            drills.find(|drill| run.is_empty() || drill.report.run == run)
        else {
            let which = if run.is_empty() { "" } else { "such " };
            let text = format!("plan {plan} has no {which}drill report; see `holdfastctl plan reports`");
            return Err(Error::not_found(text));
        };
        // Reports from older Holdfast versions lack the `skipped` list, so derive it from the steps.
        if report.skipped.is_empty() {
            let steps = report.steps.iter().filter(|step| step.state == "skipped");
            report.skipped = steps
                .map(|step| format!("step {} was skipped", step.name))
                .collect();
        }
        let page = request.html.then(|| html(&report));
        let file = report_file::signed(&report, page, &self.certificates.current().tls)?;
        Ok(v1::GetDrillReportResponse { file: file.into() })
    }
}
