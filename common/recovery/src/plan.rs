//! The document `kind: RecoveryPlan`, its validation, and its conversion to tasks.
//!
//! A [`Step`] is an entry as the user wrote it. A [`Task`] is a validated step with its defaults applied, which a run
//! executes.

use crate::{
    drill::{self, DrillSettings, Replacement},
    task::{ApprovalStep, NamedStep, NotifyStep, Operation, PromoteStep, StandbyStep, Task},
};
use holdfast_core::{Name, SourceRef};
use holdfast_policy::{RestoreStep, host_recovery::STOP, millis};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeSet,
    ops::{Not, RangeInclusive},
};

/// Maximum size of a plan as JSON, in bytes. Every run holds a copy, and a request for approval shows it.
pub const DOCUMENT_MAX: usize = 32 * 1024;
/// Maximum number of steps in a plan, not counting undo steps.
const STEPS_MAX: usize = 100;
/// Maximum number of steps in one `parallel` list, because an agent runs 16 jobs at a time.
const PARALLEL_MAX: usize = 16;
/// Maximum number of contacts, and of channels in one step.
const LIST_MAX: usize = 20;
/// Maximum length of a description, contact or message, in bytes.
const TEXT_MAX: usize = 1000;
/// The valid range of durations: one second to 30 days.
const DURATION_MS: RangeInclusive<u64> = 1000..=30 * 24 * 3_600_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Kind {
    RecoveryPlan,
}

/// The steps that recover an application, and the recovery objectives.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RecoveryPlan {
    kind: Kind,
    /// The plan's name, which is unique in the cluster.
    pub name: Name,
    /// Free text.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub description: String,
    /// The recovery point objective: the longest period whose writes may be lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rpo: Option<String>,
    /// The recovery time objective: the longest acceptable duration of a run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rto: Option<String>,
    /// The people to call, as free text.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub contacts: Vec<String>,
    /// Members of the restored groups that the plan deliberately does not recover.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub omit: Vec<SourceRef>,
    /// Stop the databases at the last time for which the restored files are complete.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub consistent: bool,
    /// When and where the plan is drilled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drill: Option<DrillSettings>,
    /// The steps, in order.
    pub steps: Vec<Step>,
}

/// A step as written: exactly one operation, or a `parallel` list.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Step {
    /// Required, except for `parallel` lists and undo steps.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<Name>,
    /// Runs a command.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub command: Option<NamedStep>,
    /// Waits until a check passes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub check: Option<NamedStep>,
    /// Builds a PostgreSQL standby.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub standby: Option<StandbyStep>,
    /// Promotes a PostgreSQL standby.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub promote: Option<PromoteStep>,
    /// Restores a source or a group.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restore: Option<RestoreStep>,
    /// Waits for a person.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub approval: Option<ApprovalStep>,
    /// Sends a message.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub notify: Option<NotifyStep>,
    /// Steps that run concurrently.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub parallel: Vec<Step>,
    /// A duration; the default depends on the operation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout: Option<String>,
    /// The run continues if this step fails.
    #[serde(skip_serializing_if = "Not::not")]
    pub optional: bool,
    /// The step that reverses this one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub undo: Option<Box<Step>>,
    /// What a drill does instead of this step.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drill: Option<Replacement>,
}

impl RecoveryPlan {
    /// Whether the plan recovers a lost host. Such a plan can run only while the owner of the new host consents.
    pub fn recovers_host(&self) -> bool {
        let commands = self.steps.iter().filter_map(|step| step.command.as_ref());
        commands
            .map(|command| command.name.as_str())
            .any(|name| name == STOP)
    }

    /// Parses and validates a plan.
    pub fn from_json(text: &str) -> Result<Self, String> {
        let plan = Self::from_stored(text)?;
        plan.check_schedule()?;
        Ok(plan)
    }

    /// Like [`Self::from_json`], but accepts an unusable drill schedule. An earlier release may have stored one, and it
    /// must not prevent a recovery.
    pub fn from_stored(text: &str) -> Result<Self, String> {
        check_size(text)?;
        let plan: Self = serde_json::from_str(text).map_err(|error| error.to_string())?;
        plan.check_runnable()?;
        Ok(plan)
    }

    /// Serialises the plan as the catalog stores it.
    pub fn to_json(&self) -> Result<String, String> {
        let text = serde_json::to_string(self).map_err(|error| error.to_string())?;
        check_size(&text)?;
        Ok(text)
    }

    /// Checks everything that does not depend on the catalog.
    pub fn check(&self) -> Result<(), String> {
        self.check_runnable()?;
        self.check_schedule()
    }

    fn check_schedule(&self) -> Result<(), String> {
        match self.drill.as_ref().and_then(DrillSettings::schedule_problem) {
            Some(why) => Err(format!("drill: {why}")),
            None => Ok(()),
        }
    }

    /// Like [`Self::check`], but ignores the drill schedule, which a run does not need.
    pub fn check_runnable(&self) -> Result<(), String> {
        parse_duration("rpo", self.rpo.as_deref())?;
        parse_duration("rto", self.rto.as_deref())?;
        check_text("description", &self.description)?;
        check_list("contacts", self.contacts.len())?;
        for contact in &self.contacts {
            check_text("contacts", contact)?;
        }
        let tasks = self.flatten()?;
        if tasks.is_empty() || tasks.len() > STEPS_MAX {
            return Err(format!("a plan must have 1 to {STEPS_MAX} steps"));
        }
        let mut names = BTreeSet::new();
        let undo_tasks = tasks.iter().filter_map(|task| task.undo.as_deref());
        if let Some(task) = tasks
            .iter()
            .chain(undo_tasks)
            .find(|task| !names.insert(&task.name))
        {
            return Err(format!("two steps are named {}", task.name));
        }
        if let Some(drill) = &self.drill {
            drill.check().map_err(|why| format!("drill: {why}"))?;
            self.check_drill()?;
        }
        self.to_json().map(|_| ())
    }

    /// The RPO target in milliseconds.
    pub fn rpo_ms(&self) -> Option<u64> {
        self.rpo.as_deref().and_then(millis)
    }

    /// The RTO target in milliseconds.
    pub fn rto_ms(&self) -> Option<u64> {
        self.rto.as_deref().and_then(millis)
    }

    /// The steps in document order, with `parallel` lists expanded. An invalid plan has none.
    pub fn tasks(&self) -> Vec<Task> {
        self.flatten().unwrap_or_default()
    }

    /// The tasks of a drill: restores into scratch space, and the replacements of other steps.
    pub fn drill_tasks(&self) -> Vec<Task> {
        let steps = self
            .steps
            .iter()
            .flat_map(|entry| entry.members().unwrap_or_default());
        let tasks = self.tasks().into_iter().zip(steps);
        tasks
            .filter_map(|(task, step)| {
                drill::rewrite(&task, step.drill.as_ref(), &self.name, self.drill.as_ref())
            })
            .collect()
    }

    /// Whether a drill of this plan only delivers a masked copy.
    pub fn is_masked_copy(&self) -> bool {
        matches!(&self.drill_tasks()[..], [task] if task.operation.is_masked_copy())
    }

    /// The source whose backup a drill restores instead of running the named step.
    pub fn drill_source(&self, step_name: &str) -> Option<&SourceRef> {
        let entries = self.steps.iter();
        let mut steps = entries.flat_map(|entry| entry.members().unwrap_or_default());
        let step = steps.find(|found| found.name.as_ref().is_some_and(|name| name.as_str() == step_name))?;
        Some(&step.drill.as_ref()?.restore.as_ref()?.source)
    }

    /// Checks that a drill of this plan would restore some data.
    pub fn check_drill(&self) -> Result<(), String> {
        if self
            .drill_tasks()
            .iter()
            .any(|task| task.operation.recovers_data())
        {
            return Ok(());
        }
        Err("a drill of this plan restores nothing; add a `restore` step, or add `drill: {restore: {source: SOURCE, \
             agent: AGENT}}` to the step that recovers the data"
            .into())
    }

    /// Validates the steps and converts them to tasks. The steps of a `parallel` list share one stage.
    fn flatten(&self) -> Result<Vec<Task>, String> {
        let mut tasks = Vec::new();
        for (stage, entry) in self.steps.iter().enumerate() {
            let with_step_number = |why: String| format!("step {}: {why}", stage + 1);
            for step in entry.members().map_err(with_step_number)? {
                let name = step
                    .name
                    .as_ref()
                    .ok_or_else(|| with_step_number("`name` is required".into()))?;
                let task = step.task(name.to_string(), stage);
                tasks.push(task.map_err(|why| format!("step {name}: {why}"))?);
            }
        }
        Ok(tasks)
    }
}

impl Step {
    /// The steps of a `parallel` list, or else this step.
    fn members(&self) -> Result<&[Self], String> {
        if self.parallel.is_empty() {
            return Ok(std::slice::from_ref(self));
        }
        let bare = Self {
            name: self.name.clone(),
            parallel: self.parallel.clone(),
            ..Self::default()
        };
        if *self != bare {
            return Err("a `parallel` list accepts only `name`; set other options on its steps".into());
        }
        if self.parallel.len() > PARALLEL_MAX {
            return Err(format!("a `parallel` list must not exceed {PARALLEL_MAX} steps"));
        }
        if self.parallel.iter().any(|step| !step.parallel.is_empty()) {
            return Err("`parallel` lists cannot be nested".into());
        }
        Ok(&self.parallel)
    }

    /// Validates the step and converts it, with its undo step, to a task.
    fn task(&self, name: String, stage: usize) -> Result<Task, String> {
        let mut task = Task::new(name, stage, self.operation()?);
        task.timeout_ms = parse_duration("timeout", self.timeout.as_deref())?.unwrap_or(task.timeout_ms);
        if self.optional && self.approval.is_some() {
            return Err("an approval cannot be optional".into());
        }
        // A notification is always optional. A recovery must not depend on a mail server, which the same disaster may
        // have destroyed.
        task.optional = self.optional || self.notify.is_some();
        // Validate the step's drill replacement. The result is discarded, because only `drill_tasks` needs it.
        self.drill.as_ref().map(Replacement::operation).transpose()?;
        if let Some(undo) = &self.undo {
            if undo.undo.is_some() || undo.drill.is_some() || !undo.parallel.is_empty() {
                return Err("an undo step cannot have `undo`, `drill` or `parallel`".into());
            }
            let name = undo
                .name
                .as_ref()
                .map_or_else(|| format!("undo-{}", task.name), Name::to_string);
            let undo = undo.task(name, stage).map_err(|why| format!("undo: {why}"))?;
            task.undo = Some(Box::new(undo));
        }
        Ok(task)
    }

    fn operation(&self) -> Result<Operation, String> {
        let others = self
            .command
            .iter()
            .filter(|command| command.name.as_str() != STOP);
        if others.chain(&self.check).any(|step| !step.decisions.is_empty()) {
            return Err(format!("`decisions` applies only to the command {STOP}"));
        }
        let all = [
            self.command.clone().map(Operation::Command),
            self.check.clone().map(Operation::Check),
            self.standby.clone().map(Operation::Standby),
            self.promote.clone().map(Operation::Promote),
            self.restore.clone().map(Box::new).map(Operation::Restore),
            self.approval.clone().map(Operation::Approval),
            self.notify.clone().map(Operation::Notify),
        ];
        let mut found = all.into_iter().flatten();
        let (Some(operation), None) = (found.next(), found.next()) else {
            return Err(
                "exactly one of `command`, `check`, `restore`, `standby`, `promote`, `approval` and `notify` is \
                 required"
                    .into(),
            );
        };
        match &operation {
            Operation::Restore(step) => step.validate()?,
            Operation::Approval(step) => check_text("message", &step.message)?,
            Operation::Notify(step) if step.message.trim().is_empty() => {
                return Err("`message` must not be empty".into());
            }
            Operation::Notify(step) => {
                check_text("message", &step.message)?;
                check_list("channels", step.channels.len())?;
            }
            _ => {}
        }
        Ok(operation)
    }
}

fn parse_duration(key: &str, text: Option<&str>) -> Result<Option<u64>, String> {
    let parse = |text| {
        let valid = millis(text).filter(|ms| DURATION_MS.contains(ms));
        valid.ok_or_else(|| format!("`{key}` must be a duration from 1s to 30d, such as 90s, 15m or 4h"))
    };
    text.map(parse).transpose()
}

fn check_text(key: &str, text: &str) -> Result<(), String> {
    if text.len() > TEXT_MAX {
        return Err(format!("a text in `{key}` must not exceed {TEXT_MAX} bytes"));
    }
    Ok(())
}

fn check_list(key: &str, len: usize) -> Result<(), String> {
    if len > LIST_MAX {
        return Err(format!("`{key}` must not exceed {LIST_MAX} entries"));
    }
    Ok(())
}

fn check_size(json: &str) -> Result<(), String> {
    if json.len() > DOCUMENT_MAX {
        return Err(format!(
            "a plan must not exceed {DOCUMENT_MAX} bytes as JSON; split it"
        ));
    }
    Ok(())
}
