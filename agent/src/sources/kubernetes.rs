//! The source kind `kubernetes`, which backs up the API objects of a Kubernetes cluster as one YAML file each.

use super::{
    interface::{Capture, SourceKind},
    writer::SnapshotWriter,
};
use crate::{
    blocking::blocking,
    config::Config,
    engine::{self, Outcome, StreamWriter, TreeWriter},
    error::{AgentError, Result},
    job_context::JobContext,
};
use async_trait::async_trait;
use holdfast_core::{Name, SourceRef, limits::LISTED_PROBLEMS_MAX};
use holdfast_kubernetes::{
    Client, ClusterConfig, KubeError, Settings,
    backup::{self, Sink, Summary},
    layout::ROOT,
    restore::{Audience, Options},
};
use holdfast_proto::v1::CheckFinding;
use holdfast_restore::kubernetes::KubernetesRestorer;
use std::sync::{Arc, atomic::AtomicBool};

pub(super) struct Kubernetes(pub Settings);

impl Kubernetes {
    fn backup(&self, context: &JobContext, source: &SourceRef) -> Result<Backup> {
        context.state.membership.check_owns(source)?;
        let name = self.0.instance.as_ref().unwrap_or(&source.source);
        Ok(Backup {
            cluster: section(&context.config, name.as_str())?.clone(),
            settings: self.0.clone(),
            cancel: Arc::clone(&context.cancel),
            notes: Vec::new(),
        })
    }
}

#[async_trait]
impl SourceKind for Kubernetes {
    async fn prepare(&self, context: &JobContext, source: &SourceRef) -> Result<Box<dyn Capture>> {
        Ok(Box::new(self.backup(context, source)?))
    }

    async fn check(&self, context: &JobContext, source: &SourceRef) -> Result<Vec<CheckFinding>> {
        let job = self.backup(context, source)?;
        let summary = blocking(move || Ok(backup::check(&job.connect()?, &job.settings)?)).await?;
        let findings = summary.gaps.into_iter().map(|gap| CheckFinding {
            what: gap.subject,
            why: gap.reason,
            fix: "grant the permission, repair the API, or correct the source's filters".into(),
        });
        Ok(findings.take(LISTED_PROBLEMS_MAX).collect())
    }
}

#[derive(Clone)]
struct Backup {
    cluster: ClusterConfig,
    settings: Settings,
    cancel: Arc<AtomicBool>,
    notes: Vec<String>,
}

impl Backup {
    fn connect(&self) -> Result<Client> {
        Ok(Client::connect(&self.cluster, Arc::clone(&self.cancel))?)
    }

    fn write(&self, streams: &mut StreamWriter<'_>) -> Result<Summary> {
        let mut sink = TreeSink {
            tree: TreeWriter::new(streams),
            error: None,
        };
        let summary = backup::run(&self.connect()?, &self.settings, &mut sink);
        let summary = summary.map_err(|error| sink.error.take().unwrap_or_else(|| error.into()))?;
        sink.tree.finish(ROOT)?;
        Ok(summary)
    }
}

/// Writes the API objects into a snapshot tree.
struct TreeSink<'t, 'w> {
    tree: TreeWriter<'t, 'w>,
    /// The engine's error. `Sink` cannot return it, but it determines whether the job is retried, so it is saved here
    /// and passed on unchanged.
    error: Option<AgentError>,
}

impl Sink for TreeSink<'_, '_> {
    fn add(&mut self, path: String, content: Vec<u8>, modified: i64) -> holdfast_kubernetes::Result<()> {
        self.tree.add(path, content, modified).map_err(|error| {
            self.error = Some(error);
            // A placeholder that stops the backup. `Backup::write` replaces it with the saved error.
            KubeError::cancelled()
        })
    }

    fn truncate(&mut self, len: usize) {
        self.tree.truncate(len);
    }
}

#[async_trait]
impl Capture for Backup {
    async fn read(&mut self, writer: &SnapshotWriter<'_>) -> Result<Outcome> {
        let backup = self.clone();
        let (mut outcome, summary) = writer.streams(move |streams| backup.write(streams)).await?;
        for gap in summary.gaps {
            outcome.left_out += 1;
            engine::record_problem(
                &writer.context.stats,
                &mut outcome.problems,
                gap.subject.into_bytes(),
                &gap.reason,
            );
        }
        self.notes = summary.notes;
        Ok(outcome)
    }

    fn notes(&self) -> Vec<String> {
        self.notes.clone()
    }
}

/// Builds the restorer for a Kubernetes snapshot. `cluster` names the target's section in `agent.toml`. The address and
/// credentials come from there, never from the job.
pub(super) fn restorer(
    context: &JobContext,
    source: &SourceRef,
    cluster: Option<&str>,
    options: Options,
) -> Result<KubernetesRestorer> {
    // Restored objects run code and grant privileges, so a controller must not be able to choose arbitrary snapshots.
    let accepts = |section: &ClusterConfig| match &section.restore_from {
        Some(sources) => sources.contains(source),
        None => source.agent == context.state.membership.name,
    };
    let into = cluster.map(|name| match section(&context.config, name)? {
        section if !section.allow_restore => Err(AgentError::NotAllowed(format!(
            "restores into [kubernetes.{name}] are not allowed; set `allow_restore = true` in that section of agent.toml and reload the agent"
        ))),
        section if !accepts(section) => Err(AgentError::NotAllowed(format!(
            "[kubernetes.{name}] does not accept snapshots of {source}; add it to `restore_from` in agent.toml and reload the agent"
        ))),
        section => Ok(section.clone()),
    });
    Ok(KubernetesRestorer {
        options,
        into: into.transpose()?,
        audience: Audience::Controller,
    })
}

fn section<'c>(config: &'c Config, name: &str) -> Result<&'c ClusterConfig> {
    name.parse::<Name>().ok().and_then(|name| config.kubernetes.get(&name)).ok_or_else(|| {
        AgentError::NotAllowed(format!(
            "agent.toml has no section [kubernetes.{name}]; add it with kubeconfig = \"/PATH\" and reload the agent"
        ))
    })
}
