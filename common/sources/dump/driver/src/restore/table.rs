//! Restores tables, or some of their rows, through a scratch server: the backup is loaded into a temporary PostgreSQL
//! server, and the rows are copied from there to the target server.

use super::{Dump, DumpRestorer, LogicalRestorer, Options, Physical, millis};
use holdfast_core::{count_of, exact_time, fault, shell};
use holdfast_driver_postgres::restore::{Backup, RecoverTo};
use holdfast_dump::{
    Client, Content, DumpError,
    connection::DEFAULT_ROLE_AND_DATABASE,
    database::Extraction,
    table::{self, Table},
};
use holdfast_job::event::split_database;
use holdfast_restore::{
    RestoreError, Result,
    restorer::{Report, RestoreJob, Restorer},
};

/// The name of the dumped database on the scratch server.
const SCRATCH_DATABASE: &str = "restored";

/// The [`Restorer`] for one table of a physical backup. [`LogicalRestorer`] also restores several, or a database.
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

impl Restorer for PhysicalTableRestorer {
    fn plan(&self, job: &mut RestoreJob<'_>) -> Result<Report> {
        job.options.dry_run = true;
        self.execute(job)
    }

    fn execute(&self, job: &mut RestoreJob<'_>) -> Result<Report> {
        if self.restore.options.table.is_none() {
            return Err(RestoreError::Invalid(
                "--into requires --table for a physical backup",
            ));
        }
        let physical = Physical {
            backup: self.backup.clone(),
            recover_to: self.recover_to.clone(),
            accept_loss: self.accept_loss,
        };
        let mut restorer = LogicalRestorer::from(self.restore.clone());
        restorer.physical = Some(physical);
        restorer.execute(job)
    }

    fn test(&self, job: &mut RestoreJob<'_>) -> Result<Report> {
        self.plan(job)
    }
}

pub(super) fn from_backup(
    logical: &LogicalRestorer,
    job: &mut RestoreJob<'_>,
    physical: &Physical,
    names: &[&str],
) -> Result<Report> {
    let restorer = &logical.restore;
    let (database, target) = connect_target(restorer, job, None, physical.backup.manifest.version)?;
    let names = local_names(names, &database, &target)?;
    let (scratch, notes) = physical.recover(job)?;
    let source = physical.connect(restorer, job, &scratch, &database)?;
    // A transaction that was prepared at the target, such as a `DROP TABLE`, would block the copy forever.
    source.roll_back_prepared()?;
    for name in &names {
        if Table::require(&source, name)?.is_unlogged {
            let message = format!(
                "physical backups contain no rows of unlogged tables; restore {name:?} from a dump of the primary (source kind postgres_dump)"
            );
            return Err(DumpError::unsupported(message).into());
        }
    }
    let copied = copy_tables(logical, job, &source, &target, &names);
    let mut report = scratch.conclude(copied)?;
    report.notes.extend(notes);
    Ok(report)
}

pub(super) fn from_dump(
    logical: &LogicalRestorer,
    job: &mut RestoreJob<'_>,
    dump: &Dump,
    names: &[&str],
) -> Result<Report> {
    let (restorer, manifest) = (&logical.restore, &dump.manifest);
    if manifest.content == Content::Data {
        return Err(DumpError::invalid("--table requires a dump that contains definitions").into());
    }
    let mut non_empty = manifest.databases.iter().filter(|database| !database.is_empty);
    let only_database = match (non_empty.next(), non_empty.next()) {
        (Some(database), None) => Some(database.name.as_str()),
        _ => None,
    };
    let (database_name, target) = connect_target(restorer, job, only_database, manifest.major)?;
    let names = local_names(names, &database_name, &target)?;
    let database = manifest.database(&database_name)?;
    let (_scratch, client) = restorer.start_scratch(job, dump, &[(database, SCRATCH_DATABASE)])?;
    // Default to a search path, so that a function that needs one does not block the restore of an unrelated table.
    // This is safe because the scratch server has nothing to protect.
    let mut options = restorer.options.clone();
    options.search_path.get_or_insert_with(|| "public".into());
    let extraction = Extraction {
        database: SCRATCH_DATABASE,
        tables: &names,
        condition: restorer.condition.as_deref(),
    };
    let notes = dump.extract_tables(job, &client, database, &options, &extraction)?;
    let source = client.in_database(SCRATCH_DATABASE);
    for name in &names {
        if let Some(omitted) = Table::require(&source, name)?
            .quoted_names()
            .find(|name| database.omitted_tables.contains(name))
        {
            return Err(DumpError::not_found(format!(
                "the rows of {omitted} were excluded from the dump; select another snapshot or source"
            ))
            .into());
        }
    }
    refuse_stale_tables(logical, dump, &source, &names)?;
    let mut report = copy_tables(logical, job, &source, &target, &names)?;
    report.notes.extend(notes);
    Ok(report)
}

/// Fails if the stream cannot bring one of the tables up to the target, unless that loss was accepted.
fn refuse_stale_tables(
    logical: &LogicalRestorer,
    dump: &Dump,
    source: &Client,
    names: &[&str],
) -> Result<()> {
    let accepts_loss = logical
        .continuous
        .as_ref()
        .is_some_and(|continuous| continuous.replay.options.accept_loss);
    let Some(replay) = dump.replay.as_ref().filter(|_| !accepts_loss) else {
        return Ok(());
    };
    for name in names {
        let members = Vec::from_iter(Table::require(source, name)?.quoted_names());
        let mut stale = replay.selection().sources().stale.iter();
        if let Some((table, stale)) =
            stale.find(|(table, _)| members.iter().any(|name| table.is_fully_quoted_as(name)))
        {
            return Err(DumpError::not_found(format!(
                "table {} is recoverable only up to {}, because {}; use --accept-loss to restore those rows",
                table.quoted(),
                exact_time(millis(stale.time_us)),
                stale.reason.describe(table)
            ))
            .into());
        }
    }
    Ok(())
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
    let (source, target) = databases(
        &restorer.options,
        only_database,
        server.database.as_deref(),
        restorer.is_section,
    )?;
    server.database = Some(target);
    Ok((source, restorer.connect(job, &server, major)?))
}

/// Returns the database that has the tables, and the one that receives them. `connected` is the database of the URL or the
/// section.
fn databases(
    options: &Options,
    only: Option<&str>,
    connected: Option<&str>,
    is_section: bool,
) -> Result<(String, String)> {
    let connected = connected.filter(|name| !is_section || *name != DEFAULT_ROLE_AND_DATABASE);
    let source = (options.database.as_deref().or(only).or(connected)).ok_or(RestoreError::Invalid(
        "--table requires --database, or a database in --into",
    ))?;
    let target = match (options.into_database.as_deref(), connected) {
        (Some(target), _) => target,
        // The user has not seen the section's database, and it may be either the destination or only the first connection.
        (None, Some(other)) if is_section && other != source => {
            let text = format!(
                "nothing was restored, because the section connects to database {other:?}, but the table is from {source:?}"
            );
            let hint = format!(
                "add --into-database {} or --into-database {}",
                shell::word(other),
                shell::word(source)
            );
            return Err(fault::invalid(text).with_hint(hint).into());
        }
        (None, connected) => connected.unwrap_or(source),
    };
    Ok((source.into(), target.into()))
}

fn local_names<'n>(names: &[&'n str], database: &str, target: &Client) -> Result<Vec<&'n str>> {
    names
        .iter()
        .map(|name| local_name(name, database, target))
        .collect()
}

/// Returns the table's name without its database, which must be the source database. Refuses an ambiguous name.
fn local_name<'n>(name: &'n str, database: &str, target: &Client) -> Result<&'n str> {
    let name = match split_database(name) {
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

/// Copies the selected rows of the tables `names` from the scratch server, `source`, to `target`.
fn copy_tables(
    logical: &LogicalRestorer,
    job: &RestoreJob<'_>,
    source: &Client,
    target: &Client,
    names: &[&str],
) -> Result<Report> {
    let (options, dry_run) = (&logical.restore.options, job.options.dry_run);
    let request = |name: &&str| table::Request {
        table: (*name).into(),
        condition: logical.restore.condition.clone(),
        rename: options.rename.clone(),
        replace: options.replace,
        no_owner: options.no_owner,
        republish: options.republish,
        triggers: options.triggers,
        search_path: options.search_path.clone(),
    };
    let requests: Vec<_> = names.iter().map(request).collect();
    let batch = table::Batch {
        requests: &requests,
        is_physical: logical.physical.is_some(),
        dry_run,
        on_warning: &*logical.on_warning,
    };
    let (mut report, mut summaries) = (Report::default(), Vec::new());
    for (outcome, comparison) in table::copy_all(source, target, &batch)? {
        let (selected, written) = (outcome.selected, outcome.written);
        let table = format!("{} in database {:?}", outcome.table, target.database);
        let rows = count_of(selected, "row");
        summaries.push(match (dry_run, outcome.is_created) {
            (true, true) => format!("would create {table} with {rows}"),
            (true, false) => format!("would merge {rows} into {table}"),
            (false, true) => format!("created {table} with {}", count_of(written, "row")),
            (false, false) => format!(
                "restored {written} of {rows} into {table}; skipped {}",
                count_of(selected.saturating_sub(written), "existing row")
            ),
        });
        for (name, count) in [
            ("rows_selected", selected),
            ("rows_written", written),
            ("rows_missing", comparison.missing),
            ("rows_differing", comparison.differing),
        ] {
            *report.counts.entry(name).or_default() += count;
        }
        report.notes.extend(outcome.notes);
    }
    if dry_run {
        report
            .notes
            .push("a dry run does not test the target's constraints, triggers or privileges to write".into());
    }
    report.summary = summaries.join("; ");
    Ok(report)
}
