//! Checks that the `data_directory` in `agent.toml` holds all files of the connected server, and of no other.
//!
//! A standby or a clone has the same system identifier, so only a file that this connection has caused is proof.

use crate::source::{
    server::Tablespace,
    session::{Session, column},
};
use holdfast_core::{ErrorKind, Fault, Result, fault};
use std::{io, path::Path};

/// Lists directories that always contain files. A database that is being dropped has the connection limit -2.
const REQUIRED_DIRECTORIES_QUERY: &str = "SELECT 'base/' || oid FROM pg_database WHERE datconnlimit <> -2 \
    UNION ALL VALUES ('pg_wal'), ('pg_xact'), ('pg_multixact')";

/// Checks that the server keeps the replication slot `slot`, which was just created or used, in `data_dir`.
pub(crate) fn check_slot(data_dir: &Path, slot: &str) -> Result<()> {
    let path = data_dir.join("pg_replslot").join(slot);
    match path.symlink_metadata() {
        Ok(_) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Err(refusal(format!(
            "{} is not the data directory of the connected server; correct `data_directory` in agent.toml",
            data_dir.display()
        ))),
        Err(error) => Err(fault::io_at("inspect", &path)(error)),
    }
}

/// Refuses a cluster with parts outside its data directory, because their paths mean nothing on this host.
pub(super) fn check_self_contained(data_dir: &Path, tablespaces: &[Tablespace]) -> Result<()> {
    let part = match tablespaces.first() {
        Some(tablespace) => format!("tablespace {}", tablespace.name),
        None if data_dir.join("pg_wal").is_symlink() => "pg_wal".into(),
        None => return Ok(()),
    };
    Err(refusal(format!(
        "its {part} is outside the directory that `data_directory` in agent.toml names; use `method: replication`"
    )))
}

/// Refuses a cluster that has another volume mounted inside its data directory. This host sees an empty directory there.
pub(super) async fn check_no_inner_volume(data_dir: &Path, session: &Session) -> Result<()> {
    // The second attempt allows for a database that was dropped between the query and the inspection.
    if find_empty_directory(data_dir, session).await?.is_none() {
        return Ok(());
    }
    find_empty_directory(data_dir, session)
        .await?
        .map_or(Ok(()), |name| {
            Err(refusal(format!(
                "{} is empty on this host; if another volume is mounted there, use `method: replication`",
                data_dir.join(name).display()
            )))
        })
}

async fn find_empty_directory(data_dir: &Path, session: &Session) -> Result<Option<String>> {
    let action = "list the PostgreSQL server's databases";
    for row in session.rows(action, REQUIRED_DIRECTORIES_QUERY).await? {
        let name: String = column(&row, 0)?;
        // The backup itself reports a directory that it cannot read.
        let is_empty = data_dir.join(&name).read_dir().map_or_else(
            |error| error.kind() == io::ErrorKind::NotFound,
            |mut entries| entries.next().is_none(),
        );
        if is_empty {
            return Ok(Some(name));
        }
    }
    Ok(None)
}

fn refusal(message: String) -> Fault {
    fault::server(ErrorKind::Invalid, "read the PostgreSQL server's files", message)
}
