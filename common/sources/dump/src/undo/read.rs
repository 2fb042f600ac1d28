//! Reads rows from the scratch server into files of changes.

use super::{
    catalog::Table,
    merge::{Change, NULL, invalid_row},
};
use crate::{
    Client, DumpError, Result,
    sql::{identifier, list, literal},
};
use holdfast_core::ErrorKind;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io::{self, BufRead as _, BufReader, BufWriter, Write},
    ops::RangeInclusive,
    path::Path,
    thread,
};

/// For each relfilenode, disjoint ranges that include all heap blocks that a step wrote.
pub type Blocks = BTreeMap<u32, Vec<RangeInclusive<u32>>>;

/// Row versions, by their relfilenode, block and line pointer.
pub type Places = BTreeSet<(u32, u32, u16)>;

pub(super) const SETTINGS: &str = include_str!("settings.sql");
/// Size of the buffers of spool files.
const BUFFER_LEN: usize = 256 << 10;
/// Number of row versions that one query looks up.
const LINK_BATCH: usize = 10_000;
/// The first major version that can scan a range of blocks.
const RANGE_SCAN_MAJOR: u32 = 14;
/// A sample has this many rows from about this many random blocks, and as many from the start of the table. It omits
/// larger values.
const SAMPLE_BLOCKS: u32 = 16;
const SAMPLE_ROWS: usize = 150;
const SAMPLE_VALUE_LEN: usize = 2000;
/// A paused standby never releases a lock. Nested loops are used only for reading blocks; elsewhere they could take
/// quadratic time.
const SCRATCH_SETTINGS: &str =
    "SET lock_timeout = '30s'; SET enable_nestloop = off; SET work_mem = '32MB';\n";

/// The rows of a table to read in one state.
pub(super) struct Selection<'s> {
    /// The table in this state.
    pub table: &'s Table,
    /// The table when the incident first changed it, which determines the columns and the key.
    pub layout: &'s Table,
    /// `None` selects all blocks.
    pub blocks: Option<&'s [RangeInclusive<u32>]>,
    /// The number of the step if this is the state after it.
    pub after_step: Option<usize>,
    /// The value of a dropped column. It differs from the real ones, so every row counts as changed.
    pub dropped: &'s str,
    pub encoding: &'s str,
    /// The rows that belong to other transactions.
    pub ignored: &'s Places,
}

impl Selection<'_> {
    /// Writes the rows to `path`, as deletions before a step and as insertions after it.
    pub fn spool(&self, scratch: &Client, path: &Path) -> Result<()> {
        let query = self.query(scratch.major);
        run(scratch, path, |script| Ok(script.write_all(query.as_bytes())?))
    }

    /// Writes some rows of a table with a key to `path`, as insertions.
    pub fn spool_sample(&self, scratch: &Client, path: &Path) -> Result<()> {
        let values = self.layout.columns.iter().map(|column| {
            let value = self.value(&column.name);
            if self.table.column(&column.name).is_none() || self.layout.key.contains(&column.name) {
                return value;
            }
            let name = identifier(&column.name);
            format!("CASE WHEN pg_column_size(t.{name}) <= {SAMPLE_VALUE_LEN} THEN {value} END")
        });
        let name = &self.table.name;
        // The oldest rows are those that the incident did not write. After a deletion, most blocks may be empty.
        let places = format!(
            "ARRAY(SELECT ctid FROM ONLY {name} TABLESAMPLE SYSTEM (100.0 * {SAMPLE_BLOCKS} / greatest({}, {SAMPLE_BLOCKS})) \
             REPEATABLE (0) ORDER BY age(xmin) DESC LIMIT {SAMPLE_ROWS}) || ARRAY(SELECT ctid FROM ONLY {name} LIMIT {SAMPLE_ROWS})",
            block_count(self.table)
        );
        let query = format!(
            "COPY (SELECT {}, false, NULL, NULL, NULL, NULL, ARRAY[{}]::text[] FROM ONLY {name} t WHERE t.ctid = ANY ({places})) \
             TO STDOUT (ENCODING {});\n",
            self.identity(),
            list(values),
            literal(self.encoding)
        );
        run(scratch, path, |script| Ok(script.write_all(query.as_bytes())?))
    }

    fn query(&self, major: u32) -> String {
        let name = &self.table.name;
        let encoding = literal(self.encoding);
        let row = self.row();
        let hash = self.identity();
        let select = format!(
            "SELECT {hash} AS identity, t.ctid AS place, t.xmin AS writer, {row} AS fields FROM ONLY {name} t"
        );
        let mut rows = match self.blocks {
            None => select,
            Some(blocks) => self.in_blocks(&select, blocks, major),
        };
        let file = self.table.file;
        let ignored = self.ignored.range((file, 0, 0)..=(file, u32::MAX, u16::MAX));
        let ignored = list(ignored.map(|(_, block, line)| format!("\"({block},{line})\"")));
        let mut is_own = "true".to_owned();
        if !ignored.is_empty() {
            is_own =
                format!("NOT EXISTS (SELECT FROM unnest('{{{ignored}}}'::tid[]) other WHERE other = place)");
            rows = format!("SELECT * FROM ({rows} OFFSET 0) t WHERE {is_own}");
        }
        if self.layout.key.is_empty() {
            // The selected copies of a row get the highest numbers among all its copies in the table, in order of age.
            rows = format!(
                "WITH selected AS MATERIALIZED ({rows}), totals AS MATERIALIZED (SELECT identity, count(*) FROM \
                 (SELECT {hash} AS identity, t.ctid AS place FROM ONLY {name} t OFFSET 0) t \
                 WHERE {is_own} AND identity IN (SELECT identity FROM selected) GROUP BY 1) \
                 SELECT identity || ':' || count + 1 - row_number() OVER (PARTITION BY identity ORDER BY age(writer), place DESC) AS identity, \
                 place, writer, fields FROM selected JOIN totals USING (identity)"
            );
        }
        let versions = match self.after_step {
            None => "place, fields, NULL, NULL, NULL".to_owned(),
            Some(step) => format!("NULL, NULL, '{step}:' || place, writer, fields"),
        };
        format!(
            "COPY (SELECT identity, false, {versions} FROM ({rows}) rows ORDER BY identity) TO STDOUT (ENCODING {encoding});\n"
        )
    }

    /// Restricts `select` to the blocks.
    fn in_blocks(&self, select: &str, blocks: &[RangeInclusive<u32>], major: u32) -> String {
        let ranges = list(
            blocks
                .iter()
                .map(|range| format!("{{{}, {}}}", range.start(), range.end())),
        );
        let ranges = format!(
            "(SELECT bounds[i][1] AS first, least(bounds[i][2], {} - 1) AS last \
             FROM (SELECT '{{{ranges}}}'::int8[]) b (bounds), generate_subscripts(bounds, 1) i) ranges",
            block_count(self.table)
        );
        if major >= RANGE_SCAN_MAJOR {
            return format!(
                "SELECT t.* FROM {ranges}, LATERAL ({select} WHERE t.ctid >= format('(%s,0)', ranges.first)::tid \
                 AND t.ctid < format('(%s,0)', ranges.last + 1)::tid OFFSET 0) t"
            );
        }
        // A row takes at least 28 bytes of its block.
        format!(
            "SELECT t.* FROM {ranges}, generate_series(first, last) b (block), LATERAL ({select} WHERE t.ctid = ANY (ARRAY(\
             SELECT format('(%s,%s)', b.block, generate_series(1, current_setting('block_size')::int / 28))::tid)) OFFSET 0) t"
        )
    }

    /// The hash of the key or, without one, of the row.
    fn identity(&self) -> String {
        let key = if self.layout.key.is_empty() {
            self.row()
        } else {
            self.row_array(self.layout.key.iter())
        };
        let encoding = literal(self.encoding);
        format!("left(encode(sha256(convert_to({key}::text, {encoding})), 'hex'), 32) COLLATE \"C\"")
    }

    fn row(&self) -> String {
        self.row_array(self.layout.columns.iter().map(|column| &column.name))
    }

    fn row_array<'n>(&self, names: impl Iterator<Item = &'n String>) -> String {
        format!("ARRAY[{}]::text[]", list(names.map(|name| self.value(name))))
    }

    /// The output of a column's type. A cast to text can differ from it, and `IS NULL` is true for some composite values.
    fn value(&self, name: &str) -> String {
        match self.table.column(name) {
            Some(_) => format!(
                "CASE num_nulls(t.{name}) WHEN 0 THEN concat(t.{name}) COLLATE \"C\" END",
                name = identifier(name)
            ),
            None => literal(self.dropped),
        }
    }
}

/// The lines of JSON that describe the sequences of a table.
pub(super) fn sequences(scratch: &Client, table: &Table) -> Result<Vec<serde_json::Value>> {
    let query = include_str!("sequences.sql").replace("{oid}", &table.oid.to_string());
    let output = scratch.execute(&format!("{SCRATCH_SETTINGS}RESET enable_nestloop;\n{query}"))?;
    (output.lines())
        .map(|line| serde_json::from_str(line).map_err(|_| invalid_row()))
        .collect()
}

/// Copies a step's changes from `input` to `output`, and replaces the place of each old row with that of its last version.
/// This reveals a change of key, which otherwise looks like an unrelated deletion and insertion. The earlier place follows
/// after a space, until `merge` chooses one of them.
pub(super) fn link(scratch: &Client, table: &Table, step: usize, input: &Path, output: &Path) -> Result<()> {
    let places_path = output.with_extension("places");
    run(scratch, &places_path, |script| {
        let (mut changes, mut batch, mut is_done) = (open(input)?, Vec::new(), false);
        while !is_done {
            match Change::read(&mut changes)? {
                Some(change) if change.old != NULL => {
                    batch.push(String::from_utf8_lossy(&change.old_place).into_owned())
                }
                Some(_) => {}
                None => is_done = true,
            }
            if is_done || batch.len() == LINK_BATCH {
                // VACUUM may have removed the block.
                writeln!(
                    script,
                    "COPY (SELECT '{step}:' || CASE WHEN place < (SELECT format('(%s,0)', {})::tid) THEN currtid2({}, place) \
                     ELSE place END FROM unnest(string_to_array({}, ' ')::tid[]) place) TO STDOUT;",
                    block_count(table),
                    literal(&table.name),
                    literal(&batch.join(" "))
                )?;
                batch.clear();
            }
        }
        Ok(())
    })?;
    let (mut changes, mut places, mut output) =
        (open(input)?, open(&places_path)?.split(b'\n'), create(output)?);
    while let Some(mut change) = Change::read(&mut changes)? {
        if change.old != NULL {
            let last = places.next().ok_or_else(invalid_row)??;
            change.old_place = [last, change.old_place].join(&b' ');
        }
        change.write(&mut output)?;
    }
    output.flush()?;
    Ok(std::fs::remove_file(places_path)?)
}

pub(super) fn open(path: &Path) -> Result<BufReader<File>> {
    Ok(BufReader::with_capacity(BUFFER_LEN, File::open(path)?))
}

pub(super) fn create(path: &Path) -> Result<BufWriter<File>> {
    Ok(BufWriter::with_capacity(BUFFER_LEN, File::create_new(path)?))
}

/// An SQL expression for the number of blocks of a table.
fn block_count(table: &Table) -> String {
    format!(
        "pg_relation_size({}::oid) / current_setting('block_size')::int",
        table.oid
    )
}

/// Runs the script that `write` produces, and stores its output in `path`.
fn run(scratch: &Client, path: &Path, write: impl FnOnce(&mut dyn Write) -> Result<()> + Send) -> Result<()> {
    let mut output = create(path)?;
    scratch.psql()?.run(
        || Ok(()),
        |stdin, mut stdout| {
            thread::scope(|scope| {
                let writer = scope.spawn(move || -> Result<()> {
                    let mut script = BufWriter::new(stdin);
                    write!(script, "{SETTINGS}{SCRATCH_SETTINGS}")?;
                    write(&mut script)?;
                    Ok(script.flush()?)
                });
                let copied = io::copy(&mut stdout, &mut output).and_then(|_| output.flush());
                // If the disk is full, this ends `psql`, and with it the writer.
                drop(stdout);
                let written = writer.join();
                copied?;
                written.map_err(|_| {
                    DumpError::new(ErrorKind::Internal, "the thread that writes a query failed")
                })?
            })
        },
    )
}
