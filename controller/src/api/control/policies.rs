//! The calls for policies, schedules, retention and holds, and the one that lists duties.

use super::{
    Control,
    lists::{after_of, fit_page, next_of},
    name_of, unexpected,
};
use crate::{
    catalog::{
        Actor, CatalogView, Command, Queries as _, Reply,
        model::{JobWork, PolicyChange, Source},
        paged,
        query::groups::GroupQueries as _,
    },
    duties::wait_reason,
    error::{Error, Result},
    policies::{Policies, default_zone},
    retention::retention,
    scheduling::forecast_schedule,
    scope::visible_page,
    wire::{invalid, wire_ref},
};
use holdfast_core::{Name, limits};
use holdfast_policy::{Policy, STANDARD, Schedule};
use holdfast_proto::v1;
use std::collections::BTreeMap;

/// The reserved policy name that means "no policy".
const NONE: &str = "none";
/// Default number of upcoming runs listed for a source.
const RUNS_DEFAULT: usize = 5;
/// Maximum number of upcoming runs listed for a source.
const RUNS_MAX: usize = 100;

/// Parses the `policy` field of a source document.
pub(super) fn parse_policy_change(policy: &str) -> Result<PolicyChange> {
    Ok(match policy {
        "" => PolicyChange::Standard,
        NONE => PolicyChange::None,
        name => PolicyChange::Is(name_of(name)?),
    })
}

impl Control {
    pub(super) async fn hold_snapshot(
        &self,
        actor: Actor,
        request: v1::HoldSnapshotRequest,
    ) -> Result<v1::HoldSnapshotResponse> {
        let command = Command::HoldSnapshot {
            snapshot: self.snapshot_for(&actor, &request.snapshot)?,
            reason: request.reason,
            until: request.until,
        };
        self.propose(actor, &request.request_id, command).await?;
        Ok(v1::HoldSnapshotResponse {})
    }

    pub(super) async fn put_policy(
        &self,
        actor: Actor,
        request: v1::PutPolicyRequest,
    ) -> Result<v1::PutPolicyResponse> {
        let policy = self.check_policy(&request.name, &request.document, &[]).await?;
        let command = Command::PutPolicy {
            name: policy.name,
            document: request.document,
            time_zone: policy.time_zone.unwrap_or(default_zone(&self.catalog.view())?),
        };
        match self.propose(actor, &request.request_id, command).await? {
            Reply::Put { created, changed } => Ok(v1::PutPolicyResponse {
                // The built-in policy exists before its first record.
                created: created && request.name != STANDARD,
                changed,
            }),
            other => Err(unexpected(&other)),
        }
    }

    /// Parses a policy and validates it against the cluster. The `planned_sites` are about to get a store.
    pub(super) async fn check_policy(
        &self,
        name: &str,
        document: &str,
        planned_sites: &[Name],
    ) -> Result<Policy> {
        if name == NONE {
            return Err(invalid(
                "the name `none` is reserved for sources without a policy; choose another name",
            ));
        }
        let policy =
            Policy::from_json(document).map_err(|error| invalid(format!("policy {name}: {error}")))?;
        policy
            .check()
            .map_err(|error| invalid(format!("policy {name}: {error}")))?;
        if policy.name.as_str() != name {
            return Err(invalid(format!(
                "the document defines policy {}, not {name}",
                policy.name
            )));
        }
        // An unusable channel is accepted, because `status` reports it.
        let channels = self.channels.list()?;
        let known: Vec<&str> = channels.iter().map(|channel| channel.name.as_str()).collect();
        let unknown = policy
            .notify
            .iter()
            .flatten()
            .find(|name| !known.contains(&name.as_str()));
        if let Some(unknown) = unknown {
            let known = if known.is_empty() {
                "no channels are configured".to_owned()
            } else {
                format!("configured channels: {}", known.join(", "))
            };
            return Err(invalid(format!(
                "policy {name}: notify: there is no channel {unknown}; {known}"
            )));
        }
        // `health.sites` manages the secondary stores.
        self.health.sites.check_policy(&policy, planned_sites)?;
        let view = self.catalog.read().await?;
        check_day_fields(&view, &policy)?;
        if let Some(agent) = &policy.test_agent
            && view.agent(agent)?.is_none()
        {
            return Err(invalid(format!(
                "policy {name}: test_agent: there is no agent {agent}; choose one from `holdfastctl get agents`, or remove the setting"
            )));
        }
        Ok(policy)
    }

    pub(super) async fn delete_policy(
        &self,
        actor: Actor,
        request: v1::DeletePolicyRequest,
    ) -> Result<v1::DeletePolicyResponse> {
        let command = Command::DeletePolicy {
            name: name_of(&request.name)?,
        };
        self.propose(actor, &request.request_id, command).await?;
        Ok(v1::DeletePolicyResponse {})
    }

    pub(super) async fn list_policies(
        &self,
        actor: Actor,
        _: v1::ListPoliciesRequest,
    ) -> Result<v1::ListPoliciesResponse> {
        let view = self.catalog.read().await?;
        let mut source_counts: BTreeMap<Name, u64> = BTreeMap::new();
        let scope = self.scope(&actor)?;
        let redact = scope.redactor()?;
        for source in paged(|after, limit| view.sources(after, limit)) {
            let source = source?;
            if scope.has_source(&source.source)?
                && let Some(scheduling) = view.source_plan(&source.source)?
            {
                *source_counts.entry(scheduling.policy).or_default() += 1;
            }
        }
        let policies = Policies::read(&view)?;
        let policies = policies
            .iter()
            .filter(|policy| !scope.is_limited() || source_counts.contains_key(&policy.record.name));
        let policies = policies.map(|policy| v1::Policy {
            name: policy.record.name.to_string(),
            document: redact(&policy.record.document),
            time_zone: policy.timetable.zone().iana_name().unwrap_or("UTC").to_owned(),
            changed_at: policy.record.changed_at,
            sources: source_counts
                .get(&policy.record.name)
                .copied()
                .unwrap_or_default(),
        });
        Ok(v1::ListPoliciesResponse {
            policies: policies.collect(),
        })
    }

    pub(super) async fn list_schedule(
        &self,
        actor: Actor,
        request: v1::ListScheduleRequest,
    ) -> Result<v1::ListScheduleResponse> {
        let v1::ListScheduleRequest { source, runs, after } = request;
        let runs = match runs as usize {
            0 => RUNS_DEFAULT,
            runs => runs.min(RUNS_MAX),
        };
        let view = self.catalog.read().await?;
        let policies = Policies::read(&view)?;
        let scope = self.scope(&actor)?;
        let redact = scope.redactor()?;
        let scheduled = |source: &Source| -> Result<v1::ScheduledSource> {
            let mut scheduled = self.schedule_of(&view, &policies, source, runs)?;
            scheduled.waits_for = redact(&scheduled.waits_for);
            Ok(scheduled)
        };
        if let Some(source) = source {
            let name = self.source_for(&actor, Some(&source))?;
            let source = view.source(&name)?.ok_or_else(|| no_source(&name))?;
            return Ok(v1::ListScheduleResponse {
                sources: vec![scheduled(&source)?],
                next: String::new(),
            });
        }
        let after = after_of(&after)?;
        fit_page(limits::LIST_PAGE, |limit| {
            let page = visible_page(
                after.as_deref(),
                limit,
                |after, limit| view.sources(after, limit),
                |source| scope.has_source(&source.source),
            )?;
            let sources = page.items.iter().map(&scheduled);
            Ok(v1::ListScheduleResponse {
                sources: sources.collect::<Result<_>>()?,
                next: next_of(&page),
            })
        })
    }

    fn schedule_of(
        &self,
        view: &CatalogView,
        policies: &Policies,
        source: &Source,
        runs: usize,
    ) -> Result<v1::ScheduledSource> {
        let now = self.catalog.now();
        let name = &source.source;
        let Some(forecast) = forecast_schedule(view, policies, source, now)? else {
            return Ok(v1::ScheduledSource {
                source: Some(wire_ref(name)),
                ..v1::ScheduledSource::default()
            });
        };
        let timetable = forecast.timetable();
        let interval = forecast.adapted.as_ref().map(|(interval, _)| interval);
        let next = forecast.run.map(|run| {
            let following = timetable.following(&name.to_string(), &run, runs - 1);
            std::iter::once(run.begins).chain(following).collect()
        });
        let delay_cause = if forecast.is_due(now) {
            let jobs = view.active_jobs(None)?;
            let running = jobs.iter().filter(|job| job.work == JobWork::Backup).count();
            let is_collecting = view.is_gc_exclusive()?;
            wait_reason(source, self.fleet.as_ref(), running, is_collecting)
        } else {
            None
        };
        let group = view.scheduling_group(name)?;
        let run_after = if forecast.run.is_none() {
            forecast.policy.policy.run_after.as_ref()
        } else {
            None
        };
        // Report the first reason that applies: a schedule that can never run, the cause that delays a due run, the
        // source's group, or its `run_after` source.
        let waits_for = forecast
            .obstacle
            .clone()
            .or(delay_cause.map(|cause| cause.to_string()))
            .or(group.map(|group| format!("the next run of group {}", group.spec.name)))
            .or_else(|| run_after.map(|predecessor| format!("the next backup of {predecessor}")));
        Ok(v1::ScheduledSource {
            source: Some(wire_ref(name)),
            policy: forecast.plan.policy.to_string(),
            time_zone: timetable.zone().iana_name().unwrap_or("UTC").to_owned(),
            next: next.unwrap_or_default(),
            waits_for: waits_for.unwrap_or_default(),
            failures: forecast.plan.failures,
            is_retry: forecast.run.is_some_and(|run| run.is_retry),
            // The time of the last complete backup. `plan` is the source's scheduling record.
            whole_at: forecast.plan.whole_at,
            overdue_at: forecast.overdue_at.unwrap_or_default(),
            priority: forecast.policy.policy.priority.to_string(),
            interval_ms: interval.map_or(0, |interval| interval.millis),
            interval_reason: interval.map(ToString::to_string).unwrap_or_default(),
        })
    }

    pub(super) async fn resume_retention(
        &self,
        actor: Actor,
        request: v1::ResumeRetentionRequest,
    ) -> Result<v1::ResumeRetentionResponse> {
        match self
            .propose(actor, &request.request_id, Command::ResumeRetention)
            .await?
        {
            Reply::Count(count) => Ok(v1::ResumeRetentionResponse {
                was_paused: count > 0,
            }),
            other => Err(unexpected(&other)),
        }
    }

    pub(super) async fn accept_change(
        &self,
        actor: Actor,
        request: v1::AcceptChangeRequest,
    ) -> Result<v1::AcceptChangeResponse> {
        let command = Command::AcceptChange {
            source: self.source_for(&actor, request.source.as_ref())?,
        };
        match self.propose(actor, &request.request_id, command).await? {
            Reply::Count(count) => Ok(v1::AcceptChangeResponse {
                was_in_doubt: count > 0,
            }),
            other => Err(unexpected(&other)),
        }
    }

    pub(super) async fn plan_retention(
        &self,
        actor: Actor,
        request: v1::PlanRetentionRequest,
    ) -> Result<v1::PlanRetentionResponse> {
        let name = self.source_for(&actor, request.source.as_ref())?;
        let view = self.catalog.read().await?;
        if view.source(&name)?.is_none() {
            return Err(no_source(&name));
        }
        let policies = Policies::read(&view)?;
        let scheduling = view.source_plan(&name)?;
        let Some(policy) = scheduling
            .as_ref()
            .and_then(|record| policies.get(&record.policy))
        else {
            return Err(Error::not_found(format!(
                "source {name} has no policy, so its snapshots are never deleted automatically"
            )));
        };
        let preview = retention(&view, &name, policy, self.catalog.both_clocks()?)?;
        // `fates` are the retention decisions, and `stays` the reasons for keeping a snapshot.
        let snapshots = preview.fates.into_iter().map(|decision| v1::PlannedSnapshot {
            snapshot: decision.snapshot.id.as_bytes().to_vec().into(),
            sequence: decision.snapshot.sequence,
            finished_at: decision.snapshot.finished_at,
            partial: decision.snapshot.partial,
            stays: decision.stays,
        });
        Ok(v1::PlanRetentionResponse {
            policy: policy.record.name.to_string(),
            snapshots: snapshots.collect(),
        })
    }

    pub(super) async fn list_tasks(
        &self,
        _: Actor,
        _: v1::ListTasksRequest,
    ) -> Result<v1::ListTasksResponse> {
        let tasks = self.board.states().into_iter().map(|(name, state)| v1::Task {
            name: name.to_owned(),
            stepped_at: state.stepped_at,
            done_at: state.done_at,
            done: state.done,
            error: state.error,
        });
        let now = self.catalog.now();
        let takeover = self.maintenance.state().takeover.map(|done| v1::Task {
            name: "takeover".into(),
            stepped_at: now,
            done_at: now,
            done,
            error: String::new(),
        });
        let mut tasks: Vec<_> = tasks.chain(takeover).collect();
        for name in self.board.overdue() {
            let error = "the task has missed its deadline".to_owned();
            match tasks.iter_mut().find(|task| task.name == name) {
                Some(task) if task.error.is_empty() => task.error = error,
                Some(_) => {}
                None => tasks.push(v1::Task {
                    name,
                    error,
                    ..v1::Task::default()
                }),
            }
        }
        Ok(v1::ListTasksResponse { tasks })
    }
}

/// Refuses a new schedule whose day fields cron would interpret differently. An unchanged schedule is accepted, so that
/// a stored policy keeps its meaning and can be applied again.
fn check_day_fields(view: &CatalogView, policy: &Policy) -> Result<()> {
    let stored = view
        .policy(&policy.name)?
        .and_then(|record| Policy::from_json(&record.document).ok());
    let stored = stored
        .map(|stored| [stored.schedule, stored.test_restore])
        .unwrap_or_default();
    for (new, old) in [&policy.schedule, &policy.test_restore].into_iter().zip(&stored) {
        if let Some(text) = new
            && new != old
            && Schedule::differs_from_cron(text)
        {
            return Err(invalid(format!(
                "policy {}: schedule {text:?} is ambiguous because it restricts both day fields and one begins with `*`; set one of \
                 them to `*` (\"0 3 * * 0#1\" is the first Sunday of a month), or use a range such as 1-31/2 to run when either matches",
                policy.name
            )));
        }
    }
    Ok(())
}

fn no_source(name: &holdfast_core::SourceRef) -> Error {
    Error::not_found(format!("there is no source {name}; see `get sources`"))
}
