//! Selects the directories of a PostgreSQL cluster that a backup reads, after checking that `agent.toml` allows each of
//! them.

use super::BackupContext;
use crate::{
    selection::{ClusterRules, increments::ReadPlan, pages::PageWatch},
    source::{
        Staging,
        server::{Tablespace, resolve_data_dir},
    },
};
use holdfast_core::Result;
use holdfast_engine::selection::{Root, Rules, Selection, open_allowed};
use holdfast_postgres::{ControlFile, Place};
use std::{
    collections::BTreeSet,
    os::fd::OwnedFd,
    path::{Path, PathBuf},
    sync::Arc,
};

/// The cluster's directories that are known before the backup starts.
pub(super) struct ClusterDirs {
    /// The path of the data directory, with symbolic links resolved.
    pub data: PathBuf,
    /// The open data directory. Files are read through it, even if the path is later replaced.
    pub data_dir: OwnedFd,
    /// The path of `pg_wal`, with symbolic links resolved. On some hosts `pg_wal` is a link.
    pub wal: PathBuf,
    pub wal_dir: Arc<OwnedFd>,
}

impl ClusterDirs {
    /// Locates and opens the directories.
    pub fn open(data_directory: &Path, request: &BackupContext) -> Result<Self> {
        let (data_dir, data) = open_allowed(&resolve_data_dir(data_directory)?, &request.allow)?;
        let (wal_dir, wal) = open_allowed(&data.join("pg_wal"), &request.allow)?;
        Ok(Self {
            data,
            data_dir,
            wal,
            wal_dir: Arc::new(wal_dir),
        })
    }
}

/// Fails if a tablespace is outside the allowed directories.
pub(super) fn check_tablespaces(tablespaces: &[Tablespace], request: &BackupContext) -> Result<()> {
    tablespaces
        .iter()
        .try_for_each(|tablespace| open_allowed(&tablespace.location, &request.allow).map(drop))
}

/// Selects the data directory and the tablespaces, whose files change while they are read.
pub(super) fn select_data(
    request: &BackupContext,
    dirs: &ClusterDirs,
    control: &ControlFile,
    watch: &Arc<PageWatch>,
    tablespaces: &[Tablespace],
    plan: Option<&Arc<ReadPlan>>,
) -> Result<Selection> {
    let rules = |place, name: &str| {
        let watch = control.data_checksums.then(|| Arc::clone(watch));
        let rules = ClusterRules::new(
            control.version,
            place,
            name.to_owned(),
            control.blocks_per_file,
            watch,
        );
        Rules::Database(Box::new(rules.with_plan(plan.cloned())))
    };
    let data = Root::from_open_dir(
        "/postgresql/data",
        &dirs.data_dir,
        &dirs.data,
        rules(Place::DataDirectory, "data"),
    )?;
    let mut roots = vec![data];
    for tablespace in tablespaces {
        let name = format!("tablespaces/{}", tablespace.oid);
        // `place` is the tablespace's resolved path.
        let (dir, place) = open_allowed(&tablespace.location, &request.allow)?;
        let rules = rules(Place::Tablespace, &name);
        roots.push(Root::from_open_dir(
            &format!("/postgresql/{name}"),
            &dir,
            &place,
            rules,
        )?);
    }
    Ok(Selection::of_roots(roots, &own_dirs(request)))
}

/// Selects the files that are read after the backup has stopped: the `wal` files of `pg_wal`, and the staged files.
pub(super) fn select_wal_and_staged(
    request: &BackupContext,
    dirs: &ClusterDirs,
    wal: BTreeSet<Vec<u8>>,
    staging: &Staging,
) -> Result<Selection> {
    let staged = staging.names()?;
    let roots = vec![
        Root::from_open_dir("/postgresql/wal", &dirs.wal_dir, &dirs.wal, Rules::Only(wal))?,
        Root::at("/postgresql/backup", staging.path(), Rules::Only(staged))?,
    ];
    Ok(Selection::of_roots(roots, &own_dirs(request)))
}

/// The agent's own directories, which are never backed up.
fn own_dirs(request: &BackupContext) -> [PathBuf; 1] {
    [request.state_dir.clone()]
}
