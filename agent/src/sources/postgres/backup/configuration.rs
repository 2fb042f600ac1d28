//! Saves the configuration files that a server keeps outside its data directory.
//!
//! They need no line in `allow`: the server names them, and only regular files that the cluster's owner may read are taken. A file
//! that cannot be read does not make the snapshot partial, since all data is there; the log and every restore name it.

use super::directories::Places;
use crate::{
    error::{AgentError, Result},
    sources::postgres::{
        server::Server,
        session::{Session, column},
    },
};
use holdfast_restore::postgres::{ConfigPaths, RunAs, SavedConfig};
use std::collections::BTreeMap;

const PATHS: &str = "SELECT array_agg(name), array_agg(setting) FROM pg_settings WHERE name = ANY($1)";

/// Contents by name.
pub(super) type Files = BTreeMap<&'static str, Vec<u8>>;

/// The files to stage beside the backup's label; none where the data directory has them all.
pub(super) async fn save(session: &Session, server: &Server, places: &Places) -> Result<Files> {
    let settings: Vec<&str> = ConfigPaths::settings().collect();
    let row = session
        .row(
            "query the PostgreSQL server's configuration files",
            PATHS,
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
    let about = rustix::fs::fstat(&places.data_dir).map_err(AgentError::io("inspect", &places.data))?;
    // No server runs as root, so root's rights are not those of one.
    if about.st_uid == 0 {
        return Ok(Files::new());
    }
    let owner = RunAs {
        uid: about.st_uid,
        gid: about.st_gid,
    };
    let saved = tokio::task::spawn_blocking(move || SavedConfig::collect(paths, owner)).await;
    let Some(saved) = saved.map_err(|error| AgentError::Internal(error.to_string()))? else {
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
