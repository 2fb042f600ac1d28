//! Builds and submits the request for a restore on an agent's host. No key leaves this machine.

use super::RestoreRequest;
use crate::cluster::{Cluster, Control, bytes_of, job_id, request_id};
use bytes::Bytes;
use holdfast_core::{
    ErrorKind, Fault, JobId, Name, Result, SnapshotId,
    fault::{invalid, unsupported},
};
use holdfast_driver_postgres::restore::TargetAction;
use holdfast_proto::v1;
use holdfast_restore::path::to_job_text;
use std::ffi::{OsStr, OsString};

/// A validated restore of one snapshot by an agent.
pub struct AgentRestore {
    pub agent: Name,
    spec: Spec,
}

enum Spec {
    Files(v1::RestoreSpec),
    Postgres(v1::ClusterRestoreSpec),
}

impl AgentRestore {
    pub(super) fn new(
        agent: &Name,
        request: &RestoreRequest,
        snapshot: SnapshotId,
        is_postgres: bool,
        recovery: Option<v1::RecoverySpec>,
    ) -> Result<Self> {
        let snapshot = bytes_of(snapshot.as_bytes());
        let spec = if is_postgres {
            Spec::Postgres(postgres_spec(request, snapshot, recovery)?)
        } else {
            Spec::Files(files_spec(request, snapshot)?)
        };
        Ok(Self {
            agent: agent.clone(),
            spec,
        })
    }

    /// Creates the job. Each call is a new request.
    pub async fn submit(&self, cluster: &Cluster) -> Result<JobId> {
        cluster.require_connected(&self.agent).await?;
        let (request_id, agent) = (request_id(), self.agent.to_string());
        match &self.spec {
            Spec::Postgres(spec) => {
                let request = v1::RunClusterRestoreRequest {
                    request_id,
                    agent,
                    restore: Some(spec.clone()),
                };
                job_id(&cluster.call(Control::run_cluster_restore, &request).await?.job)
            }
            Spec::Files(spec) => {
                let request = v1::RunRestoreRequest {
                    request_id,
                    agent,
                    restore: Some(spec.clone()),
                    ..v1::RunRestoreRequest::default()
                };
                job_id(&cluster.call(Control::run_restore, &request).await?.job)
            }
        }
    }
}

/// Refuses options that work only for restores to this machine.
pub(super) fn refuse_local_only_options(request: &RestoreRequest) -> Result<()> {
    let local_only = |option: &str, hint: &str| {
        let text = format!("{option} is supported only for restores to this machine");
        Err(unsupported(text).with_hint(hint))
    };
    if request.delete {
        return local_only("--delete", "omit --delete, or run holdfastctl on that host");
    }
    // The right to request a restore must not allow passing commands, settings or server addresses to an agent.
    if request.recovery.standby {
        return local_only(
            "--standby",
            "run holdfastctl on that host, or restore with --action pause and configure the standby there",
        );
    }
    if request.recovery.publish.is_some() {
        return local_only(
            "--publish",
            "run holdfastctl on that host, or forward the copy's socket with SSH",
        );
    }
    if request.recovery.server_options.is_some() {
        return local_only(
            "--server-options",
            "to start the server with other settings, run holdfastctl on that host",
        );
    }
    if !request.to.as_os_str().is_empty() && !request.to.is_absolute() {
        return Err(invalid(format!(
            "{} is not an absolute path, which --agent requires",
            request.to.display()
        )));
    }
    Ok(())
}

impl Cluster {
    /// Refuses to queue a restore, which could replace files that are written before the agent returns.
    pub async fn require_connected(&self, agent: &Name) -> Result<()> {
        let request = |after| v1::ListRequest { after, limit: 0 };
        let agents = self
            .list(Control::list_agents, request, |page| (page.agents, page.next))
            .await?;
        if agents
            .iter()
            .any(|found| found.name == agent.as_str() && !found.connected)
        {
            let text = format!("agent {agent} is not connected; nothing was restored or queued");
            return Err(
                Fault::new(ErrorKind::Unavailable, text).with_hint("start the agent, and repeat the command")
            );
        }
        Ok(())
    }
}

fn utf8_path(path: &OsStr) -> Result<String> {
    path.to_str().map(str::to_owned).ok_or_else(|| {
        invalid(format!(
            "{} is not valid UTF-8, which --agent requires",
            path.display()
        ))
        .with_hint("restore its parent directory instead")
    })
}

/// Refuses PostgreSQL options for a restore of files.
pub(super) fn refuse_postgres_options(request: &RestoreRequest) -> Result<()> {
    if request.recovery.start || !request.files.tablespaces.is_empty() || request.recovery.has_target()? {
        return Err(invalid(
            "--start, --tablespace and recovery targets apply only to complete PostgreSQL backups",
        )
        .with_hint("omit them, or omit --path and --layout files"));
    }
    Ok(())
}

fn utf8_paths(paths: &[OsString]) -> Result<Vec<String>> {
    paths.iter().map(|path| utf8_path(path)).collect()
}

fn postgres_spec(
    request: &RestoreRequest,
    snapshot: Bytes,
    recovery: Option<v1::RecoverySpec>,
) -> Result<v1::ClusterRestoreSpec> {
    let (files, options) = (&request.files, &request.recovery);
    files.check(true)?;
    if files.dry_run {
        return Err(unsupported(
            "--dry-run for a PostgreSQL cluster is supported only for restores to this machine",
        )
        .with_hint("omit --agent to see what would be restored"));
    }
    if files.numeric_owner {
        return Err(invalid(
            "an agent always assigns a PostgreSQL cluster to the local account with the original owner's name",
        )
        .with_hint("omit --numeric-owner, or add --layout files"));
    }
    Ok(v1::ClusterRestoreSpec {
        snapshot,
        target: utf8_path(request.to.as_os_str())?,
        in_place: files.in_place,
        tablespaces: utf8_paths(&files.tablespaces)?,
        recovery,
        exclusive: options.exclusive,
        action: match options.target_action() {
            TargetAction::Promote => "promote",
            TargetAction::Pause => "pause",
            TargetAction::Shutdown => "shutdown",
        }
        .into(),
        accept_loss: options.accept_loss,
        no_space_check: options.no_space_check,
        start: options.start,
        instant: options.instant,
        production: options.production,
    })
}

fn files_spec(request: &RestoreRequest, snapshot: Bytes) -> Result<v1::RestoreSpec> {
    refuse_postgres_options(request)?;
    let files = &request.files;
    files.check(false)?;
    let options = v1::RestoreOptions {
        dry_run: files.dry_run,
        keep_newer: files.keep_newer,
        only_missing: files.only_missing,
        overwrite: files.overwrite,
        no_space_check: request.recovery.no_space_check,
        strip_prefix: utf8_path(files.strip_prefix.clone().unwrap_or_default().as_os_str())?,
    };
    Ok(v1::RestoreSpec {
        snapshot,
        target: utf8_path(request.to.as_os_str())?,
        paths: files
            .paths
            .iter()
            .map(|path| to_job_text(path.as_encoded_bytes()))
            .collect(),
        in_place: files.in_place,
        numeric_owner: files.numeric_owner,
        options: (options != v1::RestoreOptions::default()).then_some(options),
    })
}
