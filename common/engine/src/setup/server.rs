//! What a kind of database implements so that it runs under its own service on a recovered host.

use holdfast_core::Result;
use holdfast_restore::{BlobOpener, Snapshot};
use std::path::{Path, PathBuf};

/// A configuration file to install. Not `Debug`: it may hold passwords.
pub struct SettingsFile {
    pub path: PathBuf,
    pub content: Vec<u8>,
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
}

/// The configuration with which a service runs like the lost server.
#[derive(Default)]
pub struct Settings {
    /// The files that must change.
    pub files: Vec<SettingsFile>,
    /// What these files do not reproduce.
    pub note: Option<String>,
}

/// Returns a restored database to its service. All methods block.
pub trait ServerSetup: Sync {
    /// Determines the configuration, and writes nothing. `is_restored` tells whether a file source has brought a file back.
    fn settings(
        &self,
        snapshot: &Snapshot,
        opener: &mut BlobOpener,
        is_restored: &dyn Fn(&Path) -> bool,
    ) -> Result<Settings>;

    /// The systemd units that may serve a data directory, the most likely first. They need not exist.
    fn units(&self, dir: &Path) -> Vec<String>;

    /// Stops the server that a restore has started in a data directory, if it is running.
    fn stop(&self, _dir: &Path) -> Result<()> {
        Ok(())
    }
}
