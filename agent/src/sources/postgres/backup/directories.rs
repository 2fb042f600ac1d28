//! Which directories of a cluster are read, each once its place is known to be allowed on this host.

use super::Order;
use crate::{
    error::Result,
    selection::{
        Root, Rules, Selection, open_allowed,
        postgres::{ClusterRules, pages::PageWatch},
    },
    sources::postgres::{
        Staging,
        server::{Server, Tablespace},
    },
};
use holdfast_postgres::{ControlFile, Place};
use std::{collections::BTreeSet, os::fd::OwnedFd, path::PathBuf, sync::Arc};

/// Directories that are known before the backup begins.
pub(super) struct Places {
    /// The data directory, links followed.
    pub data: PathBuf,
    /// The same, open: files are read through it whatever becomes of the path.
    pub data_dir: OwnedFd,
    /// `pg_wal`, links followed: on some hosts it is one.
    pub wal: PathBuf,
    /// The same, open.
    pub wal_dir: Arc<OwnedFd>,
}

impl Places {
    /// Finds and opens them.
    ///
    /// # Errors
    /// `NotAllowed`, or `Io` for what is not there.
    pub fn open(server: &Server, order: &Order) -> Result<Self> {
        let (data_dir, data) = open_allowed(
            &crate::sources::postgres::server::locate_data(&server.data_directory)?,
            &order.allow,
        )?;
        let (wal_dir, wal) = open_allowed(&data.join("pg_wal"), &order.allow)?;
        Ok(Self {
            data,
            data_dir,
            wal,
            wal_dir: Arc::new(wal_dir),
        })
    }
}

/// Refuses tablespaces that lie where nothing may be read.
pub(super) fn check_tablespaces(tablespaces: &[Tablespace], order: &Order) -> Result<()> {
    tablespaces
        .iter()
        .try_for_each(|tablespace| open_allowed(&tablespace.location, &order.allow).map(drop))
}

/// The data directory and the tablespaces, as they change under the reader.
pub(super) fn of_data(
    order: &Order,
    places: &Places,
    control: &ControlFile,
    watch: &Arc<PageWatch>,
    tablespaces: &[Tablespace],
) -> Result<Selection> {
    let rules = |place, name: &str| {
        let watch = control.data_checksums.then(|| Arc::clone(watch));
        Rules::Cluster(ClusterRules::new(
            control.version,
            place,
            name.to_owned(),
            control.blocks_per_file,
            watch,
        ))
    };
    let data = Root::of(
        "/postgresql/data",
        &places.data_dir,
        &places.data,
        rules(Place::DataDirectory, "data"),
    )?;
    let mut roots = vec![data];
    for tablespace in tablespaces {
        let name = format!("tablespaces/{}", tablespace.oid);
        let (dir, place) = open_allowed(&tablespace.location, &order.allow)?;
        let rules = rules(Place::Tablespace, &name);
        roots.push(Root::of(&format!("/postgresql/{name}"), &dir, &place, rules)?);
    }
    Ok(Selection::of_roots(roots, &own(order)))
}

/// These files of `pg_wal`, and what is staged.
pub(super) fn of_end(
    order: &Order,
    places: &Places,
    wal: BTreeSet<Vec<u8>>,
    staging: &Staging,
) -> Result<Selection> {
    let staged = staging.names()?;
    let roots = vec![
        Root::of("/postgresql/wal", &places.wal_dir, &places.wal, Rules::Only(wal))?,
        Root::at("/postgresql/backup", staging.path(), Rules::Only(staged))?,
    ];
    Ok(Selection::of_roots(roots, &own(order)))
}

fn own(order: &Order) -> [PathBuf; 1] {
    [order.state_dir.clone()]
}
