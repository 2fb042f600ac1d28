//! Reads the manifest and the files of a Redis snapshot.
//!
//! A snapshot holds an RDB file or an append-only file (AOF) for each shard. The *increment* is an additional AOF part
//! with the commands that were recorded after the snapshot.

use super::{
    ReplayOptions,
    increment::{Continuation, Increment},
    program::{Program, list},
    server::{Purpose, Server},
};
use holdfast_core::{ErrorKind, StreamPosition};
use holdfast_process::RunAs;
use holdfast_redis::{
    RedisError, ServerVersion, aof,
    manifest::{self, CONFIG_FILE, Manifest, RDB_FILE, ShardManifest, USERS_FILE, shard_name},
};
use holdfast_restore::{
    Result, StreamReader, files::disk_space_of, owned_dir::Dir, restorer::RestoreJob, target_dir,
};
use std::{
    cell::Cell,
    os::{fd::AsFd as _, unix::ffi::OsStrExt as _},
};

/// A Redis snapshot, and the commands to replay after it.
pub(super) struct Backup {
    pub manifest: Manifest,
    /// The size of all files.
    pub bytes: u64,
    /// The commands to replay after the snapshot. If set, `manifest` describes an AOF that consists of the snapshot's
    /// RDB file and these commands.
    pub increment: Option<Box<Increment>>,
    /// The number of keys after the increment, once a server has loaded it.
    pub replayed_keys: Cell<Option<u64>>,
    replay_note: Option<String>,
}

impl Backup {
    pub fn read(job: &mut RestoreJob<'_>) -> Result<Self> {
        let path = manifest::PATH.as_bytes();
        let manifest = job.snapshot.read_small(job.opener, path, manifest::LEN_MAX)?;
        let files = job
            .snapshot
            .root()
            .sealed
            .trees
            .iter()
            .filter(|tree| tree.path != path);
        let bytes = files
            .clone()
            .map(|tree| tree.entry.size())
            .fold(0, u64::saturating_add);
        job.options.progress.add_totals(files.count() as u64, bytes);
        Ok(Self {
            manifest: Manifest::parse(&manifest.unwrap_or_default())?,
            bytes,
            increment: None,
            replayed_keys: Cell::default(),
            replay_note: None,
        })
    }

    /// Sets `increment` if commands are replayed after the snapshot, and otherwise keeps a note with the reason.
    pub fn plan_replay(
        &mut self,
        job: &RestoreJob<'_>,
        streams: Option<&StreamReader>,
        options: ReplayOptions,
    ) -> Result<()> {
        match Increment::plan(job, &self.manifest, streams, options)? {
            Continuation::Increment(increment) => {
                let len = increment.len_max();
                job.options.progress.add_totals(0, len);
                self.bytes = self.bytes.saturating_add(len);
                // The AOF has two parts: the snapshot as its base, and the increment.
                self.manifest.shards[0].aof_parts = 2;
                self.increment = Some(increment);
            }
            Continuation::Nothing(note) => self.replay_note = note,
        }
        Ok(())
    }

    /// A position in the stream before which the restored data has all writes.
    pub fn restored_position(&self) -> Option<StreamPosition> {
        match &self.increment {
            Some(increment) => Some(increment.replayed_to()),
            None => self.manifest.position()?.in_journal(),
        }
    }

    pub fn notes(&self) -> Vec<String> {
        let mut notes = self.manifest.notes();
        notes.extend(self.replay_note.clone());
        let mut modules = self
            .manifest
            .shards
            .iter()
            .flat_map(|shard| &shard.modules)
            .peekable();
        if modules.peek().is_some() {
            notes.push(format!(
                "the source had modules ({}); every server that loads or receives this data needs them",
                list(modules)
            ));
        }
        notes
    }

    /// The number of databases that a shard requires. Databases that only the increment uses are included after
    /// `Increment::write`.
    pub fn databases(&self, shard: &ShardManifest) -> u32 {
        let replayed = self
            .increment
            .as_ref()
            .map_or(0, |increment| increment.databases());
        shard.databases.max(replayed)
    }

    pub fn servers(&self) -> Vec<ServerVersion> {
        self.manifest.shards.iter().map(|shard| shard.server).collect()
    }

    /// The number of keys in all shards.
    pub fn keys(&self) -> u64 {
        self.replayed_keys.get().unwrap_or_else(|| self.manifest.keys())
    }

    /// Fails if the file system of the job's directory cannot hold the files.
    pub fn check_space(&self, job: &RestoreJob<'_>) -> Result<()> {
        let nearest = job
            .dir
            .ancestors()
            .find_map(|path| target_dir::open_existing(path, None).ok()?);
        let dir = match nearest {
            Some(dir) if !job.options.no_space_check => dir,
            _ => return Ok(()),
        };
        let mut space = disk_space_of(dir.as_fd(), job.dir.as_os_str().as_bytes());
        space.written = self.bytes;
        if space.is_exact && !space.is_enough() {
            return Err(RedisError::new(
                ErrorKind::NoSpace,
                format!("{space}; free some space, or use --no-space-check"),
            )
            .into());
        }
        Ok(())
    }

    /// Writes and syncs the files of a shard in a new directory `shard-N`. The files belong to `owner`; the caller
    /// assigns the directory itself.
    pub fn extract(
        &self,
        job: &mut RestoreJob<'_>,
        index: usize,
        parent: &Dir,
        owner: Option<RunAs>,
    ) -> Result<Dir> {
        let (shard, source) = (&self.manifest.shards[index], self.manifest.shard_path(index));
        let dir = parent.create_dir(&shard_name(index))?;
        for (name, exists) in [
            (RDB_FILE, shard.aof_parts == 0),
            (USERS_FILE, shard.has_users),
            (CONFIG_FILE, shard.has_config),
        ] {
            if exists {
                copy(job, &format!("{source}/{name}"), &dir, name, owner)?;
            }
        }
        let aof_dir = dir.create_dir(aof::DIR)?;
        let base = aof::part_name(0);
        if let Some(increment) = &self.increment {
            // Write the increment first, because that may show that the target cannot be reached.
            let name = aof::part_name(1);
            let mut file = aof_dir.create_file(&name, owner)?;
            let len = increment.write(job, &mut file)?;
            let synced = file.set_len(len).and_then(|()| file.sync_all());
            synced.map_err(aof_dir.error("write", &name))?;
            copy(job, &format!("{source}/{RDB_FILE}"), &aof_dir, &base, owner)?;
        } else {
            for name in (0..shard.aof_parts).map(aof::part_name) {
                let path = format!("{source}/{}/{name}", aof::DIR);
                copy(job, &path, &aof_dir, &name, owner)?;
            }
        }
        // With `appendonly yes` a server ignores dump.rdb and would start empty, so the RDB is also the
        // AOF's base. A hard link is safe, because servers replace both files instead of modifying them.
        if shard.aof_parts == 0 && std::fs::hard_link(dir.entry(RDB_FILE), aof_dir.entry(&base)).is_err() {
            copy(job, &format!("{source}/{RDB_FILE}"), &aof_dir, &base, owner)?;
        }
        aof_dir.write(aof::MANIFEST, &aof::manifest(shard.aof_parts.max(1)), owner)?;
        aof_dir.finish(owner)?;
        Ok(dir)
    }

    /// Loads one shard at a time into a temporary server in the job's directory.
    pub fn load_each_shard(
        &self,
        job: &mut RestoreJob<'_>,
        program: &Program,
        mut visit: impl FnMut(&mut Server) -> Result<()>,
    ) -> Result<()> {
        self.check_space(job)?;
        let scratch = Dir {
            fd: target_dir::make(&job.dir, target_dir::PRIVATE, None)?,
            path: job.dir.clone(),
        };
        for (index, shard) in self.manifest.shards.iter().enumerate() {
            let dir = self.extract(job, index, &scratch, program.account)?;
            dir.finish(program.account)?;
            visit(&mut Server::start(
                program,
                &dir,
                shard,
                self.databases(shard),
                Purpose::Temporary,
                &job.options.cancel,
            )?)?;
            scratch.remove(&shard_name(index))?;
        }
        Ok(())
    }
}

fn copy(job: &mut RestoreJob<'_>, source: &str, dir: &Dir, name: &str, owner: Option<RunAs>) -> Result<()> {
    let mut file = dir.create_file(name, owner)?;
    job.copy_file(source.as_bytes(), &mut file, RedisError::cancelled)?;
    file.sync_all().map_err(dir.error("sync", name))
}
