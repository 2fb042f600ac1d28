//! Sets up the volumes that a recovery plan has restored.

use super::{VolumesArgs, source_data};
use crate::{
    KIND,
    config::{Quiesce, SECTIONS, VolumesConfig},
    restore::RecordedSelection,
    source::{client::Engine, selector::is_selected},
};
use async_trait::async_trait;
use holdfast_core::{Name, Result, fault};
use holdfast_engine::setup::protect::{
    Service,
    host::{Host, LocalHost},
    plan::Plan,
    record::Record,
    recovered::{Recovered, Restore},
    selector, source,
};

/// Volumes that the section of the restore already selects.
#[derive(Debug)]
struct Section {
    name: Name,
    on_change: bool,
}

#[async_trait(?Send)]
impl Service for Section {
    async fn plan<'a>(&self, host: &'a Host) -> Result<Plan<'a>> {
        let record = Record::new(KIND, self.name.clone())?;
        let (name, source) = (&record.name, host.registrar.source(&record.name));
        let mut plan = Plan::new(format!("Protect the volumes of [volumes.{name}] as {source}:"));
        source::register(host, &mut plan, &record, source_data(self.on_change)).await?;
        Ok(plan)
    }

    async fn undo<'a>(&self, _host: &'a LocalHost) -> Result<Plan<'a>> {
        Ok(selector::nothing_to_undo())
    }

    fn name(&self) -> Option<Name> {
        Some(self.name.clone())
    }
}

/// Finds the restored volumes.
pub(crate) async fn find(data: &Recovered<'_>) -> Result<Box<dyn Service>> {
    let (restored, on_change) = (data.confirmed()?, data.item.on_change);
    let name: Name = (data.item.target.parse()).map_err(fault::invalid)?;
    let config = SECTIONS.of(&data.host.config).get(&name);
    let config = config.ok_or_else(|| data.manually("the section of the restore was removed"))?;
    if !(config.names.is_empty() && config.labels.is_empty() && config.projects.is_empty()) {
        return Ok(Box::new(Section { name, on_change }));
    }
    Ok(Box::new(volumes_args(config, restored, on_change).await?))
}

/// Selects the restored volumes as the original did. `config` is the section of the restore.
async fn volumes_args(config: &VolumesConfig, restored: &Restore, on_change: bool) -> Result<VolumesArgs> {
    let recorded: RecordedSelection = serde_json::from_value(restored.selection.clone()).unwrap_or_default();
    let mut selection = VolumesConfig {
        names: recorded.names,
        labels: recorded.labels,
        projects: recorded.projects,
        ..VolumesConfig::default()
    };
    // An older snapshot records no selection, and a volume that existed before the restore may lack the labels.
    let (all, _) = Engine::connect(&config.socket).await?.volumes().await?;
    let is_covered = |name: &String| {
        all.iter()
            .any(|volume| volume.name == *name && is_selected(&selection, volume))
    };
    if !restored.items.iter().all(is_covered) {
        (selection.names, selection.labels, selection.projects) =
            (restored.items.clone(), Vec::new(), Vec::new());
    }
    let mut modes = [Quiesce::Pause, Quiesce::Stop].into_iter();
    Ok(VolumesArgs {
        names: selection.names,
        labels: selection.labels,
        projects: selection.projects,
        except: [recorded.except, config.except.clone()].concat(),
        quiesce: (config.quiesce).or(modes.find(|how| recorded.quiesce.as_deref() == Some(how.as_str()))),
        on_change,
        socket: Some(config.socket.clone()),
    })
}
