//! `RunUndo`: chooses the agent. Only the agent interprets the options.

use super::{Control, jobs::new_job};
use crate::{
    catalog::{Actor, Queries as _, model::JobWork},
    error::{Error, Result},
    scheduling::{connected_agent, members_of},
    selection::eligible_snapshots,
    wire::{Convert as _, source_restore_spec},
};
use holdfast_proto::{node_role, undo::TARGET_PREFIX, v1};
use serde_json::{Map, Value, json};

/// Maximum size of the options, in bytes.
const OPTIONS_MAX: usize = 8 << 10;

impl Control {
    pub(super) async fn run_undo(
        &self,
        actor: Actor,
        request: v1::RunUndoRequest,
    ) -> Result<v1::RunUndoResponse> {
        let name = self.source_for(&actor, request.source.as_ref())?;
        let requested = self.member_for(&actor, &name, &request.agent)?;
        let view = self.catalog.read().await?;
        let source = view
            .source(&name)?
            .ok_or_else(|| Error::not_found(format!("there is no source {name}")))?;
        if !["list", "preview", "commit"].contains(&request.mode.as_str()) {
            return Err(Error::invalid("the mode must be list, preview or commit"));
        }
        let options = Some(&request.options)
            .filter(|text| text.len() <= OPTIONS_MAX)
            .and_then(|text| serde_json::from_str::<Map<_, _>>(text).ok());
        let options = options.ok_or_else(|| {
            Error::invalid(format!(
                "the options must be a JSON object of at most {OPTIONS_MAX} bytes"
            ))
        })?;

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

        // A job must name a snapshot. The oldest one rarely changes while an approval is pending.
        let oldest = eligible_snapshots(&view, &name, |_| true)?
            .pop()
            .ok_or_else(|| Error::not_found(format!("{name} has no snapshot")))?;
        let spec = source_restore_spec(v1::SourceRestoreSpec {
            snapshot: oldest.id.convert(),
            target: format!("{TARGET_PREFIX}{}", Value::Object(options)),
            options: json!({"list": request.mode == "list"}).to_string(),
            dry_run: request.mode != "commit",
            ..v1::SourceRestoreSpec::default()
        })?;
        let command = new_job(JobWork::RestoreSource(spec), name.clone(), agent.clone());
        let job = self.create_job(actor, &request.request_id, command).await?;
        Ok(v1::RunUndoResponse {
            job: job.id.convert(),
            agent: job.agent.to_string(),
        })
    }
}
