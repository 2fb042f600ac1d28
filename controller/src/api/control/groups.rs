//! Groups and their runs. A group can span vaults, so these calls require access to all of them.

use super::{
    Control,
    lists::{after_of, fit_page, limit_of, next_of},
    name_of, unexpected,
};
use crate::{
    catalog::{
        Actor, CatalogView, Command, Queries as _, Reply, keys,
        model::{Group, GroupChange, GroupRun, GroupSpec, RunMember},
        query::groups::{Condition, GroupQueries as _, InspectedRun},
    },
    error::{Error, Result},
    health::Protection,
    policies::Policies,
    recovery::succession::is_replaced_group,
    retention::groups::{GroupRetention, group_retention},
    scheduling::{group_obstacle, group_outlook},
    scope::visible_page,
    wire::{convert, invalid, wire_ref},
};
use holdfast_core::{Name, UnixMillis, limits};
use holdfast_policy::{GroupDocument, STANDARD};
use holdfast_proto::v1;
use std::collections::{BTreeMap, btree_map::Entry};

/// Maximum size of a group document, in bytes.
const DOCUMENT_MAX: usize = 16 * 1024;

impl Control {
    pub(super) async fn put_group(
        &self,
        actor: Actor,
        request: v1::PutGroupRequest,
    ) -> Result<v1::PutGroupResponse> {
        let spec = spec_of(request.document)?;
        let view = self.catalog.read().await?;
        if let Some(obstacle) = group_obstacle(&view, &Policies::read(&view)?, &spec)? {
            return Err(invalid(format!("group {}: {obstacle}", spec.name)));
        }
        match self
            .change_group(actor, &request.request_id, GroupChange::Put(spec))
            .await?
        {
            Reply::Put { created, changed } => Ok(v1::PutGroupResponse { created, changed }),
            other => Err(unexpected(&other)),
        }
    }

    pub(super) async fn delete_group(
        &self,
        actor: Actor,
        request: v1::DeleteGroupRequest,
    ) -> Result<v1::DeleteGroupResponse> {
        let name = name_of(&request.name)?;
        self.change_group(actor, &request.request_id, GroupChange::Delete { name })
            .await?;
        Ok(v1::DeleteGroupResponse {})
    }

    pub(super) async fn run_group(
        &self,
        actor: Actor,
        request: v1::RunGroupRequest,
    ) -> Result<v1::RunGroupResponse> {
        let name = name_of(&request.name)?;
        let change = GroupChange::Start { name, planned: None };
        match self.change_group(actor, &request.request_id, change).await? {
            Reply::Count(number) => Ok(v1::RunGroupResponse { number }),
            other => Err(unexpected(&other)),
        }
    }

    pub(super) async fn list_groups(
        &self,
        _: Actor,
        request: v1::ListGroupsRequest,
    ) -> Result<v1::ListGroupsResponse> {
        let view = self.catalog.read().await?;
        let (after, policies) = (after_of(&request.after)?, Policies::read(&view)?);
        let now = self.catalog.now();
        fit_page(limits::LIST_PAGE, |limit| {
            let page = view.list::<Group>(&[keys::GROUP], after.as_deref(), limit)?;
            let groups = page.items.iter().map(|group| {
                let mut wire = wire_group(&view, &policies, group, now)?;
                if is_replaced_group(&view, &*self.fleet, group)? {
                    wire.state = Protection::Retired.as_str().into();
                }
                Ok(wire)
            });
            Ok(v1::ListGroupsResponse {
                groups: groups.collect::<Result<_>>()?,
                next: next_of(&page),
            })
        })
    }

    pub(super) async fn list_group_runs(
        &self,
        _: Actor,
        request: v1::ListGroupRunsRequest,
    ) -> Result<v1::ListGroupRunsResponse> {
        let view = self.catalog.read().await?;
        let after = after_of(&request.after)?;
        let name = match request.group.as_str() {
            "" => None,
            name => Some(name_of(name)?),
        };
        let prefix = name
            .as_ref()
            .map_or_else(|| vec![keys::GROUP_RUN], keys::group_run_prefix);
        let is_listed = |run: &GroupRun| -> Result<bool> {
            Ok(request.include_expired
                || !run.is_expired
                || view.inspect_group_run(run.clone())?.condition != Condition::Expired)
        };
        let answer = fit_page(limit_of(request.limit), |limit| {
            let read = |after: Option<&[u8]>, limit: usize| view.list::<GroupRun>(&prefix, after, limit);
            let page = visible_page(after.as_deref(), limit, read, is_listed)?;
            let (next, mut runs) = (next_of(&page), Vec::new());
            let mut retentions: BTreeMap<Name, Option<GroupRetention>> = BTreeMap::new();
            for run in page.items {
                let retention = match retentions.entry(run.group.clone()) {
                    Entry::Occupied(known) => known.into_mut(),
                    Entry::Vacant(new) if request.explain_retention => {
                        new.insert(self.retention_of_group(&view, &run.group)?)
                    }
                    Entry::Vacant(new) => new.insert(None),
                };
                runs.push(wire_run(view.inspect_group_run(run)?, retention.as_ref()));
            }
            Ok(v1::ListGroupRunsResponse { runs, next })
        })?;
        // A deleted group can still have runs, so report an unknown group only if it has none.
        if let Some(name) = name
            && answer.runs.is_empty()
            && after.is_none()
            && view.group(&name)?.is_none()
        {
            let text = format!("there is no group {name}; see `holdfastctl get groups`");
            return Err(Error::not_found(text));
        }
        Ok(answer)
    }

    /// Computes the retention decisions for a group's runs. Returns `None` for a deleted group, whose runs do not
    /// expire.
    fn retention_of_group(&self, view: &CatalogView, name: &Name) -> Result<Option<GroupRetention>> {
        let Some(group) = view.group(name)? else {
            return Ok(None);
        };
        group_retention(view, &Policies::read(view)?, &group, self.catalog.both_clocks()?).map(Some)
    }

    async fn change_group(&self, actor: Actor, request: &[u8], change: GroupChange) -> Result<Reply> {
        self.propose(actor, request, Command::Group(change)).await
    }
}

pub(super) fn spec_of(document: String) -> Result<GroupSpec> {
    if document.len() > DOCUMENT_MAX {
        return Err(invalid(format!(
            "a group document must not exceed {DOCUMENT_MAX} bytes"
        )));
    }
    let group: GroupDocument = serde_json::from_str(&document).map_err(|error| invalid(error.to_string()))?;
    let max_spread_ms = group
        .check()
        .and_then(|()| group.max_spread_ms())
        .map_err(|error| invalid(format!("group {}: {error}", group.name)))?;
    Ok(GroupSpec {
        name: group.name,
        document,
        members: group.members,
        policy: match group.policy {
            None => Some(name_of(STANDARD)?),
            Some(name) => (name.as_str() != "none").then_some(name),
        },
        max_spread_ms,
    })
}

fn wire_group(view: &CatalogView, policies: &Policies, group: &Group, now: UnixMillis) -> Result<v1::Group> {
    let forecast = group_outlook(view, policies, group, now)?;
    let state = match (&forecast.good, forecast.next) {
        // `shortfall`: a good run is overdue or missing. `obstacle`: the group's settings conflict with the policies.
        _ if forecast.shortfall.is_some() || forecast.obstacle.is_some() => Protection::AtRisk,
        (None, _) => Protection::Pending,
        (Some(_), None) => Protection::Manual,
        (Some(_), Some(_)) => Protection::Protected,
    };
    let spec = &group.spec;
    Ok(v1::Group {
        name: spec.name.to_string(),
        document: spec.document.clone(),
        members: spec.members.iter().map(wire_ref).collect(),
        policy: spec.policy.as_ref().map(ToString::to_string).unwrap_or_default(),
        max_spread_ms: spec.max_spread_ms,
        state: state.as_str().into(),
        next_at: forecast.next.map_or(0, |run| run.begins),
        recovery_point: forecast.good.map_or(0, |run| run.started_at),
        running: group.active_run.as_ref().map_or(0, |run| run.number),
        problems: [forecast.obstacle, forecast.shortfall, forecast.setback]
            .into_iter()
            .flatten()
            .collect(),
    })
}

fn wire_run(inspected: InspectedRun, retention: Option<&GroupRetention>) -> v1::GroupRun {
    let (id, run) = (inspected.run.id(), inspected.run);
    let decision = retention.and_then(|retention| retention.runs.iter().find(|(other, _)| *other == id));
    let members = run.members.iter().map(|member| {
        convert!(member, RunMember { source } => v1::GroupRunMember {
            job, snapshot, error;
            source: Some(wire_ref(source)),
        })
    });
    convert!(&run, GroupRun { .. } => v1::GroupRun {
        group, number, requested_by, created_at, started_at, finished_at;
        state: inspected.condition.as_str().into(),
        reason: inspected.reason,
        members: members.collect(),
        retained_by: decision.map(|(_, reasons)| reasons.clone()).unwrap_or_default(),
        expires: decision.is_some_and(|(_, reasons)| reasons.is_empty()),
    })
}
