//! The report of a recovery drill, shared by the controller that writes it and the client that shows it.

use holdfast_core::ClusterId;
use serde::{Deserialize, Serialize};

/// The label of an agent's finding that a real recovery could not start the restored server on its host.
pub const CANNOT_START: &str = "cannot-start";

/// The result of a drill.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Verdict {
    /// The recovery succeeded within both targets, the scratch data was removed, and the plan's check passed.
    Passed,
    /// The recovery succeeded, but exceeded the RTO or RPO target.
    MissedTarget,
    /// A step, the cleanup or the plan's check failed.
    Failed,
    /// An operator stopped the drill.
    Stopped,
}

impl Verdict {
    /// The name in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Passed => "passed",
            Self::MissedTarget => "missed-target",
            Self::Failed => "failed",
            Self::Stopped => "stopped",
        }
    }
}

/// A measured recovery time (RTO) or data loss (RPO), and its target.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Measure {
    /// The measured value; `None` if the recovery did not succeed.
    pub measured_ms: Option<u64>,
    /// The target; `None` if the plan sets none.
    pub target_ms: Option<u64>,
}

impl Measure {
    /// Whether the target was missed. A target without a measurement counts as missed.
    pub fn is_missed(self) -> bool {
        self.target_ms
            .is_some_and(|target| self.measured_ms.is_none_or(|measured| measured > target))
    }

    /// The measurement as text, for example `12m 5s (target 1h)`.
    pub fn text(self) -> String {
        let measured = self.measured_ms.map_or_else(|| "not measured".into(), duration);
        match self.target_ms {
            None => measured,
            Some(target) if self.measured_ms.is_some() && self.is_missed() => {
                format!("{measured} (target {}, missed)", duration(target))
            }
            Some(target) => format!("{measured} (target {})", duration(target)),
        }
    }
}

/// One step of a drill.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    /// Its name in the plan.
    pub name: String,
    /// Its type, for example `restore`.
    pub kind: String,
    /// The agent that ran it; empty if none did.
    pub agent: String,
    /// `succeeded`, `failed`, `interrupted`, `skipped` or `not-run`.
    pub state: String,
    /// How long the step took; `None` if it did not run.
    pub duration_ms: Option<u64>,
    /// Its result, or why it was skipped.
    pub detail: String,
}

/// A drill in a list or trend.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    /// The plan.
    pub plan: String,
    /// The ID of the run.
    pub run: String,
    /// When the drill started, in RFC 3339 format.
    pub started_at: String,
    /// The result.
    pub verdict: Verdict,
    /// The time to recover.
    pub rto: Measure,
    /// The period whose writes were not recovered.
    pub rpo: Measure,
}

/// A snapshot that a drill selected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsedSnapshot {
    /// The step that selected it.
    pub step: String,
    /// Its source.
    pub source: String,
    /// Its ID.
    pub snapshot: String,
    /// The time before which every write was restored, in RFC 3339 format. `None` if it is unknown or the step failed.
    pub recovery_point: Option<String>,
}

/// The report of one drill.
///
/// The catalog stores it, so a new field must be omitted when empty, and needs a new cluster level. The *cluster level*
/// is a version number that determines which features the controllers may use.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The parts of a real recovery that this drill did not test. The field comes first, so that readers of the JSON
    /// see it first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub skipped: Vec<String>,
    /// The cluster.
    pub cluster: ClusterId,
    /// The plan.
    pub plan: String,
    /// The ID of the run.
    pub run: String,
    /// Who started the drill, as in audit records.
    pub requested_by: String,
    /// The only store that was read; `None` means any store.
    pub store: Option<String>,
    /// When the drill started, in RFC 3339 format.
    pub started_at: String,
    /// When the cleanup finished, in RFC 3339 format.
    pub finished_at: String,
    /// The result.
    pub verdict: Verdict,
    /// The time from the start until the last step succeeded.
    pub rto: Measure,
    /// The longest period whose writes a restore did not recover.
    pub rpo: Measure,
    /// The time that the drill recovered to, in RFC 3339 format; `None` means the newest state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target_time: Option<String>,
    /// The snapshots that its steps selected.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub snapshots: Vec<UsedSnapshot>,
    /// All steps of the plan, then the cleanup.
    pub steps: Vec<Step>,
    /// Failures, missed targets and warnings.
    pub findings: Vec<String>,
    /// Earlier drills of the plan, newest first.
    pub trend: Vec<Summary>,
}

impl Report {
    /// A qualification of the verdict, for example `, with 5 of 7 steps skipped`. Empty if no step was skipped.
    pub fn qualification(&self) -> String {
        let steps = self.steps.iter().filter(|step| step.kind != "cleanup");
        match steps.clone().filter(|step| step.state == "skipped").count() {
            0 => String::new(),
            skipped => format!(", with {skipped} of {} steps skipped", steps.count()),
        }
    }

    /// The findings that `skipped` does not repeat.
    pub fn other_findings(&self) -> impl Iterator<Item = &String> {
        let findings = self.findings.iter();
        findings.filter(|finding| !self.skipped.contains(finding))
    }

    /// The state that the drill recovered, in words.
    pub fn target(&self) -> &str {
        self.target_time.as_deref().unwrap_or("the newest state")
    }

    /// The drill's entry in a list.
    pub fn summary(&self) -> Summary {
        Summary {
            plan: self.plan.clone(),
            run: self.run.clone(),
            started_at: self.started_at.clone(),
            verdict: self.verdict,
            rto: self.rto,
            rpo: self.rpo,
        }
    }
}

/// A duration such as `1h 5s`, rounded up to seconds so that it is never understated.
pub fn duration(millis: u64) -> String {
    let seconds = millis.div_ceil(1000);
    let parts = [
        (seconds / 86_400, 'd'),
        (seconds / 3600 % 24, 'h'),
        (seconds / 60 % 60, 'm'),
        (seconds % 60, 's'),
    ];
    let parts = parts.iter().filter(|(number, _)| *number > 0);
    let parts: Vec<String> = parts.map(|(number, unit)| format!("{number}{unit}")).collect();
    if parts.is_empty() {
        "0s".into()
    } else {
        parts.join(" ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_is_met_only_by_a_measurement_within_it() {
        for (measured_ms, target_ms, is_missed, text) in [
            (Some(60_000), Some(60_000), false, "1m (target 1m)"),
            (Some(60_001), Some(60_000), true, "1m 1s (target 1m, missed)"),
            (None, Some(3_600_000), true, "not measured (target 1h)"),
            (Some(0), None, false, "0s"),
        ] {
            let measure = Measure {
                measured_ms,
                target_ms,
            };
            assert_eq!((measure.is_missed(), measure.text().as_str()), (is_missed, text));
        }
    }
}
