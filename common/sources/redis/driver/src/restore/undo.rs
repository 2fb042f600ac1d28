//! Undoes a flush in a running server. A temporary server loads the state before it, and the keys that the target lacks
//! are copied with `RESTORE`, which never overwrites a key.
//!
//! The replication stream after the flush shows which keys were restored or deleted since. They are not copied, so that
//! repeating an undo does not bring back a queue that has been processed.
//!
//! An undo publishes a marker in that stream, by which `events` recognises it.
//!
//! A rollback is undone like a flush of all databases at the end of its stream.

use super::{
    ReplayOptions,
    backup::Backup,
    keys::{KeySelection, PIPELINE_LEN, Target, select_program},
    program::order_for_replay,
};
use crate::events::rollback_at;
use holdfast_core::{ErrorKind, HasKind as _, StreamPosition, UnixMillis, count_of, exact_time};
use holdfast_job::{
    event::EventId,
    undo::{EXAMPLES_MAX, Item, Outcome},
};
use holdfast_redis::{
    Client, Connection, InstanceConfig, RedisError, cmd,
    flushes::{Flush, FlushScan, KeyChange, UNDO_CHANNEL},
    history::History,
    scan::{DumpedKey, KeyScan},
};
use holdfast_restore::{
    BlobOpener, RestoreError, RestoreOptions, Result, Snapshot, StreamReader,
    error::check_cancelled,
    events::Undos,
    restorer::{Report, RestoreJob},
    shown,
};
use std::{
    collections::{BTreeMap, HashMap},
    hash::{BuildHasher as _, RandomState},
    path::PathBuf,
    sync::Arc,
};

/// Flushes that repeat the first one within this time belong to its incident.
const REPEATED_FLUSH_MS: u64 = 10 * 60_000;
/// Maximum number of flushes that are undone together. Each needs a replay.
const FLUSHES_MAX: usize = 20;
/// A stream that ends this long ago is reported as stopped.
const STREAM_LAG_MAX_MS: u64 = 60_000;
/// A batch of keys is sent once it has this size.
const BATCH_BYTES: usize = 8 << 20;
/// The length of the version and the checksum at the end of a `DUMP` reply.
const PAYLOAD_TRAILER_LEN: usize = 10;
/// The reasons for a conflict.
const RECREATED: &str = "recreated, and keeps its new value";
const COUNTER: &str = "recreated, and is a number below its old value";
const SUPERSEDED: &str = "recreated between two flushes, so its older value is not restored";
/// What to do if the target rejects a marker.
const PUBLISH_ADVICE: &str = "nothing was changed; an undo needs `PUBLISH` on the channel `holdfast:undo`";

/// The parameters of an undo.
#[derive(Clone)]
pub struct Request {
    /// The position of the flush.
    pub flush: StreamPosition,
    /// The streams of the source's journal.
    pub streams: StreamReader,
    /// The running server.
    pub into: InstanceConfig,
    /// Server executables, of which a compatible one is used.
    pub programs: Vec<PathBuf>,
    /// Do not include the repetitions of the flush.
    pub single: bool,
    /// Include the keys that were restored or deleted since.
    pub again: bool,
}

/// A key that exists with another value than before a flush.
pub struct Recreated {
    /// The flush that removed the old value.
    pub flush: StreamPosition,
    /// The key's database.
    pub database: u32,
    /// The key's name.
    pub name: Vec<u8>,
}

impl Recreated {
    /// Its line in the conflicts file.
    pub fn to_json(&self) -> serde_json::Value {
        let event = EventId::Redis(self.flush);
        serde_json::json!({"database": self.database, "key": shown(&self.name), "event": event})
    }
}

/// The result of an undo or its preview.
#[derive(Default)]
pub struct Undone {
    /// One item for each database.
    pub outcome: Outcome,
    /// The keys that count as conflicts.
    pub recreated: Vec<Recreated>,
    /// The first later flush of the same keys that is not part of the incident.
    pub later_flush: Option<StreamPosition>,
}

/// Undoes a flush and its repetitions, or only counts the keys if `options.dry_run` is set. `base` precedes the flush,
/// and `dir` is a temporary directory that the caller removes.
///
/// # Errors
/// `Conflict` if the target is another server, and the errors of a restore.
pub async fn run(base: &Snapshot, dir: PathBuf, options: RestoreOptions, request: Request) -> Result<Undone> {
    let (streams, mut replication_ids) = (&request.streams, Vec::new());
    let mut ids = streams.ids();
    ids.retain(|id| *id >= request.flush.stream);
    for stream in ids {
        let cursor = streams.cursor_of(stream).await.ok().flatten().unwrap_or_default();
        replication_ids.extend(History::decode(&cursor).ok().map(|history| history.id));
    }
    let is_rollback = rollback_at(streams, request.flush).await?.is_some();
    let snapshot = base.clone();
    let work = move |opener: &mut BlobOpener| {
        let job = &mut RestoreJob {
            snapshot,
            opener,
            dir,
            options,
        };
        let backup = Backup::read(job)?;
        let position = backup.manifest.position().ok_or_else(no_flush)?;
        replication_ids.push(position.id.clone());
        let undo = Undo {
            client: Client::new(&request.into, Arc::clone(&job.options.cancel))?,
            start: (position.in_journal().ok_or_else(no_flush)?, position.database),
            request: &request,
            replication_ids,
            is_rollback,
            commit: !job.options.dry_run,
            items: BTreeMap::new(),
            newer: HashMap::new(),
            deleted: 0,
            counters: 0,
            undone: Undone::default(),
        };
        undo.run(job)
    };
    base.reader().blocking(work).await
}

/// Like [`run`], but writes nothing if a key was recreated, unless `skip_conflicts` is set.
pub(crate) async fn run_checked(
    base: &Snapshot,
    dir: PathBuf,
    options: RestoreOptions,
    request: Request,
    skip_conflicts: bool,
) -> Result<Undone> {
    if !options.dry_run && !skip_conflicts {
        let preview = run(
            base,
            dir.clone(),
            RestoreOptions {
                dry_run: true,
                ..options.clone()
            },
            request.clone(),
        )
        .await?;
        if !preview.recreated.is_empty() {
            return Ok(preview);
        }
    }
    run(base, dir, options, request).await
}

/// Connects to the primary as an undo does.
pub(crate) fn try_login(into: &InstanceConfig) -> Result<(), RedisError> {
    Target::connect(&Client::new(into, Arc::default())?).map(drop)
}

/// The value in a `DUMP` reply, if it is a string in one of the integer encodings.
fn integer_in(payload: &[u8]) -> Option<i32> {
    match *payload {
        [0, 0xC0, a, ..] => Some(a.cast_signed().into()),
        [0, 0xC1, a, b, ..] => Some(i16::from_le_bytes([a, b]).into()),
        [0, 0xC2, a, b, c, d, ..] => Some(i32::from_le_bytes([a, b, c, d])),
        _ => None,
    }
}

fn publish(target: &mut Target, marker: &str) -> Result<(), RedisError> {
    target.connections[0].query(cmd("PUBLISH").arg(UNDO_CHANNEL).arg(marker))
}

fn no_flush() -> RestoreError {
    RedisError::not_found("the stored replication stream has no such event").into()
}

struct Undo<'u> {
    request: &'u Request,
    client: Client,
    /// The base's position, and the database that is selected there.
    start: (StreamPosition, u32),
    /// The IDs that the source's server has had since the base.
    replication_ids: Vec<String>,
    is_rollback: bool,
    commit: bool,
    items: BTreeMap<u32, Item>,
    /// The hashes of the values that later flushes of the incident removed, by database and key.
    newer: HashMap<(u32, Vec<u8>), u64>,
    /// The number of keys that were deleted after the flush.
    deleted: u64,
    /// The number of recreated keys whose number is lower than before.
    counters: u64,
    undone: Undone,
}

impl Undo<'_> {
    fn run(mut self, job: &mut RestoreJob<'_>) -> Result<Undone> {
        self.connect()?;
        if self.commit {
            // An unmarked event would be suggested for another undo, so an empty marker tests the permission.
            publish(&mut self.connect()?, "").map_err(|error| error.with_advice(PUBLISH_ADVICE))?;
        }
        let (flushes, database) = self.find_flushes(job)?;
        // The newest value of a key takes precedence.
        for flush in flushes.iter().rev() {
            if let Err(error) = self.undo_flush(job, *flush, database) {
                let restored: u64 = self.items.values().map(|item| item.restored).sum();
                if restored == 0 || !self.commit {
                    return Err(error);
                }
                let message =
                    format!("{error}; the undo is incomplete: at least {restored} keys were restored");
                return Err(RedisError::new(error.kind(), message).into());
            }
        }
        if self.commit {
            self.mark(&flushes).map_err(|error| {
                let message =
                    format!("{error}; the keys were restored, but the event is not marked as undone");
                RedisError::new(error.kind(), message)
            })?;
        }
        let notes = [
            (self.counters > 0).then(|| {
                let keys = count_of(self.counters, "recreated key");
                format!("found {keys} with a number below the old one; if it generates IDs, raise it before you use \
                 --skip-conflicts, or new jobs and records overwrite restored ones")
            }),
            (flushes.len() > 1).then(|| format!("the incident consists of {} flushes", flushes.len())),
            (self.deleted > 0).then(|| {
                let keys = count_of(self.deleted, "key");
                format!("not restored: {keys} that existed again and then expired or were deleted; --again includes them")
            }),
            (!self.commit).then(|| "the permission to write was not tested".to_owned()),
        ];
        let outcome = &mut self.undone.outcome;
        outcome.notes.extend(notes.into_iter().flatten());
        outcome.items = self.items.into_values().collect();
        outcome.is_committed = self.commit;
        Ok(self.undone)
    }

    /// Records the undo of these flushes in the replication stream.
    fn mark(&self, flushes: &[StreamPosition]) -> Result<()> {
        let restored: u64 = self.items.values().map(|item| item.restored).sum();
        let is_complete = self.undone.recreated.is_empty();
        let mut target = self.connect()?;
        for flush in flushes {
            if let Some(marker) = Undos::marker_of_result(EventId::Redis(*flush), restored, is_complete) {
                publish(&mut target, &marker)?;
            }
        }
        Ok(())
    }

    /// Connects to the primary, and verifies that it continues the source's replication history.
    fn connect(&self) -> Result<Target> {
        let mut target = Target::connect(&self.client)?;
        if let [connection] = &mut target.connections[..] {
            let info = connection.info()?;
            let is_known = |field: &str| self.replication_ids.iter().any(|id| id == info.text(field));
            if is_known("master_replid") || is_known("master_replid2") {
                return Ok(target);
            }
        }
        let message = "the target is not the event's server, or it was restarted and its agent has not reconnected: its \
                       replication ID is not in the backups";
        Err(RedisError::conflict(message).into())
    }

    /// Returns the flushes of the incident, oldest first, and their database unless they affect all.
    fn find_flushes(&mut self, job: &mut RestoreJob<'_>) -> Result<(Vec<StreamPosition>, Option<u32>)> {
        let request = self.request;
        let (mut flushes, mut first, mut later) = (Vec::new(), None, None);
        let is_complete = read_stream(job, &request.streams, self.start, |at, time, found, _| {
            for flush in found {
                let position = StreamPosition {
                    offset: flush.offset,
                    ..at
                };
                if position == request.flush {
                    first = Some((time, flush.database));
                    flushes.push(position);
                } else if let (Some((began, database)), None) = (first, later) {
                    let is_repetition = flush.database == database
                        && position.stream == request.flush.stream
                        && time.saturating_sub(began) <= REPEATED_FLUSH_MS;
                    if is_repetition && !request.single && flushes.len() < FLUSHES_MAX {
                        flushes.push(position);
                    } else if flush
                        .database
                        .zip(database)
                        .is_none_or(|(one, other)| one == other)
                    {
                        later = Some(position);
                    }
                }
            }
            Ok(())
        })?;
        self.undone.later_flush = later;
        let end = request.streams.spans().last().map_or(0, |span| span.last_time);
        let has_stopped =
            holdfast_core::unix_millis(holdfast_core::now()).saturating_sub(end) > STREAM_LAG_MAX_MS;
        if has_stopped || !is_complete {
            self.undone.outcome.notes.push(format!(
                "the stored replication stream after the event is incomplete, and ends at {}; keys that were deleted in \
                 the missing parts are restored too",
                exact_time(end)
            ));
        }
        if self.is_rollback {
            return Ok((vec![request.flush], None));
        }
        Ok((flushes, first.ok_or_else(no_flush)?.1))
    }

    fn undo_flush(
        &mut self,
        job: &mut RestoreJob<'_>,
        flush: StreamPosition,
        database: Option<u32>,
    ) -> Result<()> {
        let mut backup = Backup::read(job)?;
        let replay = ReplayOptions {
            before: Some(flush),
            ..ReplayOptions::default()
        };
        backup.plan_replay(job, Some(&self.request.streams), replay)?;
        let mut programs = self.request.programs.clone();
        order_for_replay(&mut programs, backup.manifest.shards[0].server);
        let program = select_program(&self.client, &backup, &programs)?;
        let mut reader = RestoreJob {
            snapshot: job.snapshot.clone(),
            opener: &mut job.snapshot.reader().opener()?,
            dir: PathBuf::new(),
            options: job.options.clone(),
        };
        let mut report = Report::default();
        backup.load_each_shard(job, &program, |server| {
            let source = &mut server.connection;
            let mut databases: Vec<u32> = source.info()?.keyspace().into_keys().collect();
            databases.retain(|found| database.is_none_or(|wanted| wanted == *found));
            if !self.request.again {
                self.remove_changed_keys(&mut reader, source, flush, &databases)?;
            }
            // Loading can outlast the target's idle timeout, so the connection is opened afterwards.
            let mut target = self.connect()?;
            for database in databases {
                self.copy(source, &mut target, flush, database)?;
            }
            if server.expired_keys > 0 || source.info()?.number("expired_keys") > 0 {
                report
                    .notes
                    .push("keys whose expiry time has passed are not restored".into());
            }
            Ok(())
        })?;
        if let Some(increment) = &backup.increment {
            increment.describe(&mut report, false);
        }
        for note in report.notes {
            if !self.undone.outcome.notes.contains(&note) {
                self.undone.outcome.notes.push(note);
            }
        }
        Ok(())
    }

    fn item(&mut self, database: u32) -> &mut Item {
        self.items.entry(database).or_insert_with(|| Item {
            name: format!("database {database}"),
            ..Item::default()
        })
    }

    /// Removes the keys that were restored or deleted after the flush from the temporary server.
    fn remove_changed_keys(
        &mut self,
        job: &mut RestoreJob<'_>,
        source: &mut Connection,
        flush: StreamPosition,
        databases: &[u32],
    ) -> Result<()> {
        let (request, start) = (self.request, self.start);
        read_stream(job, &request.streams, start, |at, _, _, mut keys| {
            keys.retain(|key| {
                StreamPosition {
                    offset: key.offset,
                    ..at
                } > flush
                    && databases.contains(&key.database)
            });
            let pack = |key: &KeyChange| {
                let select = cmd("SELECT").arg(key.database).get_packed_command();
                [select, cmd("UNLINK").arg(&key.name).get_packed_command()].concat()
            };
            source.send(&keys.iter().flat_map(pack).collect::<Vec<u8>>())?;
            for key in keys {
                source.receive::<()>("SELECT")?;
                let removed: u64 = source.receive("UNLINK")?;
                let id = (key.database, key.name);
                if removed == 0 || self.newer.contains_key(&id) {
                    continue;
                }
                if key.is_restore {
                    self.item(id.0).already_undone += 1;
                } else {
                    self.deleted += 1;
                }
                // The same command removes the key for the earlier flushes too, so its value is never compared.
                if flush != request.flush {
                    self.newer.insert(id, 0);
                }
            }
            Ok(())
        })
        .map(drop)
    }

    fn copy(
        &mut self,
        source: &mut Connection,
        target: &mut Target,
        flush: StreamPosition,
        database: u32,
    ) -> Result<()> {
        let selection = KeySelection {
            pattern: "*".into(),
            database: Some(database),
            replace: false,
        };
        target.check_memory(source, &selection)?;
        source.query::<()>(cmd("SELECT").arg(database))?;
        target.connections[0].query::<()>(cmd("SELECT").arg(database))?;
        let evictions = target.evictions()?;
        let (mut scan, mut batch, mut bytes) = (KeyScan::new("*"), Vec::new(), 0);
        loop {
            let key = scan.next_key(source)?;
            let is_finished = key.is_none();
            bytes += key.as_ref().map_or(0, DumpedKey::serialised_len);
            batch.extend(key);
            if is_finished || batch.len() == PIPELINE_LEN || bytes >= BATCH_BYTES {
                self.copy_batch(
                    &mut target.connections[0],
                    std::mem::take(&mut batch),
                    flush,
                    database,
                )?;
                bytes = 0;
                if self.commit {
                    (target.refuse_evictions(&evictions))
                        .map_err(|error| error.with_advice("add --again"))?;
                }
            }
            if is_finished {
                return Ok(());
            }
        }
    }

    fn copy_batch(
        &mut self,
        target: &mut Connection,
        keys: Vec<DumpedKey>,
        flush: StreamPosition,
        database: u32,
    ) -> Result<()> {
        let hasher: RandomState = self.newer.hasher().clone();
        let hash =
            |payload: &[u8]| hasher.hash_one(&payload[..payload.len().saturating_sub(PAYLOAD_TRAILER_LEN)]);
        let dump = |key: &DumpedKey| cmd("DUMP").arg(&key.name).get_packed_command();
        target.send(&keys.iter().flat_map(dump).collect::<Vec<u8>>())?;
        let (mut missing, mut recreated) = (Vec::new(), Vec::new());
        for key in keys {
            let live = target.receive::<Option<Vec<u8>>>("DUMP")?;
            let is_behind = live
                .as_deref()
                .and_then(integer_in)
                .zip(integer_in(key.payload()))
                .is_some_and(|(live, old)| live < old);
            let live = live.map(|payload| hash(&payload));
            let (id, old) = ((database, key.name.clone()), hash(key.payload()));
            match (self.newer.get(&id).copied(), live) {
                // The key has been counted with a later flush.
                (Some(newer), _) if newer == old => {}
                (None, Some(live)) if live == old => self.item(database).already_undone += 1,
                (None, None) => missing.push(key),
                (Some(_), _) => recreated.push((key.name, SUPERSEDED)),
                (None, Some(_)) if is_behind => {
                    self.counters += 1;
                    recreated.insert(0, (key.name, COUNTER));
                }
                (None, Some(_)) => recreated.push((key.name, RECREATED)),
            }
            if flush != self.request.flush {
                self.newer.entry(id).or_insert(old);
            }
        }
        if self.commit {
            let commands: Vec<Vec<u8>> = missing.iter().map(|key| key.restore_command(false)).collect();
            target.send(&commands.concat())?;
        }
        for key in missing {
            match self.commit.then(|| target.receive::<()>("RESTORE")) {
                Some(Err(error)) if error.code() == Some("BUSYKEY") => recreated.push((key.name, RECREATED)),
                Some(Err(error)) => return Err(error.into()),
                Some(Ok(())) | None => {
                    let item = self.item(database);
                    item.restored += 1;
                    if item.examples.len() < EXAMPLES_MAX {
                        item.examples.push(format!("restore {}", shown(&key.name)));
                    }
                }
            }
        }
        for (name, reason) in recreated {
            let item = self.item(database);
            item.conflicts += 1;
            if item.conflict_examples.len() < EXAMPLES_MAX {
                item.conflict_examples.push(format!("{}: {reason}", shown(&name)));
            }
            self.undone.recreated.push(Recreated {
                flush,
                database,
                name,
            });
        }
        Ok(())
    }
}

/// Passes each record from `start` to the end of the last stream to `visit`: its position, time, flushes and changed
/// keys. Returns false if parts are missing.
fn read_stream(
    job: &mut RestoreJob<'_>,
    streams: &StreamReader,
    (start, database): (StreamPosition, u32),
    mut visit: impl FnMut(StreamPosition, UnixMillis, Vec<Flush>, Vec<KeyChange>) -> Result<()>,
) -> Result<bool> {
    let mut is_complete = true;
    for span in streams.spans() {
        let at = |offset| StreamPosition {
            stream: span.stream,
            offset,
        };
        if at(span.end) < start {
            continue;
        }
        let from = start.max(at(span.start));
        is_complete &= from == start;
        // After a gap, the database is unknown until the next `SELECT`.
        let mut scan = FlushScan::new(from.offset, if from == start { database } else { u32::MAX });
        let mut records = streams.read(from).until_offset(span.end);
        is_complete &= 'span: loop {
            check_cancelled(&job.options.cancel)?;
            let batch = match records.next_blocking(job.opener) {
                Ok(Some(batch)) => batch,
                Ok(None) => break true,
                Err(error) if matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::NotFound) => {
                    break false;
                }
                Err(error) => return Err(error),
            };
            for record in batch.records() {
                let (mut flushes, mut keys) = (Vec::new(), Vec::new());
                let fed =
                    scan.feed_with_keys(record.bytes, |flush| flushes.push(flush), |key| keys.push(key));
                if fed.is_err() {
                    break 'span false;
                }
                visit(at(record.offset), record.time, flushes, keys)?;
            }
        };
    }
    Ok(is_complete)
}
