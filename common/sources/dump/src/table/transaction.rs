//! The transaction on the target: it compares the rows, reports what it found, and then writes all tables.

use super::{
    Batch, COPY_SETTINGS, LINE_PART_MAX, TableCopy,
    compare::Comparison,
    merge::{self, Merge},
};
use crate::{
    Client, DumpError, Result,
    sql::{literal, verbatim},
};
use holdfast_core::{ErrorKind, count_of};
use std::{
    io::{BufRead, BufReader, BufWriter, Read as _, Write},
    thread,
};

/// What the transaction found and did in one table.
pub(super) struct Transferred {
    pub comparison: Comparison,
    pub warnings: Vec<String>,
    pub written: u64,
}

/// Runs the transaction, and returns a result for each of `copies`. `COMMIT` is sent only after the last row, so any
/// failure rolls back. A dry run ends after the comparison.
pub(super) fn run(target: &Client, copies: &[TableCopy<'_>], batch: &Batch<'_>) -> Result<Vec<Transferred>> {
    // The definitions are read first, so that no lock on the target is held meanwhile.
    let created: Vec<_> = copies.iter().filter(|copy| copy.merge().is_none()).collect();
    let (definitions, constraints) = match created.first() {
        Some(first) => thread::scope(|scope| -> Result<(String, String)> {
            let constraints = scope.spawn(|| first.dump_section(&created, "post-data"));
            let definitions = first.create_script(&created)?;
            let panicked = |_| DumpError::new(ErrorKind::Internal, "a thread that runs pg_dump failed");
            Ok((definitions, constraints.join().map_err(panicked)??))
        })?,
        None => Default::default(),
    };
    target.psql()?.run(
        || Ok(()),
        |stdin, stdout| {
            let mut script = BufWriter::with_capacity(LINE_PART_MAX as usize, stdin);
            let mut output = BufReader::new(stdout);
            writeln!(
                script,
                "SET client_min_messages = error; BEGIN READ WRITE; {COPY_SETTINGS}"
            )?;
            let mut results = Vec::new();
            for copy in copies {
                let comparison = compare(copy, &mut script, &mut output)?;
                results.push(Transferred {
                    warnings: copy.warnings(&comparison, copies, batch.is_physical),
                    comparison,
                    written: 0,
                });
            }
            if batch.is_physical {
                refuse_reused_keys(copies, &results)?;
            }
            for warning in results.iter().flat_map(|result| &result.warnings) {
                (batch.on_warning)(warning);
            }
            if batch.dry_run {
                writeln!(script, "ROLLBACK;")?;
                script.flush()?;
                return Ok(results);
            }

            writeln!(script, "{definitions}RESET search_path; {COPY_SETTINGS}")?;
            for copy in &created {
                load(copy, &copy.destination.quoted(), &mut script)?;
                writeln!(script, "\\set written_{} :ROW_COUNT", copy.index)?;
            }
            script.write_all(merge_script(copies).as_bytes())?;
            for copy in copies {
                script.write_all(copy.advance_sequences_script().as_bytes())?;
            }
            for copy in &created {
                writeln!(script, "ANALYZE {};", copy.destination.quoted())?;
            }
            if !constraints.is_empty() {
                script.write_all(verbatim(constraints.as_bytes(), "UTF8").as_bytes())?;
            }
            let counts: Vec<_> = copies
                .iter()
                .map(|copy| format!(":written_{}", copy.index))
                .collect();
            writeln!(script, "COMMIT;\n\\echo committed {}", counts.join(" "))?;
            script.flush()?;
            drop(script);
            let last = output
                .lines()
                .map_while(std::io::Result::ok)
                .last()
                .unwrap_or_default();
            let mut counts = last.strip_prefix("committed ").unwrap_or_default().split(' ');
            for result in &mut results {
                result.written = counts
                    .next()
                    .and_then(|count| count.parse().ok())
                    .ok_or_else(|| {
                        DumpError::new(
                            ErrorKind::Internal,
                            "psql did not confirm the commit; check the table",
                        )
                    })?;
            }
            Ok(results)
        },
    )
}

/// Loads the rows for an existing table into a temporary table, and compares the two.
fn compare(copy: &TableCopy<'_>, script: &mut impl Write, output: &mut impl BufRead) -> Result<Comparison> {
    let Some(merge) = copy.merge() else {
        return Ok(Comparison::all_missing(copy.selected));
    };
    writeln!(
        script,
        "CREATE TEMPORARY TABLE {} ON COMMIT DROP AS SELECT {} FROM {} WITH NO DATA;",
        merge.rows,
        copy.column_list(),
        merge.name
    )?;
    load(copy, &merge.rows, script)?;
    // A table without a primary key is accepted only if it is empty.
    if merge.table.key.is_empty() {
        return Ok(Comparison::all_missing(copy.selected));
    }
    script.write_all(merge.comparison_query().as_bytes())?;
    script.flush()?;
    let mut line = String::new();
    output.by_ref().take(LINE_PART_MAX).read_line(&mut line)?;
    serde_json::from_str(&line)
        .map_err(|_| DumpError::unavailable("the target did not compare the rows; nothing was changed"))
}

/// Writes the `COPY` of the selected rows into the table `into`.
fn load(copy: &TableCopy<'_>, into: &str, script: &mut impl Write) -> Result<()> {
    let (columns, encoding) = (merge::column_names(&copy.columns), literal(&copy.table.encoding));
    writeln!(script, "COPY {into} {columns} FROM STDIN (ENCODING {encoding});")?;
    if copy.send_rows(script)? != copy.selected {
        return Err(DumpError::invalid(
            "the number of matching rows changed; --where must not be volatile",
        ));
    }
    Ok(writeln!(script, "\\.")?)
}

/// Fails if rows of one table would be attached to rows of another that have probably reused the keys of lost ones.
fn refuse_reused_keys(copies: &[TableCopy<'_>], results: &[Transferred]) -> Result<()> {
    let all = || copies.iter().zip(results.iter().map(|result| &result.comparison));
    for (parent, found) in all().filter(|(copy, _)| !copy.request.replace && copy.has_new_files()) {
        let child = all().find(|(child, rows)| rows.missing > 0 && child.refers_to(parent));
        if let (Some((child, _)), 1..) = (child, found.differing) {
            let message = format!(
                "{} was recreated, truncated or rewritten later, and has {} with the same key as in the backup but \
                 other values; if these keys were reused, restored rows of {} would refer to the wrong rows, so nothing \
                 was changed; give the new rows other keys, overwrite them with --replace, or, if they are the same \
                 rows, restore one table at a time",
                parent.destination.quoted(),
                count_of(found.differing, "row"),
                child.destination.quoted()
            );
            return Err(DumpError::conflict(message));
        }
    }
    Ok(())
}

/// The script that merges the temporary tables into the existing ones.
fn merge_script(copies: &[TableCopy<'_>]) -> String {
    // Foreign keys permit any order, but a trigger may read the referenced row, so referenced tables come first.
    let mut waiting: Vec<_> = copies.iter().collect();
    let mut merges: Vec<Merge<'_>> = Vec::new();
    while !waiting.is_empty() {
        // Following the references ends at a table that has none, or within a cycle.
        let mut next = 0;
        for _ in 0..waiting.len() {
            match waiting.iter().position(|other| waiting[next].refers_to(other)) {
                Some(parent) => next = parent,
                None => break,
            }
        }
        merges.extend(waiting.remove(next).merge());
    }
    match &merges[..] {
        [] => String::new(),
        [merge] => format!("{}\\set written_{} :written\n", merge.script(), merge.index),
        merges => merge::joint_script(merges),
    }
}
