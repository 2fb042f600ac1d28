//! Sends the plain updates of a table in the short form that live/bulk.sql reverts.

use super::{
    catalog::Column,
    merge::{Change, elements, invalid_row},
    read,
};
use crate::{DumpError, Result, sql::literal};
use holdfast_job::undo::EXAMPLES_MAX;
use std::{
    collections::BTreeSet,
    io::{BufRead, Write},
    path::Path,
};

/// Fewer updates are not worth a round trip.
const UPDATES_MIN: u64 = 32;

/// The plain updates in a file of changes. They are numbered from 1.
pub(super) struct Updates<'u> {
    path: &'u Path,
    /// The indexes of the key's columns, and of those that any update changed.
    key: Vec<usize>,
    changed: Vec<usize>,
}

impl<'u> Updates<'u> {
    /// Returns `None` if there are few.
    pub fn find(path: &'u Path, columns: &[Column], key: &[String]) -> Result<Option<Self>> {
        let (mut changed, mut count) = (BTreeSet::new(), 0);
        each(path, |_, old, new| {
            if old.len() != columns.len() || new.len() != columns.len() {
                return Err(invalid_row());
            }
            changed.extend((0..columns.len()).filter(|index| old[*index] != new[*index]));
            count += 1;
            Ok(())
        })?;
        let key = Vec::from_iter((0..columns.len()).filter(|index| key.contains(&columns[*index].name)));
        Ok((count >= UPDATES_MIN && !key.is_empty()).then(|| Self {
            path,
            key,
            changed: Vec::from_iter(changed),
        }))
    }

    /// Returns the numbers of the updates that remain to be sent in full, in ascending order; `None` if all do.
    pub fn revert(
        &self,
        table: usize,
        encoding: &str,
        script: &mut impl Write,
        output: &mut impl BufRead,
    ) -> Result<Option<Vec<u64>>> {
        writeln!(
            script,
            "TRUNCATE undo_updates;\nCOPY undo_updates FROM STDIN (ENCODING {});",
            literal(encoding)
        )?;
        let mut number = 0_u64;
        each(self.path, |change, old, new| {
            number += 1;
            let fields = self
                .key
                .iter()
                .chain(&self.changed)
                .map(|index| old[*index])
                .chain(self.changed.iter().map(|index| new[*index]));
            write!(script, "{number}\t")?;
            Ok(script.write_all(
                &[
                    &change.new_xmin[..],
                    b"\t{",
                    &Vec::from_iter(fields).join(&b','),
                    b"}\n",
                ]
                .concat(),
            )?)
        })?;
        let [key, changed] =
            [&self.key, &self.changed].map(|indexes| Vec::from_iter(indexes.iter().map(|index| index + 1)));
        writeln!(
            script,
            "\\.\nSET TimeZone = UTC;\n\\o\nSELECT coalesce(to_json(pg_temp.undo_bulk({table}, ARRAY{key:?}, ARRAY{changed:?}, {EXAMPLES_MAX})), 'null');\n\\o /dev/null"
        )?;
        script.flush()?;
        let mut line = Vec::new();
        output.read_until(b'\n', &mut line)?;
        serde_json::from_slice(&line)
            .map_err(|_| DumpError::unavailable("the target did not report the result"))
    }
}

fn each(path: &Path, mut visit: impl FnMut(&Change, &[&[u8]], &[&[u8]]) -> Result<()>) -> Result<()> {
    let mut changes = read::open(path)?;
    while let Some(change) = Change::read(&mut changes)? {
        if change.is_plain_update() {
            let (old, new) = elements(&change.old)
                .zip(elements(&change.new))
                .ok_or_else(invalid_row)?;
            visit(&change, &old, &new)?;
        }
    }
    Ok(())
}
