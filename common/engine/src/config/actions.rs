//! The sections `[action.NAME]` of `agent.toml`, and the rules for drills.
//!
//! Recovery plans refer to these sections by name. A `drill` argument is the name of the plan if the job is part of a
//! drill, and `None` otherwise.

use super::named;
use crate::config::{
    Config,
    commands::{Interval, check_environment},
    no_section,
};
use holdfast_core::{Name, Result, fault};
use holdfast_restore::command::{CommandLine, Environment};
use serde::Deserialize;
use std::{collections::BTreeMap, path::PathBuf};

/// A command that recovery plans may run.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ActionConfig {
    pub run: CommandLine,
    pub timeout: Option<Interval>,
    pub user: Option<String>,
    #[serde(default)]
    pub env: Environment,
    #[serde(default)]
    pub env_files: BTreeMap<String, PathBuf>,
    #[serde(default)]
    drill: bool,
    /// Whether `user` may access the restored files and servers in a drill.
    #[serde(default)]
    pub drill_access: bool,
}

impl ActionConfig {
    pub fn check(&self) -> Result<(), String> {
        if self.drill_access && !(self.drill && self.user.is_some()) {
            return Err("`drill_access` requires `user` and `drill = true`".into());
        }
        check_environment(&self.env, &self.env_files)
    }
}

/// The section `[action.NAME]`, if the job may use it.
pub fn action<'c>(config: &'c Config, name: &str, drill: Option<&str>) -> Result<&'c ActionConfig> {
    let section = named(&config.action, name).ok_or_else(|| no_section("action", name, ""))?;
    check_drill_allowed(section.drill, "action", name, drill).map(|()| section)
}

/// Returns the scratch directory and the plan's name, which together determine a drill's directory.
pub fn drill_location(config: &Config, plan: &str) -> Result<(PathBuf, Name)> {
    let scratch = config.scratch.clone().ok_or_else(|| {
        fault::denied("a drill needs a scratch directory; set `scratch` in agent.toml and reload the agent")
    })?;
    Ok((scratch, plan.parse().map_err(fault::invalid)?))
}

/// Fails if the job belongs to a drill and the section does not allow drills.
pub fn check_drill_allowed(allows_drills: bool, table: &str, name: &str, drill: Option<&str>) -> Result<()> {
    if drill.is_some() && !allows_drills {
        return Err(fault::denied(format!(
            "[{table}.{name}] in agent.toml is for production and cannot run in a drill; set `drill = true` there only \
             if it does not affect production"
        )));
    }
    Ok(())
}
