//! Loads the archive of one database into a server.
//!
//! The database is built under a temporary name and renamed when it is complete. A failed restore therefore
//! leaves nothing that looks like a result, and a replaced database is retained under another name.

use crate::{
    Client, DumpError, Result,
    client::QUERY_TIMEOUT,
    manifest::Database,
    process::Process,
    sql::{self, Statement, identifier, literal, position},
    table::{self, Table},
};
use holdfast_core::{ErrorKind, JobId};
use std::{
    fs::File,
    io::{BufRead as _, BufReader, Read as _},
    os::unix::fs::FileExt as _,
    path::Path,
    sync::Arc,
};

/// The archive entries that describe the database itself. `pg_restore` applies them only under the original name.
const DATABASE_ENTRIES: [&str; 4] = [
    "DATABASE ",
    "ACL - DATABASE ",
    "COMMENT - DATABASE ",
    "SECURITY LABEL - DATABASE ",
];

/// The start of an archive that contains its session settings.
const HEADER_LEN: u64 = 4096;

/// An archive file and how to load it.
pub struct Archive<'a> {
    /// The target server.
    pub client: &'a Client,
    /// The file.
    pub path: &'a Path,
    /// The database that it was dumped from.
    pub source: &'a Database,
    /// The number of parallel connections.
    pub jobs: usize,
    /// Omit ownership and privileges.
    pub no_owner: bool,
    /// Place everything in the default tablespace.
    pub no_tablespaces: bool,
    /// The search path for functions that set none. The default is empty. With this, the file is modified.
    pub search_path: Option<&'a str>,
}

impl Archive<'_> {
    /// Restores the database as `name`. With `replace`, returns the new name of the existing database.
    ///
    /// # Errors
    /// The first error of the server. The incomplete database is dropped.
    pub fn restore(&self, name: &str, replace: bool) -> Result<Option<String>> {
        let id = JobId::generate().to_string().to_lowercase();
        let temporary = format!("holdfast_restoring_{id}");
        let replaced = replace.then(|| format!("holdfast_replaced_{id}"));
        let result = self.create(&temporary).and_then(|properties| {
            let client = self.client.in_database(&temporary);
            // In one parallel run, a partitioned table's triggers can be created before its rows are loaded.
            let jobs = format!("--jobs={}", self.jobs);
            self.load(
                &client,
                &[jobs.clone(), "--section=pre-data".into(), "--section=data".into()],
            )?;
            self.load(&client, &[jobs, "--section=post-data".into()])?;
            // It evaluates the expressions of indexes.
            let path = literal(self.search_path.unwrap_or_default());
            client.execute(&format!(
                "SELECT set_config('search_path', {path}, false); ANALYZE;"
            ))?;
            let rename = |from, to| {
                format!(
                    "ALTER DATABASE {} RENAME TO {};\n",
                    identifier(from),
                    identifier(to)
                )
            };
            let aside = replaced
                .as_deref()
                .map(|replaced| rename(name, replaced))
                .unwrap_or_default();
            // A session cannot rename its own database.
            let other = match self.client.database.as_str() {
                "template1" if name == "template1" => "postgres",
                current if current == name => "template1",
                current => current,
            };
            let script = format!(
                "BEGIN READ WRITE;\n{properties}{aside}{}COMMIT;",
                rename(&temporary, name)
            );
            self.client.in_database(other).execute(&script)
        });
        let Err(error) = result else {
            return Ok(replaced);
        };
        let mut client = self.client.clone();
        client.cancel = Arc::default();
        let drop = format!(
            "SET default_transaction_read_only = off; DROP DATABASE IF EXISTS {temporary} WITH (FORCE); SELECT 0"
        );
        Err(match client.query::<u8>(&drop) {
            Ok(_) => error,
            Err(_) => error.context(format!(
                "the incomplete database {temporary} could not be dropped"
            )),
        })
    }

    /// Creates an empty database with the original's encoding, locale, owner and privileges.
    /// Returns a script for the other properties, which could disturb the load.
    fn create(&self, name: &str) -> Result<String> {
        let mut list = self.pg_restore(self.client.offline("pg_restore"));
        list.command.args(["--create", "--list"]);
        let list = list.output(&[], Some(QUERY_TIMEOUT))?;
        let list = String::from_utf8_lossy(&list);
        let entries = list.lines().filter(|line| {
            let description = line.splitn(4, ' ').nth(3).unwrap_or_default();
            DATABASE_ENTRIES
                .iter()
                .any(|entry| description.starts_with(entry))
        });
        let mut script = self.pg_restore(self.client.offline("pg_restore"));
        script
            .command
            .args(["--create", "--use-list=/dev/stdin", "--file=-"]);
        let script = script.output(
            entries.collect::<Vec<_>>().join("\n").as_bytes(),
            Some(QUERY_TIMEOUT),
        )?;
        let (mut early, mut late) = (
            String::from("SET default_transaction_read_only = off;\n"),
            String::new(),
        );
        for statement in sql::split(&script)
            .into_iter()
            .filter_map(|statement| self.retarget(statement, name))
        {
            let is_early = ["CREATE", "OWNER", "GRANT", "REVOKE"]
                .iter()
                .any(|keyword| position(&statement, keyword).is_some());
            let script = if is_early { &mut early } else { &mut late };
            script.push_str(&sql::verbatim(&statement.join(&b' '), &self.source.encoding));
        }
        self.client.execute(&early)?;
        Ok(late)
    }

    fn retarget<'s>(&self, mut statement: Statement<'s>, name: &'s str) -> Option<Statement<'s>> {
        let index = position(&statement, "DATABASE")? + 1;
        *statement.get_mut(index)? = name.as_bytes();
        if let Some(index) = position(&statement, "TABLESPACE").filter(|_| self.no_tablespaces) {
            statement.drain(index..statement.len().min(index + 3));
        }
        (!self.no_owner || position(&statement, "ROLE").is_none()).then_some(statement)
    }

    /// Loads a dump of rows into the existing database `name`, in one transaction.
    ///
    /// # Errors
    /// The first error of the server.
    pub fn load_rows(&self, name: &str) -> Result<()> {
        let mut client = self.client.in_database(name);
        // The target's triggers would otherwise change the restored rows.
        client.server.options += " -c session_replication_role=replica";
        self.load(&client, &["--single-transaction".into()])
    }

    /// On a scratch server, restores all definitions but only the rows of `table`.
    ///
    /// # Errors
    /// The first error of the server.
    pub fn restore_table(&self, name: &str, table: &str) -> Result<()> {
        self.create(name)?;
        let mut client = self.client.in_database(name);
        // Disables triggers, including those of foreign keys.
        client.server.options += " -c session_replication_role=replica";
        self.load(&client, &["--schema-only".into()])?;
        let mut arguments = vec!["--data-only".to_owned()];
        for (schema, name) in Table::require(&client, table)?.relations() {
            arguments.extend([format!("--schema={schema}"), format!("--table={name}")]);
        }
        self.load(&client, &arguments)
    }

    fn load(&self, client: &Client, arguments: &[String]) -> Result<()> {
        let mut client = client.clone();
        if let Some(path) = self.search_path {
            self.keep_session_search_path()?;
            client.server.options += " -c search_path=";
            for character in path.chars() {
                if !character.is_ascii_alphanumeric() {
                    client.server.options.push('\\');
                }
                client.server.options.push(character);
            }
        }
        let mut process = self.pg_restore(client.connected("pg_restore")?);
        // A restored subscription would share the original's replication slot.
        process
            .command
            .args(["--exit-on-error", "--no-subscriptions"])
            .args(arguments);
        process.output(&[], None).map(drop)
    }

    /// `pg_restore` has no option for the search path: each connection runs a statement that is stored in the archive.
    /// This overwrites it with one of the same length, so that all offsets remain valid.
    fn keep_session_search_path(&self) -> Result<()> {
        let file = File::options().read(true).write(true).open(self.path)?;
        let mut header = Vec::new();
        (&file).take(HEADER_LEN).read_to_end(&mut header)?;
        let old = sql::EMPTY_SEARCH_PATH.as_bytes();
        // An earlier load may already have replaced it.
        if let Some(offset) = header.windows(old.len()).position(|window| window == old) {
            let new = format!("{:1$}", "RESET search_path;", old.len());
            file.write_all_at(new.as_bytes(), offset as u64)?;
        }
        Ok(())
    }

    fn pg_restore<'p>(&self, mut process: Process<'p>) -> Process<'p> {
        process.command.arg(self.path);
        process.command.args(
            self.no_owner
                .then_some(["--no-owner", "--no-privileges"])
                .into_iter()
                .flatten(),
        );
        process
            .command
            .args(self.no_tablespaces.then_some("--no-tablespaces"));
        process
    }

    /// Reads the whole archive and counts its rows. `pg_restore --list` would accept a truncated archive.
    ///
    /// # Errors
    /// If the archive is invalid.
    pub fn count_rows(&self) -> Result<u64> {
        let mut process = self.pg_restore(self.client.offline("pg_restore"));
        process.command.args(["--data-only", "--file=-"]);
        process.run(
            || Ok(()),
            |_, stdout| {
                let (mut input, mut line) = (BufReader::new(stdout), Vec::new());
                let (mut rows, mut is_copying) = (0, false);
                while input
                    .by_ref()
                    .take(table::LINE_PART_MAX)
                    .read_until(b'\n', &mut line)?
                    > 0
                {
                    if !line.ends_with(b"\n") {
                        input.skip_until(b'\n')?;
                    }
                    rows += u64::from(is_copying && line != b"\\.\n");
                    is_copying = if is_copying {
                        line != b"\\.\n"
                    } else {
                        line.ends_with(b" FROM stdin;\n")
                    };
                    line.clear();
                }
                Ok(rows)
            },
        )
    }
}

/// The number of other programs' sessions in a database, or `None` if it does not exist.
///
/// # Errors
/// Those of the server.
pub fn sessions(client: &Client, name: &str) -> Result<Option<u64>> {
    client.query(&format!(
        "SELECT coalesce((SELECT to_json(count(a.pid)) FROM pg_database d LEFT JOIN pg_stat_activity a ON a.datid = d.oid \
         AND a.usename IS NOT NULL AND a.application_name <> 'holdfast' WHERE d.datname = {} GROUP BY d.oid), 'null')",
        literal(name)
    ))
}

/// The number of rows in the tables of the client's database.
///
/// # Errors
/// Those of the server.
pub fn count_rows(client: &Client, with_extensions: bool) -> Result<u64> {
    let counts = client.execute(&format!(
        "SET row_security = off;
         SELECT format('SELECT count(*) FROM ONLY %s', oid::regclass) FROM pg_class c
         WHERE relkind = 'r' AND relpersistence <> 't' AND oid >= 16384 AND ({with_extensions} OR NOT EXISTS
            (SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e')) \\gexec"
    ))?;
    let total: Result<u64, _> = counts.lines().map(str::parse::<u64>).sum();
    total.map_err(|_| {
        DumpError::new(
            ErrorKind::Unsupported,
            "the server's row counts are not understood",
        )
    })
}
