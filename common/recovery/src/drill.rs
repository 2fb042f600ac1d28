//! The drill settings of a plan, and the rewrite of its steps into a form that cannot affect production.

use crate::task::{NamedStep, Operation, Task};
use holdfast_core::{Name, SourceRef, UnixMillis};
use holdfast_policy::{RestoreStep, Schedule, millis};
use serde::{Deserialize, Serialize};
use std::num::NonZeroU32;

const GRACE_DEFAULT_MS: u64 = 24 * 3_600_000;

/// When and where a plan is drilled.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DrillSettings {
    /// A schedule in the same syntax as a policy's. `@every` counts from the start of the previous drill.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schedule: Option<String>,
    /// The schedule's time zone; UTC by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timezone: Option<String>,
    /// How long after its scheduled time a drill may remain unfinished; one day by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub grace: Option<String>,
    /// Read only this secondary store.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub store: Option<Name>,
    /// Restore on this agent instead of the agent of each step.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub agent: Option<Name>,
    /// The backups to restore; the newest by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup: Option<DrillBackup>,
}

/// The backups that a drill restores.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DrillBackup {
    /// The backups that a recovery would use now.
    Newest,
    /// The backups that a recovery to the time of a random older backup would use.
    Random,
}

/// The operation that a drill runs instead of a step. Exactly one field must be set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Replacement {
    /// A command whose section in `agent.toml` has `drill = true`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub command: Option<NamedStep>,
    /// A check whose section in `agent.toml` has `drill = true`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub check: Option<NamedStep>,
    /// A restore into scratch space, for example instead of a promotion.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restore: Option<ScratchRestore>,
}

/// A restore of the newest state of a source into scratch space.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ScratchRestore {
    /// The agent that restores.
    pub agent: Name,
    /// The source.
    pub source: SourceRef,
    /// The PostgreSQL timeline to recover, if the archive has forked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeline: Option<NonZeroU32>,
}

impl DrillSettings {
    /// The first scheduled time after `since`.
    pub fn next(&self, since: UnixMillis) -> Option<UnixMillis> {
        self.parse(since).ok()??.next(since)
    }

    /// Returns the deadline by which a drill that started after `since` must have finished.
    pub fn overdue_at(&self, since: UnixMillis) -> Option<UnixMillis> {
        let grace = self.grace.as_deref().and_then(millis).unwrap_or(GRACE_DEFAULT_MS);
        Some(self.next(since)?.saturating_add(grace))
    }

    /// Why the schedule is unusable, if it is.
    pub fn schedule_problem(&self) -> Option<String> {
        self.parse(0).err()
    }

    /// Checks everything except the schedule's pattern and time zone.
    pub(crate) fn check(&self) -> Result<(), String> {
        if self.schedule.is_none() && (self.timezone.is_some() || self.grace.is_some()) {
            return Err("`timezone` and `grace` require `schedule`".into());
        }
        if self
            .grace
            .as_deref()
            .is_some_and(|text| millis(text).is_none_or(|ms| ms == 0))
        {
            return Err("`grace` must be a duration, such as 12h or 2d".into());
        }
        Ok(())
    }

    fn parse(&self, from: UnixMillis) -> Result<Option<Schedule>, String> {
        let zone = self.timezone.as_deref().unwrap_or("UTC");
        let schedule = self
            .schedule
            .as_deref()
            .map(|text| Schedule::parse(text, zone, from));
        schedule.transpose().map_err(|error| error.to_string())
    }
}

impl Replacement {
    pub(crate) fn operation(&self) -> Result<Operation, String> {
        match (&self.command, &self.check, &self.restore) {
            (Some(command), None, None) => Ok(Operation::Command(command.clone())),
            (None, Some(check), None) => Ok(Operation::Check(check.clone())),
            (None, None, Some(restore)) => Ok(restore_operation(
                &restore.source,
                &restore.agent,
                restore.timeline,
            )),
            _ => Err("`drill` requires exactly one of `command`, `check` and `restore`".into()),
        }
    }
}

/// The directory of a restore below the drill's directory. `member` is the source if the step restores a group.
pub fn drill_directory(step: &str, member: Option<&SourceRef>) -> String {
    match member {
        None => step.to_owned(),
        Some(member) => format!("{step}+{}+{}", member.agent, member.source),
    }
}

/// The task that a drill runs instead of `task`; `None` if it skips the step.
pub(crate) fn rewrite(
    task: &Task,
    replacement: Option<&Replacement>,
    plan: &Name,
    settings: Option<&DrillSettings>,
) -> Option<Task> {
    let mut operation = match (replacement, &task.operation) {
        (Some(replacement), _) => replacement.operation().ok()?,
        (None, Operation::Restore(_)) => task.operation.clone(),
        (None, Operation::Standby(standby)) => {
            restore_operation(&standby.source, &standby.agent, standby.timeline)
        }
        (None, _) => return None,
    };
    // A masked copy is restored in scratch space anyway, and can replace only an earlier masked copy.
    if let Operation::Restore(step) = &mut operation
        && !step.masked
    {
        let is_group = step.group.is_some();
        // The drill's `agent` setting overrides the agents of the plan's steps, but not the agent of a replacement.
        let drill_agent = match replacement {
            Some(_) => None,
            None => settings.and_then(|settings| settings.agent.as_ref()),
        };
        for target in step.targets_mut() {
            let member = if is_group { target.source.as_ref() } else { None };
            let directory = drill_directory(&task.name, member);
            // Keep only the options that select the data, and drop those that could affect production. The `to` path is
            // only for display, and is not passed to the agent's job.
            *target = RestoreStep {
                source: target.source.clone(),
                agent: drill_agent.or(target.agent.as_ref()).cloned(),
                to: Some(format!("/SCRATCH/drill-{plan}/{directory}")),
                replay: target.replay,
                timeline: target.timeline,
                accept_loss: target.accept_loss,
                if_suspect: target.if_suspect,
                paths: target.paths.clone(),
                strip_prefix: target.strip_prefix.clone(),
                ..RestoreStep::default()
            };
        }
    }
    let mut rewritten = Task::new(task.name.clone(), task.stage, operation);
    if rewritten.operation.kind() == task.operation.kind() {
        rewritten.timeout_ms = task.timeout_ms;
    }
    // The task is never optional: a recovery may continue after a failed step, but a drill must report the failure.
    Some(rewritten)
}

fn restore_operation(source: &SourceRef, agent: &Name, timeline: Option<NonZeroU32>) -> Operation {
    Operation::Restore(Box::new(RestoreStep {
        source: Some(source.clone()),
        agent: Some(agent.clone()),
        timeline,
        accept_loss: true,
        ..RestoreStep::default()
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RecoveryPlan;
    use serde_json::{Value, json};

    fn plan(drill: &Value, steps: &Value) -> Result<RecoveryPlan, String> {
        let plan = json!({"kind": "RecoveryPlan", "name": "shop", "drill": drill, "steps": steps});
        RecoveryPlan::from_json(&plan.to_string())
    }

    #[test]
    fn a_drill_keeps_only_scratch_restores_and_replacements() {
        let named = |name: &str| json!({"agent": "web", "name": name});
        let steps = json!([
            {"name": "stop", "command": named("stop"), "undo": {"command": named("start")}},
            {"name": "ask", "approval": {}},
            {"name": "promote", "promote": named("main")},
            {"name": "build", "standby": {"agent": "db2", "name": "main", "source": "db1/main"}},
            {"name": "all", "optional": true, "restore": {"group": "shop", "agent": "web", "members": [
                {"source": "db1/dump", "into": "live", "replace": true},
                {"source": "web/files", "to": "/srv", "in_place": true},
            ]}},
            {"name": "live", "check": named("live")},
            {"name": "start", "command": named("start"), "drill": {"check": named("copy")}},
            {"name": "announce", "notify": {"message": "up"}},
        ]);
        let tasks = plan(&json!({"agent": "lab"}), &steps).unwrap().drill_tasks();
        let described: Vec<String> = tasks.iter().map(|task| task.operation.describe()).collect();
        assert_eq!(
            described,
            [
                "restore db1/main to lab:/SCRATCH/drill-shop/build",
                "restore db1/dump to lab:/SCRATCH/drill-shop/all+db1+dump, \
                 web/files to lab:/SCRATCH/drill-shop/all+web+files",
                "check copy on web",
            ]
        );
        for task in tasks {
            assert!(task.undo.is_none() && !task.optional);
            if let Operation::Restore(step) = task.operation {
                assert_eq!((step.validate(), step.is_destructive()), (Ok(()), false));
            }
        }
    }

    #[test]
    fn a_drill_delivers_a_masked_copy() {
        let restore = json!({"source": "db1/main", "agent": "db1", "into": "staging", "masked": true});
        let plan = plan(&json!({}), &json!([{"name": "copy", "restore": restore}])).unwrap();
        assert_eq!(plan.drill_tasks(), plan.tasks());
        assert!(plan.is_masked_copy());
    }

    #[test]
    fn a_stored_plan_with_an_unusable_schedule_can_run() {
        let steps = json!([{"name": "a", "restore": {"source": "a/b", "agent": "a", "to": "/srv"}}]);
        let drill = json!({"schedule": "0 2 * * */FRI"});
        let text =
            json!({"kind": "RecoveryPlan", "name": "shop", "drill": drill, "steps": steps}).to_string();
        assert!(RecoveryPlan::from_json(&text).is_err());
        let settings = RecoveryPlan::from_stored(&text).unwrap().drill.unwrap();
        assert!(settings.schedule_problem().is_some());
        assert_eq!(settings.next(0), None);
    }

    #[test]
    fn invalid_drill_settings_are_refused() {
        let restore = json!([{"name": "a", "restore": {"source": "a/b", "agent": "a", "to": "/srv"}}]);
        let hourly = plan(&json!({"schedule": "@every 1h", "grace": "1m"}), &restore).unwrap();
        assert_eq!(hourly.drill.unwrap().overdue_at(5), Some(3_660_005));
        for (drill, steps, expected) in [
            (json!({"schedule": "often"}), restore.clone(), "5 fields"),
            (json!({"grace": "1d"}), restore, "require `schedule`"),
            (
                json!({}),
                json!([{"name": "a", "approval": {}}]),
                "restores nothing",
            ),
            (
                json!(null),
                json!([{"name": "a", "approval": {}, "drill": {}}]),
                "exactly one",
            ),
        ] {
            let error = plan(&drill, &steps).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
