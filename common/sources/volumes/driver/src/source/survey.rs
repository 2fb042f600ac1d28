//! The checks that precede a backup of volumes. `check` and `protect` run them too.

use super::{
    client::{Container, Engine, Volume, failure},
    directory,
    mounts::{self, OtherMount},
    selector,
    suspension::Suspension,
    usage,
};
use crate::{config::VolumesConfig, restore::tree_path};
use holdfast_core::{ErrorKind, Result};
use holdfast_engine::{
    blocking::blocking,
    detect::{Database, find_database},
    setup::coverage::HostSources,
};
use holdfast_job::gap::{Cause, Gap};
use std::{
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

/// The selected volumes, all of which this process can read, and the engine's containers.
pub struct Survey {
    pub volumes: Vec<Volume>,
    /// The directory of each volume.
    pub dirs: Vec<PathBuf>,
    pub containers: Vec<Container>,
    pub notes: Vec<String>,
    pub gaps: Vec<SurveyGap>,
    /// The mounts that [`Self::check_mounts`] has yet to judge.
    other_mounts: Vec<OtherMount>,
}

/// Why the backup would be inconsistent or incomplete.
pub struct SurveyGap {
    cause: Cause,
    /// The path in the snapshot or on the host; empty if any volume may be affected.
    item: String,
    pub why: String,
    pub fix: String,
}

impl SurveyGap {
    pub fn to_gap(&self) -> Gap {
        Gap::new(self.cause, &self.item, format!("{}; {}", self.why, self.fix))
    }
}

impl Survey {
    pub async fn take(engine: &Engine, config: &VolumesConfig, state_dir: &Path) -> Result<Self> {
        let (all, is_incomplete) = engine.volumes().await?;
        let volumes =
            selector::select(config, &all).map_err(|reason| failure(ErrorKind::NotFound, reason))?;
        let (selected, pid, own_dir) = (volumes.clone(), engine.pid, state_dir.to_owned());
        let (dirs, databases) = blocking(move || inspect(&selected, pid, &own_dir)).await?;
        let containers = engine.containers().await?;
        let mut survey = Self {
            volumes,
            dirs,
            other_mounts: mounts::others(config, &all, &containers),
            containers,
            notes: Vec::new(),
            gaps: Vec::new(),
        };
        // A `pre` command may write the only files.
        if config.exec.iter().all(|exec| exec.pre.is_none()) {
            survey.check_not_empty().await?;
        }
        if is_incomplete && !(config.labels.is_empty() && config.projects.is_empty()) {
            survey.gaps.push(SurveyGap {
                cause: Cause::Uncovered,
                item: String::new(),
                why: "the container engine could not list all volumes, so some may be missing".into(),
                fix: "repair or remove its volume plugins".into(),
            });
        }
        for (index, database) in databases.into_iter().enumerate() {
            if let Some(database) = database {
                survey.report_database(config, index, database);
            }
        }
        Ok(survey)
    }

    /// Adds a gap for each mount of the containers that no source covers. `sources` is awaited only if needed.
    pub async fn check_mounts(
        &mut self,
        config: &VolumesConfig,
        sources: impl Future<Output = Result<HostSources>>,
    ) -> Result<()> {
        let (others, socket) = (std::mem::take(&mut self.other_mounts), config.socket.clone());
        if others.is_empty() {
            return Ok(());
        }
        let sources = sources.await?;
        let covers = blocking(move || Ok(mounts::covers(&sources, &socket, others))).await?;
        for (mount, cover) in covers.iter().filter(|(_, cover)| cover.sources.is_empty()) {
            let (why, fix) = mount.warning(cover);
            self.gaps.push(SurveyGap {
                cause: Cause::Uncovered,
                item: mount.path.to_string_lossy().into(),
                why,
                fix,
            });
        }
        Ok(())
    }

    /// Whether no container uses any of the volumes.
    pub fn are_all_unused(&self) -> bool {
        let is_used = |volume: &Volume| self.containers.iter().any(|container| container.uses(volume));
        !self.volumes.iter().any(is_used)
    }

    /// Adds a gap for each volume that has lost its last container, because the application may now write elsewhere.
    pub fn report_abandoned(&mut self, config: &VolumesConfig, state_dir: &Path) {
        for volume in &self.volumes {
            let name = &volume.name;
            if self.containers.iter().any(|container| container.uses(volume))
                || config.may_be_unused.contains(name)
            {
                continue;
            }
            if let Some(container) = usage::last_user(state_dir, volume) {
                self.gaps.push(SurveyGap {
                    cause: Cause::Uncovered,
                    item: tree_path(name),
                    why: format!("volume {name} has lost its last container, {container}, so its application may now write elsewhere"),
                    fix: "select the volumes that are in use, or add it to `may_be_unused` or `except` in the section of agent.toml or agent.d".into(),
                });
            }
        }
    }

    /// Remembers the containers of the volumes, for later surveys. A failure does not prevent the backup.
    pub async fn record_users(&self, state_dir: &Path) {
        let (dir, volumes, containers) = (
            state_dir.to_owned(),
            self.volumes.clone(),
            self.containers.clone(),
        );
        if let Err(error) = blocking(move || usage::record(&dir, &volumes, &containers)).await {
            tracing::warn!(%error, "cannot record which containers use the volumes");
        }
    }

    /// Fails if every volume is empty, which suggests that the data is elsewhere.
    pub async fn check_not_empty(&self) -> Result<()> {
        let dirs = self.dirs.clone();
        blocking(move || {
            for dir in &dirs {
                if !directory::is_empty(dir)? {
                    return Ok(());
                }
            }
            let text = "all selected volumes are empty; check that they are the ones that the containers use";
            Err(failure(ErrorKind::NotFound, text))
        })
        .await
    }

    /// Fails if a backup would refuse to suspend the containers. Returns the names of those that it would pause or stop.
    pub async fn writers(&self, engine: &Engine, config: &VolumesConfig) -> Result<Vec<String>> {
        let suspension = Suspension::plan(engine, config, &self.volumes, &self.containers).await?;
        Ok(suspension.writers.into_iter().map(|(name, _)| name).collect())
    }

    fn report_database(&mut self, config: &VolumesConfig, index: usize, database: Database) {
        let volume = &self.volumes[index];
        let subject = format!("volume {} holds a {} database", volume.name, database.product());
        let source = database.better_source();
        let is_unprepared =
            |container: &&Container| container.is_writing(volume) && !config.prepares(&container.name);
        match self.containers.iter().find(is_unprepared) {
            Some(container) => self.gaps.push(SurveyGap {
                cause: Cause::RunningServer,
                item: tree_path(&volume.name),
                why: format!("{subject}, and container {} writes to it during the backup, so the copy may be unusable", container.name),
                fix: format!("set `quiesce` in agent.toml, or add the volume to `except` and use {source}"),
            }),
            None => self.notes.push(format!("{subject}, which is copied as plain files and never started by a test restore; consider {source}")),
        }
    }
}

/// Returns the directory of each volume, and the database in it.
fn inspect(
    volumes: &[Volume],
    engine_pid: Option<i32>,
    state_dir: &Path,
) -> Result<(Vec<PathBuf>, Vec<Option<Database>>)> {
    let identity = |dir: &Path| dir.metadata().ok().map(|found| (found.dev(), found.ino()));
    let (mut dirs, mut databases) = (Vec::new(), Vec::new());
    for volume in volumes {
        let dir = directory::locate(volume, engine_pid)?;
        if identity(&dir) == identity(state_dir) {
            let text = format!(
                "volume {} holds the agent's own keys; add it to `except`",
                volume.name
            );
            return Err(failure(ErrorKind::Denied, text));
        }
        databases.push(find_database(&dir).map(|(database, _)| database));
        dirs.push(dir);
    }
    Ok((dirs, databases))
}
