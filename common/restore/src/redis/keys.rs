//! Restores selected keys into a running server or cluster.
//!
//! A temporary server loads the snapshot, and the keys are copied with `DUMP` and `RESTORE`.

use super::{
    backup::Backup,
    program::{Program, list},
};
use crate::{
    RestoreError, Result,
    restorer::{Report, RestoreJob},
};
use holdfast_core::{ErrorKind, HasKind as _};
use holdfast_redis::{
    Client, Connection, InstanceConfig, ReadFrom, RedisError,
    cluster::slot_of,
    cmd,
    scan::{DumpedKey, KeyScan},
    topology::Topology,
};
use serde::{Deserialize, Serialize};
use std::{path::PathBuf, sync::Arc};

/// `RESTORE` commands sent before their replies are read.
const PIPELINE_LEN: usize = 128;

/// Selects the keys to restore.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct KeySelection {
    /// A pattern as for `SCAN … MATCH`.
    pub pattern: String,
    /// Restore only from this database.
    pub database: Option<u32>,
    /// Overwrite keys that exist on the server.
    pub replace: bool,
}

#[derive(Default)]
struct Counts {
    matched: u64,
    restored: u64,
    skipped: u64,
    expired: u64,
}

pub(super) fn restore(
    job: &mut RestoreJob<'_>,
    backup: &Backup,
    instance: &InstanceConfig,
    programs: &[PathBuf],
    selection: &KeySelection,
    dry_run: bool,
) -> Result<Report> {
    let client = Client::new(instance, Arc::clone(&job.options.cancel))?;
    let program = select_program(&client, backup, programs)?;
    let mut counts = Counts::default();
    let copied = backup.load_each_shard(job, &program, |server| {
        counts.expired += server.expired_keys;
        // Loading can outlast the target's idle timeout, so the connections are opened afterwards.
        Ok(Target::connect(&client)?.copy(&mut server.connection, selection, dry_run, &mut counts)?)
    });
    let Counts {
        matched,
        restored,
        skipped,
        expired,
    } = counts;
    match copied {
        Err(error) if matched > 0 && !dry_run => {
            let message =
                format!("{error}; the restore is incomplete: at least {restored} keys were written");
            return Err(RedisError::new(error.kind(), message).into());
        }
        result => result?,
    }
    if matched == 0 {
        let message = format!("no key matches the pattern; {expired} keys of the snapshot have expired");
        return Err(RedisError::new(ErrorKind::NotFound, message).into());
    }
    let mut notes = backup.notes();
    if skipped > 0 {
        notes.push(format!(
            "{skipped} keys already exist and were not changed; --replace overwrites them"
        ));
    }
    if expired > 0 {
        notes.push(format!(
            "{expired} keys of the snapshot have expired and were not considered"
        ));
    }
    Ok(Report {
        summary: if dry_run {
            format!("{matched} keys match; none was written")
        } else {
            format!("restored {restored} of {matched} matching keys")
        },
        notes,
        counts: [
            ("keys_matched", matched),
            ("keys_restored", restored),
            ("keys_skipped", skipped),
            ("keys_expired", expired),
        ]
        .into(),
    })
}

/// Refuses an incompatible target, and selects a temporary server whose payloads it accepts.
fn select_program(client: &Client, backup: &Backup, programs: &[PathBuf]) -> Result<Program> {
    let (producers, mut consumers) = (backup.servers(), Vec::new());
    for connection in &mut Target::connect(client)?.connections {
        let version = connection.info()?.version()?;
        if !producers.iter().all(|producer| version.can_load(*producer)) {
            let message = format!(
                "{} runs {version}, which cannot load data from {}; nothing was changed",
                connection.address(),
                list(&producers)
            );
            return Err(RestoreError::from(RedisError::new(
                ErrorKind::Unsupported,
                message,
            )));
        }
        consumers.push(version);
    }
    Program::select(programs, &producers, &consumers)
}

/// The primaries that receive the keys.
struct Target {
    topology: Topology,
    connections: Vec<Connection>,
    /// For each unread reply, the index of its connection.
    pending: Vec<usize>,
}

impl Target {
    fn connect(client: &Client) -> Result<Self, RedisError> {
        let topology = Topology::discover(client)?;
        let connections = topology
            .shards
            .iter()
            .map(|shard| topology.connect(client, shard, ReadFrom::Primary))
            .collect::<Result<_, _>>()?;
        Ok(Self {
            topology,
            connections,
            pending: Vec::new(),
        })
    }

    fn copy(
        &mut self,
        source: &mut Connection,
        selection: &KeySelection,
        dry_run: bool,
        counts: &mut Counts,
    ) -> Result<(), RedisError> {
        let mut databases = source.info()?.keyspace();
        databases.retain(|database, _| selection.database.is_none_or(|wanted| wanted == *database));
        // The highest database comes first, so that a target with too few fails before the first write.
        for database in databases.into_keys().rev() {
            source.query::<()>(cmd("SELECT").arg(database))?;
            let (mut scan, mut is_selected) = (KeyScan::new(&selection.pattern), false);
            while let Some(key) = scan.next_key(source)? {
                if !std::mem::replace(&mut is_selected, true) {
                    self.select(database)?;
                }
                counts.matched += 1;
                if !dry_run {
                    self.send(&key, selection.replace)?;
                }
                if self.pending.len() == PIPELINE_LEN {
                    self.read_replies(counts)?;
                }
            }
            self.read_replies(counts)?;
        }
        Ok(())
    }

    fn select(&mut self, database: u32) -> Result<(), RedisError> {
        self.connections.iter_mut().try_for_each(|connection| connection.query(cmd("SELECT").arg(database)))
            .map_err(|error| error.with_advice(&format!("the snapshot has matching keys in database {database}; --database restores a single database")))
    }

    fn send(&mut self, key: &DumpedKey, replace: bool) -> Result<(), RedisError> {
        let slot = slot_of(&key.name);
        // Outside a cluster there is one shard, and it lists no slots.
        let index = self
            .topology
            .shards
            .iter()
            .position(|shard| {
                shard
                    .slots
                    .iter()
                    .any(|(first, last)| (*first..=*last).contains(&slot))
            })
            .unwrap_or(0);
        self.pending.push(index);
        self.connections[index].send(&key.restore_command(replace))
    }

    fn read_replies(&mut self, counts: &mut Counts) -> Result<(), RedisError> {
        for index in self.pending.drain(..) {
            match self.connections[index].receive("RESTORE") {
                Ok(()) => counts.restored += 1,
                Err(error) if error.code() == Some("BUSYKEY") => counts.skipped += 1,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}
