//! Restores one table, or some of its rows, through a scratch server: the backup is loaded into a temporary PostgreSQL
//! server, and the rows are copied from there to the target server.

use super::{Dump, DumpRestorer};
use crate::{
    RestoreError, Result,
    kinds::postgres::{Backup, RecoverTo, ScratchServer},
    restorer::{Report, RestoreJob, Restorer},
};
use holdfast_core::{ErrorKind, HasKind as _, count_of};
use holdfast_dump::{
    Client, Content, DumpError,
    table::{self, Table},
};

/// The name of the dumped database on the scratch server.
const SCRATCH_DATABASE: &str = "restored";
const FIND_SUPERUSER_SQL: &str =
    "SELECT to_json((SELECT rolname FROM pg_roles WHERE rolsuper AND rolcanlogin ORDER BY oid LIMIT 1))";

/// The [`Restorer`] for one table of a physical backup.
pub struct PhysicalTableRestorer {
    /// The table and the target.
    pub restore: DumpRestorer,
    /// The backup in the snapshot.
    pub backup: Backup,
    /// The recovery target. Defaults to the end of the backup.
    pub recover_to: Option<RecoverTo>,
    /// Recover even if replay would end at a damaged WAL record.
    pub accept_loss: bool,
}

impl PhysicalTableRestorer {
    fn run(&self, job: &mut RestoreJob<'_>) -> Result<Report> {
        let restorer = &self.restore;
        let name = restorer.options.table.as_deref().ok_or(RestoreError::Invalid(
            "--into requires --table for a physical backup",
        ))?;
        let (database, target) = connect_target(restorer, job, None, self.backup.manifest.version)?;
        let name = local_name(name, &database, &target)?;
        let (scratch, notes) =
            ScratchServer::recover(job, &self.backup, self.recover_to.clone(), self.accept_loss)?;
        let source = self.connect_superuser(job, &scratch, &database)?;
        // A transaction that was prepared at the target, such as a `DROP TABLE`, would block the copy forever.
        source.roll_back_prepared()?;
        if Table::require(&source, name)?.is_unlogged {
            return Err(DumpError::new(
                ErrorKind::Unsupported,
                "physical backups contain no rows of unlogged tables; restore the table from a dump of the primary (source kind postgres_dump)",
            )
            .into());
        }
        let copied = copy_table(restorer, job, &source, &target, name);
        let mut report = copied.map_err(|error| scratch.explain(error))?;
        report.notes.extend(notes);
        Ok(report)
    }

    /// Connects to the scratch server as a superuser. The superuser's name is unknown, so this first logs in as the
    /// target's user or as `postgres` to look it up.
    fn connect_superuser(
        &self,
        job: &RestoreJob<'_>,
        scratch: &ScratchServer,
        database: &str,
    ) -> Result<Client> {
        let connect = |user: &str, is_superuser| {
            let mut server = scratch.server(user, is_superuser);
            server.database = Some(database.into());
            self.restore.connect(job, &server, self.backup.manifest.version)
        };
        // Only a superuser can override restored settings that prevent a login, such as a missing library.
        let user = &self.restore.target()?.user;
        let client = connect(user, true)
            .or_else(|_| connect("postgres", true))
            .or_else(|_| connect(user, false))
            .or_else(|_| connect("postgres", false));
        let client = client.map_err(|error| {
            DumpError::new(
                error.kind(),
                format!("cannot connect to the scratch server: {error}"),
            )
        })?;
        connect(&client.query::<String>(FIND_SUPERUSER_SQL)?, true)
    }
}

impl Restorer for PhysicalTableRestorer {
    fn plan(&self, job: &mut RestoreJob<'_>) -> Result<Report> {
        job.options.dry_run = true;
        self.execute(job)
    }

    fn execute(&self, job: &mut RestoreJob<'_>) -> Result<Report> {
        self.run(job).map_err(without_resume_hint)
    }

    fn test(&self, job: &mut RestoreJob<'_>) -> Result<Report> {
        self.plan(job)
    }
}

/// Drops the advice to resume from an interruption error. The advice does not apply, because the scratch directory is
/// removed.
fn without_resume_hint(error: RestoreError) -> RestoreError {
    match error {
        RestoreError::Interrupted => DumpError::cancelled().into(),
        error => error,
    }
}

pub(super) fn from_dump(
    restorer: &DumpRestorer,
    job: &mut RestoreJob<'_>,
    dump: &Dump,
    name: &str,
) -> Result<Report> {
    let manifest = &dump.manifest;
    if manifest.content == Content::Data {
        return Err(DumpError::invalid("--table requires a dump that contains definitions").into());
    }
    let mut non_empty = manifest.databases.iter().filter(|database| !database.is_empty);
    let only_database = match (non_empty.next(), non_empty.next()) {
        (Some(database), None) => Some(database.name.as_str()),
        _ => None,
    };
    let (database_name, target) = connect_target(restorer, job, only_database, manifest.major)?;
    let name = local_name(name, &database_name, &target)?;
    let database = manifest.database(&database_name)?;
    let (_scratch, client) = restorer
        .start_scratch(job, dump, &[(database, SCRATCH_DATABASE)])
        .map_err(without_resume_hint)?;
    // Default to a search path, so that a function that needs one does not block the restore of an unrelated table.
    // This is safe because the scratch server has nothing to protect.
    let mut options = restorer.options.clone();
    options.search_path.get_or_insert_with(|| "public".into());
    let notes = dump.with_archive(job, &client, database, &options, |archive| {
        match restorer.condition {
            // The condition may refer to other tables, so load the whole database.
            Some(_) => archive.restore(SCRATCH_DATABASE, false).map(|_| Vec::new()),
            None => archive.extract_table(SCRATCH_DATABASE, name),
        }
    })?;
    let source = client.in_database(SCRATCH_DATABASE);
    if let Some(omitted) = Table::require(&source, name)?
        .quoted_names()
        .find(|name| database.omitted_tables.contains(name))
    {
        return Err(DumpError::new(
            ErrorKind::NotFound,
            format!("the rows of {omitted} were excluded from the dump; select another snapshot or source"),
        )
        .into());
    }
    let mut report = copy_table(restorer, job, &source, &target, name)?;
    report.notes.extend(notes);
    Ok(report)
}

/// Returns the name of the source database and a client for the target database. If only one of the two is named, the
/// other has the same name.
fn connect_target(
    restorer: &DumpRestorer,
    job: &RestoreJob<'_>,
    only_database: Option<&str>,
    major: u32,
) -> Result<(String, Client)> {
    let mut server = restorer.target()?.clone();
    let source = restorer
        .options
        .database
        .as_deref()
        .or(only_database)
        .or(server.database.as_deref());
    let source = source
        .ok_or(RestoreError::Invalid(
            "--table requires --database, or a database in --into",
        ))?
        .to_owned();
    server.database.get_or_insert_with(|| source.clone());
    Ok((source, restorer.connect(job, &server, major)?))
}

/// Returns the table's name without its database, which must be the source database. Refuses an ambiguous name.
fn local_name<'n>(name: &'n str, database: &str, target: &Client) -> Result<&'n str> {
    let name = match table::split_database(name) {
        Some((named, table)) if named == database => table,
        Some((named, _)) => {
            return Err(DumpError::invalid(format!(
                "{name:?} is not a valid table name in database {database:?}; use SCHEMA.TABLE, or select database \
                 {named:?} with --database"
            ))
            .into());
        }
        None => name,
    };
    table::refuse_folded_name(target, name)?;
    Ok(name)
}

/// Copies the selected rows of the table `name` from the scratch server, `source`, to `target`.
fn copy_table(
    restorer: &DumpRestorer,
    job: &RestoreJob<'_>,
    source: &Client,
    target: &Client,
    name: &str,
) -> Result<Report> {
    let request = table::Request {
        table: name.into(),
        condition: restorer.condition.clone(),
        rename: restorer.options.rename.clone(),
        replace: restorer.options.replace,
        no_owner: restorer.options.no_owner,
        triggers: restorer.options.triggers,
        search_path: restorer.options.search_path.clone(),
    };
    let table::Outcome {
        table,
        is_created,
        selected,
        written,
        mut notes,
    } = table::copy(source, target, &request, job.options.dry_run)?;
    if !(job.options.dry_run || is_created || request.replace) && written < selected {
        notes.push(
            "existing rows keep their current values; --replace overwrites them with those of the backup"
                .into(),
        );
    }
    let table = format!("{table} in database {:?}", target.database);
    let rows = count_of(selected, "row");
    let summary = match (job.options.dry_run, is_created) {
        (true, true) => format!("would create {table} with {rows}"),
        (true, false) => format!("would merge {rows} into {table}"),
        (false, true) => format!("created {table} with {}", count_of(written, "row")),
        (false, false) => format!(
            "restored {written} of {rows} into {table}; skipped {}",
            count_of(selected.saturating_sub(written), "existing row")
        ),
    };
    Ok(Report {
        summary,
        notes,
        counts: [("rows_selected", selected), ("rows_written", written)].into(),
    })
}
