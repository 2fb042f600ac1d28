//! Determines the directories that are watched for a source.

use holdfast_driver_volumes::source::{client::Engine, directory, section, selector};
use holdfast_engine::{
    blocking::blocking,
    config::{Config, volumes::VolumesConfig},
    error::{AgentError, Result},
    sources::parse,
};
use holdfast_proto::v1::{FilesSpec, WatchedSource};
use holdfast_volumes_spec::{KIND, Settings};
use std::path::PathBuf;

/// The directories of a source, as the settings of a file source.
pub(super) struct Subject {
    pub files: FilesSpec,
    /// The directories that `agent.toml` allows for it.
    pub allow: Vec<PathBuf>,
}

impl Subject {
    pub async fn find(source: &WatchedSource, config: &Config) -> Result<Self> {
        let Some((settings, section)) = volumes_of(source, config)? else {
            return Ok(Self {
                files: source.files.clone().unwrap_or_default(),
                allow: config.allow.clone(),
            });
        };
        let engine = Engine::connect(&section.socket).await?;
        let volumes = selector::select(section, &engine.volumes().await?.0).map_err(AgentError::Invalid)?;
        let pid = engine.pid;
        let dirs: Vec<PathBuf> = blocking(move || {
            volumes
                .iter()
                .map(|volume| directory::locate(volume, pid))
                .collect()
        })
        .await?;
        Ok(Self {
            files: FilesSpec {
                roots: dirs.iter().map(|dir| dir.to_string_lossy().into()).collect(),
                exclude: settings.exclude,
                on_change: settings.on_change.unwrap_or_default(),
                ..FilesSpec::default()
            },
            allow: dirs,
        })
    }
}

/// Fails unless `agent.toml` lets changes start backups of the source.
pub(super) fn check_permitted(source: &WatchedSource, config: &Config) -> Result<()> {
    volumes_of(source, config).map(drop)
}

/// The settings and the section of a volumes source that may be watched; `None` for a file source.
fn volumes_of<'c>(
    source: &WatchedSource,
    config: &'c Config,
) -> Result<Option<(Settings, &'c VolumesConfig)>> {
    let Some(spec) = &source.spec else {
        return Ok(None);
    };
    if spec.kind != KIND {
        let text = format!(
            "this agent cannot watch sources of kind {:?}; upgrade it",
            spec.kind
        );
        return Err(AgentError::Invalid(text));
    }
    let settings: Settings = parse(&spec.settings)?;
    let name = settings
        .instance
        .as_ref()
        .map_or(source.name.as_str(), |name| name.as_str());
    let section = section(config, name)?;
    section.check_on_change().map_err(AgentError::NotAllowed)?;
    Ok(Some((settings, section)))
}
