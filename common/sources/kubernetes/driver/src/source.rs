//! The source kind `kubernetes`, which backs up the API objects of a Kubernetes cluster as one YAML file each, and
//! the contents of the claims on the agent's node.

mod claims;
mod directory;
pub mod drill;

use crate::{config::SECTIONS, restore::KubernetesRestorer};
use async_trait::async_trait;
use claims::Claims;
use holdfast_core::{Code, Fault, Result, SourceRef, fault, limits::LISTED_PROBLEMS_MAX};
use holdfast_engine::{
    blocking::blocking,
    config::{Config, named, no_section, restore_not_allowed},
    engine::{self, Outcome, StreamWriter, TreeWriter},
    job_context::JobContext,
    sources::{
        finding,
        interface::{Capture, SourceKind},
        writer::{Pass, SnapshotWriter},
    },
};
use holdfast_job::stored;
use holdfast_kubernetes::{
    Client, ClusterConfig, Settings,
    backup::{self, Sink, Summary},
    claims::Records,
    layout::ROOT,
    restore::{Audience, Options},
};
use holdfast_proto::v1::CheckFinding;
use std::{
    path::PathBuf,
    sync::{Arc, atomic::AtomicBool},
};

pub(super) struct Kubernetes(pub Settings);

impl Kubernetes {
    fn backup(&self, context: &JobContext, source: &SourceRef) -> Result<Backup> {
        context.state.membership.check_owns(source)?;
        let name = self.0.instance.as_ref().unwrap_or(&source.source);
        Ok(Backup {
            cluster: section(&context.config, name.as_str())?.clone(),
            settings: self.0.clone(),
            cancel: Arc::clone(&context.cancel),
            state_dir: context.state.dir().into(),
            elsewhere: Vec::new(),
            notes: Vec::new(),
            warnings: Vec::new(),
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
        let claims = job.open_claims().await?;
        let summary = blocking(move || backup::check(&job.connect()?, &job.settings)).await?;
        let mut findings = Vec::new();
        let mut add = |what: &str, why: &str, fix: &str| {
            findings.push(finding(what, why, fix));
        };
        for gap in summary.gaps {
            add(
                &gap.subject,
                &gap.reason,
                "grant the permission, repair the API, or correct the source's filters",
            );
        }
        if let Some(claims) = claims {
            claims.check_hooks(context, source)?;
            for gap in claims.gaps() {
                let (why, fix) = stored::split_remedy(&gap.reason);
                add(
                    &format!("claim {}", holdfast_core::escape(&gap.subject)),
                    why,
                    fix,
                );
            }
            claims
                .doubts
                .iter()
                .for_each(|doubt| add("claims", &doubt.why, &doubt.fix));
            findings.push(CheckFinding::new(
                Code::Note,
                "not tried: reading the files of the claims, and running hooks",
            ));
        }
        findings.truncate(LISTED_PROBLEMS_MAX);
        Ok(findings)
    }
}

#[derive(Clone)]
struct Backup {
    cluster: ClusterConfig,
    settings: Settings,
    cancel: Arc<AtomicBool>,
    state_dir: PathBuf,
    /// The claims that the last `read` left to other nodes.
    elsewhere: Vec<String>,
    notes: Vec<String>,
    warnings: Vec<String>,
}

impl Backup {
    fn connect(&self) -> Result<Client> {
        Client::connect(&self.cluster, Arc::clone(&self.cancel))
    }

    /// Returns `None` if the source does not back up claims.
    async fn open_claims(&self) -> Result<Option<Claims>> {
        let job = self.clone();
        blocking(move || {
            let open = |claims| {
                Claims::open(
                    &job.connect()?,
                    &job.cluster,
                    (&job.settings, claims),
                    &job.state_dir,
                )
            };
            job.settings.claims.as_ref().map(open).transpose()
        })
        .await
    }

    fn write(&self, streams: &mut StreamWriter<'_>, claims: Option<Records>) -> Result<Summary> {
        let mut sink = TreeSink {
            tree: TreeWriter::new(streams),
            error: None,
        };
        let summary = backup::run(&self.connect()?, &self.settings, &mut sink, claims);
        let summary = summary.map_err(|error| sink.error.take().unwrap_or(error))?;
        sink.tree.finish(ROOT)?;
        Ok(summary)
    }
}

/// Writes the API objects into a snapshot tree.
struct TreeSink<'t, 'w> {
    tree: TreeWriter<'t, 'w>,
    /// The engine's error. `Sink` cannot return it, but it determines whether the job is retried, so it is saved here
    /// and passed on unchanged.
    error: Option<Fault>,
}

impl Sink for TreeSink<'_, '_> {
    fn add(&mut self, path: String, content: Vec<u8>, modified: i64) -> holdfast_core::Result<()> {
        self.tree.add(path, content, modified).map_err(|error| {
            self.error = Some(error);
            // A placeholder that stops the backup. `Backup::write` replaces it with the saved error.
            fault::cancelled()
        })
    }

    fn truncate(&mut self, len: usize) {
        self.tree.truncate(len);
    }
}

#[async_trait]
impl Capture for Backup {
    async fn read(&mut self, writer: &SnapshotWriter<'_>) -> Result<Outcome> {
        let (contents, findings) = match self.open_claims().await? {
            Some(claims) => claims
                .read(writer)
                .await
                .map(|(contents, findings)| (contents, Some(findings)))?,
            None => (None, None),
        };
        let (backup, records) = (
            self.clone(),
            findings.as_ref().map(|findings| findings.records.clone()),
        );
        let pass = if contents.is_some() {
            Pass::Additional
        } else {
            Pass::First
        };
        let (mut outcome, mut summary) = writer
            .streams_in(pass, move |streams| backup.write(streams, records))
            .await?;
        if let Some(mut contents) = contents {
            contents.trees.append(&mut outcome.trees);
            outcome = contents;
        }
        if let Some(findings) = findings {
            self.elsewhere = findings.elsewhere;
            outcome
                .inventory
                .get_or_insert_default()
                .deselected
                .extend(findings.deselected);
            outcome.file_counts.splice(0..0, findings.replaced);
            outcome
                .file_counts
                .truncate(holdfast_core::limits::FILE_COUNTS_MAX);
            // A claim may be empty, and its mount has been checked.
            outcome
                .mounts_left_out
                .retain(|mount| outcome.trees.iter().all(|tree| tree.path != mount.path));
            summary.gaps.extend(findings.gaps);
            summary.notes.extend(findings.notes);
            self.warnings = findings.warnings;
            self.warnings.truncate(LISTED_PROBLEMS_MAX);
        }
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

    fn warnings(&self) -> Vec<String> {
        self.warnings.clone()
    }

    /// A claim that moves to another node is not a loss of data.
    fn selection(&self) -> Option<String> {
        let is_shared = self
            .settings
            .claims
            .as_ref()
            .is_some_and(|claims| !claims.other_nodes.is_empty());
        is_shared.then(|| serde_json::json!([self.settings, self.elsewhere]).to_string())
    }

    fn has_host_owners(&self) -> bool {
        self.settings.claims.is_none()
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
    let into = cluster.map(|name| match section(&context.config, name)? {
        section if !section.allow_restore => Err(restore_not_allowed("kubernetes", name)),
        section => check_accepts(context, source, name, section).map(|()| section.clone()),
    });
    Ok(KubernetesRestorer {
        options,
        into: into.transpose()?,
        audience: Audience::Controller,
    })
}

/// Restored objects run code and grant privileges, so a controller must not be able to choose arbitrary snapshots.
fn check_accepts(
    context: &JobContext,
    source: &SourceRef,
    name: &str,
    section: &ClusterConfig,
) -> Result<()> {
    if context.accepts(section.restore_from.as_deref(), source) {
        return Ok(());
    }
    Err(fault::denied(format!(
        "[kubernetes.{name}] does not accept snapshots of {source}; add it to `restore_from` in agent.toml and reload the agent"
    )))
}

fn section<'c>(config: &'c Config, name: &str) -> Result<&'c ClusterConfig> {
    named(SECTIONS.of(config), name)
        .ok_or_else(|| no_section("kubernetes", name, "with kubeconfig = \"/PATH\""))
}
