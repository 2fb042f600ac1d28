//! Restores selected keys into a running server or cluster.
//!
//! A temporary server loads the snapshot, and the keys are copied with `DUMP` and `RESTORE`.

use super::{
    backup::Backup,
    program::{Program, list},
};
use holdfast_core::{ErrorKind, HasKind as _, format_size};
use holdfast_redis::{
    Client, Connection, InstanceConfig, ReadFrom, RedisError, cluster::slot_of, cmd, scan::KeyScan,
    topology::Topology,
};
use holdfast_restore::{
    RestoreError, Result,
    restorer::{Report, RestoreJob},
};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, path::PathBuf, sync::Arc};

/// The number of commands that are sent before their replies are read.
pub(super) const PIPELINE_LEN: usize = 128;
/// Keys need this fraction more memory than `MEMORY USAGE` reports, for hash tables and buffers.
const MEMORY_MARGIN_DIVISOR: u64 = 4;
/// What a restore into a running server requires of its user.
pub(crate) const WRITER_ADVICE: &str = "the server's user needs `+select +restore +exists` and access to the keys, which \
 the user that `protect` creates does not have; to revert a flush, use Undo, or the command that `holdfastctl events` prints";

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

impl KeySelection {
    /// The selected databases that have keys. The highest is first, so that a target with too few databases fails before the
    /// first write.
    fn databases(&self, source: &mut Connection) -> Result<Vec<u32>, RedisError> {
        let all = source.info()?.keyspace().into_keys().rev();
        Ok(all
            .filter(|database| self.database.is_none_or(|wanted| wanted == *database))
            .collect())
    }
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
    // A damaged shard must be found before the keys of an earlier one are written.
    if backup.manifest.shards.len() > 1 {
        job.check_stored(&[])?;
    }
    let mut counts = Counts::default();
    let copied = backup.load_each_shard(job, &program, |server| {
        counts.expired += server.expired_keys;
        // Loading can outlast the target's idle timeout, so the connections are opened afterwards.
        let mut target = Target::connect(&client)?;
        let checked = target.check_memory(&mut server.connection, selection);
        checked.map_err(explain_denial)?;
        let evictions = target.evictions()?;
        let written = target.copy(&mut server.connection, selection, dry_run, &mut counts);
        written.map_err(explain_denial)?;
        if !dry_run {
            target.refuse_evictions(&evictions)?;
        }
        Ok(())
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
        let message = match expired {
            0 => "no key matches the pattern".to_owned(),
            _ => format!("no key matches the pattern; {expired} keys of the snapshot have expired"),
        };
        return Err(RedisError::not_found(message).into());
    }

    // Build the report.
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
            // An eviction is an error.
            ("keys_evicted", 0),
        ]
        .into(),
        ..Report::default()
    })
}

fn explain_denial(error: RedisError) -> RedisError {
    match error.kind() {
        ErrorKind::Denied => error.with_advice(WRITER_ADVICE),
        _ => error,
    }
}

/// Refuses a target that cannot load the snapshot's data. Then selects the program for the temporary server, whose
/// `DUMP` output the target must accept.
pub(super) fn select_program(client: &Client, backup: &Backup, programs: &[PathBuf]) -> Result<Program> {
    // The server versions that wrote the snapshot, and those that receive the keys.
    let (producers, mut consumers) = (backup.servers(), Vec::new());
    for connection in &mut Target::connect(client)?.connections {
        let version = connection.info()?.version()?;
        if !producers.iter().all(|producer| version.can_load(*producer)) {
            let message = format!(
                "{} runs {version}, which cannot load data from {}; nothing was changed",
                connection.address(),
                list(&producers)
            );
            return Err(RestoreError::from(RedisError::unsupported(message)));
        }
        consumers.push(version);
    }
    Program::select(programs, &producers, &consumers)
}

/// The primaries that receive the keys.
pub(super) struct Target {
    topology: Topology,
    pub connections: Vec<Connection>,
    /// For each unread reply, the index of its connection.
    pending: Vec<usize>,
}

impl Target {
    pub fn connect(client: &Client) -> Result<Self, RedisError> {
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
        for database in selection.databases(source)? {
            source.query::<()>(cmd("SELECT").arg(database))?;
            let mut scan = KeyScan::new(&selection.pattern);
            // Select the database on the target only if it has a matching key.
            let mut is_selected = false;
            while let Some(key) = scan.next_key(source)? {
                if !is_selected {
                    self.select(database)?;
                    is_selected = true;
                }
                counts.matched += 1;
                if !dry_run {
                    let command = key.restore_command(selection.replace);
                    self.send(&key.name, &command)?;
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
        let mut connections = self.connections.iter_mut();
        let selected =
            connections.try_for_each(|connection| connection.query::<()>(cmd("SELECT").arg(database)));
        selected.map_err(|error| match error.kind() {
            ErrorKind::Denied => error,
            _ => error.with_advice(&format!(
                "the snapshot has matching keys in database {database}; --database restores a single database"
            )),
        })
    }

    /// The `evicted_keys` counter of each server that evicts keys at its memory limit, by address.
    pub fn evictions(&mut self) -> Result<BTreeMap<String, u64>, RedisError> {
        let mut counters = BTreeMap::new();
        for connection in &mut self.connections {
            let info = connection.info()?;
            if info.number("maxmemory") > 0 && info.text("maxmemory_policy") != "noeviction" {
                counters.insert(connection.address().to_string(), info.number("evicted_keys"));
            }
        }
        Ok(counters)
    }

    /// Fails if a server has evicted keys since [`Self::evictions`] returned `before`.
    pub fn refuse_evictions(&mut self, before: &BTreeMap<String, u64>) -> Result<(), RedisError> {
        if before.is_empty() || self.evictions()? == *before {
            return Ok(());
        }
        let message =
            "the target has reached maxmemory and has evicted keys; raise maxmemory, and repeat the command";
        Err(RedisError::new(ErrorKind::NoSpace, message))
    }

    /// Refuses keys that would take a server to its `maxmemory`, where it evicts other keys or refuses writes.
    pub fn check_memory(
        &mut self,
        source: &mut Connection,
        selection: &KeySelection,
    ) -> Result<(), RedisError> {
        let mut free = Vec::new();
        for connection in &mut self.connections {
            let info = connection.info()?;
            let used = (info.number("used_memory")).saturating_sub(info.number("mem_not_counted_for_evict"));
            let limit = Some(info.number("maxmemory")).filter(|limit| *limit > 0);
            free.push(limit.map(|limit| limit.saturating_sub(used)));
        }
        if free.iter().all(Option::is_none) {
            return Ok(());
        }
        let sizes = self.measure_missing_keys(source, selection)?;
        for ((connection, free), size) in self.connections.iter().zip(free).zip(sizes) {
            let needed = size + size / MEMORY_MARGIN_DIVISOR;
            if let Some(free) = free.filter(|free| needed > *free) {
                let message = format!(
                    "the keys need about {}, but {} has only {} left below maxmemory; raise maxmemory, or select fewer keys",
                    format_size(needed),
                    connection.address(),
                    format_size(free)
                );
                return Err(RedisError::new(ErrorKind::NoSpace, message));
            }
        }
        Ok(())
    }

    /// For each server, the memory that `source` uses for the selected keys that the server lacks.
    fn measure_missing_keys(
        &mut self,
        source: &mut Connection,
        selection: &KeySelection,
    ) -> Result<Vec<u64>, RedisError> {
        let mut sizes = vec![0; self.connections.len()];
        for database in selection.databases(source)? {
            source.query::<()>(cmd("SELECT").arg(database))?;
            let mut scan = KeyScan::new(&selection.pattern);
            while let Some(names) = scan.next_names(source)? {
                if !names.is_empty() {
                    self.select(database)?;
                }
                for name in &names {
                    source.send(&cmd("MEMORY").arg("USAGE").arg(name).get_packed_command())?;
                    self.send(name, &cmd("EXISTS").arg(name).get_packed_command())?;
                }
                for index in self.pending.drain(..) {
                    let size: Option<u64> = source.receive("MEMORY")?;
                    if !self.connections[index].receive::<bool>("EXISTS")? {
                        sizes[index] += size.unwrap_or(0);
                    }
                }
            }
        }
        Ok(sizes)
    }

    /// Sends a command to the primary that owns the key.
    fn send(&mut self, name: &[u8], command: &[u8]) -> Result<(), RedisError> {
        let slot = slot_of(name);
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
        self.connections[index].send(command)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_that_cannot_write_is_pointed_to_undo() {
        let explained = |code| explain_denial(RedisError::rejected("host", "RESTORE", code, "")).to_string();
        assert!(explained("NOPERM").ends_with(WRITER_ADVICE));
        assert!(!explained("OOM").contains(WRITER_ADVICE));
    }
}
