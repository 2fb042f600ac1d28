//! Logical restores into a running PostgreSQL server: databases and tables, from a dump or a physical backup. A
//! *scratch server* is a temporary PostgreSQL server that loads the backup for such a restore or for a test.

mod archives;
mod compare;
mod copies;
mod databases;
mod directory;
mod logical;
pub(crate) mod masked;
mod replay;
mod serve;
mod stored;
mod stream;
mod table;
mod target;

pub(crate) use archives::Dump;
pub use logical::{JobOptions, LogicalRestorer, Physical};
pub use replay::Continuous;
pub(crate) use serve::loader;
pub use serve::{SCRATCH_SUPERUSER, serve};
pub(crate) use stream::{base_of, read as read_stream, read_base};
pub use table::PhysicalTableRestorer;
pub(crate) use target::millis;

use holdfast_core::{ErrorKind, count_of};
use holdfast_driver_postgres::restore::{ScratchServer, package_bin_dirs};
use holdfast_dump::{Client, Content, DumpError, Server, database, manifest::Database};
use holdfast_restore::{
    RestoreError, Result,
    restorer::{Report, RestoreJob, Restorer},
};
use serde::{Deserialize, Serialize};
use std::{ops::RangeInclusive, path::PathBuf, sync::Arc};

/// The major versions whose package directories are searched.
const MAJORS: RangeInclusive<u32> = 13..=30;
const JOBS_MAX: usize = 64;
/// The default number of jobs is the number of cores, up to this limit.
const DEFAULT_JOBS_MAX: usize = 4;

/// The options that a restore job may pass to an agent.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Options {
    /// The database in the snapshot.
    pub database: Option<String>,
    /// The only table to restore.
    pub table: Option<String>,
    /// Another name for the database or, with `table`, for the table.
    pub rename: Option<String>,
    /// The database that receives `table`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub into_database: Option<String>,
    /// Replace an existing database, or rows with the same primary key.
    pub replace: bool,
    /// Create missing roles even if only one database is restored.
    pub globals: bool,
    /// Omit roles, ownership and privileges.
    pub no_owner: bool,
    /// Create `table` although a publication sends its rows to subscribers.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub republish: bool,
    /// The number of parallel connections.
    pub jobs: Option<usize>,
    /// How to treat the triggers of an existing table.
    pub triggers: Option<holdfast_dump::table::Triggers>,
    /// The search path during the load, for functions that use names without a schema.
    pub search_path: Option<String>,
}

impl Options {
    fn jobs(&self) -> usize {
        let cores = || {
            std::thread::available_parallelism()
                .map_or(1, usize::from)
                .min(DEFAULT_JOBS_MAX)
        };
        self.jobs.unwrap_or_else(cores).clamp(1, JOBS_MAX)
    }
}

/// The [`Restorer`] for dumps. All fields except `options` must come from the local host.
#[derive(Clone)]
pub struct DumpRestorer {
    /// What to restore.
    pub options: Options,
    /// An SQL condition that selects rows of the table.
    pub condition: Option<String>,
    /// The target. Test restores have none.
    pub into: Option<Server>,
    /// Whether the target is a section of `agent.toml`, whose database may serve only to connect.
    pub is_section: bool,
    /// The candidate directories of the client programs.
    pub bin_dirs: Vec<PathBuf>,
}

/// The directories in which packages install PostgreSQL, newest version first, and those of `PATH`.
pub fn bin_dirs() -> Vec<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut dirs = Vec::new();
    for dir in MAJORS
        .rev()
        .flat_map(package_bin_dirs)
        .map(PathBuf::from)
        .chain(std::env::split_paths(&path))
    {
        if dir.is_absolute() && dir.is_dir() && !dirs.contains(&dir) {
            dirs.push(dir);
        }
    }
    dirs
}

impl DumpRestorer {
    fn target(&self) -> Result<&Server> {
        let missing =
            || DumpError::invalid("a dump is restored with --into; --layout files restores its files").into();
        self.into.as_ref().ok_or_else(missing)
    }

    fn connect(&self, job: &RestoreJob<'_>, server: &Server, major: u32) -> Result<Client> {
        Ok(Client::connect(server, &self.bin_dirs, Arc::clone(&job.options.cancel))?.for_version(major)?)
    }

    /// Starts a scratch server that has the dump's roles. `databases` lists the databases that it will load, each with
    /// its name on the scratch server.
    fn start_scratch(
        &self,
        job: &mut RestoreJob<'_>,
        dump: &Dump,
        databases: &[(&Database, &str)],
    ) -> Result<(ScratchServer, Client)> {
        let scratch = ScratchServer::init(job, dump.manifest.major, databases)?;
        let client = self.connect(job, &scratch.server(SCRATCH_SUPERUSER, true), dump.manifest.major)?;
        dump.create_roles(job, &client)?;
        Ok((scratch, client))
    }

    /// The test restore: loads every database into a scratch server and compares the row counts with those of the dump.
    /// `inspect` receives each loaded database.
    fn load_all(
        &self,
        job: &mut RestoreJob<'_>,
        mut inspect: impl FnMut(&Client) -> holdfast_dump::Result<()>,
    ) -> Result<Report> {
        let dump = Dump::read(job)?;
        let sources = &dump.manifest.databases;
        let names: Vec<_> = (0..sources.len()).map(|index| format!("test{index}")).collect();
        let databases: Vec<_> = sources.iter().zip(names.iter().map(String::as_str)).collect();
        let (_scratch, client) = self.start_scratch(job, &dump, &databases)?;
        let (mut rows, mut notes) = (0, dump.manifest.notes.clone());
        for (source, name) in databases {
            rows += dump.with_archive(job, &client, source, &self.options, |archive| {
                let dumped = archive.count_rows()?;
                if dump.manifest.content == Content::Data {
                    return Ok(dumped);
                }
                let restored = archive.restore_database(name, false)?;
                // The dump may be intact, but this host cannot verify it without the extension.
                if let Some(error) = restored.skipped_extension {
                    return Err(DumpError::unsupported(error.to_string()));
                }
                notes.extend(
                    restored
                        .notes
                        .iter()
                        .map(|note| format!("database {:?}: {note}", source.name)),
                );
                // Extensions insert rows of their own, so only a lower count is an error.
                let loaded = database::count_rows(&client.in_database(name), true)?;
                if loaded < dumped {
                    return Err(DumpError::new(
                        ErrorKind::Corrupt,
                        format!("only {loaded} of {dumped} rows were loaded"),
                    ));
                }
                inspect(&client.in_database(name))?;
                Ok(dumped)
            })?;
        }
        let database_count = dump.manifest.databases.len() as u64;
        let verb = if dump.manifest.content == Content::Data {
            "read, but did not load,"
        } else {
            "loaded"
        };
        Ok(Report {
            summary: format!(
                "PostgreSQL {} {verb} {} with {}",
                client.major,
                count_of(database_count, "database"),
                count_of(rows, "row")
            ),
            notes,
            counts: [("databases", database_count), ("rows", rows)].into(),
            ..Report::default()
        })
    }
}

impl Restorer for DumpRestorer {
    fn plan(&self, job: &mut RestoreJob<'_>) -> Result<Report> {
        LogicalRestorer::from(self.clone()).plan(job)
    }

    fn execute(&self, job: &mut RestoreJob<'_>) -> Result<Report> {
        LogicalRestorer::from(self.clone()).execute(job)
    }

    fn test(&self, job: &mut RestoreJob<'_>) -> Result<Report> {
        self.load_all(job, |_| Ok(())).map_err(blame_dump)
    }
}

/// In a test restore, an error that this host does not explain shows that the backup is unusable.
fn blame_dump(error: RestoreError) -> RestoreError {
    match error.downcast::<DumpError>() {
        Some(cause) => cause.clone().blaming_dump().into(),
        None => error,
    }
}
