//! A temporary PostgreSQL server, either empty or recovered from a physical backup. Test restores, drills, table
//! restores and undo all use it.
//!
//! It is isolated: it has no address, no archiving, no replication, and where possible no network. It never contacts an
//! agent, so its timeline exists only in its directory.

use super::{Starting, preload, running, scratch_settings};
use crate::restore::{
    Backup, DataDir, Network, PostgresReport, RecoverTo, Request, ServerState, Start, Until, apply,
    error::PostgresError,
    instant::{Deferral, served::Served},
    programs,
    wal::directory,
};
use holdfast_core::{ErrorKind, HasKind as _, UnixMillis, limits::PG_SETTINGS_MAX, shell};
use holdfast_dump::{DumpError, Server, manifest::Database};
use holdfast_engine::test_restore::scratch::SOCKET_DIR;
use holdfast_postgres::{Lsn, PgError, SegmentSize, ServerRole, SettingsFile, StandbyLimits};
use holdfast_process::RunAs;
use holdfast_restore::{
    RestoreError, Result, error::io_error, fuse, restorer::RestoreJob, scratch_processes,
};
use std::{
    ffi::OsString,
    fs::{self, Permissions},
    os::unix::fs::{DirBuilderExt as _, PermissionsExt as _, chown},
    path::{Path, PathBuf},
    sync::atomic::Ordering,
};

/// The superuser of an empty server. Its name must differ from the roles of a dump.
pub const SUPERUSER: &str = "holdfast-scratch";
/// The user that runs an empty server when this process is root. A dump can execute code, so `postgres`, which owns
/// real clusters, is avoided.
const NOBODY: RunAs = RunAs {
    uid: 65534,
    gid: 65534,
};
const INITDB_SEGMENT_LEN: u64 = 16 << 20;
/// The least size of the lock table for an undo, whose `pg_dump` locks every table. It is allocated for each connection,
/// and for about this many other processes.
const LOCKS_MIN: u32 = 100_000;
const OTHER_PROCESSES: u32 = 20;
const DATA_DIR: &str = "data";
const SETTINGS: &str = "postgresql.conf";
const ACCESS_RULES: &str = "pg_hba.conf";
const AUTO_SETTINGS: &str = "postgresql.auto.conf";

/// A WAL record at which replay stops.
#[derive(Debug, Clone, Copy)]
pub struct Stop {
    /// The start of the record.
    pub lsn: Lsn,
    /// Whether the record itself is replayed.
    pub is_inclusive: bool,
}

impl Stop {
    /// The server's options for this target, each after a space.
    ///
    /// The target is not stored in the data directory, because it changes while that is mounted. A write through the mount
    /// hangs this process if it is killed meanwhile, and the kernel's cache would hide a write below the mount.
    fn options(self, until: Until) -> String {
        let action = if until == Until::Paused {
            "pause -c hot_standby=on"
        } else {
            "promote"
        };
        format!(
            " -c recovery_target_lsn={} -c recovery_target_inclusive={} -c recovery_target_action={action}",
            self.lsn, self.is_inclusive
        )
    }
}

/// A running temporary server, which is stopped on drop. The caller removes the directory.
pub struct ScratchServer {
    dir: PathBuf,
    /// The path by which this process writes the configuration. It may lead through a descriptor of `dir`, so that the
    /// owner of an ancestor cannot redirect it.
    own_path: PathBuf,
    is_detached: bool,
    /// Whether the last start ended with a hot standby that has paused.
    is_paused: bool,
    replayed_until: Option<UnixMillis>,
    /// The mounts through which a physical backup is read on demand. They are removed after the server has stopped.
    served: Option<Served>,
}

impl Drop for ScratchServer {
    fn drop(&mut self) {
        if !self.is_detached
            && let Err(error) = scratch_processes::stop(&self.dir)
        {
            tracing::error!(%error, dir = %self.dir.display(), "cannot stop the scratch server");
        }
    }
}

impl ScratchServer {
    /// A server that is not restored yet, and that keeps running until the caller removes `dir`.
    pub(crate) fn detached(dir: &Path, own_path: &Path) -> Self {
        Self {
            dir: dir.into(),
            own_path: own_path.into(),
            is_detached: true,
            is_paused: false,
            replayed_until: None,
            served: None,
        }
    }

    /// Starts an empty server that can load these databases under these names.
    pub fn init(job: &RestoreJob<'_>, major: u32, databases: &[(&Database, &str)]) -> Result<Self> {
        let scratch = Self::prepare(job)?;
        let bin = find_programs(major)?;
        let data = scratch.make_private_dir(DATA_DIR, NOBODY)?;
        let mut command = NOBODY.command(&bin.join("initdb"), Network::Shared);
        command.args([
            "--no-sync",
            "--auth=trust",
            "--encoding=UTF8",
            "--locale=C",
            "--username",
            SUPERUSER,
        ]);
        let output = command
            .arg(&data)
            .current_dir(&data)
            .output()
            .map_err(io_error("run initdb in", &data))?;
        if !output.status.success() {
            let message = format!(
                "initdb failed in {}, which must be accessible to other users: {}",
                scratch.dir.display(),
                String::from_utf8_lossy(&output.stderr).trim()
            );
            return Err(DumpError::new(ErrorKind::Io, message).into());
        }
        let segment_size = SegmentSize::new(INITDB_SEGMENT_LEN).map_err(invalid_settings)?;
        let extensions = preload::for_dump(&bin, databases).map_err(invalid_settings)?;
        scratch.configure(major, segment_size, None, &extensions)?;
        scratch.start(job, major, Until::Ready, None)?;
        Ok(scratch)
    }

    /// Checks that this host has the programs for a server of this major version.
    pub fn check_programs(major: u32) -> Result<()> {
        find_programs(major).map(drop)
    }

    /// Restores a physical backup and recovers it. Where FUSE is available, relation files are read on demand. Also returns warnings about the recovery.
    pub fn recover(
        job: &mut RestoreJob<'_>,
        backup: &Backup,
        recover_to: Option<RecoverTo>,
        accept_loss: bool,
    ) -> Result<(Self, Vec<String>)> {
        Self::recover_until(job, backup, recover_to, accept_loss, None)
    }

    /// Like [`Self::recover`]. With `stop`, which must not be after the recovery target, replay ends there. If possible,
    /// the server then remains a paused hot standby; see [`Self::is_paused`].
    pub fn recover_until(
        job: &mut RestoreJob<'_>,
        backup: &Backup,
        recover_to: Option<RecoverTo>,
        accept_loss: bool,
        stop: Option<Stop>,
    ) -> Result<(Self, Vec<String>)> {
        let refuse = |message: &str| Err(DumpError::conflict(message).into());
        let manifest = &backup.manifest;
        if manifest.lacks_files(job.snapshot.root().clear.partial) {
            return refuse(
                "the snapshot lacks files of the cluster, so rows could be missing; select another snapshot",
            );
        }
        let mut scratch = Self::prepare(job)?;
        find_programs(manifest.version)?;
        let request = Request {
            accept_loss,
            checks_space: !job.options.no_space_check,
            ..scratch.request(backup, recover_to)
        };
        let options = holdfast_restore::RestoreOptions {
            dry_run: false,
            ..job.options.clone()
        };
        let mut notes = Vec::new();
        let deferral = match fuse::probe(&scratch.dir) {
            Ok(()) => Deferral::OnDemand,
            Err(error) => {
                notes.push(format!(
                    "the whole cluster was restored to scratch space ({error})"
                ));
                Deferral::Nothing
            }
        };
        let restored = apply::run_deferring(
            job.opener,
            &job.snapshot,
            backup,
            &request,
            &options,
            &deferral,
            None,
        )?;
        if !restored.complete {
            let message = "files of the backup could not be restored; run `holdfastctl verify --read-data`, or select another snapshot";
            return Err(DumpError::new(ErrorKind::Corrupt, message).into());
        }
        // Replay would create these tablespaces at their original locations, which the production server may be using.
        let tablespaces_in_wal = &restored.made_elsewhere;
        if !tablespaces_in_wal.is_empty() {
            return refuse(
                "a tablespace was created between the backup and the target; select an earlier time or a later backup",
            );
        }
        let extensions = preload::for_backup(job.opener, &job.snapshot, manifest.version)?;
        // A hot standby needs as many worker processes as the original, so it cannot keep the workers of preloaded
        // libraries from starting.
        let pauses = stop.is_some() && !preload::is_needed_for_tables(&extensions);
        let (until, extensions) = if pauses {
            (Until::Paused, "")
        } else {
            (Until::Ready, extensions.as_str())
        };
        let limits = limits_of(backup, &restored).map(|mut limits| {
            if stop.is_some() {
                limits.max_locks_per_transaction = limits
                    .max_locks_per_transaction
                    .max(LOCKS_MIN / limits.max_connections.saturating_add(OTHER_PROCESSES));
            }
            limits
        });
        scratch.configure(manifest.version, manifest.wal_segment_size, limits, extensions)?;
        if stop.is_some() {
            scratch.remove_target()?;
        }
        if let Deferral::OnDemand = deferral {
            scratch.move_wal_out()?;
            scratch.served = Some(Served::mount(&request.dir, &job.snapshot)?);
        }
        let started = scratch.start(job, manifest.version, until, stop);
        scratch.is_paused = started.map_err(|error| scratch.explain(error))? == ServerState::Reading;
        if stop.is_none() {
            scratch.replayed_until = restored.told(backup).replayed.map(|replayed| replayed.until);
        }
        if let Some(recovery_path) = restored.way {
            notes.extend(
                recovery_path
                    .missing
                    .map(|missing| format!("the archive lacks WAL: {missing}")),
            );
            notes.extend(
                recovery_path
                    .notes
                    .into_iter()
                    .map(|note| format!("{}; {}", note.text, note.next)),
            );
        }
        if manifest.damaged_count > 0 {
            notes.push(format!(
                "{} pages of the cluster had wrong checksums when it was backed up",
                manifest.damaged_count
            ));
        }
        Ok((scratch, notes))
    }

    /// Whether the server paused at its stop. PostgreSQL promotes itself instead if it cannot accept queries there, for
    /// example while a transaction has many subtransactions.
    pub fn is_paused(&self) -> bool {
        self.is_paused
    }

    /// After [`Self::recover`], the time up to which the server is known to have every commit.
    pub fn replayed_until(&self) -> Option<UnixMillis> {
        self.replayed_until
    }

    /// Restarts a paused server, which replays up to a later stop.
    pub fn advance(&mut self, job: &RestoreJob<'_>, major: u32, stop: Stop) -> Result<()> {
        // A clean shutdown makes a restartpoint, so only the WAL since the last checkpoint is replayed again.
        running::stop(self.open_for_reading()?.fd(), &self.data_dir(), major)?;
        let started = self.start(job, major, Until::Paused, Some(stop));
        self.is_paused = started.map_err(|error| self.explain(error))? == ServerState::Reading;
        Ok(())
    }

    /// How to connect as `user`. A superuser's sessions ignore the restored settings of roles and databases.
    pub fn server(&self, user: &str, is_superuser: bool) -> Server {
        let options = if is_superuser {
            scratch_settings::SESSION
        } else {
            ""
        };
        Server::scratch(&self.socket_dir(), scratch_settings::PORT, user, options)
    }

    /// Returns the outcome of work on the server. It is an error after a lost write, because the mount then refuses to
    /// open files, and PostgreSQL takes a segment that it cannot open for the end of its table.
    pub fn conclude<T>(&self, outcome: Result<T>) -> Result<T> {
        let checked = outcome.and_then(|value| {
            self.served.as_ref().map_or(Ok(()), Served::check_writes)?;
            Ok(value)
        });
        checked.map_err(|error| self.explain(error))
    }

    /// Adds the cause to an error of the server, which sees a failed fetch or a lost write only as an I/O error.
    pub fn explain(&self, error: RestoreError) -> RestoreError {
        match self.served.as_ref().and_then(Served::last_error) {
            Some(cause) if error.kind() != ErrorKind::Interrupted => {
                DumpError::new(error.kind(), format!("{error} (cause: {cause})")).into()
            }
            _ => error,
        }
    }

    /// Leaves the server running.
    pub fn detach(mut self) {
        self.is_detached = true;
    }

    /// Checks the job's directory and lets other users traverse it. No server runs yet.
    fn prepare(job: &RestoreJob<'_>) -> Result<Self> {
        let dir = job.dir.canonicalize().map_err(io_error("resolve", &job.dir))?;
        if !scratch_settings::fits_socket(&dir.join(SOCKET_DIR)) {
            let message = format!(
                "{} is too long for a socket; set TMPDIR, or scratch in agent.toml, to a shorter path",
                dir.display()
            );
            return Err(DumpError::invalid(message).into());
        }
        set_mode(&dir, 0o711)?;
        let mut scratch = Self::detached(&dir, &dir);
        scratch.is_detached = false;
        Ok(scratch)
    }

    pub(crate) fn data_dir(&self) -> PathBuf {
        self.dir.join(DATA_DIR)
    }

    pub(crate) fn socket_dir(&self) -> PathBuf {
        self.dir.join(SOCKET_DIR)
    }

    pub(crate) fn open_data_dir(&self) -> Result<DataDir> {
        Ok(DataDir::open(&self.own_path.join(DATA_DIR))?.shown_as(self.data_dir()))
    }

    /// Opens the data directory so that reading it sends no request to this process's own mount.
    fn open_for_reading(&self) -> Result<DataDir> {
        match &self.served {
            Some(served) => DataDir::below_mount(served.data_dir(), &self.data_dir(), &self.socket_dir()),
            None => DataDir::open(&self.data_dir()),
        }
    }

    /// The restore of a backup into this server's directory, with its tablespaces. The caller checks the free space, and
    /// must not start the server if the WAL creates a tablespace; see [`PostgresReport::made_elsewhere`].
    pub(crate) fn request(&self, backup: &Backup, recover_to: Option<RecoverTo>) -> Request {
        let tablespaces = backup.manifest.tablespaces.iter();
        Request {
            dir: self.data_dir(),
            tablespaces: tablespaces
                .filter(|tablespace| tablespace.is_outside())
                .map(|tablespace| {
                    let mut mapping = OsString::from(format!("{}=", tablespace.oid));
                    mapping.push(self.dir.join(format!("tablespace-{}", tablespace.oid)));
                    mapping
                })
                .collect(),
            in_place: false,
            recover_to,
            guards_tablespaces: false,
            accept_loss: false,
            checks_space: false,
            allowed: None,
            role: ServerRole::Copy,
        }
    }

    /// Writes the isolated configuration of a restored backup, followed by `more_settings`.
    pub(crate) fn configure_restored(
        &self,
        backup: &Backup,
        restored: &PostgresReport,
        more_settings: &str,
    ) -> Result<()> {
        let (manifest, limits) = (&backup.manifest, limits_of(backup, restored));
        self.configure(manifest.version, manifest.wal_segment_size, limits, more_settings)
    }

    /// The request that starts the configured server.
    pub(crate) fn start_request(&self, major: u32, network: Network, until: Until) -> Start {
        let config = shell::quoted(&self.dir.join(SETTINGS).display().to_string());
        Start {
            dir: self.data_dir(),
            major,
            options: Some(format!("-c config_file={config} -c archive_mode=off")),
            until,
            network,
            for_others: true,
        }
    }

    /// Moves `pg_wal` beside the data directory and links to it, so that replay does not read it through the mount.
    fn move_wal_out(&self) -> Result<()> {
        let data = self.open_data_dir()?;
        let name = directory::NAME;
        rustix::fs::renameat(data.fd(), name, rustix::fs::CWD, self.own_path.join(name))
            .and_then(|()| rustix::fs::symlinkat(format!("../{name}"), data.fd(), name))
            .map_err(|errno| RestoreError::io("move", data.display_path(name), errno))
    }

    fn make_private_dir(&self, name: &str, owner: RunAs) -> Result<PathBuf> {
        let (path, own_path) = (self.dir.join(name), self.own_path.join(name));
        let created = fs::DirBuilder::new().mode(0o700).create(&own_path);
        created.map_err(io_error("create", &path))?;
        if rustix::process::geteuid().is_root() {
            chown(&own_path, Some(owner.uid), Some(owner.gid))
                .map_err(io_error("change the owner of", &path))?;
        }
        Ok(path)
    }

    /// Writes the isolated configuration.
    fn configure(
        &self,
        major: u32,
        segment_size: SegmentSize,
        limits: Option<StandbyLimits>,
        more_settings: &str,
    ) -> Result<()> {
        let data = self.open_data_dir()?;
        let socket = self.make_private_dir(SOCKET_DIR, data.owner())?;
        let hba_file = self.dir.join(ACCESS_RULES);
        let settings = scratch_settings::settings(major, segment_size, limits, &socket, &hba_file)
            .map_err(invalid_settings)?
            + more_settings;
        for (name, text) in [
            (SETTINGS, settings.as_str()),
            (ACCESS_RULES, scratch_settings::ACCESS),
        ] {
            let own_path = self.own_path.join(name);
            fs::write(&own_path, text).map_err(io_error("write", &self.dir.join(name)))?;
            // The server's user may read these files, but not write them.
            set_mode(&own_path, 0o644)?;
        }
        // The server always reads this file, so keep only the recovery settings in it.
        let restored = data.read(AUTO_SETTINGS, PG_SETTINGS_MAX + 1)?.unwrap_or_default();
        data.write(
            AUTO_SETTINGS,
            &scratch_settings::recovery_only(&restored).map_err(invalid_settings)?,
        )
    }

    /// Removes the recovery target from the settings, because PostgreSQL refuses to start with two.
    fn remove_target(&self) -> Result<()> {
        let data = self.open_data_dir()?;
        let text = data.read(AUTO_SETTINGS, PG_SETTINGS_MAX + 1)?.unwrap_or_default();
        let mut file = SettingsFile::parse(&text).map_err(invalid_settings)?;
        file.remove(|name| name.starts_with("recovery_target") && name != "recovery_target_timeline");
        data.write(AUTO_SETTINGS, file.render())
    }

    /// Starts the configured server, and waits until it has paused or accepts writes.
    fn start(
        &self,
        job: &RestoreJob<'_>,
        major: u32,
        until: Until,
        stop: Option<Stop>,
    ) -> Result<ServerState> {
        let data = self.open_for_reading()?;
        let mut request = self.start_request(major, data.owner().strictest_network(), until);
        if let Some(stop) = stop {
            request
                .options
                .get_or_insert_default()
                .push_str(&stop.options(until));
        }
        let outcome = Starting::begin_in(&request, data)
            .and_then(|starting| starting.wait(|_| !job.options.cancel.load(Ordering::Relaxed)));
        let error = match outcome {
            Ok(started) => return Ok(started.state),
            Err(error) => error,
        };
        match error.downcast() {
            // Quote the log in the error, because the log file is about to be removed.
            Some(PostgresError::NotRecovered { said: output, .. }) => {
                let reason = output
                    .lines()
                    .find(|line| line.contains("FATAL:") || line.contains("PANIC:"));
                let message = format!(
                    "the scratch server did not start: {}",
                    reason.or(output.lines().next_back()).unwrap_or_default()
                );
                Err(DumpError::new(ErrorKind::Io, message).into())
            }
            Some(PostgresError::Replaceable { above, .. }) => {
                let message = format!(
                    "the scratch server was not started, because other users can write to {above}; make root its only \
                     writer, or change TMPDIR or scratch in agent.toml"
                );
                Err(DumpError::new(ErrorKind::Denied, message).into())
            }
            _ => Err(error),
        }
    }
}

/// The limits, such as `max_connections`, that the replay of a restored backup needs.
fn limits_of(backup: &Backup, restored: &PostgresReport) -> Option<StandbyLimits> {
    let in_wal = restored.way.as_ref().and_then(|path| path.limits);
    in_wal.or(backup.standby_limits())
}

fn find_programs(major: u32) -> Result<PathBuf> {
    programs(major, NOBODY).ok_or_else(|| {
        let message = format!("this operation starts a scratch server; install the server programs of PostgreSQL {major} on this host, or add their directory to PATH (bin_dir selects only client programs)");
        DumpError::unsupported(message).into()
    })
}

fn invalid_settings(source: PgError) -> PostgresError {
    PostgresError::file("the scratch server's settings", source)
}

fn set_mode(path: &Path, mode: u32) -> Result<()> {
    fs::set_permissions(path, Permissions::from_mode(mode)).map_err(io_error("change the mode of", path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wal_is_outside_the_data_directory_and_reachable_from_it() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path().canonicalize().unwrap();
        let scratch = ScratchServer::detached(&dir, &dir);
        let wal = scratch.data_dir().join(directory::NAME);
        fs::create_dir_all(&wal).unwrap();
        fs::write(wal.join("segment"), "records").unwrap();

        scratch.move_wal_out().unwrap();
        assert_eq!(wal.canonicalize().unwrap(), dir.join(directory::NAME));
        let linked = scratch.open_data_dir().unwrap().wal().unwrap();
        assert_eq!(linked.read("segment", 100).unwrap().unwrap(), b"records");
    }
}
