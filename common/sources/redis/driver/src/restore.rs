//! Restores of Redis and Valkey snapshots: to a data directory, or key by key into a running server.

mod backup;
mod data_dir;
mod expiry;
mod increment;
mod keys;
mod modules;
mod program;
mod rollback;
mod server;
pub(crate) mod service;
mod settings;
mod trial;
pub mod undo;

pub use holdfast_core::exact_time;
pub use holdfast_redis::KIND;
pub use holdfast_restore::replay::{RECOVERED_UNTIL, ReplayOptions};
pub use increment::position_of;
pub use keys::KeySelection;
pub(crate) use keys::WRITER_ADVICE;
pub use modules::{MODULES_REMEDY, module_problem};
pub use program::{Program, installed_programs};

use crate::recovery_record;
use backup::Backup;
use data_dir::DirectoryRestore;
use holdfast_redis::{InstanceConfig, history::RecoveredData, manifest};
use holdfast_restore::{
    Result, Snapshot, StreamReader,
    restorer::{Report, RestoreJob, Restorer},
};
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// The options that a restore job may pass to an agent.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Options {
    /// Start a server on the restored directory.
    pub start: bool,
    /// The keys to restore into a running server.
    pub keys: KeySelection,
    /// Replay the replication stream after the snapshot. Agents that predate this option reject it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replay: Option<ReplayOptions>,
    /// Restore the state of a server that a rollback has emptied.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub accept_suspect: bool,
}

/// The [`Restorer`] for Redis. All fields except `options` must come from the local host.
pub struct RedisRestorer {
    /// The options of the restore.
    pub options: Options,
    /// The running server that receives the keys; `None` restores a data directory.
    pub into: Option<InstanceConfig>,
    /// Server executables, of which a compatible one is used.
    pub programs: Vec<PathBuf>,
    /// Additional arguments for a server that is started with `options.start`.
    pub server_arguments: Vec<String>,
    /// The streams of the source's journal, for `options.replay`.
    pub streams: Option<StreamReader>,
    /// The file that records the restored state, if the restore belongs to the recovery of a lost host.
    pub recovery_record: Option<PathBuf>,
}

/// Checks that one of `programs` can load the snapshot, if the restore needs a server. Set `needs_server` if the caller
/// starts a server or restores into one. A snapshot with an append-only file (AOF) always needs a server.
///
/// # Errors
/// `Unsupported` if no program can load it; errors from reading the snapshot.
pub async fn check_programs(snapshot: &Snapshot, programs: Vec<PathBuf>, needs_server: bool) -> Result<()> {
    let this = snapshot.clone();
    snapshot
        .reader()
        .blocking(move |opener| {
            let bytes = this.read_small(opener, manifest::PATH.as_bytes(), manifest::LEN_MAX)?;
            let shards = manifest::Manifest::parse(&bytes.unwrap_or_default())?.shards;
            if needs_server || shards.iter().any(|shard| shard.aof_parts > 0) {
                let servers: Vec<_> = shards.iter().map(|shard| shard.server).collect();
                Program::select(&programs, &servers, &[])?;
            }
            Ok(())
        })
        .await
}

impl RedisRestorer {
    fn run(&self, job: &mut RestoreJob<'_>, dry_run: bool) -> Result<Report> {
        let backup = self.read(job)?;
        let rollback_note = rollback::check(job, &backup, &self.options)?;
        let mut report = self.restore(job, &backup, dry_run)?;
        if let Some(path) = self.recovery_record.as_deref().filter(|_| !dry_run) {
            let keys = report.counts.get("keys").copied().unwrap_or_default();
            let recovered = backup
                .restored_position()
                .map(|position| RecoveredData { position, keys });
            recovery_record::write(path, recovered)?;
        }
        report.notes.extend(rollback_note);
        if let Some(increment) = &backup.increment {
            increment.describe(&mut report, dry_run);
            if backup.replayed_keys.get() == Some(0) {
                let note = "the server had no keys at that time; use --at to restore an earlier state";
                report.notes.push(note.into());
            }
        } else if backup.keys() == 0 {
            let note = "the server had no keys when it was backed up; an older snapshot may have them";
            report.notes.push(note.into());
        }
        Ok(report)
    }

    /// Reads the snapshot's manifest and, if requested, plans the replay of the commands after it.
    fn read(&self, job: &mut RestoreJob<'_>) -> Result<Backup> {
        let mut backup = Backup::read(job)?;
        if let Some(options) = self.options.replay {
            backup.plan_replay(job, self.streams.as_ref(), options)?;
        }
        Ok(backup)
    }

    fn programs_for(&self, backup: &Backup) -> Vec<PathBuf> {
        let mut programs = self.programs.clone();
        if backup.increment.is_some() {
            program::order_for_replay(&mut programs, backup.manifest.shards[0].server);
        }
        programs
    }

    fn restore(&self, job: &mut RestoreJob<'_>, backup: &Backup, dry_run: bool) -> Result<Report> {
        let programs = self.programs_for(backup);
        if let Some(instance) = &self.into {
            return keys::restore(job, backup, instance, &programs, &self.options.keys, dry_run);
        }
        let start_arguments = self.options.start.then_some(&self.server_arguments[..]);
        let restore = DirectoryRestore::plan(job, backup, &programs, start_arguments)?;
        if dry_run {
            if let Some(increment) = &backup.increment {
                // Read the commands without keeping them, to check that the target can be reached.
                increment.write(job, &mut std::io::sink())?;
            }
            job.check_stored(&[])?;
            restore.preview(job)
        } else {
            restore.execute(job)
        }
    }
}

impl Restorer for RedisRestorer {
    fn plan(&self, job: &mut RestoreJob<'_>) -> Result<Report> {
        self.run(job, true)
    }

    fn execute(&self, job: &mut RestoreJob<'_>) -> Result<Report> {
        self.run(job, false)
    }

    fn test(&self, job: &mut RestoreJob<'_>) -> Result<Report> {
        let backup = self.read(job)?;
        let program = Program::select(&self.programs_for(&backup), &backup.servers(), &[])?;
        let (mut loaded, mut expired) = (0, 0);
        backup.load_each_shard(job, &program, |server| {
            loaded += server.keys;
            expired += server.expired_keys;
            Ok(())
        })?;
        let mut report = Report {
            summary: format!(
                "{} loaded {loaded} keys, and {expired} more have expired; the source reported {} when the backup started",
                program.version,
                backup.keys()
            ),
            notes: backup.notes(),
            counts: [("keys_loaded", loaded), ("keys_expired", expired)].into(),
            ..Report::default()
        };
        if let Some(increment) = &backup.increment {
            increment.describe(&mut report, false);
        }
        Ok(report)
    }
}
