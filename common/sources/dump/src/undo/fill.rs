//! Restores the dropped columns of a large table in batches, so that the application can keep using the table.
//!
//! The columns are committed first. A repetition finds them, and fills the rows that are still blank.

use super::{
    columns::{Part, differences, fields},
    marker,
    merge::Change,
    read,
};
use crate::{Client, DumpError, Result, sql::literal};
use std::{
    fs::File,
    io::{BufRead, BufReader, BufWriter, Write},
    path::Path,
};

/// Maximum numbers of rows and of bytes in a batch. A table with at most one batch of rows is filled atomically.
const BATCH_ROWS: usize = 5000;
const BATCH_LEN: usize = 16 << 20;

/// Maximum number of scans of a table. A later one fills the rows that were locked.
const SCANS_MAX: usize = 4;

/// The settings of the batches.
pub(super) struct Filler<'f> {
    target: &'f Client,
    encoding: &'f str,
    /// The psql commands that record a transaction as a part of the undo.
    marking: String,
    /// Whether a preview has found conflicts. The batches cannot tell them from other rows whose identity is in doubt.
    has_conflicts: bool,
}

impl<'f> Filler<'f> {
    pub fn new(
        target: &'f Client,
        encoding: &'f str,
        markers: impl Iterator<Item = String>,
        has_conflicts: bool,
    ) -> Self {
        Self {
            target,
            encoding,
            marking: markers.map(|text| marker::statement(&text) + "\n").collect(),
            has_conflicts,
        }
    }

    /// Whether a table has lost columns in enough rows for batches.
    pub fn accepts(part: &Part<'_>) -> bool {
        part.written > BATCH_ROWS
            && part.converted.is_empty()
            && !part.subject.is_rewritten
            && !part.subject.lost_columns().is_empty()
    }

    /// Commits the statements that add columns, unless the tables cannot be mapped afterwards. `setup` begins the
    /// transaction. Returns whether the columns exist.
    pub fn add_columns(&self, setup: &[u8], statements: &[String]) -> Result<bool> {
        self.commit_if(
            setup,
            &format!("undo_add_columns({})", literal(&statements.concat())),
        )
    }

    /// Commits one stage of a constraint, unless the rows or the other objects prevent it. Returns whether it did.
    pub fn add_stage(&self, setup: &[u8], table: &str, statements: &str) -> Result<bool> {
        self.commit_if(
            setup,
            &format!("undo_try({}, {})", literal(table), literal(statements)),
        )
    }

    /// Calls a function of `add.sql`, and commits if it returns true.
    fn commit_if(&self, setup: &[u8], call: &str) -> Result<bool> {
        let end = format!(
            "{}SELECT pg_temp.{call} AS is_done \\gset\n\\if :is_done\n{}COMMIT;\n\\endif\n\\o\nSELECT :'is_done';\n",
            include_str!("live/add.sql"),
            self.marking
        );
        let output = self
            .target
            .psql()?
            .output(&[setup, end.as_bytes()].concat(), None)?;
        Ok(output.trim_ascii_end().ends_with(b"t"))
    }

    /// Fills the columns, and leaves only the other work in `part`. `setup` also describes that table.
    pub fn fill(&self, setup: &[u8], part: &mut Part<'_>) -> Result<()> {
        for scan in 0..SCANS_MAX {
            let path = part.subject.path.with_extension(format!("unfilled{scan}"));
            let filled = self.fill_once(setup, part, &path)?;
            part.filled += filled;
            part.path = path;
            if filled == 0 || part.path.metadata()?.len() == 0 {
                break;
            }
        }
        Ok(())
    }

    /// Returns the number of filled rows, and writes the other changes to `path`.
    fn fill_once(&self, setup: &[u8], part: &Part<'_>, path: &Path) -> Result<u64> {
        let mut rest = BufWriter::new(File::create(path)?);
        let filled = self.target.psql()?.run(
            || Ok(()),
            |stdin, stdout| {
                let mut script = BufWriter::new(stdin);
                let mut output = BufReader::new(stdout);
                script.write_all(setup)?;
                script.write_all(include_bytes!("live/fill.sql"))?;
                let mut changes = read::open(&part.path)?;
                let mut filled = 0_u64;
                loop {
                    let batch = next_batch(&mut changes)?;
                    if batch.is_empty() {
                        return Ok(filled);
                    }
                    let finished = self.fill_batch(part, &batch, &mut script, &mut output)?;
                    filled += finished.len() as u64;
                    for (number, change) in batch.iter().enumerate() {
                        if finished.binary_search(&number).is_err() {
                            change.write(&mut rest)?;
                        }
                    }
                }
            },
        )?;
        rest.flush()?;
        Ok(filled)
    }

    /// Commits one batch. Returns the ascending indexes of the changes that need no further work.
    fn fill_batch(
        &self,
        part: &Part<'_>,
        batch: &[Change],
        script: &mut impl Write,
        output: &mut impl BufRead,
    ) -> Result<Vec<usize>> {
        let subject = part.subject;
        let lost = subject.lost_columns();
        let key = Vec::from_iter(
            (0..subject.columns.len()).filter(|index| subject.key.contains(&subject.columns[*index].name)),
        );
        writeln!(
            script,
            "BEGIN ISOLATION LEVEL READ COMMITTED, READ WRITE;\nTRUNCATE undo_updates;\nCOPY undo_updates (number, fields) FROM STDIN (ENCODING {});",
            literal(self.encoding)
        )?;
        // A row with other changes is reverted completely or not at all, so it is left to the live transaction.
        for (number, change) in batch.iter().enumerate().filter(|(_, change)| {
            change.is_plain_update() || (change.is_doubtful_update() && !self.has_conflicts)
        }) {
            let old = fields(subject, &change.old)?;
            if differences(&old, &fields(subject, &change.new)?).iter().eq(&lost) {
                let values = Vec::from_iter(key.iter().chain(&lost).map(|index| old[*index]));
                write!(script, "{number}\t{{")?;
                script.write_all(&values.join(&b','))?;
                script.write_all(b"}\n")?;
            }
        }
        let [key, lost] = [key, lost].map(|indexes| Vec::from_iter(indexes.iter().map(|index| index + 1)));
        writeln!(
            script,
            "\\.\nSELECT to_json(pg_temp.undo_fill(ARRAY{key:?}, ARRAY{lost:?})) AS filled \\gset\n{}COMMIT;\n\\o\nSELECT :'filled';\n\\o /dev/null",
            self.marking
        )?;
        script.flush()?;
        let mut line = Vec::new();
        output.read_until(b'\n', &mut line)?;
        serde_json::from_slice(&line)
            .map_err(|_| DumpError::unavailable("the target did not report the result"))
    }
}

fn next_batch(changes: &mut impl BufRead) -> Result<Vec<Change>> {
    let mut batch = Vec::new();
    let mut len = 0;
    while batch.len() < BATCH_ROWS
        && len < BATCH_LEN
        && let Some(change) = Change::read(changes)?
    {
        len += change.old.len() + change.new.len();
        batch.push(change);
    }
    Ok(batch)
}
