//! Restores a data directory that loads with `appendonly` on or off.
//!
//! Files are completed in a staging directory and then renamed into place. Existing data is moved
//! aside, never deleted.

use super::{
    backup::Backup,
    expiry::{self, KeyCounts},
    program::{PROGRAM_NAMES, Program, list, service_account},
    server::{LOG, Purpose, SOCKET, Server},
    settings::SourceSettings,
    trial,
};
use holdfast_core::{Code, RequestId, format_size};
use holdfast_process::RunAs;
use holdfast_redis::{
    RedisError, aof, cluster,
    manifest::{RDB_FILE, shard_name},
    rdb,
    topology::Mode,
};
use holdfast_restore::{
    RestoreError, Result,
    error::check_cancelled,
    owned_dir::Dir,
    restorer::{Report, RestoreJob},
    target_dir,
};
use rustix::fs::{FlockOperation, flock};
use std::{
    cell::Cell,
    fs,
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::PathBuf,
};

const STAGING: &str = ".holdfast-restore";

/// A validated restore to a directory.
pub(super) struct DirectoryRestore<'r> {
    backup: &'r Backup,
    /// The server executable. Always set if a server must run.
    program: Option<Program>,
    owner: Option<RunAs>,
    /// The arguments for the server to start after the restore. `None` starts no server.
    start_arguments: Option<Vec<String>>,
    is_cluster: bool,
    was_target_empty: bool,
    settings: SourceSettings,
    /// The keys in the files, if all shards have been counted.
    counted: Cell<Option<KeyCounts>>,
    notes: Vec<String>,
}

impl<'r> DirectoryRestore<'r> {
    pub fn plan(
        job: &mut RestoreJob<'_>,
        backup: &'r Backup,
        programs: &[PathBuf],
        start_arguments: Option<&'r [String]>,
    ) -> Result<Self> {
        let manifest = &backup.manifest;
        let is_cluster = manifest.mode == Mode::Cluster;
        if is_cluster
            && (job.options.in_place || start_arguments.is_some_and(|arguments| !arguments.is_empty()))
        {
            return Err(RestoreError::Invalid(
                "--in-place and --server-options are not supported for a Redis Cluster; restore to an empty directory",
            ));
        }
        let existing = target_dir::open_existing(&job.dir, job.options.allowed.as_ref())?.map(|fd| Dir {
            fd,
            path: job.dir.clone(),
        });
        let is_empty = existing
            .as_ref()
            .map_or(Ok(true), |dir| check_target(dir, job.options.in_place))?;
        backup.check_space(job)?;
        let mut notes = backup.notes();
        // A server runs if the caller wants one started, or to convert an append-only file (AOF) into an RDB file.
        let runs_server =
            start_arguments.is_some() || manifest.shards.iter().any(|shard| shard.aof_parts > 0);
        let mut program = match Program::select(programs, &backup.servers(), &[]) {
            Ok(program) => Some(program),
            Err(error) if backup.increment.is_some() => {
                let advice = "replaying commands requires a server, but SOURCE@SNAPSHOT restores a snapshot without one";
                return Err(with_advice(error, advice));
            }
            Err(error) if runs_server || (job.options.in_place && !programs.is_empty()) => return Err(error),
            Err(_) => {
                notes.push("no server program that can load this snapshot was found on this host".into());
                None
            }
        };
        let product = program
            .as_ref()
            .map_or(manifest.shards[0].server, |program| program.version)
            .product;
        // An existing data directory shows which account the server uses.
        let mut owner = existing
            .filter(|_| job.options.in_place)
            .and_then(|dir| dir.unprivileged_owner())
            .or_else(|| service_account(product));
        if runs_server && let Some(program) = &mut program {
            owner = owner.or(program.account);
            program.account = owner;
        }
        // The selected program writes the RDB file during that conversion. Warn if the source's version cannot load it.
        if let Some(writer) = program.as_ref().map(|program| program.version)
            && let Some(shard) = manifest
                .shards
                .iter()
                .find(|shard| shard.aof_parts > 0 && !shard.server.can_load(writer))
        {
            notes.push(format!(
                "{RDB_FILE} has the format of {writer}, which {source} cannot load; start {source} with `--appendonly yes`, \
                 or restore with its executable as the server program",
                source = shard.server
            ));
        }
        let settings = SourceSettings::read(job, backup)?;
        notes.extend(settings.file_name_warning(job.options.in_place));
        notes.extend(
            settings
                .replication_warning()
                .filter(|_| start_arguments.is_none()),
        );
        // If the started server did not append to the AOF, a service that later loads it would lose all new writes.
        let persistence =
            ["--appendonly", if settings.may_use_aof() { "yes" } else { "no" }].map(String::from);
        let start_arguments = start_arguments.map(|arguments| [&persistence[..], arguments].concat());
        Ok(Self {
            backup,
            program,
            owner,
            start_arguments,
            is_cluster,
            was_target_empty: is_empty,
            settings,
            counted: Cell::default(),
            notes,
        })
    }

    /// Describes the restore for a dry run, and tries the start of the server if one was requested.
    pub fn preview(&self, job: &RestoreJob<'_>) -> Result<Report> {
        let mut report = self.report(job, "would restore");
        if let (Some(arguments), Some(program)) = (&self.start_arguments, &self.program) {
            for warning in trial::try_start(job, self.backup, program, arguments)? {
                report
                    .coded_notes
                    .push((Code::TrialWarning, format!("in a trial start, {warning}")));
            }
        }
        Ok(report)
    }

    fn report(&self, job: &RestoreJob<'_>, verb: &str) -> Report {
        let (backup, mut notes) = (self.backup, self.notes.clone());
        let counted = self.counted.get();
        let keys = counted.map_or_else(|| backup.keys(), |counted| counted.live);
        match counted.map(|counted| counted.expired) {
            Some(0) => {}
            Some(expired) => notes.push(format!(
                "{expired} keys of the snapshot have expired; they are not counted, and a server discards them"
            )),
            None => notes.push("the number of keys includes any that have expired since the backup".into()),
        }
        if let Some((setting, count)) = self.settings.databases(backup) {
            notes.push(format!("configure the server with `{setting} {count}`"));
        }
        let is_base_only = backup.increment.is_some() && backup.replayed_keys.get().is_none();
        let snapshot_prefix = if is_base_only { "a snapshot of " } else { "" };
        Report {
            summary: format!(
                "{verb} {snapshot_prefix}about {keys} keys ({}, {}) to {}",
                format_size(backup.bytes),
                list(backup.servers()),
                job.dir.display()
            ),
            notes,
            counts: [
                ("bytes", backup.bytes),
                ("keys", keys),
                ("shards", backup.manifest.shards.len() as u64),
            ]
            .into_iter()
            .chain(counted.map(|counted| ("keys_expired", counted.expired)))
            .collect(),
            ..Report::default()
        }
    }

    pub fn execute(&self, job: &mut RestoreJob<'_>) -> Result<Report> {
        let target = Dir {
            fd: target_dir::make(&job.dir, target_dir::TRAVERSABLE, job.options.allowed.as_ref())?,
            path: job.dir.clone(),
        };
        // Ignore other errors, because some network file systems cannot lock a directory.
        if flock(&target.fd, FlockOperation::NonBlockingLockExclusive) == Err(rustix::io::Errno::WOULDBLOCK) {
            return Err(conflict(&target, "is the target of another running restore"));
        }
        target.remove(STAGING)?;
        let installed = self.stage(job, &target).and_then(|staged| {
            check_target(&target, job.options.in_place)?;
            install(&staged, &target)
        });
        let removed = target.remove(STAGING);
        let install_note = installed?;
        removed?;
        // A directory that was already in use keeps its owner: it may contain unrelated files.
        let new_owner = if self.was_target_empty { self.owner } else { None };
        target.finish(new_owner)?;
        // This also covers the parent directories that were created.
        rustix::fs::syncfs(&target.fd).map_err(target.error("sync", ""))?;
        let dir = if self.is_cluster {
            job.dir.join("shard-N")
        } else {
            job.dir.clone()
        };
        let databases = self.settings.databases(self.backup);
        let databases =
            databases.map_or_else(String::new, |(setting, count)| format!(" --{setting} {count}"));
        let server = self.start_arguments.as_ref().zip(self.program.as_ref());
        if let Some((arguments, program)) = server {
            let (live, expired) = self.start_servers(job, program, &target, arguments)?;
            if !self.settings.may_use_aof() || self.counted.get().is_none() {
                let discarded = self.counted.get().unwrap_or_default().expired;
                let expired = expired.saturating_add(discarded);
                self.counted.set(Some(KeyCounts { live, expired }));
            }
        }
        let mut report = self.report(job, "restored");
        report.notes.extend(install_note);
        if let (Some((_, program)), Some(KeyCounts { live: keys, expired })) = (server, self.counted.get()) {
            report.counts.insert("keys_loaded", keys);
            report.notes.push(format!(
                "{} is running unsupervised with {keys} keys ({expired} more have expired); connect with: redis-cli -s {}",
                program.version, dir.join(SOCKET).display()
            ));
        } else if self.is_cluster {
            report.notes.push(format!("start each shard with `redis-server --dir {} --cluster-enabled yes{databases}`, then join them with CLUSTER MEET", dir.display()));
        } else if std::env::var_os(holdfast_restore::CONTAINER_VARIABLE).is_some() {
            report.coded_notes.push((
                Code::ManualStart,
                "no server was started; start its container".into(),
            ));
        } else {
            report.coded_notes.push((Code::ManualStart, format!(
                "no server was started; start its service, or run as its owner: redis-server --dir {}{databases}",
                dir.display()
            )));
        }
        Ok(report)
    }

    /// Writes all shards to the staging directory. Returns the directory whose entries belong in the target.
    fn stage(&self, job: &mut RestoreJob<'_>, target: &Dir) -> Result<Dir> {
        let staging = target.create_dir(STAGING)?;
        let mut total = Some(KeyCounts::default());
        for (index, shard) in self.backup.manifest.shards.iter().enumerate() {
            // The keys that a temporary server has loaded, and those that it has discarded.
            let mut loaded = None;
            let dir = self.backup.extract(job, index, &staging, self.owner)?;
            if self.is_cluster {
                // A cluster node ID has 40 hexadecimal digits.
                let id = format!(
                    "{:032x}{index:08x}",
                    u128::from_be_bytes(*RequestId::generate().as_bytes())
                );
                dir.write(
                    "nodes.conf",
                    &cluster::nodes_conf(&id, index + 1, &shard.slots),
                    self.owner,
                )?;
            }
            dir.finish(self.owner)?;
            if shard.aof_parts > 0
                && let Some(program) = &self.program
            {
                // With `appendonly no` a server reads only dump.rdb, so let a temporary server create that file from
                // the AOF.
                let (databases, cancel) = (self.backup.databases(shard), &job.options.cancel);
                let mut server = Server::start(program, &dir, shard, databases, Purpose::Temporary, cancel)?;
                server.connection.save()?;
                loaded = Some(KeyCounts {
                    live: server.keys,
                    expired: server.expired_keys,
                });
                if self.backup.increment.is_some() {
                    self.backup.replayed_keys.set(Some(server.keys));
                }
                drop(server);
                dir.make_private(RDB_FILE)?;
                dir.remove(SOCKET)?;
                dir.remove(LOG)?;
                dir.finish(None)?;
            }
            // A started server counts the keys itself, unless it loads an AOF, whose expired keys it discards later.
            let in_file = match &self.program {
                Some(_) if self.start_arguments.is_some() && !self.settings.may_use_aof() => {
                    Some(KeyCounts::default())
                }
                Some(program) => expiry::count(program, &dir, self.owner, &job.options.cancel),
                None => None,
            };
            let discarded = loaded.unwrap_or_default().expired;
            let counts = in_file.map(|counts| KeyCounts {
                expired: counts.expired.saturating_add(discarded),
                ..counts
            });
            total = total.zip(counts.or(loaded)).map(|(total, counts)| KeyCounts {
                live: total.live.saturating_add(counts.live),
                expired: total.expired.saturating_add(counts.expired),
            });
        }
        check_cancelled(&job.options.cancel)?;
        self.counted.set(total);
        if self.is_cluster {
            Ok(staging)
        } else {
            staging.open_dir(&shard_name(0))
        }
    }

    /// Starts all shards or none. Returns the numbers of loaded and expired keys.
    fn start_servers(
        &self,
        job: &RestoreJob<'_>,
        program: &Program,
        target: &Dir,
        arguments: &[String],
    ) -> Result<(u64, u64)> {
        let mut servers = Vec::new();
        for (index, shard) in self.backup.manifest.shards.iter().enumerate() {
            let dir = target.open_dir(&if self.is_cluster {
                shard_name(index)
            } else {
                ".".into()
            })?;
            let started = Server::start(
                program,
                &dir,
                shard,
                self.backup.databases(shard),
                Purpose::Service(arguments),
                &job.options.cancel,
            );
            servers.push(started.map_err(|error| {
                with_advice(
                    error,
                    &format!("the files were restored; see {}", dir.path.join(LOG).display()),
                )
            })?);
        }
        let counts = (
            servers.iter().map(|server| server.keys).sum(),
            servers.iter().map(|server| server.expired_keys).sum(),
        );
        servers.into_iter().for_each(Server::detach);
        Ok(counts)
    }
}

/// Moves the staged entries into the target, and the entries they replace into a new directory, for which it returns a
/// note.
fn install(staged: &Dir, target: &Dir) -> Result<Option<String>> {
    let (names, mut note) = (staged.names()?, None);
    let replaced: Vec<_> = names.iter().filter(|name| target.contains(name)).collect();
    if !replaced.is_empty() {
        let aside = target.create_dir(&format!("holdfast-replaced-{}", RequestId::generate()))?;
        replaced
            .iter()
            .try_for_each(|name| target.move_to(name, &aside))?;
        aside.finish(None)?;
        note = Some(format!(
            "the previous files were moved to {}",
            aside.path.display()
        ));
    }
    names.iter().try_for_each(|name| staged.move_to(name, target))?;
    Ok(note)
}

/// Refuses an unsafe target. Returns whether it is empty.
fn check_target(target: &Dir, in_place: bool) -> Result<bool> {
    if let Some(pid) = running_server(target) {
        return Err(conflict(
            target,
            &format!("is in use by a running server (PID {pid}); stop it, or restore keys with --into"),
        ));
    }
    let mut names = target.names()?;
    names.retain(|name| name != STAGING && name != "lost+found");
    if !names.is_empty() && !in_place {
        return Err(conflict(
            target,
            "is not empty; choose another directory, or use --in-place",
        ));
    }
    // Refuse data files with non-default names. A server that is configured for them would ignore the restored files
    // and load its previous data.
    for name in &names {
        if name != RDB_FILE && !name.starts_with("temp-") && is_rdb(target, name)? {
            let reason = format!(
                "has an RDB file with a non-default name, {name:?}; move it away and use `dbfilename {RDB_FILE}`"
            );
            return Err(conflict(target, &reason));
        }
    }
    let has_other_rdb = !target.contains(RDB_FILE)
        && names
            .iter()
            .any(|name| name.ends_with(".rdb") && !name.starts_with("temp-"));
    let has_other_aof = names.iter().any(|name| {
        let files = target
            .open_dir(name)
            .and_then(|dir| dir.names())
            .unwrap_or_default();
        files
            .iter()
            .any(|file| file.ends_with(".manifest") && (name != aof::DIR || file != aof::MANIFEST))
    });
    if has_other_rdb || has_other_aof {
        return Err(conflict(
            target,
            "has data files with non-default names; restore to an empty directory and use the default dbfilename, appenddirname and appendfilename",
        ));
    }
    Ok(names.is_empty())
}

/// Whether an entry is a regular file that starts with the RDB magic and a version number.
fn is_rdb(dir: &Dir, name: &str) -> Result<bool> {
    if !dir
        .entry(name)
        .symlink_metadata()
        .is_ok_and(|metadata| metadata.is_file())
    {
        return Ok(false);
    }
    let mut header = [0; rdb::HEADER_LEN];
    let len = holdfast_fs::open_file(&dir.fd, name.as_bytes())
        .and_then(|file| file.read_at(&mut header, 0))
        .map_err(dir.error("read", name))?;
    Ok(len == rdb::HEADER_LEN && rdb::has_magic(&header) && header.last().is_some_and(u8::is_ascii_digit))
}

/// The PID of a server that uses `dir`. A server's working directory is its data directory. Comparing inodes also finds
/// servers in containers.
fn running_server(dir: &Dir) -> Option<u32> {
    let identity = |path: PathBuf| {
        fs::metadata(path)
            .ok()
            .map(|metadata| (metadata.dev(), metadata.ino()))
    };
    let wanted = identity(dir.entry(""))?;
    fs::read_dir("/proc").ok()?.flatten().find_map(|process| {
        let pid = process.file_name().to_str()?.parse().ok()?;
        let name = fs::read_to_string(process.path().join("comm")).ok()?;
        (PROGRAM_NAMES.contains(&name.trim_end()) && identity(process.path().join("cwd"))? == wanted)
            .then_some(pid)
    })
}

fn conflict(target: &Dir, reason: &str) -> RestoreError {
    RedisError::conflict(format!("{} {reason}", target.path.display())).into()
}

/// Appends advice to the error of a server or its program.
fn with_advice(error: RestoreError, advice: &str) -> RestoreError {
    match error.downcast::<RedisError>() {
        Some(cause) => cause.clone().with_advice(advice).into(),
        None => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rdb_files_are_detected_by_their_content() {
        let temp = tempfile::tempdir().unwrap();
        let dir = Dir {
            fd: fs::File::open(temp.path()).unwrap().into(),
            path: temp.path().into(),
        };
        fs::write(dir.entry(RDB_FILE), "REDIS0010").unwrap();
        fs::write(dir.entry("env"), "REDIS_PORT=1").unwrap();
        fs::create_dir(dir.entry("logs")).unwrap();
        assert!(!check_target(&dir, true).unwrap());
        for header in ["REDIS0010", "VALKEY080"] {
            fs::write(dir.entry("redis.db"), header).unwrap();
            let error = check_target(&dir, true).unwrap_err();
            assert!(error.to_string().contains("redis.db"), "{error}");
        }
    }
}
