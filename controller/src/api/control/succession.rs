//! The calls with which protection follows a recovered application: those of `holdfast-agent protect recovered`, and
//! the search for a successor.

use super::{Control, name_of};
use crate::recovery::succession::{replacement, withdrawal};
use crate::{
    catalog::{
        Actor, CatalogView, Command, Queries as _,
        model::{Group, GroupChange, JobWork, OriginalState},
        query::groups::GroupQueries as _,
        recovery::RecoveryQueries as _,
        registration::{NewSource, RegistrationChange, SuccessorChange},
    },
    error::{Error, Result},
    recovery::{
        recovered::{self, RecoveredData, inheritance},
        succession::{Request, current, follow, links},
    },
    wire::invalid,
};
use holdfast_core::{ErrorKind, JobId, Name, SourceRef};
use holdfast_policy::succession::End;
use holdfast_proto::v1;

impl Control {
    /// Brings the links between sources up to date, so that a request does not depend on the next periodic check.
    pub(super) async fn record_successors(&self, actor: Actor, retiring: Option<&Name>) -> Result<()> {
        for command in links::changes(&self.catalog.read().await?, &*self.fleet, retiring)? {
            self.catalog.propose(actor.clone(), None, command).await?;
        }
        Ok(())
    }

    /// States which sources a plan restores instead of those that it names.
    pub(super) fn succession_notes(&self, plan: &Name) -> Result<Vec<String>> {
        let view = self.catalog.view();
        let Some(written) = current::written(&view, plan)? else {
            return Ok(Vec::new());
        };
        let findings = self.plan_check_context(&view).current(&written)?.findings;
        let mut notes: Vec<String> = findings.iter().map(ToString::to_string).collect();
        for data in recovered::find(&view, &*self.fleet, plan)? {
            let Some(original) = data.original else { continue };
            let mut all = view
                .source(&original)?
                .into_iter()
                .flat_map(|source| source.successions);
            if all.any(|link| link.since == data.since && link.state == OriginalState::Lost) {
                notes.push(format!(
                    "agent {} counts as lost, so the sources that were replaced raise no alarms; if this was an \
                     exercise, run `holdfastctl plan protect {plan} --dismiss`",
                    original.agent
                ));
                break;
            }
        }
        Ok(notes)
    }

    pub(super) async fn find_successor(
        &self,
        actor: Actor,
        request: v1::FindSuccessorRequest,
    ) -> Result<v1::FindSuccessorResponse> {
        let (view, is_group) = (self.catalog.read().await?, !request.group.is_empty());
        let members = match is_group {
            true => view
                .group(&name_of(&request.group)?)?
                .map_or_else(Vec::new, |group| group.spec.members),
            false => vec![request.source.parse::<SourceRef>().map_err(invalid)?],
        };
        let (scope, mut sources, mut left) = (self.scope(&actor)?, Vec::new(), Vec::new());
        for member in members {
            // An error would reveal the name of another vault's source.
            if is_group && !scope.has_source(&member)? {
                continue;
            }
            scope.check_source(&member)?;
            match view
                .source(&member)?
                .is_some_and(|source| !is_group || !source.successions.is_empty())
            {
                true => sources.push(member),
                false => left.push(member),
            }
        }
        let at = (request.at != 0).then_some(request.at);
        let followed = follow(
            &view,
            &Request {
                sources: &sources,
                is_group,
                at,
                step: None,
            },
        )?;
        let mut notes: Vec<String> = followed.findings.iter().map(ToString::to_string).collect();
        let last_source = followed.chains.concat().pop().map(|link| link.successor);
        let successor = match is_group {
            true => followed.group.map(|name| name.to_string()),
            false => last_source.as_ref().map(SourceRef::to_string),
        };
        let successor = successor.filter(|name| *name != request.group && *name != request.source);
        if let Some(group) = &successor {
            notes.extend(
                left.iter()
                    .map(|name| format!("{name} was not recovered, so group {group} lacks it")),
            );
        }
        let mut ended = None;
        if let ([name], false) = (&sources[..], is_group)
            && let Some(source) = view.source(name)?
        {
            let last_source = last_source.filter(|last| last != name);
            ended = match replacement(&view, &*self.fleet, &source)?.and(last_source) {
                Some(successor) => Some(End::ReplacedBy(successor)),
                None => withdrawal(&view, name)?,
            };
        }
        Ok(v1::FindSuccessorResponse {
            ended: ended.map(|end| end.to_string()).unwrap_or_default(),
            successor: successor.unwrap_or_default(),
            notes,
        })
    }

    pub(super) async fn list_recovered(
        &self,
        agent: &Name,
        request: v1::ListRecoveredRequest,
    ) -> Result<v1::ListRecoveredResponse> {
        self.permitted_vault(agent).await?;
        let (view, mut items) = (self.catalog.read().await?, Vec::new());
        for plan in view.recovery_plans()? {
            if !request.plan.is_empty() && plan.name.as_str() != request.plan {
                continue;
            }
            for data in recovered::find(&view, &*self.fleet, &plan.name)? {
                if data.agent == *agent {
                    items.push(inheritance::describe(&view, &plan.name, &data)?);
                }
            }
        }
        Ok(v1::ListRecoveredResponse { items })
    }

    /// The change that registers `new` for data that a plan has restored on `agent`.
    pub(super) async fn successor_registration(
        &self,
        agent: &Name,
        key: &v1::RecoveredKey,
        new: NewSource,
    ) -> Result<RegistrationChange> {
        let view = self.catalog.read().await?;
        let all = self.recovered_with(&view, agent, &name_of(&key.plan)?)?;
        let original = key.original.parse().ok();
        let is_meant = |data: &&RecoveredData| {
            data.agent == *agent && data.step == key.step && data.original == original
        };
        let data = all.iter().find(is_meant).ok_or_else(nothing_recovered)?;
        Ok(RegistrationChange::Successor(Box::new(inheritance::register(
            &view, data, new,
        )?)))
    }

    pub(super) async fn back_up_recovered(
        &self,
        agent: &Name,
        request: v1::BackUpRecoveredRequest,
    ) -> Result<v1::BackUpRecoveredResponse> {
        self.permitted_vault(agent).await?;
        let (view, plan) = (self.catalog.read().await?, name_of(&request.plan)?);
        let all = self.recovered_with(&view, agent, &plan)?;
        let mut response = v1::BackUpRecoveredResponse::default();
        for group in view.groups()? {
            let recovered = |member| {
                all.iter()
                    .filter(move |data| data.original.as_ref() == Some(member))
            };
            let members: Vec<&RecoveredData> = group.spec.members.iter().flat_map(recovered).collect();
            if members.iter().all(|data| data.agent != *agent) {
                continue;
            }
            match self
                .back_up_group(agent, &group, &members, request.start, &mut response)
                .await
            {
                Err(Error::Refused(refusal)) if !refusal.kind.is_transient() => {
                    response.problems.push(format!(
                        "group {} has no successor: {}; run `holdfastctl plan protect {plan}`",
                        group.spec.name, refusal.text
                    ))
                }
                other => other?,
            }
        }
        // A source that existed before the recovery may not have been backed up since.
        for data in all
            .iter()
            .filter(|data| data.agent == *agent && !data.is_backed_up)
        {
            let (Some(source), true) = (data.source.clone(), inheritance::has_source(&view, data)?) else {
                continue;
            };
            let is_busy = view
                .source(&source)?
                .is_some_and(|source| source.active_job.is_some());
            if request.start && !is_busy && self.catalog.view().group_of(&source)?.is_none() {
                let (job, work, agent) = (JobId::generate(), JobWork::Backup, agent.clone());
                self.start_unless_busy(Command::CreateJob {
                    job,
                    work,
                    source,
                    agent,
                    label: None,
                })
                .await?;
            }
            response.is_running |= is_busy || request.start;
        }
        if !response.is_running {
            self.record_successors(Actor::System, None).await?;
            response.notes.extend(self.succession_notes(&plan)?);
        }
        Ok(response)
    }

    /// Groups the successors of the recovered `members` of `original`, and backs them up together once.
    async fn back_up_group(
        &self,
        agent: &Name,
        original: &Group,
        members: &[&RecoveredData],
        may_start: bool,
        response: &mut v1::BackUpRecoveredResponse,
    ) -> Result<()> {
        let (old_name, view) = (&original.spec.name, self.catalog.read().await?);
        for data in members {
            if inheritance::has_source(&view, data)? {
                continue;
            }
            response.notes.push(format!(
                "group {old_name} gets its successor once the data of step {} on agent {} is protected",
                data.step, data.agent
            ));
            return Ok(());
        }
        let spec = inheritance::group(&view, original, members)?;
        let name = spec.name.clone();
        if may_start && view.group(&name)?.is_none_or(|group| group.spec != spec) {
            let change = RegistrationChange::Successor(Box::new(SuccessorChange::Group(spec)));
            let actor = Actor::Agent(agent.clone());
            self.catalog
                .propose(actor, None, Command::Registration(change))
                .await?;
        }
        // The view is live. In this order, a run that ends in between is not missed.
        let is_running = view.group(&name)?.is_some_and(|group| group.active_run.is_some());
        let is_current = view.good_group_run(&name, None)?.is_some_and(|(run, _)| {
            let has = |data: &RecoveredData| {
                run.members
                    .iter()
                    .any(|member| Some(&member.source) == data.source.as_ref())
            };
            members
                .iter()
                .all(|data| run.started_at >= data.since && has(data))
        });
        if is_current {
            response.notes.push(format!(
                "group {name} backs up the members of {old_name} together"
            ));
        } else if is_running || may_start {
            if !is_running {
                self.start_unless_busy(Command::Group(GroupChange::Start { name, planned: None }))
                    .await?;
            }
            response.is_running = true;
        } else {
            response.problems.push(format!(
                "group {name} has no good run; see `holdfastctl get group-runs {name}`"
            ));
        }
        Ok(())
    }

    /// The schedule may have started the same backup at that moment.
    async fn start_unless_busy(&self, command: Command) -> Result<()> {
        match self.catalog.propose(Actor::System, None, command).await {
            Err(Error::Refused(refusal)) if refusal.kind == ErrorKind::Conflict => Ok(()),
            other => other.map(drop),
        }
    }

    /// All data of a plan's last recovery. Refused unless some of it is on `agent`.
    fn recovered_with(&self, view: &CatalogView, agent: &Name, plan: &Name) -> Result<Vec<RecoveredData>> {
        let all = recovered::find(view, &*self.fleet, plan)?;
        let is_involved = all.iter().any(|data| data.agent == *agent);
        is_involved.then_some(all).ok_or_else(nothing_recovered)
    }
}

fn nothing_recovered() -> Error {
    Error::not_found("the plan's last run restored no such data on this host")
}
