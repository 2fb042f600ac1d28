//! Reads the manifest, the globals and the archives of a dump snapshot, or takes them from a scratch server.

use super::{
    DumpRestorer, Options,
    replay::{ARCHIVE_NAME, Replay},
    stored::{StoredArchive, check_space},
};
use holdfast_driver_postgres::restore::ScratchServer;
use holdfast_dump::{
    Client, DumpError, blocks,
    database::{Archive, Extraction, Recovered},
    manifest::{self, Database, Manifest},
    roles,
};
use holdfast_restore::{
    Result,
    error::io_error,
    replay::StreamReplay,
    restorer::{Report, RestoreJob},
};
use std::{
    fs::{self, File},
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
};

/// The name of the archive with some tables' definitions in a job's directory.
const EXCERPT_NAME: &str = "excerpt.dump";
/// The tablespaces that every server has.
const BUILT_IN_TABLESPACES: [&str; 2] = ["pg_default", "pg_global"];

pub(crate) struct Dump {
    pub manifest: Manifest,
    /// Set if the only database is on a scratch server, and is dumped when its archive is needed.
    recovered: Option<Recovered>,
    /// Set if changes are applied to the only database when its archive is needed.
    pub replay: Option<Replay>,
    replay_notes: Vec<String>,
    /// The roles, if they are not those of the snapshot.
    globals: Option<Vec<u8>>,
}

impl Dump {
    pub fn read(job: &mut RestoreJob<'_>) -> Result<Self> {
        let bytes = job
            .snapshot
            .read_small(job.opener, manifest::PATH.as_bytes(), manifest::LEN_MAX)?;
        Ok(Self {
            manifest: Manifest::parse(&bytes.unwrap_or_default())?,
            recovered: None,
            replay: None,
            replay_notes: Vec::new(),
            globals: None,
        })
    }

    /// Reads a dump, and finds the changes that lead from it to the target of `replay`.
    pub fn read_with_replay(
        restorer: &DumpRestorer,
        job: &mut RestoreJob<'_>,
        replay: Option<&StreamReplay>,
    ) -> Result<Self> {
        let mut dump = Self::read(job)?;
        if let Some(replay) = replay {
            dump.replay = Replay::plan(restorer, job, replay, &mut dump.replay_notes)?;
        }
        if let Some(replay) = &dump.replay {
            dump.adopt(replay.description.clone());
            ScratchServer::check_programs(dump.manifest.major)?;
        }
        Ok(dump)
    }

    /// Prepares for a replay. Replaces the manifest and the roles with those of a later copy of the definitions, if there
    /// is one.
    pub fn adopt(&mut self, description: Option<(Manifest, Vec<u8>)>) {
        if let Some((manifest, globals)) = description {
            (self.manifest, self.globals) = (manifest, Some(globals));
        }
        // A replay writes a new archive.
        for database in &mut self.manifest.databases {
            database.block_offsets.clear();
        }
    }

    /// Adds the outcome of the replay, or the reason why there was none, to a report.
    pub fn describe_replay(&self, report: &mut Report) {
        report.notes.extend_from_slice(&self.replay_notes);
        if let Some(replay) = &self.replay {
            replay.describe(report);
        }
    }

    pub fn of_recovered(recovered: Recovered) -> Self {
        Self {
            manifest: recovered.manifest.clone(),
            globals: Some(recovered.globals.clone()),
            recovered: Some(recovered),
            replay: None,
            replay_notes: Vec::new(),
        }
    }

    /// Whether the archives are files of the snapshot.
    pub fn is_stored(&self) -> bool {
        self.recovered.is_none()
    }

    /// Creates the roles that the server lacks.
    pub fn create_roles(&self, job: &mut RestoreJob<'_>, client: &Client) -> Result<()> {
        let missing = roles::missing(client, &self.manifest.roles)?;
        if !missing.is_empty() {
            roles::create(client, &missing, &self.globals(job)?)?;
        }
        Ok(())
    }

    /// The script that defines the roles. It is empty if they were not dumped.
    pub fn globals(&self, job: &mut RestoreJob<'_>) -> Result<Vec<u8>> {
        if let Some(globals) = &self.globals {
            return Ok(globals.clone());
        }
        let path = manifest::GLOBALS_PATH.as_bytes();
        let globals = job.snapshot.read_small(job.opener, path, manifest::LEN_MAX)?;
        Ok(globals.unwrap_or_default())
    }

    /// Whether the server has all tablespaces of the source.
    pub fn has_tablespaces(&self, client: &Client) -> Result<bool> {
        let needed = &self.manifest.tablespaces;
        if needed
            .iter()
            .all(|name| BUILT_IN_TABLESPACES.contains(&name.as_str()))
        {
            return Ok(true);
        }
        let existing: Vec<String> = client.query("SELECT json_agg(spcname) FROM pg_tablespace")?;
        Ok(needed.iter().all(|name| existing.contains(name)))
    }

    /// Downloads and verifies the archive of `source`, runs `work` on it and removes it. The archive is stored in a
    /// file because a parallel restore needs to seek.
    pub fn with_archive<T>(
        &self,
        job: &mut RestoreJob<'_>,
        client: &Client,
        source: &Database,
        options: &Options,
        work: impl FnOnce(&Archive<'_>) -> holdfast_dump::Result<T>,
    ) -> Result<T> {
        let dir = resolve_dir(job)?;
        let path = dir.join(ARCHIVE_NAME);
        match (&self.recovered, &self.replay) {
            (Some(recovered), _) => recovered
                .write_archive(source, &path)
                .map_err(|error| error.context(format!("cannot dump the database to {}", dir.display())))?,
            (None, Some(replay)) => replay.write_archive(job, source, &mut create_private(&path)?)?,
            (None, None) => download(job, source, &path)?,
        }
        let archive = self.archive(client, &path, source, options)?;
        let result = work(&archive).map_err(|error| in_database(error, source))?;
        fs::remove_file(&path).map_err(io_error("remove", &path))?;
        Ok(result)
    }

    /// Loads tables of `source` into the scratch server of `client`. Returns notes on their definitions that failed.
    pub fn extract_tables(
        &self,
        job: &mut RestoreJob<'_>,
        client: &Client,
        source: &Database,
        options: &Options,
        request: &Extraction<'_>,
    ) -> Result<Vec<String>> {
        let path = resolve_dir(job)?.join(EXCERPT_NAME);
        let excerpt = self.archive(client, &path, source, options)?;
        let restore_all =
            |archive: &Archive<'_>| archive.restore(request.database, false).map(|_| Vec::new());
        if self.replay.is_some() {
            return self.with_archive(job, client, source, options, |archive| {
                let notes = excerpt.extract_tables(request, &mut File::open(archive.path)?)?;
                notes.map_or_else(|| restore_all(archive), Ok)
            });
        }
        let mut stored = StoredArchive::open(job, &source.path())?;
        let notes = excerpt.extract_tables(request, &mut stored);
        if let Some(error) = stored.into_failure() {
            return Err(error.at(source.path().as_bytes()));
        }
        match notes.map_err(|error| in_database(error, source))? {
            Some(notes) => Ok(notes),
            None => self.with_archive(job, client, source, options, restore_all),
        }
    }

    fn archive<'a>(
        &self,
        client: &'a Client,
        path: &'a Path,
        source: &'a Database,
        options: &'a Options,
    ) -> Result<Archive<'a>> {
        Ok(Archive {
            client,
            path,
            source,
            jobs: options.jobs(),
            no_owner: options.no_owner,
            no_tablespaces: !self.has_tablespaces(client)?,
            search_path: options.search_path.as_deref(),
        })
    }
}

fn in_database(error: DumpError, source: &Database) -> DumpError {
    error.context(format!("database {:?}", source.name))
}

/// The job's directory may be a path below /proc/self, which other programs cannot use.
fn resolve_dir(job: &RestoreJob<'_>) -> Result<PathBuf> {
    job.dir.canonicalize().map_err(io_error("resolve", &job.dir))
}

fn download(job: &mut RestoreJob<'_>, source: &Database, path: &Path) -> Result<()> {
    let stored = source.path();
    let len = job
        .snapshot
        .lookup_blocking(job.opener, stored.as_bytes())?
        .entry
        .size();
    job.options.progress.add_totals(1, len);
    check_space(job, len)?;
    job.copy_file(
        stored.as_bytes(),
        &mut create_private(path)?,
        DumpError::cancelled,
    )?;
    blocks::write_offsets(path, &source.block_offsets).map_err(io_error("write", path))
}

fn create_private(path: &Path) -> Result<File> {
    let file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path);
    file.map_err(io_error("create", path))
}
