//! Restores tables or databases into a running server, from a dump or from a physical backup.

use super::{Continuous, Dump, DumpRestorer, Options, blame_dump, compare, databases, directory, table};
use holdfast_core::{HasKind as _, fault};
use holdfast_driver_postgres::{
    jobs::recovery_target,
    restore::{Backup, RecoverTo, ScratchServer, TargetAction},
};
use holdfast_dump::{Client, DumpError, database::Recovered};
use holdfast_engine::{
    job_context::JobContext,
    restore_job::{OpenSnapshot, journal::with_successors},
};
use holdfast_job::restore::JobRecovery;
use holdfast_proto::v1::RecoverySpec;
use holdfast_restore::{
    RestoreError, Result,
    restorer::{Report, RestoreJob, Restorer},
};
use serde::{Deserialize, Serialize};

const FIND_SUPERUSER_SQL: &str =
    "SELECT to_json((SELECT rolname FROM pg_roles WHERE rolsuper AND rolcanlogin ORDER BY oid LIMIT 1))";

/// The options of an agent's job that [`Options`] cannot express. An agent that expects those refuses these.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JobOptions {
    /// What to restore.
    pub restore: Options,
    /// As in [`LogicalRestorer`].
    pub more_tables: Vec<String>,
    /// The recovery target of a physical backup.
    pub recovery: Option<JobRecovery>,
    /// As in [`Physical`].
    pub accept_loss: bool,
}

impl JobOptions {
    /// Whether the JSON options of a job have this format, and not that of [`Options`].
    pub fn is_format_of(options: &str) -> bool {
        serde_json::from_str::<serde_json::Value>(options).is_ok_and(|json| json.get("restore").is_some())
    }
}

/// A physical backup, and how far to recover it.
pub struct Physical {
    /// The backup in the snapshot.
    pub backup: Backup,
    /// The recovery target. Defaults to the end of the backup.
    pub recover_to: Option<RecoverTo>,
    /// Recover even if replay would end at a damaged WAL record.
    pub accept_loss: bool,
}

/// The [`Restorer`] for tables and databases of a dump or a physical backup.
pub struct LogicalRestorer {
    /// What to restore, and the target.
    pub restore: DumpRestorer,
    /// The tables that are restored in one transaction with the one in the options.
    pub more_tables: Vec<String>,
    /// `None` for a dump.
    pub physical: Option<Physical>,
    /// Set if the stream of a continuous source is replayed after the dump.
    pub continuous: Option<Continuous>,
    /// Receives each warning about later changes to a table before the first write. The report repeats them.
    pub on_warning: Box<dyn Fn(&str) + Send>,
}

impl From<DumpRestorer> for LogicalRestorer {
    fn from(restore: DumpRestorer) -> Self {
        Self {
            restore,
            more_tables: Vec::new(),
            physical: None,
            continuous: None,
            on_warning: Box::new(|_| ()),
        }
    }
}

impl LogicalRestorer {
    fn run(&self, job: &mut RestoreJob<'_>) -> Result<Report> {
        let options = &self.restore.options;
        let tables: Vec<&str> = options
            .table
            .iter()
            .chain(&self.more_tables)
            .map(String::as_str)
            .collect();
        match (&self.physical, &options.database) {
            (Some(physical), _) if !tables.is_empty() => table::from_backup(self, job, physical, &tables),
            (Some(physical), Some(name)) => self.restore_database(job, physical, name),
            (Some(_), None) => Err(RestoreError::Invalid(
                "--into requires --table or --database for a physical backup",
            )),
            (None, _) => {
                let replay = self.continuous.as_ref().map(|continuous| &continuous.replay);
                let dump = Dump::read_with_replay(&self.restore, job, replay)?;
                let mut report = match &self.continuous {
                    Some(continuous) if self.restore.into.is_none() => {
                        directory::restore(job, &dump, continuous)?
                    }
                    _ if tables.is_empty() => databases::restore(&self.restore, job, &dump)?,
                    _ => table::from_dump(self, job, &dump, &tables)?,
                };
                dump.describe_replay(&mut report);
                // A restore of tables has already refused the outdated ones.
                let accepts_loss = replay.is_some_and(|replay| replay.options.accept_loss);
                if tables.is_empty() && !accepts_loss {
                    report.missing = dump.replay.as_ref().and_then(|replay| replay.shortfall());
                }
                report.notes.extend(dump.manifest.notes);
                Ok(report)
            }
        }
    }

    /// Recovers the backup, and restores one database as if it came from a dump.
    fn restore_database(&self, job: &mut RestoreJob<'_>, physical: &Physical, name: &str) -> Result<Report> {
        // Recovery can take long, so the usual conflicts are found first.
        databases::check_early(&self.restore, job, name, physical.backup.manifest.version)?;
        let (scratch, notes) = physical.recover(job)?;
        let mut restore = || -> Result<Report> {
            // The database itself may be missing or closed.
            let connect = |database: &str| physical.connect(&self.restore, job, &scratch, database);
            let source =
                (connect("postgres").or_else(|_| connect("template1"))).or_else(|_| connect(name))?;
            let dump = Dump::of_recovered(Recovered::inspect(&source, name)?);
            let mut report = databases::restore(&self.restore, job, &dump)?;
            report.notes.extend(dump.manifest.notes);
            Ok(report)
        };
        let mut report = scratch.conclude(restore())?;
        report.notes.extend(notes);
        if job.options.dry_run {
            report.notes.push(
                "the backup was recovered, but the database's rows were not read, and no statement was tried on the target".into(),
            );
        }
        Ok(report)
    }
}

impl Restorer for LogicalRestorer {
    fn plan(&self, job: &mut RestoreJob<'_>) -> Result<Report> {
        job.options.dry_run = true;
        self.execute(job)
    }

    fn execute(&self, job: &mut RestoreJob<'_>) -> Result<Report> {
        self.run(job).map_err(|error| match error {
            // Drop the advice to resume. It does not apply, because the scratch directory is removed.
            RestoreError::Interrupted => DumpError::cancelled().into(),
            error => error,
        })
    }

    fn test(&self, job: &mut RestoreJob<'_>) -> Result<Report> {
        match (&self.physical, &self.continuous) {
            (Some(_), _) => self.plan(job),
            (None, Some(continuous)) => compare::test(&self.restore, job, continuous).map_err(blame_dump),
            (None, None) => self.restore.test(job),
        }
    }
}

impl Physical {
    /// Finds the physical backup in a snapshot, and opens the WAL that leads to `recovery`.
    pub(crate) async fn open(
        context: &JobContext,
        opened: &OpenSnapshot,
        recovery: Option<JobRecovery>,
        accept_loss: bool,
    ) -> holdfast_core::Result<Self> {
        let source = &opened.snapshot.root().clear.source;
        let backup = Backup::find(&opened.snapshot).await?;
        let backup =
            backup.ok_or_else(|| fault::invalid("the snapshot is not a physical PostgreSQL backup"))?;
        let mut recover_to = None;
        if let Some(recovery) = recovery {
            let spec = RecoverySpec {
                target: recovery.target,
                value: recovery.value,
                timeline: recovery.timeline,
            };
            recover_to = Some(RecoverTo {
                recovery: recovery_target::recovery(&spec, TargetAction::Promote, recovery.inclusive)?,
                journal: with_successors(source, opened, &context.state.keys_for(source)).await?,
            });
        }
        Ok(Self {
            backup,
            recover_to,
            accept_loss,
        })
    }

    /// Starts the scratch server. Also returns warnings about the recovery.
    pub(super) fn recover(&self, job: &mut RestoreJob<'_>) -> Result<(ScratchServer, Vec<String>)> {
        ScratchServer::recover(job, &self.backup, self.recover_to.clone(), self.accept_loss)
    }

    /// Connects to the scratch server as a superuser. The superuser's name is unknown, so this first logs in as the
    /// target's user or as `postgres` to look it up.
    pub(super) fn connect(
        &self,
        restorer: &DumpRestorer,
        job: &RestoreJob<'_>,
        scratch: &ScratchServer,
        database: &str,
    ) -> Result<Client> {
        let connect = |user: &str, is_superuser| {
            let mut server = scratch.server(user, is_superuser);
            server.database = Some(database.into());
            restorer.connect(job, &server, self.backup.manifest.version)
        };
        // Only a superuser can override restored settings that prevent a login, such as a missing library.
        let user = restorer
            .into
            .as_ref()
            .map_or("postgres", |server| server.user.as_str());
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
