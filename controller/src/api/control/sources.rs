//! Creates, changes and deletes sources.

use super::{Control, policies, unexpected};
use crate::{
    catalog::{Actor, Command, Queries as _, Reply, model::JobState},
    error::Result,
    wire::{source_limits, source_spec},
};
use holdfast_core::SourceRef;
use holdfast_net::host_limits;
use holdfast_proto::v1;

impl Control {
    pub(super) async fn put_source(
        &self,
        actor: Actor,
        request: v1::PutSourceRequest,
    ) -> Result<v1::PutSourceResponse> {
        let v1::PutSourceRequest {
            request_id,
            r#ref,
            document,
            files,
            limits,
            postgres,
            spec,
            policy,
        } = request;
        let source = self.source_for(&actor, r#ref.as_ref())?;
        let members = postgres.iter().flat_map(|postgres| &postgres.members);
        for member in members.chain(spec.iter().flat_map(|spec| &spec.members)) {
            self.agent_for(&actor, member)?;
        }
        let policy = policies::parse_policy_change(&policy)?;
        let limits = source_limits(limits)?;
        let command = match spec {
            Some(_) if files.is_some() || postgres.is_some() => {
                return Err(crate::wire::invalid("a source must have exactly one kind"));
            }
            Some(spec) => Command::PutSourceSpec {
                source: source.clone(),
                document,
                spec: crate::wire::opaque_spec(spec)?,
                limits,
                policy,
            },
            None => {
                let (files, postgres) = source_spec(files, postgres)?;
                Command::PutSource {
                    source: source.clone(),
                    document,
                    files,
                    postgres,
                    limits,
                    policy,
                }
            }
        };
        match self.propose(actor, &request_id, command).await? {
            Reply::Put { created, changed } => {
                if changed {
                    self.send_changed_limits(&source)?;
                }
                Ok(v1::PutSourceResponse {
                    created,
                    changed,
                    supports_streams: true,
                })
            }
            other => Err(unexpected(&other)),
        }
    }

    /// Sends the source's new limits to the agents that are running its jobs. An agent that is unreachable now receives
    /// them after its next progress report.
    fn send_changed_limits(&self, name: &SourceRef) -> Result<()> {
        let view = self.catalog.view();
        let Some(source) = view.source(name)? else {
            return Ok(());
        };
        let limits = host_limits::to_wire(&source.limits);
        for job in view.active_jobs(None)? {
            if job.source == *name && job.state == JobState::Running {
                self.fleet.limits_changed(job.id, &job.agent, limits.clone());
            }
        }
        Ok(())
    }

    pub(super) async fn delete_source(
        &self,
        actor: Actor,
        request: v1::DeleteSourceRequest,
    ) -> Result<v1::DeleteSourceResponse> {
        let command = Command::DeleteSource {
            source: self.source_for(&actor, request.r#ref.as_ref())?,
        };
        let kept_until = match self.propose(actor, &request.request_id, command).await? {
            Reply::Deleted { undo_until } => undo_until,
            _ => 0,
        };
        Ok(v1::DeleteSourceResponse { kept_until })
    }
}
