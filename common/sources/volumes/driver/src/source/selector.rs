//! The rules by which a section of `agent.toml` selects volumes.

use super::client::Volume;
use crate::config::VolumesConfig;
use std::collections::BTreeMap;

/// Maximum number of volumes of one source. Each is a tree in the snapshot's root object.
const VOLUMES_MAX: usize = 256;
/// The labels with which Docker Compose and podman-compose name the project of a volume or container.
const PROJECT_LABELS: [&str; 2] = ["com.docker.compose.project", "io.podman.compose.project"];

/// Returns the selected volumes. Every name, label and project must match a volume, so that a mistake is noticed.
pub fn select(config: &VolumesConfig, all: &[Volume]) -> Result<Vec<Volume>, String> {
    let exists = |matches: &dyn Fn(&Volume) -> bool| all.iter().any(matches);
    if let Some(name) = config
        .names
        .iter()
        .find(|name| !exists(&|volume| volume.name == **name))
    {
        return Err(format!("volume {name} does not exist"));
    }
    if let Some(label) = config
        .labels
        .iter()
        .find(|label| !exists(&|volume| has_label(volume, label)))
    {
        return Err(format!("no volume has the label {label:?}"));
    }
    let mut projects = config.projects.iter();
    if let Some(project) = projects.find(|project| !exists(&|volume| is_in_project(&volume.labels, project)))
    {
        return Err(format!("no volume belongs to the Compose project {project}"));
    }
    let selected: Vec<_> = all
        .iter()
        .filter(|volume| is_selected(config, volume))
        .cloned()
        .collect();
    match selected.len() {
        0 => Err("no volume is selected; set `names`, `labels` or `projects`, and check `except`".into()),
        1..=VOLUMES_MAX => Ok(selected),
        _ => Err(format!(
            "more than {VOLUMES_MAX} volumes are selected; divide them among several sources"
        )),
    }
}

pub fn is_selected(config: &VolumesConfig, volume: &Volume) -> bool {
    let matches = config.names.contains(&volume.name)
        || config.labels.iter().any(|label| has_label(volume, label))
        || config
            .projects
            .iter()
            .any(|project| is_in_project(&volume.labels, project));
    matches && !config.except.contains(&volume.name)
}

fn has_label(volume: &Volume, label: &str) -> bool {
    match label.split_once('=') {
        Some((key, value)) => volume.labels.get(key).is_some_and(|found| found == value),
        None => volume.labels.contains_key(label),
    }
}

pub(super) fn is_in_project(labels: &BTreeMap<String, String>, project: &str) -> bool {
    PROJECT_LABELS
        .iter()
        .any(|key| labels.get(*key).is_some_and(|found| found == project))
}
