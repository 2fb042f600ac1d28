//! The metrics of recovery drills, by plan.

use super::Gauge;
use crate::recovery::drills::PlanDrillStatus;
use holdfast_core::UnixMillis;
use holdfast_net::drill_report::Verdict;

pub(super) fn gauges(statuses: &[PlanDrillStatus], now: UnixMillis) -> [Gauge; 5] {
    let gauge = |name, help, value: &dyn Fn(&PlanDrillStatus) -> Option<u64>| {
        let labelled =
            |status: &PlanDrillStatus| Some((vec![("plan", status.plan.name.to_string())], value(status)?));
        super::gauge(name, help, statuses.iter().filter_map(labelled))
    };
    [
        gauge(
            "drill_passed",
            "1 if the last drill of a plan succeeded and met its targets",
            &|status| Some(u64::from(status.last.as_ref()?.report.verdict == Verdict::Passed)),
        ),
        gauge(
            "drill_overdue",
            "1 while the scheduled drill of a plan is overdue",
            &|status| status.overdue_at.map(|_| u64::from(status.is_overdue(now))),
        ),
        gauge(
            "drill_timestamp_seconds",
            "Start time of the last drill of a plan",
            &|status| Some(status.last.as_ref()?.started_at / 1000),
        ),
        gauge(
            "drill_rto_seconds",
            "Recovery time that the last drill of a plan measured",
            &|status| Some(status.last.as_ref()?.report.rto.measured_ms?.div_ceil(1000)),
        ),
        gauge(
            "drill_rpo_seconds",
            "Data loss that the last drill of a plan measured",
            &|status| Some(status.last.as_ref()?.report.rpo.measured_ms?.div_ceil(1000)),
        ),
    ]
}
