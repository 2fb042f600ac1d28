//! Prevents an undo from removing the record of a migration whose changes to the schema stay. The migration tool would
//! run it again, and fail.

use super::columns::Part;
use crate::{DumpError, Result};

/// Parts of the names of the tables in which tools record their migrations.
const NAMES: [&str; 5] = ["migrat", "version", "changelog", "schema_history", "revision"];
/// A table with another name may have the record if the incident wrote at most this many of its rows.
const RECORDS_MAX: usize = 3;

/// `remnants` are the objects that the undo leaves as the incident made them. `remove_from` names the tables whose rows
/// may be reverted anyway.
pub(super) fn check(parts: &[Part<'_>], remnants: &[String], remove_from: &[String]) -> Result<()> {
    let is_record = |part: &&Part<'_>| {
        let name = &part.subject.name;
        let is_allowed = |given: &String| {
            given == "*" || given == name || name.strip_prefix("public.") == Some(given.as_str())
        };
        let is_small = part.written <= RECORDS_MAX
            && !part.subject.is_rewritten
            && part.subject.lost_columns().is_empty();
        part.written > 0
            && (is_small || NAMES.iter().any(|word| name.to_lowercase().contains(word)))
            && !remove_from.iter().any(is_allowed)
    };
    let tables = Vec::from_iter(
        parts
            .iter()
            .filter(is_record)
            .map(|part| part.subject.name.as_str()),
    );
    let Some(first) = remnants.first().filter(|_| !tables.is_empty()) else {
        return Ok(());
    };
    let others = match remnants.len() - 1 {
        0 => String::new(),
        count => format!(" and {count} more"),
    };
    let message = format!(
        "the undo would remove what may be the record of a migration from {}, but leave its change of {first}{others}, so \
         nothing was changed. To undo all of it, first drop the objects that it created. If they are gone, or if that is \
         not its record, name the table with --remove-from. Otherwise, keep the record",
        tables.join(", ")
    );
    let arguments = tables.iter().flat_map(|table| ["--skip-table", *table]);
    Err(DumpError::undecided(
        message,
        arguments.map(str::to_owned).collect(),
    ))
}
