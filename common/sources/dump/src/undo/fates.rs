//! Marks the changes whose rows were deleted after the incident, so that `live/compare.sql` does not take a new row with
//! the same key for them.

use super::{
    live::Subject,
    merge::{Change, DOUBTFUL, FALSE, NULL, invalid_row},
    read,
};
use crate::Result;
use holdfast_postgres::{Fate, LaterWork};
use std::{fs, io::Write as _};

/// Marks the changes of a table by the row versions in the WAL.
pub(super) fn mark_versions(subject: &mut Subject, work: &LaterWork) -> Result<()> {
    let Some(file) = subject.file.filter(|_| !work.keeps_rows()) else {
        return Ok(());
    };
    mark(subject, |change| {
        let (block, line) = place_of(change).ok_or_else(invalid_row)?;
        Ok(work.fate_of((file, block, line)))
    })
}

/// Marks the changes whose rows may have another key by now with the `ctid` and the `xmin` of their last versions, as in
/// `(0,5):731`. WAL has no keys, so only the target can show whether the key belongs to another row.
pub(super) fn mark_rekeyed(subject: &mut Subject, work: &LaterWork) -> Result<()> {
    let Some(file) = subject.file.filter(|_| !work.rekeyed.is_empty()) else {
        return Ok(());
    };
    rewrite(subject, |change| {
        let (block, line) = place_of(change).ok_or_else(invalid_row)?;
        let last = work.rekeyed.get(&(file, block, line));
        Ok(last.map(|((_, block, line), xmin)| format!("({block},{line}):{xmin}").into_bytes()))
    })
}

/// Marks the inserted and updated rows of a table with a key.
pub(super) fn mark(subject: &mut Subject, fate_of: impl Fn(&Change) -> Result<Fate>) -> Result<()> {
    rewrite(subject, |change| {
        Ok(match fate_of(change)? {
            Fate::Kept => None,
            Fate::Unknown => Some(DOUBTFUL.to_vec()),
            Fate::Deleted => Some(b"d".to_vec()),
        })
    })
}

fn rewrite(subject: &mut Subject, mark_of: impl Fn(&Change) -> Result<Option<Vec<u8>>>) -> Result<()> {
    if subject.key.is_empty() {
        return Ok(());
    }
    let path = subject.path.with_added_extension("marked");
    let mut input = read::open(&subject.path)?;
    let mut output = read::create(&path)?;
    while let Some(mut change) = Change::read(&mut input)? {
        if change.new != NULL
            && change.dispute == FALSE
            && let Some(dispute) = mark_of(&change)?
        {
            change.dispute = dispute;
        }
        change.write(&mut output)?;
    }
    output.flush()?;
    Ok(fs::remove_file(std::mem::replace(&mut subject.path, path))?)
}

/// The block and the line pointer of the new row.
fn place_of(change: &Change) -> Option<(u32, u16)> {
    let (_, place) = str::from_utf8(&change.new_place).ok()?.split_once(":(")?;
    let (block, line) = place.strip_suffix(')')?.split_once(',')?;
    Some((block.parse().ok()?, line.parse().ok()?))
}
