//! The jobs of an agent.

use crate::{
    Driver,
    config::{SECTIONS, VolumesConfig},
    restore::Manifest,
    restore_job,
    source::{self, client::Engine, directory, pending, selector},
};
use async_trait::async_trait;
use futures::future::BoxFuture;
use holdfast_core::{Code, Result, fault};
use holdfast_engine::{
    blocking::blocking,
    config::{AnyTable, Config},
    driver::{AgentDriver, RestoreRequest, Watched},
    sources::{SourceKind, Work, findings, parse},
};
use holdfast_proto::v1::{CheckFinding, FilesSpec, SourceSpec};
use holdfast_restore::{RestoreOptions, restorer::Report};
use holdfast_volumes_spec::Settings;
use std::path::{Path, PathBuf};

#[async_trait]
impl AgentDriver for Driver {
    fn tables(&self) -> Vec<&'static dyn AnyTable> {
        vec![&SECTIONS]
    }

    fn open(&self, work: Work) -> Result<Box<dyn SourceKind>> {
        Ok(Box::new(source::Volumes(work.settings()?)))
    }

    async fn restore_directly(
        &self,
        request: &RestoreRequest<'_>,
        options: &RestoreOptions,
    ) -> Result<Option<(Report, Vec<CheckFinding>)>> {
        let Some(section) = request.server else {
            return Ok(None);
        };
        let (requested, snapshot) = (parse(request.options)?, request.snapshot);
        let report =
            restore_job::run(request.context, snapshot, section, &requested, options.clone()).await?;
        let mut restored = Vec::new();
        if !options.dry_run && requested.volumes.is_empty() {
            let manifest = Manifest::of(snapshot).await?;
            let selection = Vec::from_iter(serde_json::to_string(&manifest.selection).ok());
            restored.extend(findings(
                Code::RestoredItem,
                manifest.volumes.into_keys().collect(),
            ));
            restored.extend(findings(Code::RestoredSelection, selection));
        }
        Ok(Some((report, restored)))
    }

    fn watch<'c>(
        &self,
        config: &'c Config,
        name: &str,
        spec: &SourceSpec,
    ) -> Result<BoxFuture<'c, Result<Watched>>> {
        let settings: Settings = parse(&spec.settings)?;
        let name = settings.instance.as_ref().map_or(name, |name| name.as_str());
        let section = source::section(config, name)?;
        section.check_on_change().map_err(fault::denied)?;
        Ok(Box::pin(watched(settings, section)))
    }

    /// Returns the settings as they were before `on_change` was added.
    fn selecting_settings(&self, settings: &str) -> Option<String> {
        let mut settings: Settings = serde_json::from_str(settings).ok()?;
        settings.on_change.take()?;
        serde_json::to_string(&settings).ok()
    }

    fn start(&self, state_dir: &Path) -> BoxFuture<'static, ()> {
        let resuming = tokio::spawn(pending::resume_pending(state_dir.into()));
        tokio::spawn(pending::keep_resuming(state_dir.into()));
        Box::pin(async {
            let _ = tokio::time::timeout(pending::RESUME_WAIT, resuming).await;
        })
    }

    async fn stop(&self, state_dir: &Path) {
        pending::wait_until_resumed(state_dir).await;
    }

    fn reads_trees(&self) -> bool {
        true
    }
}

/// Locates the volumes that the section selects now.
async fn watched(settings: Settings, section: &VolumesConfig) -> Result<Watched> {
    let engine = Engine::connect(&section.socket).await?;
    let volumes = selector::select(section, &engine.volumes().await?.0).map_err(fault::invalid)?;
    let pid = engine.pid;
    let dirs: Vec<PathBuf> = blocking(move || {
        volumes
            .iter()
            .map(|volume| directory::locate(volume, pid))
            .collect()
    })
    .await?;
    Ok(Watched {
        files: FilesSpec {
            roots: dirs.iter().map(|dir| dir.to_string_lossy().into()).collect(),
            exclude: settings.exclude,
            on_change: settings.on_change.unwrap_or_default(),
            ..FilesSpec::default()
        },
        allow: dirs,
    })
}
