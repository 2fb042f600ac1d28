//! Reads the settings of the agent that `protect` does not recreate.

use crate::restore::undo::permission;
use holdfast_core::Result;
use holdfast_engine::{
    config::{Config, drop_in},
    running::RunningAgent,
};
use holdfast_inventory::AgentSettings;
use holdfast_net::settings;
use toml::Table;

/// The tables of `agent.toml` whose sections define commands.
pub(in crate::restore::host) const COMMAND_TABLES: [&str; 2] = ["hooks", "action"];

pub(super) fn read(config: &Config) -> Result<AgentSettings> {
    let agent = RunningAgent::find(&config.state_dir);
    let file = agent.map_or(drop_in::DEFAULT_CONFIG.into(), |agent| agent.config);
    let mut commands: Table = settings::load(&file)?;
    commands.retain(|key, _| COMMAND_TABLES.contains(&key));
    Ok(AgentSettings {
        restore_targets: config.restore_targets.clone(),
        commands: commands.to_string(),
        undo_permissions: permission::all(config)?,
    })
}
