//! Compares the modules of a server with those of the temporary server that restores on this host would start.

use holdfast_engine::config::Config;
use holdfast_redis::Info;
use std::{
    path::PathBuf,
    sync::{Arc, atomic::AtomicBool},
};

#[derive(Clone)]
pub(super) struct ModuleCheck {
    programs: Vec<PathBuf>,
    /// The temporary server's directory. The agent's sandbox permits writes only in its state directory.
    dir: PathBuf,
}

impl ModuleCheck {
    pub fn new(config: &Config) -> Self {
        Self {
            programs: super::programs(config),
            dir: config.state_dir.clone(),
        }
    }

    /// Returns the problem that the modules in `info` would cause for a restore, if any. If there are modules, this
    /// starts an empty temporary server.
    pub fn problem(&self, info: &Info, cancel: &Arc<AtomicBool>) -> Option<String> {
        let version = info.version().ok()?;
        crate::restore::module_problem(&info.modules(), version, &self.programs, &self.dir, cancel)
    }
}
