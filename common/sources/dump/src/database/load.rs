//! Runs `pg_restore` on parts of an archive: definitions first, then rows, then constraints and triggers.
//!
//! A failed statement is *peripheral* if the database is usable without it. Such failures become notes instead of
//! errors. An *entry* is one item in the archive's table of contents.

mod analyze;
mod owners;
mod replay;

pub use replay::{Replica, Rows};

use super::{
    Archive,
    contents::{self, Entry},
};
use crate::{
    Client, DumpError, Result,
    client::QUERY_TIMEOUT,
    error::failure::{self, Failure},
    process::Process,
    roles, sql,
    table::Table,
};
use std::{fs::File, io::Read as _, os::unix::fs::FileExt as _};

/// Number of bytes at the start of an archive that are searched for its session settings.
const HEADER_LEN: u64 = 4096;
const PRE_DATA: &str = "--section=pre-data";
const DATA: &str = "--section=data";
const POST_DATA: &str = "--section=post-data";
/// The kinds of entry for foreign keys and for the objects that they need.
const KEY_ENTRIES: [&str; 3] = ["INDEX", "CONSTRAINT", "FK CONSTRAINT"];
/// The kinds of post-data entry whose failure may be peripheral.
const OPTIONAL_ENTRIES: [&str; 7] = [
    "COMMENT",
    "DEFAULT ACL",
    "EVENT TRIGGER",
    "POLICY",
    "PUBLICATION",
    "ROW SECURITY",
    "STATISTICS",
];
/// The kind of entry that refreshes a materialized view.
const REFRESH_ENTRY: &str = "MATERIALIZED VIEW DATA";

/// The outcome of [`Archive::load_some_tables`].
pub(super) struct LoadedTables {
    /// Notes on the tables' definitions that failed.
    pub notes: Vec<String>,
    /// Whether a statement failed that could succeed with the definitions of other objects.
    pub may_lack_definitions: bool,
}

impl Archive<'_> {
    /// Loads the definitions and rows of all tables. Returns the peripheral statements that failed.
    pub(super) fn load_tables(&self, client: &Client, entries: &[Entry]) -> Result<Vec<Failure>> {
        let (mut extension_data, other) = contents::split_extension_data(entries);
        extension_data.retain(|entry| !entry.is_cron_data());
        // A superuser restores privileges with the definitions, so that a missing role is found early. Any other role
        // restores them after the rows, because they could revoke its own right to insert.
        let is_superuser: bool = client.query("SELECT to_json(current_setting('is_superuser')::bool)")?;
        let (privileges, other): (Vec<_>, Vec<_>) =
            (other.into_iter()).partition(|entry| !is_superuser && entry.is_any(&["ACL"]));
        // Such a role can give an object only to an owner that may create objects in its schema, so the schemas and their
        // privileges come first. Those privileges are applied again later, which reports any failure.
        let (schemas, other): (Vec<_>, Vec<_>) = (other.into_iter())
            .partition(|entry| !is_superuser && !self.no_owner && entry.is_any(&["SCHEMA"]));
        let mut failures = self.load_tolerating_errors(client, &[PRE_DATA], &schemas)?;
        let mut schema_privileges = privileges.clone();
        schema_privileges.retain(|entry| entry.is_any(&["ACL - SCHEMA"]));
        self.load_tolerating_errors(client, &[], &schema_privileges)?;
        failures.extend(self.with_owner_grants(client, PRE_DATA, || {
            self.load_tolerating_errors(client, &[PRE_DATA], &other)
        })?);
        require_peripheral(client, &mut failures)?;
        self.load_entries(client, &[&self.jobs_option(), DATA], &other)?;
        failures.extend(self.load_extension_data(client, &extension_data, &failures)?);
        // `pg_restore` assigns a privilege entry to the section of the preceding entry. This list has only privileges,
        // so no section is selected.
        failures.extend(self.load_tolerating_errors(client, &[], &privileges)?);
        Ok(failures)
    }

    /// Creates indexes, constraints and triggers, and analyses the tables. Adds failed statements to `failures`.
    ///
    /// # Errors
    /// If one of `failures` is not peripheral. Everything else has then been loaded, except scheduled jobs.
    pub(super) fn load_post_data(
        &self,
        client: &Client,
        entries: &[Entry],
        failures: &mut Vec<Failure>,
    ) -> Result<()> {
        let (refreshes, other): (Vec<_>, Vec<_>) =
            entries.iter().partition(|entry| entry.is_any(&[REFRESH_ENTRY]));
        // The messages of parallel workers can be interleaved, so the statements whose failure is tolerated run in
        // sequence.
        let (optional, essential): (Vec<_>, Vec<_>) = other
            .into_iter()
            .partition(|entry| entry.is_any(&OPTIONAL_ENTRIES));
        let jobs = self.jobs_option();
        // This section can define statistics objects and materialized views, which have owners.
        self.with_owner_grants(client, POST_DATA, || {
            failures.extend(self.load_tolerating_errors(client, &[&jobs, POST_DATA], &essential)?);
            failures.extend(self.load_tolerating_errors(client, &[POST_DATA], &optional)?);
            Ok(())
        })?;
        failures.extend(self.refresh_views(client, &refreshes)?);
        if let Err(error) = self.analyze(client) {
            failures.push(Failure::new("ANALYZE".into(), error.unless_cancelled()?));
        }
        require_peripheral(client, failures)
    }

    /// Computes the materialized views, with the source's time zone and the target's monetary locale.
    fn refresh_views(&self, client: &Client, views: &[&Entry]) -> Result<Vec<Failure>> {
        let (mut client, mut failures) = (client.clone(), Vec::new());
        if !views.is_empty() {
            match self.in_source_zone(&client) {
                Ok(in_zone) => client = in_zone,
                Err(error) => failures.push(Failure::new("SET TimeZone".into(), error.unless_cancelled()?)),
            }
        }
        match failed_statements(self.run_entries(&client, &[&self.jobs_option(), POST_DATA], views)) {
            Ok(failed) => failures.extend(failed),
            Err(error) => failures.push(Failure::new(
                "REFRESH MATERIALIZED VIEW".into(),
                error.unless_cancelled()?,
            )),
        }
        for failure in &mut failures {
            failure.is_optional = true;
        }
        Ok(failures)
    }

    /// A client with the source's time zone. Fails if the target does not know that zone.
    fn in_source_zone(&self, client: &Client) -> Result<Client> {
        let Some(zone) = self.source.time_zone.as_deref() else {
            return Ok(client.clone());
        };
        let in_zone = client.with_setting("TimeZone", zone);
        in_zone.query::<u8>("SELECT 0").map(|_| in_zone)
    }

    /// A client that loads rows into `database`. Their checks may depend on the source's time zone.
    pub(super) fn loading_client(&self, database: &str) -> Result<Client> {
        // The commit that publishes the database also makes the earlier ones durable.
        let client = (self.writable_client(database)).with_setting("synchronous_commit", "off");
        self.in_source_zone(&client)
            .or_else(|error| error.unless_cancelled().map(|_| client))
    }

    /// Loads the jobs of `pg_cron`.
    pub(super) fn load_cron_jobs(&self, client: &Client, entries: &[Entry]) -> Result<Vec<Failure>> {
        // The jobs are rows of an extension table.
        let mut jobs = contents::split_extension_data(entries).0;
        jobs.retain(|entry| entry.is_cron_data());
        self.load_tolerating_errors(client, &[DATA], &jobs)
    }

    /// Loads the jobs of a running `pg_cron` as inactive, because they can connect to the original server. Adds a note with
    /// the statement that activates them.
    pub(super) fn load_inactive_cron_jobs(
        &self,
        client: &Client,
        entries: &[Entry],
        notes: &mut Vec<String>,
    ) -> Result<Vec<Failure>> {
        // A trigger would make the scheduler read the jobs at once.
        let unnoticed = client.with_setting("session_replication_role", "replica");
        let failures = self.load_cron_jobs(&unnoticed, entries)?;
        let held: Option<String> = client.query(
            "WITH held AS (UPDATE cron.job SET active = false WHERE active RETURNING jobid)
             SELECT coalesce(to_json(string_agg(jobid::text, ', ' ORDER BY jobid)), 'null') FROM held",
        )?;
        notes.extend(held.filter(|_| !self.client.server.is_scratch).map(|ids| {
            format!(
                "the jobs of pg_cron are inactive; check their nodename and nodeport, and start them with \
                 `UPDATE cron.job SET active = true WHERE jobid IN ({ids})`"
            )
        }));
        Ok(failures)
    }

    /// Loads the rows of extension tables. The tables of a skipped extension do not exist, so their rows are skipped
    /// too.
    fn load_extension_data(
        &self,
        client: &Client,
        data: &[&Entry],
        earlier: &[Failure],
    ) -> Result<Vec<Failure>> {
        let mut failures = self.load_tolerating_errors(client, &[DATA], data)?;
        if earlier.iter().any(Failure::is_extension) {
            for failure in &mut failures {
                failure.is_optional = failure.error.to_string().contains(" does not exist");
            }
        }
        Ok(failures)
    }

    /// Loads all definitions. `load_rows` receives the schema and name of `tables`, their partitions and their
    /// sequences. Other objects may fail, for example because this host lacks their extension.
    pub(super) fn load_some_tables(
        &self,
        client: &Client,
        tables: &[&str],
        load_rows: impl FnOnce(&[(&String, &String)]) -> Result<()>,
    ) -> Result<LoadedTables> {
        let entries = self.entries(&[])?;
        let needed = entries
            .iter()
            .filter(|entry| !entry.is_any(&[REFRESH_ENTRY, "EVENT TRIGGER"]));
        let (keys, other): (Vec<_>, Vec<_>) =
            needed.partition(|entry| entry.is_any(&KEY_ENTRIES) || entry.is_key_comment());
        let mut failures = self.load_tolerating_errors(client, &[PRE_DATA], &other)?;
        // If the table does not exist, report the failed statement that mentions it as the cause.
        let require = |table: &&str| {
            Table::require(client, table).map_err(|error| {
                let name = sql::unquote(table.rsplit('.').next().unwrap_or_default().as_bytes());
                let mentions_name =
                    |failure: &&Failure| failure.mentions(&name) || failure.mentions(&name.to_lowercase());
                failures
                    .iter()
                    .find(mentions_name)
                    .map_or(error, |cause| error_with_cause(cause, &failures))
            })
        };
        let tables = tables.iter().map(require).collect::<Result<Vec<_>>>()?;
        let relations: Vec<_> = tables.iter().flat_map(Table::relations).collect();
        let concerns_table = |failure: &Failure| {
            (relations.iter()).any(|(schema, name)| failure.mentions(&format!("{schema}.{name}")))
        };
        // If a partition could not be attached, rows would be missing.
        if let Some(failure) = (failures.iter())
            .find(|failure| concerns_table(failure) && failure.statement.contains(" ATTACH PARTITION "))
        {
            return Err(error_with_cause(failure, &failures));
        }
        // The referenced tables remain empty, so foreign keys are created first and are not checked.
        failures.extend(self.load_tolerating_errors(client, &[], &keys)?);
        load_rows(&relations)?;
        failures.extend(self.load_tolerating_errors(client, &[POST_DATA], &other)?);
        let is_unexplained = !failures.is_empty() && !failures.iter().any(Failure::is_extension);
        failures.retain(concerns_table);
        let notes = failure::notes(&failures).into_iter();
        Ok(LoadedTables {
            notes: notes.map(|note| format!("the scratch server {note}")).collect(),
            may_lack_definitions: is_unexplained || !failures.is_empty(),
        })
    }

    /// The archive's table of contents.
    pub(super) fn entries(&self, arguments: &[&str]) -> Result<Vec<Entry>> {
        let mut list = self.pg_restore(self.client.offline("pg_restore"));
        list.command.arg("--list").args(arguments);
        Ok(Entry::parse_all(&list.output(&[], Some(QUERY_TIMEOUT))?))
    }

    /// Runs `pg_restore` on the whole archive, and stops at the first error.
    pub(super) fn load(&self, client: &Client, arguments: &[String]) -> Result<()> {
        let arguments = arguments.iter().map(String::as_str).chain(["--exit-on-error"]);
        self.run(&self.in_dump_locale(client), &arguments.collect::<Vec<_>>(), "")
    }

    /// Runs `pg_restore` on `entries`, and stops at the first error.
    fn load_entries(&self, client: &Client, arguments: &[&str], entries: &[&Entry]) -> Result<()> {
        let arguments = [arguments, &["--exit-on-error"]].concat();
        self.run_entries(&self.in_dump_locale(client), &arguments, entries)
    }

    /// Runs `pg_restore` on `entries`, continues after errors, and returns them.
    fn load_tolerating_errors(
        &self,
        client: &Client,
        arguments: &[&str],
        entries: &[&Entry],
    ) -> Result<Vec<Failure>> {
        failed_statements(self.run_entries(&self.in_dump_locale(client), arguments, entries))
    }

    fn run_entries(&self, client: &Client, arguments: &[&str], entries: &[&Entry]) -> Result<()> {
        if entries.is_empty() {
            return Ok(());
        }
        let arguments = [arguments, &["--use-list=/dev/stdin"]].concat();
        self.run(client, &arguments, &contents::list(entries))
    }

    fn run(&self, client: &Client, arguments: &[&str], input: &str) -> Result<()> {
        let mut client = client.clone();
        if let Some(path) = self.search_path {
            self.keep_session_search_path()?;
            client = client.with_setting("search_path", path);
        }
        let mut process = self.pg_restore(client.connected("pg_restore")?);
        // A restored subscription would share the original's replication slot.
        process.command.arg("--no-subscriptions").args(arguments);
        process.output(input.as_bytes(), None).map(drop)
    }

    /// Applies the dump's monetary locale, if it recorded one.
    fn in_dump_locale(&self, client: &Client) -> Client {
        match &self.source.lc_monetary {
            Some(locale) => client.with_setting("lc_monetary", locale),
            None => client.clone(),
        }
    }

    fn jobs_option(&self) -> String {
        format!("--jobs={}", self.jobs)
    }

    /// Keeps the archive from overriding the session's search path. `pg_restore` has no option for that: each
    /// connection runs a statement that is stored in the archive. This function overwrites that statement with one of
    /// the same length, so that all offsets remain valid.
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

    pub(super) fn pg_restore<'p>(&self, mut process: Process<'p>) -> Process<'p> {
        process.command.arg(self.path);
        if self.no_owner {
            process.command.args(["--no-owner", "--no-privileges"]);
        }
        process
            .command
            .args(self.no_tablespaces.then_some("--no-tablespaces"));
        process
    }
}

/// Returns the failed statements of a `pg_restore` run that finished, or the error of one that did not.
fn failed_statements(result: Result<()>) -> Result<Vec<Failure>> {
    result.map_or_else(DumpError::into_failures, |()| Ok(Vec::new()))
}

/// Fails unless every failure is peripheral. That includes an owner that is unavailable to the client's role.
fn require_peripheral(client: &Client, failures: &mut [Failure]) -> Result<()> {
    if failures.iter().any(|failure| failure.refused_owner().is_some()) {
        let unavailable = roles::unavailable_owners(client)?;
        for failure in failures.iter_mut() {
            failure.is_optional |= failure
                .refused_owner()
                .is_some_and(|owner| unavailable.contains(&owner));
        }
    }
    let mut essential = failures.iter().filter(|failure| !failure.is_peripheral());
    let Some(first) = essential.next() else {
        return Ok(());
    };
    Err(match essential.count() {
        0 => error_with_cause(first, failures),
        more => error_with_cause(first, failures).advise(format!("{more} more statements failed")),
    })
}

/// Converts a failure to an error. If an extension was skipped, the error starts with that likely cause.
fn error_with_cause(failure: &Failure, all: &[Failure]) -> DumpError {
    match all.iter().find(|other| other.is_extension()) {
        Some(extension) => extension
            .to_error()
            .advise(format!("then {}", failure.to_error())),
        None => failure.to_error(),
    }
}
