//! Dumps the large tables of a database on several connections, into one ordinary archive.
//!
//! `pg_dump` writes everything except the rows of those tables. *Workers* read these rows with `COPY`, from the same
//! snapshot, and each table becomes one more block of the archive.
//!
//! While the connections take their locks, one may queue behind a migration that waits for another, and the server
//! cannot detect that deadlock. So the start gives up on any conflict, before it has stored anything. Afterwards no
//! connection needs another lock on a table, and none waits for the others.
//!
//! `pg_dump` holds its locks on all tables until it exits. If a table is contested, the workers therefore read the small
//! tables too. A worker takes each lock after its own savepoint, and releases it by rolling back to that savepoint.

use super::{
    Plan, Store, StorePart,
    archive::{Block, Contents},
    contested,
    session::{Session, ended},
};
use crate::{
    Client, DumpError, Result,
    blocks::Indexed,
    manifest::{BlockOffsets, Database},
    sql::{literal, quoted},
    watch::{Conflict, Watch},
};
use serde::Deserialize;
use std::{cmp::Reverse, io::Read, sync::Arc, thread};

/// The size from which a table is read by a worker.
const TABLE_BYTES_MIN: u64 = 8 << 20;
/// Maximum number of such tables. Each is one part of the file.
const TABLES_MAX: usize = 1000;
/// Without the setting `jobs`, this many workers read a database whose large tables have at least this size.
const DEFAULT_JOBS: usize = 2;
const DEFAULT_BYTES_MIN: u64 = 256 << 20;
/// The numbers of the archive's parts: the table of contents, the blocks of `pg_dump`, and the first large table.
const CONTENTS_PART: usize = 0;
const PG_DUMP_PART: usize = 1;
const FIRST_TABLE_PART: usize = 2;

/// Starts a transaction with the settings of `pg_dump`. The client supplies the others.
const BEGIN: &str = "SET search_path = ''; SET DateStyle = ISO; SET synchronize_seqscans = off; SET row_security = off; \
    SET jit = off; SET client_min_messages = error; BEGIN ISOLATION LEVEL REPEATABLE READ, READ ONLY";
/// How long a worker waits for its locks. That is enough for autovacuum to release a table.
const LOCK_TIMEOUT: &str = "2s";

/// The number of connections that the server can still accept from ordinary roles.
const FREE_CONNECTIONS: &str = "SELECT greatest(0, current_setting('max_connections')::int
    - current_setting('superuser_reserved_connections')::int - coalesce(current_setting('reserved_connections', true)::int, 0)
    - (SELECT sum(numbackends) FROM pg_stat_database))";
/// The workers use at most one in this many of those.
const FREE_SHARE: usize = 2;

/// Lists tables as [`Table`], with sizes that need no lock. It leaves the special cases to `pg_dump`: tables of
/// extensions, row security, and hash partitions by an enum, whose rows are loaded through the parent.
const TABLES: &str = "SELECT c.oid::int8 AS oid, n.nspname AS schema, c.relname AS name, bytes, columns,
        encode(convert_to(format(E'COPY %I.%I (%s) FROM stdin;\\n', n.nspname, c.relname, columns), getdatabaseencoding()), 'hex') AS load
    FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace LEFT JOIN pg_class toast ON toast.oid = c.reltoastrelid,
        LATERAL (SELECT (c.relpages::int8 + coalesce(toast.relpages, 0)) * current_setting('block_size')::int8 AS bytes) s,
        LATERAL (SELECT string_agg(quote_ident(attname), ', ' ORDER BY attnum) AS columns FROM pg_attribute
            WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped AND attgenerated = '') a
    WHERE c.relkind = 'r' AND c.relpersistence <> 't' AND n.nspname !~ '^pg_' AND n.nspname <> 'information_schema'
        AND columns IS NOT NULL AND NOT row_security_active(c.oid)
        AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e')
        AND NOT (c.relispartition AND EXISTS (SELECT FROM pg_partitioned_table p JOIN pg_opclass o ON o.oid = ANY (p.partclass)
            WHERE p.partstrat = 'h' AND o.opcname = 'enum_ops'))";

/// A table that a worker reads.
#[derive(Deserialize)]
struct Table {
    oid: u32,
    schema: String,
    name: String,
    bytes: u64,
    /// The quoted columns.
    columns: String,
    /// The statement that loads the rows, in the database's encoding, as hexadecimal digits.
    load: String,
    /// Its position among the contested tables.
    rank: Option<usize>,
    /// The index of the worker.
    #[serde(skip)]
    worker: usize,
    /// The ID of the archive's entry for the rows.
    #[serde(skip)]
    id: u32,
}

impl Table {
    fn quoted(&self) -> String {
        quoted(&self.schema, &self.name)
    }
}

/// The connections of a parallel dump.
pub(super) struct Parallel {
    watch: Arc<Watch>,
    workers: Vec<Session>,
    pg_dump: Option<Session>,
    /// In the order of their blocks.
    tables: Vec<Table>,
    encoding: String,
    /// The tables that are read first, in this order.
    contested: Vec<String>,
}

impl Parallel {
    pub fn new(client: &Client, contested: Vec<String>) -> Self {
        Self {
            watch: Arc::new(Watch::new(client, Conflict::AbortUnlessRuledOut)),
            workers: Vec::new(),
            pg_dump: None,
            tables: Vec::new(),
            encoding: String::new(),
            contested,
        }
    }

    /// Opens the connections and takes all locks. Returns the table of contents, or `None` if the database is too small.
    pub fn start(&mut self, plan: &Plan, database: &Database) -> Result<Option<Contents>> {
        let contents = self.connect(plan, database);
        let contents = contents.map_err(|error| self.watch.fail(error))?;
        self.watch.set_conflict(Conflict::of(plan.yield_to_locks));
        self.watch.result().map(|()| contents)
    }

    fn connect(&mut self, plan: &Plan, database: &Database) -> Result<Option<Contents>> {
        let watch = Arc::clone(&self.watch);
        let client = &watch.client;
        let begin_at = |name: &str| format!("{BEGIN}; SET TRANSACTION SNAPSHOT {}", literal(name));
        let begin = plan.snapshot.as_deref().map_or_else(|| BEGIN.into(), begin_at);
        let is_contested = !self.contested.is_empty();
        let bytes_min = if is_contested { 0 } else { TABLE_BYTES_MIN };
        let rank = contested::rank(&self.contested);
        self.workers.push(Session::start(client.psql()?, &watch)?);
        let (snapshot, tables, free): (String, Vec<Table>, usize) = self.workers[0].query(&format!(
            "{begin}; SELECT jsonb_build_array(pg_export_snapshot(), coalesce(jsonb_agg(t), '[]'), ({FREE_CONNECTIONS})) \
             FROM (SELECT *, {rank} AS rank \
             FROM ({TABLES} AND bytes >= {bytes_min} ORDER BY bytes DESC LIMIT {TABLES_MAX}) c) t"
        ))?;
        self.encoding.clone_from(&database.encoding);
        self.tables = tables;
        // `pg_dump` would read a name on its command line in the database's encoding.
        self.tables.retain(|table| {
            let name = table.quoted();
            (database.encoding == "UTF8" || name.is_ascii()) && !database.omitted_tables.contains(&name)
        });
        let jobs = assign(&mut self.tables, plan.jobs, (free / FREE_SHARE).max(1));
        let jobs_min = if is_contested { 1 } else { 2 };
        if jobs < jobs_min {
            return Ok(None);
        }
        if is_contested {
            // Small tables follow, because a job that has not been noticed yet most likely reloads one of those.
            self.tables
                .sort_by_key(|table| (table.rank.unwrap_or(usize::MAX), table.bytes));
        }

        for worker in 0..jobs {
            if worker > 0 {
                self.workers.push(Session::start(client.psql()?, &watch)?);
                self.workers[worker].send(&begin_at(&snapshot))?;
            }
            let tables = self.tables.iter().filter(|table| table.worker == worker);
            let lock = |table: &Table| format!("LOCK TABLE ONLY {} IN ACCESS SHARE MODE", table.quoted());
            // The last lock is released first. `psql` sends statements that are separated by `\;` in one request.
            let locks = Vec::from_iter(tables.rev().map(lock)).join(r"\; SAVEPOINT unread\; ");
            self.workers[worker].query::<u8>(&format!(
                "SET lock_timeout = '{LOCK_TIMEOUT}'; SAVEPOINT unread; {locks}; SELECT 0"
            ))?;
        }
        let mut process = plan.pg_dump(client, database, Some(&snapshot))?;
        let exclude = |table: &Table| format!("--exclude-table-data={}", table.quoted());
        process.command.args(self.tables.iter().map(exclude));
        let pg_dump = self.pg_dump.insert(Session::start(process, &watch)?);
        let mut contents = Contents::read(&mut pg_dump.output)?;
        for table in &mut self.tables {
            let load = hex::decode(&table.load).ok();
            table.id = load
                .and_then(|load| contents.add(table.oid, &load))
                .ok_or_else(|| {
                    DumpError::unsupported(format!("pg_dump treats table {} specially", table.quoted()))
                })?;
        }

        // A table that was truncated or rewritten between the snapshot and its lock would appear empty. In a new session,
        // the functions see the current catalog, while `pg_class` is read from the snapshot.
        let changed: Vec<String> = client.query(&format!(
            "{}; SELECT to_json(ARRAY(SELECT oid::regclass::text FROM pg_class WHERE relkind = 'r' AND relpersistence <> 't' \
             AND relfilenode <> 0 AND (pg_relation_filenode(oid) IS DISTINCT FROM relfilenode \
             OR (pg_identify_object('pg_class'::regclass, oid, 0)).identity <> \
                format('%I.%I', (SELECT nspname FROM pg_namespace n WHERE n.oid = relnamespace), relname)) LIMIT 1))",
            begin_at(&snapshot)
        ))?;
        match changed.first() {
            Some(name) => Err(
                DumpError::conflict(format!("table {name} was changed before it was locked"))
                    .with_contested_table(name),
            ),
            None => Ok(Some(contents)),
        }
    }

    /// Stores the archive, and sets the `offsets` of its blocks. Returns whether another session had to wait for the dump.
    pub fn run(
        mut self,
        contents: Contents,
        store: &mut dyn Store,
        path: &str,
        offsets: &mut BlockOffsets,
    ) -> Result<bool> {
        let mut contents = Some(contents);
        let stored = store.joined(path, &mut |store_part| {
            let sizes = self.store_blocks(store_part, offsets)?;
            let mut offset = 0;
            for (table, preceding) in self.tables.iter().zip(&sizes) {
                offset += preceding;
                offsets.insert(table.id, offset);
            }
            let start = contents.take().ok_or_else(ended)?.finish(&sizes);
            let store_start = || store_part(CONTENTS_PART, "contents", &mut &start[..]);
            thread::scope(|scope| scope.spawn(store_start).join()).map_err(|_| ended())??;
            Ok(FIRST_TABLE_PART + self.tables.len())
        });
        stored.map_err(|error| self.watch.fail(error))?;
        Ok(self.watch.has_blocked_session())
    }

    /// Stores all parts except the table of contents, and returns their sizes in order. Each connection is closed when
    /// it is done, which releases its locks. Sets the `offsets` of the blocks of `pg_dump`.
    fn store_blocks(&mut self, store_part: &StorePart<'_>, offsets: &mut BlockOffsets) -> Result<Vec<u64>> {
        let mut pg_dump = self.pg_dump.take().ok_or_else(ended)?;
        let workers = std::mem::take(&mut self.workers);
        let (watch, tables, encoding) = (&*self.watch, &self.tables, &literal(&self.encoding));
        // A failure must be recorded before its session is dropped, because that waits for the program.
        let store = &|number: usize, name: &str, input: &mut dyn Read| -> Result<(usize, u64)> {
            let size = store_part(number, name, input).map_err(|error| watch.fail(error))?;
            Ok((number, size))
        };
        let results: Vec<_> = thread::scope(|scope| {
            let mut threads = vec![scope.spawn(move || {
                let mut indexed = Indexed::after_contents(&mut pg_dump.output);
                let size = store(PG_DUMP_PART, "pg_dump", &mut indexed);
                *offsets = indexed.into_offsets();
                size.map(|size| vec![size])
            })];
            for (index, mut worker) in workers.into_iter().enumerate() {
                threads.push(scope.spawn(move || {
                    let mut sizes = Vec::new();
                    for (number, table) in (FIRST_TABLE_PART..)
                        .zip(tables)
                        .filter(|(_, table)| table.worker == index)
                    {
                        let name = table.quoted();
                        // `psql` exits at an error, so the final line proves that `COPY` succeeded.
                        worker.send(&format!(
                            "SET lock_timeout = 0; COPY {name} ({}) TO STDOUT (ENCODING {encoding}); \
                             ROLLBACK TO unread\\; RELEASE unread\\; SELECT E'\\\\.'",
                            table.columns
                        ))?;
                        sizes.push(store(
                            number,
                            &name,
                            &mut Block::new(table.id, &mut worker.output),
                        )?);
                    }
                    Ok(sizes)
                }));
            }
            threads.into_iter().map(|thread| thread.join()).collect()
        });
        let mut sizes = Vec::new();
        for result in results {
            sizes.extend(result.map_err(|_| ended())??);
        }
        sizes.sort_unstable();
        Ok(sizes.into_iter().map(|(_, size)| size).collect())
    }
}

/// Gives each table, from the largest, to the worker with the least work, and sorts the tables by name. Returns the
/// number of workers, each of which has a table.
fn assign(tables: &mut [Table], jobs: Option<usize>, jobs_max: usize) -> usize {
    let total: u64 = tables.iter().map(|table| table.bytes).sum();
    let default = if total >= DEFAULT_BYTES_MIN {
        DEFAULT_JOBS
    } else {
        1
    };
    let mut loads = vec![0_u64; jobs.unwrap_or(default).min(jobs_max).min(tables.len())];
    tables.sort_by_key(|table| Reverse(table.bytes));
    for table in tables.iter_mut() {
        if let Some((worker, load)) = loads.iter_mut().enumerate().min_by_key(|(_, load)| **load) {
            table.worker = worker;
            // A table that was never analysed has no size.
            *load += table.bytes.max(1);
        }
    }
    tables.sort_by_cached_key(Table::quoted);
    loads.len()
}
