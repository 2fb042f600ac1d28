//! Describes the side effects of a backup on a server that writes the RDB file to its own disk.

use holdfast_core::Fault;
use holdfast_redis::{Connection, Method, RedisError};

/// Why a backup is refused if [`DiskSave::revives_keys`], and the remedy.
pub(super) const REVIVES_KEYS: &str = "the server has no persistence, and a backup would leave a file from which it \
    restores deleted keys at its next start";
pub(super) const REVIVES_KEYS_FIX: &str = "set `repl-diskless-sync yes` in its configuration file and with CONFIG SET, \
    and use `method: replication`, which is the default";

/// The settings of a server that matter for a save.
pub(super) struct DiskSave {
    has_save_points: bool,
    loads_rdb_at_start: bool,
    stops_writes_on_error: bool,
    /// Whether a server without persistence deletes the file after the transfer.
    deletes_file: bool,
}

impl DiskSave {
    /// Returns `None` if the method writes no file on the server, or its settings are unknown.
    pub fn of<'c>(method: Method, setting: impl Fn(&str) -> Option<&'c str>) -> Option<Self> {
        let writes_file = match method {
            Method::Bgsave => true,
            Method::Replication => setting("repl-diskless-sync")? == "no",
            Method::Aof | Method::Scan => false,
        };
        writes_file.then_some(Self {
            has_save_points: !setting("save")?.is_empty(),
            loads_rdb_at_start: setting("appendonly")? == "no",
            stops_writes_on_error: setting("stop-writes-on-bgsave-error")? == "yes",
            deletes_file: method == Method::Replication && setting("rdb-del-sync-files") == Some("yes"),
        })
    }

    /// Whether the server would normally start empty, but would load the RDB file of a backup.
    pub fn revives_keys(&self) -> bool {
        !self.has_save_points && self.loads_rdb_at_start && !self.deletes_file
    }

    /// Adds the effect on the application to the error of a backup, if the failed save makes the server refuse writes.
    pub fn explain(&self, error: Fault, server: Option<Connection>) -> Fault {
        let info = server.and_then(|mut server| server.info().ok());
        let has_failed = info.is_some_and(|info| info.text("rdb_last_bgsave_status") == "err");
        if !(has_failed && self.has_save_points && self.stops_writes_on_error) {
            return error;
        }
        let message = format!(
            "the server could not save its RDB file and NOW REFUSES ALL WRITES; free space in its directory and run \
             BGSAVE, or run CONFIG SET stop-writes-on-bgsave-error no. With `method: replication` and \
             `repl-diskless-sync yes`, backups write no file there. The backup failed with: {error}"
        );
        RedisError::new(error.kind, message).into()
    }
}
