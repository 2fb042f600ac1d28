//! Determines from a data directory why `wal push` or `wal fetch` was called, and thus how long it may wait.

use super::cluster_files::{CONTROL_PATH, read_control_file, read_postmaster};
use holdfast_fs::Disk;
use holdfast_postgres::{DbState, SettingsFile};
use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    time::Duration,
};

const TARGET_SETTINGS: [&str; 5] = [
    "recovery_target",
    "recovery_target_lsn",
    "recovery_target_name",
    "recovery_target_time",
    "recovery_target_xid",
];

/// A file in the data directory that names a history file whose fetch has failed. Backups skip files with this prefix.
const MISSED_HISTORY: &str = "pgsql_tmp.holdfast-missed-history";

/// Up to this many files wait for an archiver that keeps up.
const ORDINARY_BACKLOG_MAX: usize = 4;

/// Why a file is fetched.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// A standby, which retries automatically and may have to start or be promoted at any time.
    Standby,
    /// A recovery, which would end early or follow the wrong timeline if it took a failure for a missing file.
    Recovery,
    /// `pg_rewind`, which fails without the file.
    Rewind,
}

/// The server that a WAL command runs for.
pub(super) struct LocalServer {
    pub data_dir: PathBuf,
}

impl LocalServer {
    /// Finds the server whose `pg_wal` contains `path`. Patroni and `pg_rewind` run the commands in other directories.
    pub fn of(path: &Path) -> Option<Self> {
        let path = std::path::absolute(path).ok()?;
        let wal_dir = path.parent().filter(|dir| dir.ends_with("pg_wal"))?;
        Self::at(wal_dir.parent()?)
    }

    /// Returns the server in `dir`, if that is a data directory.
    pub fn at(dir: &Path) -> Option<Self> {
        let data_dir = dir.canonicalize().ok()?;
        Some(Self { data_dir }).filter(|server| server.has(CONTROL_PATH))
    }

    /// Whether the WAL that waits for `archive_command` is about to fill the disk of the running server.
    pub fn is_backlog_excessive(&self) -> bool {
        let wal_dir = self.data_dir.join("pg_wal");
        let Some(disk) = Disk::at(&wal_dir)
            .ok()
            .filter(|disk| disk.free < disk.stream_reserve())
        else {
            return false;
        };
        let statuses = fs::read_dir(wal_dir.join("archive_status"))
            .into_iter()
            .flatten()
            .flatten();
        let sizes: Vec<u64> = statuses
            .filter_map(|status| {
                let name = status.file_name();
                fs::metadata(wal_dir.join(name.to_str()?.strip_suffix(".ready")?)).ok()
            })
            .map(|file| file.len())
            .collect();
        sizes.len() > ORDINARY_BACKLOG_MAX && sizes.iter().sum::<u64>() > disk.free / 2 && !self.is_stopped()
    }

    /// Why a file is fetched to `path`; `None` if the data directory does not show it.
    pub fn purpose(&self, path: &Path) -> Option<Purpose> {
        let is_history = path.ends_with("RECOVERYHISTORY");
        if !is_history && !path.ends_with("RECOVERYXLOG") {
            return self.is_stopped().then_some(Purpose::Rewind);
        }
        match (self.has("standby.signal"), self.has("recovery.signal")) {
            (true, _) if !self.has_target() => Some(Purpose::Standby),
            (true, _) | (_, true) => Some(Purpose::Recovery),
            // A promotion removes the signal files, and then requests a history file that it already has.
            (false, false) => is_history.then_some(Purpose::Standby),
        }
    }

    /// The history file that the running standby has taken for absent only because of an outage. Until it asks again,
    /// further segments could lead it past the fork of a newer timeline.
    pub fn missed_history(&self) -> Option<String> {
        let marker = self.data_dir.join(MISSED_HISTORY);
        let is_current = file_age(&marker)? <= file_age(&self.data_dir.join("postmaster.opts"))?;
        fs::read_to_string(marker).ok().filter(|_| is_current)
    }

    /// Records whether a request for a history file got a definite answer.
    pub fn record_history(&self, name: &str, is_answered: bool) {
        let marker = self.data_dir.join(MISSED_HISTORY);
        // Without the marker, the standby behaves as with any other restore_command that fails.
        if !is_answered && !self.has(&format!("pg_wal/{name}")) {
            let _ = fs::write(marker, name);
        } else if is_answered && self.missed_history().is_none_or(|missed| *missed <= *name) {
            let _ = fs::remove_file(marker);
        }
    }

    pub fn is_stopped(&self) -> bool {
        !self.has("postmaster.pid")
    }

    /// How long ago the server finished its shutdown checkpoint, if it is still waiting to exit.
    pub fn shutdown_delay(&self) -> Option<Duration> {
        let dir = File::open(&self.data_dir).ok()?.into();
        read_postmaster(&dir).filter(|postmaster| postmaster.is_stopping && postmaster.is_alive())?;
        let state = read_control_file(&dir, &self.data_dir).ok()?.state;
        matches!(state, DbState::ShutDown | DbState::ShutDownInRecovery)
            .then(|| file_age(&self.data_dir.join(CONTROL_PATH)).unwrap_or_default())
    }

    /// Whether the main configuration files in the data directory set a recovery target.
    fn has_target(&self) -> bool {
        let files = ["postgresql.auto.conf", "postgresql.conf"]
            .map(|name| SettingsFile::parse(&fs::read(self.data_dir.join(name)).ok()?).ok());
        let value_of = |name| files.iter().flatten().find_map(|file| file.get(name));
        TARGET_SETTINGS
            .into_iter()
            .filter_map(value_of)
            .any(|value| !value.is_empty())
    }

    fn has(&self, name: &str) -> bool {
        self.data_dir.join(name).exists()
    }
}

/// The time since a file was modified.
#[expect(
    clippy::disallowed_methods,
    reason = "file timestamps come from the kernel's clock"
)]
pub(super) fn file_age(path: &Path) -> Option<Duration> {
    fs::metadata(path).ok()?.modified().ok()?.elapsed().ok()
}
