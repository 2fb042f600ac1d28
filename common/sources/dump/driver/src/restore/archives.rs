//! Reads the manifest, the globals and the archives of a dump snapshot, or takes them from a scratch server.

use super::Options;
use holdfast_core::ErrorKind;
use holdfast_dump::{
    Client, DumpError,
    database::{Archive, Recovered},
    manifest::{self, Database, Manifest},
    roles,
};
use holdfast_restore_core::{Result, error::io_error, files::disk_space_of, restorer::RestoreJob};
use std::{
    fs::{self, File},
    os::{
        fd::AsFd as _,
        unix::{ffi::OsStrExt as _, fs::OpenOptionsExt as _},
    },
    path::PathBuf,
};

const ARCHIVE_NAME: &str = "archive.dump";

pub(super) struct Dump {
    pub manifest: Manifest,
    /// Set if the only database is on a scratch server, and is dumped when its archive is needed.
    recovered: Option<Recovered>,
}

impl Dump {
    pub fn read(job: &mut RestoreJob<'_>) -> Result<Self> {
        let bytes = job
            .snapshot
            .read_small(job.opener, manifest::PATH.as_bytes(), manifest::LEN_MAX)?;
        Ok(Self {
            manifest: Manifest::parse(&bytes.unwrap_or_default())?,
            recovered: None,
        })
    }

    pub fn of_recovered(recovered: Recovered) -> Self {
        Self {
            manifest: recovered.manifest.clone(),
            recovered: Some(recovered),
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
        if let Some(recovered) = &self.recovered {
            return Ok(recovered.globals.clone());
        }
        let path = manifest::GLOBALS_PATH.as_bytes();
        let globals = job.snapshot.read_small(job.opener, path, manifest::LEN_MAX)?;
        Ok(globals.unwrap_or_default())
    }

    /// Whether the server has all tablespaces of the source.
    pub fn has_tablespaces(&self, client: &Client) -> Result<bool> {
        let existing: Vec<String> = client.query("SELECT json_agg(spcname) FROM pg_tablespace")?;
        Ok(self
            .manifest
            .tablespaces
            .iter()
            .all(|name| existing.contains(name)))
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
        let path = match &self.recovered {
            Some(recovered) => {
                let dir = job.dir.canonicalize().map_err(io_error("resolve", &job.dir))?;
                let path = dir.join(ARCHIVE_NAME);
                let written = recovered.write_archive(source, &path);
                written.map_err(|error| {
                    error.context(format!("cannot dump the database to {}", dir.display()))
                })?;
                path
            }
            None => download(job, &source.path())?,
        };
        let archive = Archive {
            client,
            path: &path,
            source,
            jobs: options.jobs(),
            no_owner: options.no_owner,
            no_tablespaces: !self.has_tablespaces(client)?,
            search_path: options.search_path.as_deref(),
        };
        let result = work(&archive).map_err(|error| error.context(format!("database {:?}", source.name)))?;
        fs::remove_file(&path).map_err(io_error("remove", &path))?;
        Ok(result)
    }
}

fn download(job: &mut RestoreJob<'_>, source: &str) -> Result<PathBuf> {
    let len = job
        .snapshot
        .lookup_blocking(job.opener, source.as_bytes())?
        .entry
        .size();
    job.options.progress.add_totals(1, len);
    // The job's directory may be a path below /proc/self, which other programs cannot use.
    let dir = job.dir.canonicalize().map_err(io_error("resolve", &job.dir))?;
    let mut space = disk_space_of(
        File::open(&dir).map_err(io_error("open", &dir))?.as_fd(),
        dir.as_os_str().as_bytes(),
    );
    space.written = len;
    if space.is_exact && !space.is_enough() && !job.options.no_space_check {
        let message = format!(
            "{space}; free some space, change TMPDIR or scratch in agent.toml, or use --no-space-check"
        );
        return Err(DumpError::new(ErrorKind::NoSpace, message).into());
    }
    let path = dir.join(ARCHIVE_NAME);
    let file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&path);
    let mut file = file.map_err(io_error("create", &path))?;
    job.copy_file(source.as_bytes(), &mut file, DumpError::cancelled)?;
    Ok(path)
}
