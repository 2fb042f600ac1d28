//! The source kind `volumes`, which backs up the local volumes of Docker or Podman as files.

pub mod client;
mod containers;
pub mod directory;
pub mod mounts;
pub mod pending;
pub mod selector;
pub mod survey;
pub mod suspended;
mod suspension;
pub mod usage;

use crate::{
    config::{SECTIONS, VolumesConfig},
    restore::{MANIFEST_LEN_MAX, MANIFEST_PATH, Manifest, RecordedSelection, RecordedVolume, tree_path},
};
use async_trait::async_trait;
use client::{Engine, Volume, failure};
use holdfast_core::{Code, ErrorKind, Result, SourceRef, fault, limits::LISTED_PROBLEMS_MAX};
use holdfast_driver_files::source as files;
use holdfast_engine::{
    blocking::blocking,
    config::{Config, default_scratch},
    engine::{Outcome, StreamProducer},
    job_context::JobContext,
    selection::Selection,
    sources::{
        finding, hooks,
        interface::{Capture, SourceKind},
        writer::{Pass, SnapshotWriter},
    },
};
use holdfast_job::gap::{Cause, Gap};
use holdfast_proto::v1::{CheckFinding, FilesSpec};
use holdfast_restore::shown;
use holdfast_volumes_spec::Settings;
use pending::Pending;
use std::sync::Arc;
use survey::{Survey, SurveyGap};
use suspension::Suspension;

pub(super) struct Volumes(pub Settings);

impl Volumes {
    async fn backup(&self, context: &JobContext, source: &SourceRef) -> Result<Backup> {
        context.state.membership.check_owns(source)?;
        let name = self.0.instance.as_ref().unwrap_or(&source.source);
        let config = section(&context.config, name.as_str())?.clone();
        if config.suspends() {
            hooks::refuse_snapshots(&context.config, &context.state, source, "`quiesce` or `exec`")?;
        }
        Ok(Backup {
            engine: Engine::connect(&config.socket).await?,
            config,
            exclude: self.0.exclude.clone(),
            notes: Vec::new(),
            warnings: Vec::new(),
        })
    }
}

#[async_trait]
impl SourceKind for Volumes {
    async fn prepare(&self, context: &JobContext, source: &SourceRef) -> Result<Box<dyn Capture>> {
        Ok(Box::new(self.backup(context, source).await?))
    }

    async fn check(&self, context: &JobContext, source: &SourceRef) -> Result<Vec<CheckFinding>> {
        let backup = self.backup(context, source).await?;
        let (mut survey, _) = backup.open(context).await?;
        survey.report_abandoned(&backup.config, context.state.dir());
        manifest(&survey.volumes, &backup.config)?;
        let mut findings = Vec::new();
        let mut add = |what: &str, why, fix| findings.push(finding(what, why, fix));
        match Pending::try_lock(context.state.dir())? {
            Some(pending) => {
                for name in pending.names() {
                    let why = format!("container {name} has not been resumed since an earlier backup");
                    add(
                        "containers",
                        why,
                        "resume it; the agent's log has the reason".into(),
                    );
                }
                survey.writers(&backup.engine, &backup.config).await?;
            }
            None if backup.config.suspends() => {
                let why =
                    "they were not checked, because a backup or restore is using containers of this host"
                        .into();
                add("containers", why, "repeat the check afterwards".into());
            }
            None => {}
        }
        if self.0.on_change.is_some()
            && let Err(reason) = backup.config.check_on_change()
        {
            add(
                "on_change",
                reason,
                "change agent.toml and reload the agent, or remove `on_change` from the source".into(),
            );
        }
        for SurveyGap { why, fix, .. } in survey.gaps.into_iter().take(LISTED_PROBLEMS_MAX) {
            add("volumes", why, fix);
        }
        let untried = match backup.config.suspends() {
            true => "not tried: reading the files, pausing or stopping containers, and running commands",
            false => "not tried: reading the files",
        };
        findings.push(CheckFinding::new(Code::Note, untried));
        Ok(findings)
    }
}

/// Returns the section `[volumes.NAME]`.
pub fn section<'c>(config: &'c Config, name: &str) -> Result<&'c VolumesConfig> {
    SECTIONS.section(config, name)
}

struct Backup {
    engine: Engine,
    config: VolumesConfig,
    exclude: Vec<String>,
    notes: Vec<String>,
    warnings: Vec<String>,
}

#[async_trait]
impl Capture for Backup {
    async fn read(&mut self, writer: &SnapshotWriter<'_>) -> Result<Outcome> {
        let context = writer.context;
        let mut pending = None;
        if self.config.suspends() {
            pending = Some(suspended::lock(writer).await?);
        }
        let (mut survey, selection) = self.open(context).await?;
        // A pre-hook may have removed the containers for the time of the backup.
        let own_hooks = hooks::section_of(&context.config, &context.state, writer.source);
        if own_hooks.is_none_or(|hooks| hooks.pre.is_none()) || !survey.are_all_unused() {
            survey.report_abandoned(&self.config, context.state.dir());
        }
        survey.record_users(context.state.dir()).await;
        let manifest = manifest(&survey.volumes, &self.config)?;
        let mut outcome = match pending {
            Some(pending) => self.read_suspended(writer, &survey, &selection, pending).await?,
            None => files::read_trees(writer, &selection).await?,
        };
        let producer: StreamProducer = Box::new(move |streams| streams.stream(MANIFEST_PATH, &manifest[..]));
        let no_files = Arc::new(Selection::of_roots(Vec::new(), &[]));
        outcome.trees.extend(
            writer
                .run(Pass::Additional, no_files, Some(producer))
                .await?
                .trees,
        );

        outcome
            .gaps
            .splice(..0, survey.gaps.iter().map(SurveyGap::to_gap));
        let mut warnings = Vec::new();
        for previous in writer.parent_trees() {
            let name = previous.path.strip_prefix(tree_path("").as_bytes()).map(shown);
            let Some(name) = name.filter(|_| outcome.trees.iter().all(|tree| tree.path != previous.path))
            else {
                continue;
            };
            if self.config.except.contains(&name) || writer.session.ignores_anomalies {
                let inventory = outcome.inventory.get_or_insert_default();
                inventory.deselected.push(tree_path(&name));
                continue;
            }
            warnings.push(format!(
                "volume {name} is missing or no longer selected; if it was lost, restore it from the previous snapshot"
            ));
            files::record_missing(previous, &mut outcome);
        }
        (self.notes, self.warnings) = (survey.notes, warnings);
        self.notes.truncate(LISTED_PROBLEMS_MAX);
        self.warnings.truncate(LISTED_PROBLEMS_MAX);
        Ok(outcome)
    }

    fn has_host_owners(&self) -> bool {
        false
    }

    fn notes(&self) -> Vec<String> {
        self.notes.clone()
    }

    fn warnings(&self) -> Vec<String> {
        self.warnings.clone()
    }
}

impl Backup {
    /// Finds the volumes, and opens each as a root with its path in the snapshot.
    async fn open(&self, context: &JobContext) -> Result<(Survey, Arc<Selection>)> {
        let state_dir = context.state.dir();
        let mut survey = Survey::take(&self.engine, &self.config, state_dir).await?;
        survey.check_mounts(&self.config, context.host_sources()).await?;
        let spec = FilesSpec {
            roots: survey
                .dirs
                .iter()
                .map(|dir| dir.to_string_lossy().into())
                .collect(),
            exclude: self.exclude.clone(),
            ..FilesSpec::default()
        };
        let (allow, own_dirs) = (
            survey.dirs.clone(),
            [state_dir.to_owned(), default_scratch(state_dir)],
        );
        let mut selection = blocking(move || Selection::open(&spec, &allow, &own_dirs)).await?;
        if let Some(missing) = selection.missing.pop() {
            return Err(fault::io_at("open", &missing.path)(missing.reason));
        }
        for (root, volume) in selection.roots.iter_mut().zip(&survey.volumes) {
            root.path = tree_path(&volume.name).into();
        }
        Ok((survey, Arc::new(selection)))
    }

    /// Reads the volumes while their containers are suspended, and resumes them in every case.
    async fn read_suspended(
        &self,
        writer: &SnapshotWriter<'_>,
        survey: &Survey,
        selection: &Arc<Selection>,
        mut pending: Pending,
    ) -> Result<Outcome> {
        let context = writer.context;
        let suspension =
            Suspension::plan(&self.engine, &self.config, &survey.volumes, &survey.containers).await?;
        let suspend = async {
            let applied = suspension.apply(&mut pending, &context.cancel).await;
            (pending, applied)
        };
        let read = async {
            survey.check_not_empty().await?;
            let outcome = files::read_trees(writer, selection).await?;
            Ok((outcome, self.find_writers(&survey.volumes).await))
        };
        let result = suspended::read(context, self.config.backup_timeout(), suspend, read).await;
        let moved = suspension.find_moved().await;
        let (mut outcome, writers) = result.map_err(|error| suspended::with_disruptions(error, &moved))?;
        outcome.disruptions.extend(moved);
        (outcome.gaps).extend(writers.into_iter().map(|text| Gap::new(Cause::Torn, "", text)));
        Ok(outcome)
    }

    /// Describes each container that was started or resumed while the volumes were read.
    async fn find_writers(&self, volumes: &[Volume]) -> Vec<String> {
        if self.config.quiesce.is_none() {
            return Vec::new();
        }
        let containers = match self.engine.containers().await {
            Ok(containers) => containers,
            Err(error) => {
                return vec![format!(
                    "the containers may have been running during the backup: {error}"
                )];
            }
        };
        containers
            .iter()
            .filter(|container| volumes.iter().any(|volume| container.is_writing(volume)))
            .map(|container| format!("container {} was started or resumed during the backup, so the snapshot may be inconsistent", container.name))
            .collect()
    }
}

fn manifest(volumes: &[Volume], config: &VolumesConfig) -> Result<Vec<u8>> {
    let record = |volume: &Volume| {
        (
            volume.name.clone(),
            RecordedVolume {
                labels: volume.labels.clone(),
            },
        )
    };
    let manifest = Manifest {
        volumes: volumes.iter().map(record).collect(),
        selection: RecordedSelection {
            names: config.names.clone(),
            labels: config.labels.clone(),
            projects: config.projects.clone(),
            except: config.except.clone(),
            quiesce: config.quiesce.map(|how| how.as_str().into()),
        },
    };
    serde_json::to_vec_pretty(&manifest)
        .ok()
        .filter(|bytes| bytes.len() <= MANIFEST_LEN_MAX)
        .ok_or_else(|| {
            failure(
                ErrorKind::TooLarge,
                "the labels of the volumes are too large to record",
            )
        })
}
