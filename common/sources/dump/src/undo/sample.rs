//! Keeps some of the values that an incident did not change. If the target has other values in nearly all of those rows, a
//! later migration may have converted the column (`live/conversions.sql`).

use super::{
    columns::{differences, fields},
    live::Subject,
    merge::{Change, NULL},
    read,
};
use crate::Result;
use std::{
    collections::BTreeMap,
    io::Write as _,
    path::{Path, PathBuf},
};

/// Writes the rows in `spooled` to a new file, as arrays. The values that the incident wrote become null.
pub(super) fn without_changes(subject: &Subject, spooled: &Path) -> Result<PathBuf> {
    let mut rows = BTreeMap::new();
    let mut input = read::open(spooled)?;
    while let Some(row) = Change::read(&mut input)? {
        rows.insert(row.identity, row.new);
    }
    let mut changes = read::open(&subject.path)?;
    while !rows.is_empty()
        && let Some(change) = Change::read(&mut changes)?
    {
        let Some(row) = rows.remove(&change.identity) else {
            continue;
        };
        if change.old == NULL || change.new == NULL {
            continue;
        }
        let mut values = fields(subject, &row)?;
        for index in differences(&fields(subject, &change.old)?, &fields(subject, &change.new)?) {
            values[index] = b"NULL";
        }
        rows.insert(
            change.identity,
            [b"{", values.join(&b',').as_slice(), b"}"].concat(),
        );
    }
    let path = spooled.with_extension("unchanged");
    let mut output = read::create(&path)?;
    for row in rows.values() {
        output.write_all(row)?;
        output.write_all(b"\n")?;
    }
    output.flush()?;
    Ok(path)
}
