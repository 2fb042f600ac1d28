//! `RunUndo`: parses the request, and chooses the agent.

use super::{Control, jobs::new_job};
use crate::{
    catalog::{Actor, Queries as _, model::JobWork},
    error::{Error, Result},
    scheduling::{connected_agent, members_of},
    selection::eligible_snapshots,
    wire::Convert as _,
};
use holdfast_core::{Name, SourceRef};
use holdfast_job::undo::Undo;
use holdfast_proto::{node_role, v1};
use serde_json::from_str;

/// Maximum size of the options, in bytes.
const OPTIONS_MAX: usize = 16 << 10;

impl Control {
    pub(super) async fn run_undo(
        &self,
        actor: Actor,
        request: v1::RunUndoRequest,
    ) -> Result<v1::RunUndoResponse> {
        let name = self.source_for(&actor, request.source.as_ref())?;
        let requested = self.member_for(&actor, &name, &request.agent)?;
        let undo = parse(&request.mode, &request.options)?;
        if let Undo::Files { deletion, .. } = &undo {
            // Files can also be restored on another host of their vault.
            let agent = requested.unwrap_or_else(|| name.agent.clone());
            let snapshot = self.visible_snapshot(&actor, deletion.snapshots[0]).await?;
            self.require_keys(&agent, &snapshot, "restore to this host instead")
                .await?;
            return self.create_undo(actor, &request, undo, name, agent).await;
        }
        let view = self.catalog.read().await?;
        let source = view
            .source(&name)?
            .ok_or_else(|| Error::not_found(format!("there is no source {name}")))?;

        let members = members_of(&view, &source, &*self.fleet, self.catalog.now())?;
        let primaries = Vec::from_iter(source.agents().filter(|agent| {
            members
                .iter()
                .any(|member| member.name == agent.as_str() && member.role == node_role::PRIMARY)
        }));
        let agent = match (&requested, &primaries[..]) {
            (Some(agent), _) | (None, &[agent]) => agent,
            (None, []) => connected_agent(&source, &*self.fleet).unwrap_or(&name.agent),
            (None, _) => {
                return Err(Error::conflict(format!(
                    "several members of {name} are primaries; select one with --agent"
                )));
            }
        };
        // A queued undo would write to production at an unknown time.
        if !source.is_served_by(agent) || !self.fleet.is_connected(agent) {
            return Err(Error::conflict(format!(
                "{agent} is not a connected agent of {name}; start it, or use --into"
            )));
        }

        if eligible_snapshots(&view, &name, |_| true)?.is_empty() {
            return Err(Error::not_found(format!("{name} has no snapshot")));
        }
        self.create_undo(actor, &request, undo, name.clone(), agent.clone())
            .await
    }

    async fn create_undo(
        &self,
        actor: Actor,
        request: &v1::RunUndoRequest,
        undo: Undo,
        source: SourceRef,
        agent: Name,
    ) -> Result<v1::RunUndoResponse> {
        let command = new_job(JobWork::Undo(undo), source, agent);
        let job = self.create_job(actor, &request.request_id, command).await?;
        Ok(v1::RunUndoResponse {
            job: job.id.convert(),
            agent: job.agent.to_string(),
        })
    }
}

fn parse(mode: &str, options: &str) -> Result<Undo> {
    if options.len() > OPTIONS_MAX {
        return Err(Error::invalid(format!(
            "the options must be a JSON object of at most {OPTIONS_MAX} bytes"
        )));
    }
    let commit = matches!(mode, "commit" | "commit-files");
    let undo = match mode {
        "list" => from_str(options).map(Undo::Search),
        "preview" | "commit" => from_str(options).map(|order| Undo::Events { order, commit }),
        "preview-files" | "commit-files" => {
            from_str(options).map(|deletion| Undo::Files { deletion, commit })
        }
        _ => return Err(Error::invalid("the mode must be list, preview or commit")),
    };
    let undo = undo.map_err(|error| Error::invalid(format!("the options are not valid: {error}")))?;
    if let Undo::Events { order, .. } = &undo {
        order.check().map_err(Error::invalid)?;
    }
    Ok(undo)
}
