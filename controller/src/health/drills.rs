//! Alerts for drills that failed, missed a target, are overdue or cannot be scheduled.

use super::{Concern, kinds};
use crate::recovery::drills::PlanDrillStatus;
use holdfast_core::UnixMillis;
use holdfast_net::drill_report::Verdict;
use holdfast_policy::format_duration;

pub(super) fn concerns(statuses: &[PlanDrillStatus], now: UnixMillis) -> Vec<Concern> {
    let mut concerns = Vec::new();
    for status in statuses {
        let name = &status.plan.name;
        let subject = format!("plan {name}");
        let (noun, failed, overdue) = if status.plan.is_masked_copy() {
            (
                "masked copy",
                kinds::masked_copy_failed(name),
                kinds::masked_copy_overdue(name),
            )
        } else {
            ("drill", kinds::drill_failed(name), kinds::drill_overdue(name))
        };
        if let Some(reason) = status
            .plan
            .drill
            .as_ref()
            .and_then(|drill| drill.schedule_problem())
        {
            let text = format!("no drills are started, because `drill.schedule` is invalid: {reason}");
            let concern = Concern::new(
                kinds::drill_schedule_invalid(),
                format!("drill {name} schedule"),
                &subject,
                text,
            );
            concerns.push(concern.with_remedy("correct `drill.schedule`, and apply the plan again"));
        }
        if let Some(last) = status
            .last
            .as_ref()
            .filter(|last| last.report.verdict != Verdict::Passed)
        {
            let outcome = match last.report.verdict {
                Verdict::MissedTarget => "missed a target",
                _ => "failed",
            };
            let reason = last.report.findings.first().map_or("", String::as_str);
            let text = format!("the last {noun} {outcome}: {reason}");
            let concern = Concern {
                since: last.started_at,
                ..Concern::new(
                    failed,
                    format!("drill {name} {}", last.report.verdict.as_str()),
                    &subject,
                    text,
                )
            };
            concerns.push(concern.broken().with_remedy(format!(
                "see `holdfastctl plan report {name}`, fix the cause, and run `holdfastctl plan drill {name}`"
            )));
        }
        if let Some(since) = status.overdue_at.filter(|_| status.is_overdue(now)) {
            let text = match &status.last {
                Some(last) => format!(
                    "the {noun} is overdue; the last completed {noun} started {} ago",
                    format_duration(now.saturating_sub(last.started_at))
                ),
                None => format!("the {noun} is overdue; no {noun} has been completed"),
            };
            let concern = Concern {
                since,
                ..Concern::new(overdue, format!("drill {name} overdue"), &subject, text)
            };
            concerns.push(concern.broken().with_remedy(format!(
                "see `holdfastctl plan runs {name}`, or run `holdfastctl plan drill {name}`"
            )));
        }
    }
    concerns
}
