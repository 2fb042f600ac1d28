//! Loads the archive of one database into a server.
//!
//! The database is built under a temporary name and renamed when it is complete. A failed restore therefore leaves
//! nothing that could be mistaken for a finished one, and a replaced database is retained under another name. Once all
//! rows are loaded, an error no longer drops the database.

mod contents;
mod excerpt;
mod load;
pub mod masked;
mod recovered;
pub(crate) mod rewrite;
mod stream;

pub use excerpt::{Extraction, Stored};
pub use load::{Replica, Rows};
pub use recovered::Recovered;
pub use stream::check_stream;

use crate::{
    Client, DumpError, Result,
    client::QUERY_TIMEOUT,
    error::failure::{self, Failure},
    manifest::Database,
    provider, roles,
    sql::{self, Statement, identifier, literal, position},
    table,
};
use contents::Entry;
use holdfast_core::{Code, ErrorKind, HasKind as _, JobId};
use std::{
    io::{BufRead as _, BufReader, Read as _, Write as _},
    path::Path,
    sync::Arc,
};

/// The archive entries that describe the database itself. `pg_restore` applies them only under the original name.
const DATABASE_ENTRIES: [&str; 4] = [
    "DATABASE",
    "ACL - DATABASE",
    "COMMENT - DATABASE",
    "SECURITY LABEL - DATABASE",
];
/// Advice on how to load an archive selectively.
pub const MANUAL_RESTORE: &str =
    "to omit objects, write the archive with --to DIR and load it with `pg_restore --use-list`";

/// The outcome of a restore.
#[derive(Debug, Default)]
pub struct Restored {
    /// The new name of the database that was replaced.
    pub replaced: Option<String>,
    /// How the database differs from the dump.
    pub notes: Vec<String>,
    /// Why an extension was skipped, if one was that does not belong to a managed service.
    pub skipped_extension: Option<DumpError>,
}

/// The script that `pg_restore` prints for the [`DATABASE_ENTRIES`].
struct Definition(Vec<u8>);

/// An archive file and how to load it.
pub struct Archive<'a> {
    /// The target server.
    pub client: &'a Client,
    /// The archive file.
    pub path: &'a Path,
    /// The database that the archive was dumped from.
    pub source: &'a Database,
    /// The number of parallel connections.
    pub jobs: usize,
    /// Omit ownership and privileges.
    pub no_owner: bool,
    /// Place everything in the default tablespace.
    pub no_tablespaces: bool,
    /// The search path for functions that set none; by default empty. Setting it modifies the archive file.
    pub search_path: Option<&'a str>,
}

impl Archive<'_> {
    /// Like [`Self::restore_database`], but returns only the new name of the replaced database.
    pub fn restore(&self, name: &str, replace: bool) -> Result<Option<String>> {
        Ok(self.restore_database(name, replace)?.replaced)
    }

    /// Restores the database as `name`. Objects that no table needs are skipped with a note if they fail.
    ///
    /// # Errors
    /// If the server reports an error. The database is dropped if rows are missing or the restore was cancelled.
    /// Otherwise it is retained, and the error names it.
    pub fn restore_database(&self, name: &str, replace: bool) -> Result<Restored> {
        let id = JobId::generate().to_string().to_lowercase();
        let mut current_name = format!("holdfast_restoring_{id}");
        let replaced = replace.then(|| format!("holdfast_replaced_{id}"));
        let entries = self.entries(&[])?;
        let needs_final_name = !replace && self.is_cron_database(name, &entries)?;

        // Phase 1: create the database and load all rows. A failure drops the database.
        let loaded = self.create(&current_name).and_then(|definition| {
            if needs_final_name {
                // Rename the database now, because `pg_cron` needs its final name. The connection limit keeps the
                // application out, and does not apply to the superuser that `pg_cron` requires.
                let limit = format!("ALTER DATABASE {current_name} CONNECTION LIMIT 0;");
                self.admin_client(name)
                    .execute(&format!("BEGIN; {limit} {} COMMIT;", rename(&current_name, name)))?;
                name.clone_into(&mut current_name);
            }
            let client = self.loading_client(&current_name)?;
            Ok((self.load_tables(&client, &entries)?, client, definition))
        });
        let (mut failures, client, definition) =
            loaded.map_err(|error| self.discard(&current_name, self.advise_no_owner(error)))?;

        // Phase 2: load the remaining objects and give the database its final name. A failure keeps the database.
        let mut notes = Vec::new();
        let finished = self
            .load_post_data(&client, &entries, &mut failures)
            .and_then(|()| {
                // Queries on a materialized view without data fail, so a failed refresh must not replace a working
                // database.
                if replace && let Some(refresh) = failures.iter().find(|failure| failure.is_refresh()) {
                    return Err(refresh.to_error());
                }
                let writable = self.writable_client(&current_name);
                if needs_final_name {
                    failures.extend(self.load_inactive_cron_jobs(&writable, &entries, &mut notes)?);
                    self.admin_client(name).execute(&format!(
                        "ALTER DATABASE {} CONNECTION LIMIT -1;",
                        identifier(name)
                    ))?;
                } else {
                    failures.extend(self.load_cron_jobs(&writable, &entries)?);
                }
                failures.extend(self.set_properties(&definition, &current_name)?);
                if needs_final_name {
                    Ok(())
                } else {
                    self.publish(&current_name, name, replaced.as_deref())
                }
            });
        finished.map_err(|error| {
            self.keep_unfinished(
                &current_name,
                name,
                replaced.as_deref(),
                self.advise_no_owner(error),
            )
        })?;

        notes.extend(failure::notes(&failures));
        let skipped_extension = failures
            .iter()
            .find(|failure| failure.is_extension() && !failure.is_internal_extension())
            .map(Failure::to_error);
        Ok(Restored {
            replaced,
            notes,
            skipped_extension,
        })
    }

    /// Adds advice to the error of a role that may not set an owner or a privilege.
    fn advise_no_owner(&self, error: DumpError) -> DumpError {
        let message = error.to_string();
        let mut phrases = failure::NOT_A_MEMBER
            .iter()
            .chain(&["permission denied for ", "permission denied to "]);
        if !self.no_owner && phrases.any(|phrase| message.contains(phrase)) {
            return error.advise(roles::NO_OWNER).with_code(Code::NeedsNoOwner);
        }
        error
    }

    /// Whether the archive contains `pg_cron` and must be loaded under the final `name`. That extension can be created
    /// only in the database that `cron.database_name` specifies.
    fn is_cron_database(&self, name: &str, entries: &[Entry]) -> Result<bool> {
        // The statements that set a database's properties are in the archive's encoding, which must be able to
        // represent the name.
        let is_expressible = name.is_ascii() || self.source.encoding == "UTF8";
        Ok(is_expressible
            && entries.iter().any(|entry| entry.is_any(&["EXTENSION - pg_cron"]))
            && self.client.query(&format!(
                "SELECT to_json(current_setting('is_superuser')::bool
                    AND EXISTS (SELECT FROM pg_settings WHERE name = 'cron.database_name' AND setting = {}))",
                literal(name)
            ))?)
    }

    /// A client for `database` that can write even if transactions are read-only by default.
    fn writable_client(&self, database: &str) -> Client {
        self.client
            .in_database(database)
            .with_setting("default_transaction_read_only", "off")
    }

    /// A client that can rename the database `name`. It connects to another database, because a session cannot rename
    /// its own.
    fn admin_client(&self, name: &str) -> Client {
        let other = match self.client.database.as_str() {
            "template1" if name == "template1" => "postgres",
            current if current == name => "template1",
            current => current,
        };
        self.writable_client(other)
            .with_setting("lock_timeout", table::LOCK_WAIT_MAX)
    }

    /// Renames the finished database to `name`, and any existing one to `replaced`. Other sessions are disconnected
    /// first, because monitoring tools connect to every database and would prevent the rename.
    fn publish(&self, temporary: &str, name: &str, replaced: Option<&str>) -> Result<()> {
        let mut admin = self.admin_client(name);
        let allow = |allowed| format!("ALTER DATABASE {temporary} ALLOW_CONNECTIONS {allowed};");
        let disconnect = format!(
            "{} SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = '{temporary}' AND usename IS NOT NULL;",
            allow(false)
        );
        // The role may not be allowed to end the sessions. The rename then reports them.
        if let Err(error) = admin.execute(&disconnect) {
            tracing::debug!(%error, "cannot disconnect the sessions of the restored database");
        }
        let rename_old = replaced
            .map(|replaced| rename(name, replaced))
            .unwrap_or_default();
        let script = format!(
            "BEGIN;\n{}{rename_old}{}COMMIT;",
            allow(true),
            rename(temporary, name)
        );
        let renamed = match replaced {
            Some(replaced) => stream::replace(&admin, name, replaced, &script),
            None => admin.execute(&script).map(drop),
        };
        let Err(error) = renamed else {
            return Ok(());
        };
        // The rename failed. Allow connections again, even after a cancellation.
        admin.cancel = Arc::default();
        Err(match admin.query::<u8>(&format!("{} SELECT 0", allow(true))) {
            Ok(_) => error,
            Err(_) => error.advise(format!("run {}", allow(true).trim_end_matches(';'))),
        })
    }

    /// Drops an incomplete database, even after a cancellation, and returns `error` with advice or context added.
    fn discard(&self, database: &str, error: DumpError) -> DumpError {
        let mut client = self.writable_client(&self.client.database);
        client.cancel = Arc::default();
        let drop = format!(
            "DROP DATABASE IF EXISTS {} WITH (FORCE); SELECT 0",
            identifier(database)
        );
        match client.query::<u8>(&drop) {
            Ok(_) if error.kind() == ErrorKind::Interrupted => error,
            Ok(_) => error.advise(MANUAL_RESTORE),
            Err(_) => error.context(format!("the incomplete database {database} could not be dropped")),
        }
    }

    /// Keeps an unfinished database that has all its rows, and adds instructions for completing it to the error.
    fn keep_unfinished(
        &self,
        database: &str,
        name: &str,
        replaced: Option<&str>,
        error: DumpError,
    ) -> DumpError {
        if error.kind() == ErrorKind::Interrupted || self.client.server.is_scratch {
            return self.discard(database, error);
        }
        let finish = if database == name {
            format!("ALTER DATABASE {} CONNECTION LIMIT -1", identifier(name))
        } else if let Some(replaced) = replaced {
            let (disconnect, name) = (stream::disconnect_statement(name), identifier(name));
            format!(
                "BEGIN; {disconnect}; ALTER DATABASE {name} RENAME TO {replaced}; \
                 ALTER DATABASE {database} RENAME TO {name}; COMMIT"
            )
        } else {
            format!("ALTER DATABASE {database} RENAME TO {}", identifier(name))
        };
        error.advise(format!(
            "the rows of all tables were loaded, and the unfinished database is retained as {database}; complete it and check \
             its settings and scheduled jobs (--to DIR writes the archive) and run `{finish}` in another database, or drop it \
             and restore again"
        ))
    }

    /// Creates an empty database with the original's encoding, locale, owner and privileges.
    fn create(&self, name: &str) -> Result<Definition> {
        let definition = self.definition()?;
        let unavailable = roles::unavailable_owners(self.client)?;
        let has_unavailable_owner = |statement: &Statement<'_>| matches!(statement[..], [.., b"OWNER", b"TO", owner] if unavailable.contains(&sql::unquote(owner)));
        let lines = self.script_lines(&definition, name, |statement| {
            runs_before_load(statement) && !has_unavailable_owner(statement)
        });
        self.writable_client(&self.client.database)
            .execute(&lines.concat())?;
        Ok(definition)
    }

    /// Applies the database's settings and other properties, which were deferred because they could disturb the load.
    /// Returns those that failed.
    fn set_properties(&self, definition: &Definition, name: &str) -> Result<Vec<Failure>> {
        let (admin, mut failures) = (self.admin_client(name), Vec::new());
        for statement in self.script_lines(definition, name, |statement| !runs_before_load(statement)) {
            if let Err(error) = admin.execute(&statement) {
                let error = error.unless_cancelled()?.context("a property of the database");
                failures.push(Failure::new(String::new(), error));
            }
        }
        Ok(failures)
    }

    fn definition(&self) -> Result<Definition> {
        let entries = self.entries(&["--create"])?;
        let entries: Vec<_> = entries
            .iter()
            .filter(|entry| entry.is_any(&DATABASE_ENTRIES))
            .collect();
        let mut process = self.pg_restore(self.client.offline("pg_restore"));
        process
            .command
            .args(["--create", "--use-list=/dev/stdin", "--file=-"]);
        let script = process.output(contents::list(&entries).as_bytes(), Some(QUERY_TIMEOUT))?;
        Ok(Definition(script))
    }

    /// The script lines that apply the wanted statements of `definition` to the database `name`.
    fn script_lines(
        &self,
        definition: &Definition,
        name: &str,
        is_wanted: impl Fn(&Statement<'_>) -> bool,
    ) -> Vec<String> {
        let name = identifier(name);
        sql::split(&definition.0)
            .into_iter()
            .filter_map(|statement| self.retarget(statement, &name))
            .filter(is_wanted)
            .map(|statement| sql::verbatim(&statement.join(&b' '), &self.source.encoding))
            .collect()
    }

    /// Rewrites a statement to refer to the database `name`; `None` if the statement is to be skipped.
    fn retarget<'s>(&self, mut statement: Statement<'s>, name: &'s str) -> Option<Statement<'s>> {
        let index = position(&statement, "DATABASE")? + 1;
        *statement.get_mut(index)? = name.as_bytes();
        if self.no_tablespaces
            && let Some(index) = position(&statement, "TABLESPACE")
        {
            // Remove the three words `TABLESPACE = name`.
            statement.drain(index..statement.len().min(index + 3));
        }
        if self.no_owner && position(&statement, "ROLE").is_some() {
            return None;
        }
        Some(statement)
    }

    /// Loads a dump of rows into the existing database `name`, in one transaction.
    pub fn load_rows(&self, name: &str) -> Result<()> {
        // The target's triggers would otherwise change the restored rows.
        let client = self
            .writable_client(name)
            .with_setting("session_replication_role", "replica");
        check_triggers(&client)?;
        self.load(&client, &["--single-transaction".into()])
    }

    /// Reads the whole archive and counts its rows. `pg_restore --list` would accept a truncated archive.
    /// If it has an extension of a managed service, which no scratch server can load, the rows of extensions are not
    /// counted.
    pub fn count_rows(&self) -> Result<u64> {
        let mut process = self.pg_restore(self.client.offline("pg_restore"));
        process.command.args(["--data-only", "--file=-"]);
        let mut list = String::new();
        if self
            .source
            .extensions
            .iter()
            .any(|name| provider::is_internal_extension(name))
        {
            list = contents::list(&contents::split_extension_data(&self.entries(&[])?).1);
            process.command.arg("--use-list=/dev/stdin");
        }
        process.run(
            || Ok(()),
            |mut stdin, stdout| {
                // `pg_restore` reads the whole list before it writes anything.
                stdin.write_all(list.as_bytes())?;
                drop(stdin);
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
                    // Every line between `COPY ... FROM stdin;` and `\.` is one row.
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

/// Whether a statement of a [`Definition`] creates the database, or sets its owner or privileges.
fn runs_before_load(statement: &Statement<'_>) -> bool {
    ["CREATE", "OWNER", "GRANT", "REVOKE"]
        .iter()
        .any(|keyword| position(statement, keyword).is_some())
}

fn rename(from: &str, to: &str) -> String {
    format!(
        "ALTER DATABASE {} RENAME TO {};\n",
        identifier(from),
        identifier(to)
    )
}

/// Checks that no trigger in the client's database fires while a dump of rows is loaded.
///
/// # Errors
/// `Conflict` if `session_replication_role` does not disable an `INSERT` trigger.
pub fn check_triggers(client: &Client) -> Result<()> {
    // Bit 4 of `tgtype` marks `INSERT` triggers.
    let triggers: Vec<String> = client.query(
        "SELECT to_json(ARRAY(SELECT format('%I on %s', tgname, tgrelid::regclass) FROM pg_trigger
         WHERE tgenabled IN ('A', 'R') AND tgtype & 4 <> 0 ORDER BY 1))",
    )?;
    let Some(first) = triggers.first() else {
        return Ok(());
    };
    let message = format!(
        "database {:?} has {} set to ENABLE ALWAYS or ENABLE REPLICA, such as {first}, which could change the restored rows; \
         run ALTER TABLE ... DISABLE TRIGGER before the restore, and enable them again afterwards",
        client.database,
        holdfast_core::count_of(triggers.len(), "trigger")
    );
    Err(DumpError::conflict(message))
}

/// The number of other programs' sessions in a database, or `None` if the database does not exist.
pub fn sessions(client: &Client, name: &str) -> Result<Option<u64>> {
    client.query(&format!(
        "SELECT coalesce((SELECT to_json(count(a.pid)) FROM pg_database d LEFT JOIN pg_stat_activity a ON a.datid = d.oid \
         AND a.usename IS NOT NULL AND a.application_name <> 'holdfast' WHERE d.datname = {} GROUP BY d.oid), 'null')",
        literal(name)
    ))
}

/// The number of rows in the tables of the client's database. Tables that belong to extensions count only if
/// `with_extensions` is set.
pub fn count_rows(client: &Client, with_extensions: bool) -> Result<u64> {
    let counts = client.execute(&format!(
        "SET row_security = off;
         SELECT format('SELECT count(*) FROM ONLY %s', oid::regclass) FROM pg_class c
         WHERE relkind = 'r' AND relpersistence <> 't' AND oid >= 16384 AND ({with_extensions} OR NOT EXISTS
            (SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e')) \\gexec"
    ))?;
    let total: Result<u64, _> = counts.lines().map(str::parse::<u64>).sum();
    total.map_err(|_| DumpError::unsupported("the server's row counts are not understood"))
}
