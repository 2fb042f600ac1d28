//! What a kind of database implements so that it runs under its own service on a recovered host.

use crate::config::drop_in;
use holdfast_core::{Result, fault};
use holdfast_net::durable;
use holdfast_restore::{BlobOpener, Snapshot};
use rustix::fs::{Mode, OFlags, fchmod, openat};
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

    /// The entry of a data directory that may be a link to another disk, although a restore creates a directory.
    fn separate_dir(&self) -> Option<&'static str> {
        None
    }

    /// Stops the server that a restore has started in a data directory, if it is running.
    fn stop(&self, _dir: &Path) -> Result<()> {
        Ok(())
    }
}

impl SettingsFile {
    /// Writes the file, and creates its directories.
    pub fn install(&self) -> Result<()> {
        let Self {
            path,
            content,
            mode,
            uid,
            gid,
        } = self;
        for dir in Vec::from_iter(path.ancestors().skip(1).take_while(|dir| !dir.exists()))
            .into_iter()
            .rev()
        {
            drop_in::create_dir(dir, 0o755)?;
            // The server's account edits its configuration.
            std::os::unix::fs::lchown(dir, Some(*uid), Some(*gid))
                .map_err(fault::io_at("set the owner of", dir))?;
        }
        durable::write(path, content, durable::PRIVATE_FILE)?;
        set_owner(path, Some(*uid), Some(*gid), *mode)
    }
}

/// Sets the owner and the mode of a path that has no symbolic link.
pub fn set_owner(path: &Path, uid: Option<u32>, gid: Option<u32>, mode: u32) -> Result<()> {
    let change = || {
        let mut file = std::fs::File::open("/")?;
        for name in path.iter().skip(1) {
            file = openat(
                &file,
                name,
                OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC,
                Mode::empty(),
            )?
            .into();
        }
        std::os::unix::fs::fchown(&file, uid, gid)?;
        fchmod(&file, Mode::from_bits_truncate(mode))?;
        file.sync_all()
    };
    change().map_err(fault::io_at("set the owner of", path))
}
