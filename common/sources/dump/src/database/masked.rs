//! The archives and databases of masked copies: loads a dump for masking, writes the masked rows, and replaces the
//! previous copy.

use super::{
    Archive, Definition, check_stream,
    contents::Entry,
    rewrite::{self, BUFFER_LEN, Contents, integer},
};
use crate::{
    Client, DumpError, Result,
    client::MONETARY_LOCALE,
    error::failure,
    side_effects,
    sql::{self, identifier, literal},
    toc::BLOCK_ROWS,
};
use holdfast_core::{ErrorKind, JobId};
use std::{
    collections::HashMap,
    io::{self, BufRead, BufReader, BufWriter, Read as _, Write},
    process::ChildStdout,
    sync::Arc,
    thread,
};

/// The comment by which a database is recognised as a masked copy, which may be replaced.
const MARK: &str = "Masked copy, which Holdfast replaces";
const TABLE_DATA: &str = "TABLE DATA";
/// The kinds of entry that can contain passwords or original values, and that no option of `pg_dump` omits in every version.
const WITHHELD_ENTRIES: [&str; 2] = ["USER MAPPING", "STATISTICS DATA"];
/// The line that ends the rows of a table. `COPY` escapes backslashes, so no row equals it.
const END_OF_ROWS: &[u8] = b"\\.\n";

/// The rows that an archive has for a table.
pub(crate) struct Selection<'s> {
    pub schema: &'s str,
    pub table: &'s str,
    /// Returns the table's columns in their order, except generated ones.
    pub query: &'s str,
}

/// Writes an archive in UTF-8 with the result of [`read_contents`], and rows that are selected from a database with the
/// same tables. It has no other data. Returns the number of rows.
pub(crate) fn write_archive(
    contents: &Contents,
    rows: &Client,
    selections: &[Selection<'_>],
    output: &mut dyn Write,
) -> Result<u64> {
    let by_key: HashMap<_, _> = (selections.iter())
        .map(|selection| {
            (
                format!("{}\0{}", selection.schema, selection.table).into_bytes(),
                selection,
            )
        })
        .collect();
    let is_cron_job = |entry: &rewrite::Entry| {
        entry.has_block && entry.object[1] == b"cron" && !by_key.contains_key(&entry.key())
    };
    let entries = Vec::from_iter(contents.entries.iter().filter(|entry| !is_cron_job(entry)));
    let (mut blocks, mut script) = (Vec::new(), String::new());
    for entry in entries.iter().filter(|entry| entry.has_block) {
        let Some(selection) = by_key.get(&entry.key()).filter(|_| entry.is_any(&[TABLE_DATA])) else {
            let name = String::from_utf8_lossy(&entry.object[2]);
            return Err(DumpError::unsupported(format!(
                "the data of {name:?} cannot be masked"
            )));
        };
        script += &sql::verbatim(format!("COPY ({}) TO STDOUT", selection.query).as_bytes(), "UTF8");
        script += "\\echo '\\\\.'\n";
        blocks.push((entry.id, selection));
    }
    let mut output = BufWriter::with_capacity(BUFFER_LEN, output);
    contents.write(&entries, &mut output)?;
    let (mut count, mut current) = (0, None);
    let copied = run_copies(rows, &script, |input| {
        for (id, selection) in &blocks {
            current = Some(sql::quoted(selection.schema, selection.table));
            count += write_block(*id, input, &mut output)?;
        }
        Ok(())
    });
    copied.map_err(|error| match current {
        Some(table) => error.context(format!("cannot mask table {table}")),
        None => error,
    })?;
    output.flush()?;
    Ok(count)
}

/// Writes the result of a query as CSV with a header.
pub(crate) fn write_csv(rows: &Client, query: &str, output: &mut dyn Write) -> Result<()> {
    let statement = format!("COPY ({query}) TO STDOUT (FORMAT csv, HEADER)");
    run_copies(rows, &sql::verbatim(statement.as_bytes(), "UTF8"), |input| {
        io::copy(input, output)?;
        Ok(())
    })
}

/// Returns the definitions and sequence values of a database, and stops `pg_dump` before its rows are read.
pub(crate) fn read_contents(client: &Client, hidden_schema: &str) -> Result<Contents> {
    // The text of a constant, and so its rule, must not depend on the host. The target reads money in this locale.
    let client = (client.with_setting("TimeZone", "UTC")).with_setting("lc_monetary", MONETARY_LOCALE);
    let mut process = client.connected("pg_dump")?;
    // `-B` omits large objects.
    process
        .command
        .args(["--format=custom", "--compress=0", "--encoding=UTF8", "-B"]);
    process.command.args([
        "--no-subscriptions",
        "--no-publications",
        "--no-security-labels",
        "--no-privileges",
    ]);
    process.command.arg(format!("--exclude-schema={hidden_schema}"));
    let mut contents = None;
    let stopped = process.run::<()>(
        || Ok(()),
        |_, stdout| {
            contents = Some(Contents::read(&mut BufReader::new(stdout))?);
            Err(DumpError::cancelled())
        },
    );
    let mut contents = contents.ok_or_else(|| stopped.err().unwrap_or_else(DumpError::cancelled))?;
    contents.entries.retain(|entry| !entry.is_any(&WITHHELD_ENTRIES));
    // The objects of a loaded dump belong to the scratch server's superuser, which no other server has.
    for entry in &mut contents.entries {
        entry.clear_owner();
    }
    Ok(contents)
}

/// Runs `script` while `read` consumes its output. Errors have only their code, because a message can quote a value.
fn run_copies(
    client: &Client,
    script: &str,
    read: impl FnOnce(&mut BufReader<ChildStdout>) -> Result<()>,
) -> Result<()> {
    let script = format!("\\set VERBOSITY sqlstate\nSET search_path = public;\n{script}");
    client.psql()?.run(
        || Ok(()),
        |mut stdin, stdout| {
            thread::scope(|scope| {
                // The write fails only if `psql` has exited, which its status reports.
                scope.spawn(move || stdin.write_all(script.as_bytes()).is_ok());
                read(&mut BufReader::with_capacity(BUFFER_LEN, stdout))
            })
        },
    )
}

/// Copies the lines up to [`END_OF_ROWS`] to a block of an archive, and returns the number of rows.
fn write_block(id: i32, input: &mut impl BufRead, output: &mut impl Write) -> Result<u64> {
    output.write_all(&[BLOCK_ROWS])?;
    output.write_all(&integer(id))?;
    let (mut chunk, mut rows, mut is_line_start) = (Vec::new(), 0, true);
    loop {
        let start = chunk.len();
        if input
            .by_ref()
            .take(BUFFER_LEN as u64)
            .read_until(b'\n', &mut chunk)?
            == 0
        {
            return Err(DumpError::new(ErrorKind::Io, "the rows ended unexpectedly"));
        }
        let is_end = is_line_start && chunk[start..] == *END_OF_ROWS;
        is_line_start = chunk.ends_with(b"\n");
        if is_end || chunk.len() >= BUFFER_LEN {
            output.write_all(&integer(chunk.len() as i32))?;
            output.write_all(&chunk)?;
            chunk.clear();
        }
        if is_end {
            output.write_all(&integer(0))?;
            return Ok(rows);
        }
        rows += u64::from(is_line_start);
    }
}

/// Fails unless the database `name` is missing, is empty, or is an earlier masked copy that nothing replicates.
/// Returns whether it exists.
pub fn check_replaceable(client: &Client, name: &str) -> Result<bool> {
    let is_marked: Option<bool> = client.query(&format!(
        "SELECT coalesce((SELECT to_json(shobj_description(oid, 'pg_database') IS NOT DISTINCT FROM {}) \
         FROM pg_database WHERE datname = {}), 'null')",
        literal(MARK),
        literal(name)
    ))?;
    let Some(is_marked) = is_marked else {
        return Ok(false);
    };
    let refuse = |reason: &str| {
        let text = format!(
            "database {name:?} {reason}, so it is not replaced; check the server, or choose another name"
        );
        Err(DumpError::conflict(text))
    };
    let is_empty = "SELECT to_json(NOT EXISTS (SELECT FROM pg_class WHERE oid >= 16384) \
                    AND NOT EXISTS (SELECT FROM pg_proc p WHERE oid >= 16384 AND NOT EXISTS (SELECT FROM pg_depend \
                        WHERE classid = p.tableoid AND objid = p.oid AND deptype = 'e')) \
                    AND NOT EXISTS (SELECT FROM pg_largeobject_metadata))";
    if !is_marked && !client.in_database(name).query::<bool>(is_empty)? {
        return refuse("has data and is not a masked copy");
    }
    if check_stream(client, name)? || side_effects::of_replaced_database(client, name)?.is_some() {
        return refuse("takes part in replication");
    }
    Ok(true)
}

/// Allows connections to the masked copy `name` again, if a run was killed after it had closed that database.
pub fn reopen(client: &Client, name: &str) -> Result<()> {
    let script = format!(
        "SET default_transaction_read_only = off; \
         SELECT format('ALTER DATABASE %I ALLOW_CONNECTIONS true', datname) FROM pg_database \
         WHERE datname = {} AND NOT datallowconn AND shobj_description(oid, 'pg_database') = {} \\gexec",
        literal(name),
        literal(MARK)
    );
    client.execute(&script).map(drop)
}

impl Archive<'_> {
    /// On a scratch server, creates the database `name` with the definitions and sequence values, but without rows.
    /// Also returns notes on the objects that were skipped.
    pub fn load_definitions(&self, name: &str) -> Result<(Client, Vec<String>)> {
        let (client, entries, definition) =
            self.create_without(name, &[TABLE_DATA, "BLOBS", "MATERIALIZED VIEW DATA"])?;
        let mut failures = self.load_tables(&client, &entries)?;
        self.load_post_data(&client, &entries, &mut failures)?;
        failures.extend(self.set_properties(&definition, name)?);
        // `pg_dump` has the target compute only those materialized views that have data.
        client.execute("UPDATE pg_class SET relispopulated = true WHERE relkind = 'm';")?;
        Ok((client, failure::notes(&failures)))
    }

    /// On a scratch server, creates the database `name` with the tables and their rows, but without indexes.
    pub fn load_unindexed_rows(&self, name: &str) -> Result<Client> {
        let (client, entries, _) = self.create_without(name, &["BLOBS"])?;
        self.load_tables(&client, &entries)?;
        Ok(client)
    }

    /// Creates an empty database, and returns a client for it, the entries that are not of these kinds, and its definition.
    fn create_without(&self, name: &str, kinds: &[&str]) -> Result<(Client, Vec<Entry>, Definition)> {
        let definition = self.create(name)?;
        let mut entries = self.entries(&[])?;
        entries.retain(|entry| !entry.is_any(kinds));
        Ok((self.loading_client(name)?, entries, definition))
    }

    /// Loads a masked archive, and makes it the database `name` once it is complete. The previous copy and the
    /// leftovers of killed runs are dropped. Returns notes on the objects that were skipped.
    pub fn replace_masked_copy(&self, name: &str) -> Result<Vec<String>> {
        let digest: String = self.client.query(&format!(
            "SELECT to_json(left(encode(sha256(convert_to({}, 'UTF8')), 'hex'), 8))",
            literal(name)
        ))?;
        let prefix = format!("holdfast_restoring_{digest}_");
        let mut admin = self.admin_client(name);
        // The cleanup runs after a cancellation too.
        admin.cancel = Arc::default();
        let drop_temporary = || {
            admin.execute(&format!(
                "SELECT CASE WHEN datistemplate THEN format('ALTER DATABASE %I IS_TEMPLATE false', datname) END, \
                 format('DROP DATABASE %I WITH (FORCE)', datname) FROM pg_database \
                 WHERE starts_with(datname, '{prefix}') \\gexec"
            ))
        };
        drop_temporary()?;
        let temporary = format!("{prefix}{}", JobId::generate().to_string().to_lowercase());
        let loaded = self.load_completely(&temporary).and_then(|notes| {
            self.swap(&admin, &temporary, name, &format!("{prefix}previous"))?;
            Ok(notes)
        });
        let dropped = drop_temporary();
        let notes = loaded.map_err(|error| error.context(format!("database {name:?} is unchanged")))?;
        dropped.map_err(|error| {
            error.context("the copy was delivered, but the previous one could not be dropped")
        })?;
        Ok(notes)
    }

    fn load_completely(&self, name: &str) -> Result<Vec<String>> {
        let (client, entries, definition) = self.create_without(name, &[])?;
        let mut failures = self.load_tables(&client, &entries)?;
        self.load_post_data(&client, &entries, &mut failures)?;
        if let Some(refresh) = failures.iter().find(|failure| failure.is_refresh()) {
            return Err(refresh.to_error());
        }
        failures.extend(self.set_properties(&definition, name)?);
        client.execute(&format!("COMMENT ON DATABASE {name} IS {};", literal(MARK)))?;
        Ok(failure::notes(&failures))
    }

    /// Renames `temporary` to `name`. An existing database is closed first, so that its application cannot reconnect.
    /// It is marked at the same time, because after a kill no run could connect to see that it is empty.
    fn swap(&self, admin: &Client, temporary: &str, name: &str, previous: &str) -> Result<()> {
        if !check_replaceable(admin, name)? {
            return self.publish(temporary, name, None);
        }
        let comment: String = admin.query(&format!(
            "SELECT to_json(coalesce(shobj_description(oid, 'pg_database'), '')) FROM pg_database WHERE datname = {}",
            literal(name)
        ))?;
        // An empty comment removes the existing one.
        let alter = |is_open: bool, comment: &str| {
            format!(
                "BEGIN; ALTER DATABASE {0} ALLOW_CONNECTIONS {is_open}; COMMENT ON DATABASE {0} IS {1}; COMMIT;",
                identifier(name),
                literal(comment)
            )
        };
        let revert = alter(true, &comment);
        let closed = admin.execute(&format!(
            "{} SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = {} AND usename IS NOT NULL;",
            alter(false, MARK),
            literal(name)
        ));
        closed
            .and_then(|_| self.publish(temporary, name, Some(previous)))
            .map_err(|error| match admin.execute(&revert) {
                Ok(_) => error,
                Err(_) => error.advise(format!("run {revert}")),
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_ends_only_at_a_complete_marker_line() {
        let mut input = vec![b'x'; BUFFER_LEN];
        input.extend(b"\\.\nrow\n\\.\nnext");
        let (mut rest, mut output) = (&input[..], Vec::new());
        assert_eq!(write_block(7, &mut rest, &mut output).unwrap(), 2);
        assert_eq!(rest, b"next");
        assert!(output.ends_with(b"row\n\\.\n\0\0\0\0\0"));
        assert!(write_block(7, &mut rest, &mut output).is_err());
    }
}
