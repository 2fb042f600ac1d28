//! Restores selected keys into a running server or cluster.
//!
//! A temporary server loads the snapshot, and the keys are copied with `DUMP` and `RESTORE`.

use super::{
    backup::Backup,
    program::{Program, list},
    written::WrittenKeys,
};
use holdfast_core::{HasKind as _, format_size};
use holdfast_redis::{
    Client, Connection, InstanceConfig, ReadFrom, RedisError, cluster::slot_of, cmd, scan::KeyScan,
    topology::Topology,
};
use holdfast_restore::{
    RestoreError, Result,
    owned_dir::Dir,
    restorer::{Report, RestoreJob},
    target_dir,
};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, path::PathBuf, sync::Arc};

/// The number of commands that are sent before their replies are read.
pub(super) const PIPELINE_LEN: usize = 128;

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
    /// The size of the matching keys in their serialised form.
    bytes: u64,
    /// The restored keys, if the target can evict them.
    written: Option<WrittenKeys>,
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
    // Empty if no target server evicts keys. Otherwise record the written keys, to count the evicted ones later.
    let evictions_before = Target::connect(&client)?.evictions()?;
    if !evictions_before.is_empty() && !dry_run {
        counts.written = Some(WrittenKeys::create(&Dir {
            fd: target_dir::make(&job.dir, target_dir::PRIVATE, None)?,
            path: job.dir.clone(),
        })?);
    }
    let copied = backup.load_each_shard(job, &program, |server| {
        counts.expired += server.expired_keys;
        // Loading can outlast the target's idle timeout, so the connections are opened afterwards.
        Ok(Target::connect(&client)?.copy(&mut server.connection, selection, dry_run, &mut counts)?)
    });
    let Counts {
        matched,
        mut restored,
        skipped,
        expired,
        bytes,
        written,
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
    if dry_run && let Some(free) = Target::connect(&client)?.memory_below_limit()? {
        notes.push(format!(
            "the target refuses writes at maxmemory and has {} left, while the matching keys need more than {}; the restore \
             fails if they do not fit",
            format_size(free),
            format_size(bytes)
        ));
    }
    let mut evicted = 0;
    if let Some(written) = written {
        // The keys are already written, so a failure here does not fail the restore.
        match count_evictions(&client, &evictions_before, written) {
            Ok((0, _)) => {}
            Ok((evicted_count, missing)) => {
                evicted = evicted_count;
                restored = restored.saturating_sub(missing.as_ref().map_or(0, |missing| *missing));
                notes.push(eviction_note(evicted_count, missing));
            }
            Err(error) => notes.push(format!("cannot check whether the server evicted keys: {error}")),
        }
    } else if !evictions_before.is_empty() {
        notes.push("the target evicts keys when it reaches maxmemory, so a restore can displace existing and restored keys".into());
    }
    Ok(Report {
        summary: if dry_run {
            format!("{matched} keys match; none was written")
        } else {
            let evictions = match evicted {
                0 => String::new(),
                _ => format!("; the server evicted {evicted} keys meanwhile"),
            };
            format!("restored {restored} of {matched} matching keys{evictions}")
        },
        notes,
        counts: [
            ("keys_matched", matched),
            ("keys_restored", restored),
            ("keys_skipped", skipped),
            ("keys_expired", expired),
            ("keys_evicted", evicted),
        ]
        .into(),
        ..Report::default()
    })
}

/// Returns the number of keys that the target has evicted since the counters `before` were read, and the number of
/// written keys that it no longer has. The second count can fail on its own, so it has its own `Result`.
fn count_evictions(
    client: &Client,
    before: &BTreeMap<String, u64>,
    written: WrittenKeys,
) -> Result<(u64, Result<u64, RedisError>), RedisError> {
    let mut target = Target::connect(client)?;
    let count_evicted = |target: &mut Target| {
        let increase =
            |(address, count): (String, u64)| count.saturating_sub(*before.get(&address).unwrap_or(&count));
        Ok::<_, RedisError>(
            target
                .evictions()?
                .into_iter()
                .map(increase)
                .fold(0, u64::saturating_add),
        )
    };
    if count_evicted(&mut target)? == 0 {
        return Ok((0, Ok(0)));
    }
    let missing = target.count_missing(written);
    // Count again, because the queries can cause evictions too. Reconnect, because a failure leaves unread replies.
    Ok((count_evicted(&mut Target::connect(client)?)?, missing))
}

fn eviction_note(evicted: u64, missing: Result<u64, RedisError>) -> String {
    let lost = match missing {
        Ok(missing) => format!("{missing} of the written keys are gone"),
        Err(error) => format!("some written keys may be gone, but cannot be counted ({error})"),
    };
    format!(
        "the server reached maxmemory and evicted {evicted} keys, which can include existing ones; {lost}; raise maxmemory \
         and repeat the restore"
    )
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
    /// For each unread reply, the index of its connection and the key's name.
    pending: Vec<(usize, Vec<u8>)>,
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
        let mut databases = source.info()?.keyspace();
        databases.retain(|database, _| selection.database.is_none_or(|wanted| wanted == *database));
        // Copy the highest database first, so that a target with too few databases fails before the first write.
        for database in databases.into_keys().rev() {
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
                counts.bytes += key.serialised_len() as u64;
                if !dry_run {
                    let command = key.restore_command(selection.replace);
                    self.send(key.name, &command)?;
                }
                if self.pending.len() == PIPELINE_LEN {
                    self.read_replies(database, counts)?;
                }
            }
            self.read_replies(database, counts)?;
        }
        Ok(())
    }

    fn select(&mut self, database: u32) -> Result<(), RedisError> {
        self.connections.iter_mut().try_for_each(|connection| connection.query(cmd("SELECT").arg(database)))
            .map_err(|error| error.with_advice(&format!("the snapshot has matching keys in database {database}; --database restores a single database")))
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

    /// The memory that is left on the servers that refuse writes at their limit; `None` if there are none.
    pub fn memory_below_limit(&mut self) -> Result<Option<u64>, RedisError> {
        let mut free = None;
        for connection in &mut self.connections {
            let info = connection.info()?;
            if info.number("maxmemory") > 0 && info.text("maxmemory_policy") == "noeviction" {
                *free.get_or_insert(0) += info
                    .number("maxmemory")
                    .saturating_sub(info.number("used_memory"));
            }
        }
        Ok(free)
    }

    /// Counts the written keys that no longer exist on the target.
    fn count_missing(&mut self, written: WrittenKeys) -> Result<u64, RedisError> {
        let (mut missing, mut selected) = (0, 0);
        for key in written.read()? {
            let (database, name) = key?;
            if database != selected || self.pending.len() == PIPELINE_LEN {
                missing += self.read_missing()?;
            }
            if database != selected {
                self.select(database)?;
                selected = database;
            }
            let command = cmd("EXISTS").arg(&name).get_packed_command();
            self.send(name, &command)?;
        }
        Ok(missing + self.read_missing()?)
    }

    /// Reads the pending `EXISTS` replies, and counts the negative ones.
    fn read_missing(&mut self) -> Result<u64, RedisError> {
        let mut missing = 0;
        for (index, _) in self.pending.drain(..) {
            missing += u64::from(!self.connections[index].receive::<bool>("EXISTS")?);
        }
        Ok(missing)
    }

    /// Sends a command to the primary that owns the key.
    fn send(&mut self, name: Vec<u8>, command: &[u8]) -> Result<(), RedisError> {
        let slot = slot_of(&name);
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
        self.pending.push((index, name));
        self.connections[index].send(command)
    }

    fn read_replies(&mut self, database: u32, counts: &mut Counts) -> Result<(), RedisError> {
        for (index, name) in self.pending.drain(..) {
            match self.connections[index].receive("RESTORE") {
                Ok(()) => {
                    counts.restored += 1;
                    if let Some(written) = &mut counts.written {
                        written.add(database, &name)?;
                    }
                }
                Err(error) if error.code() == Some("BUSYKEY") => counts.skipped += 1,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}
