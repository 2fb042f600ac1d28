//! Saves the configuration files that a PostgreSQL server keeps outside its data directory.
//!
//! They need no entry in `allow`, because the server reports their paths and only regular files that the cluster's
//! owner can read are saved. An unreadable file does not make the snapshot partial, since all data is present. It is
//! reported in the log and by every restore.

use super::directories::ClusterDirs;
use crate::{
    blocking::blocking,
    error::{AgentError, Result},
    sources::postgres::{
        server::Server,
        session::{Session, column},
    },
};
use holdfast_restore::postgres::{ConfigPaths, RunAs, SavedConfig};
use std::collections::BTreeMap;

const CONFIG_PATHS_QUERY: &str =
    "SELECT array_agg(name), array_agg(setting) FROM pg_settings WHERE name = ANY($1)";

/// File contents by file name.
pub(super) type Files = BTreeMap<&'static str, Vec<u8>>;

/// Returns the files to stage next to the backup label. There are none if all configuration files are in the data
/// directory.
pub(super) async fn save(session: &Session, server: &Server, dirs: &ClusterDirs) -> Result<Files> {
    let settings: Vec<&str> = ConfigPaths::settings().collect();
    let row = session
        .row(
            "query the PostgreSQL server's configuration files",
            CONFIG_PATHS_QUERY,
            &[&settings],
        )
        .await?;
    let (names, values): (Vec<String>, Vec<String>) = (column(&row, 0)?, column(&row, 1)?);
    let paths = ConfigPaths {
        data_directory: server.data_directory.clone(),
        files: names
            .into_iter()
            .zip(values.into_iter().map(Into::into))
            .collect(),
    };
    let stat = rustix::fs::fstat(&dirs.data_dir).map_err(AgentError::io("inspect", &dirs.data))?;
    // The files are read as the data directory's owner. A server never runs as root, so if root is the owner, it is not
    // known which files the server may read.
    if stat.st_uid == 0 {
        return Ok(Files::new());
    }
    let owner = RunAs {
        uid: stat.st_uid,
        gid: stat.st_gid,
    };
    let Some(saved) = blocking(move || Ok(SavedConfig::collect(paths, owner))).await? else {
        return Ok(Files::new());
    };
    for file in &saved.unread {
        tracing::warn!(
            file,
            "a PostgreSQL configuration file is not included in the backup"
        );
    }
    saved
        .into_files()
        .map_err(|error| AgentError::Internal(error.to_string()))
}
