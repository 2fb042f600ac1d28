//! Queries a PostgreSQL server's identity and settings before a backup, and finds the reasons why it cannot be backed
//! up.

use super::session::{Session, column};
use crate::config::ServerFiles;
use holdfast_core::{ErrorKind, Result, fault};
use holdfast_postgres::{PgVersion, SystemId, quote};
use std::path::{Path, PathBuf};

const OVERVIEW_QUERY: &str = "SELECT current_setting('server_version_num')::int4, current_setting('server_version'), \
    pg_is_in_recovery(), current_setting('wal_level'), current_user::text, \
    (SELECT system_identifier FROM pg_control_system()), \
    (SELECT rolsuper OR rolreplication FROM pg_roles WHERE rolname = current_user), \
    pg_has_role('pg_read_all_settings', 'USAGE')";
const MAY_EXECUTE_QUERY: &str =
    "SELECT bool_and(has_function_privilege(name, 'EXECUTE')) FROM unnest($1::text[]) AS name";
const DATA_DIRECTORY_QUERY: &str = "SELECT current_setting('data_directory')";
const TABLESPACES_QUERY: &str = "SELECT oid, spcname::text, pg_tablespace_location(oid) FROM pg_tablespace \
    WHERE spcname NOT IN ('pg_default', 'pg_global') ORDER BY oid";

/// Advice for the case that the server's paths do not lead to its files on this host.
pub(super) const CONTAINER_ADVICE: &str = "if the server runs in a container, set `method: replication` in the \
    source, or set `data_directory` in agent.toml to its volume on this host";

/// A server that can be backed up.
#[derive(Debug)]
pub(super) struct Server {
    pub version: PgVersion,
    /// The version for display, such as `15.10`.
    pub version_text: String,
    pub system_id: SystemId,
    /// The path as the server reports it, with symbolic links unresolved.
    pub data_directory: PathBuf,
    /// Whether the server replays another server's WAL and accepts no writes.
    pub is_standby: bool,
}

/// A tablespace outside the data directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Tablespace {
    pub oid: u32,
    pub name: String,
    pub location: PathBuf,
}

/// A problem that prevents any backup of a server.
#[derive(Debug)]
pub(super) struct BackupBlocker {
    /// The setting or role that causes the problem.
    pub what: String,
    pub why: String,
    /// The commands that fix the problem, and where to run them.
    pub fix: String,
    kind: ErrorKind,
}

/// The information that a server gives to any role that can connect.
#[derive(Debug)]
pub(super) struct ServerOverview {
    version: PgVersion,
    version_text: String,
    system_id: SystemId,
    is_standby: bool,
    wal_level: String,
    role: String,
    has_privileges: bool,
    /// Whether the role is a superuser or has the `REPLICATION` attribute.
    may_replicate: bool,
    /// Whether backups call the SQL functions that start and stop backup mode.
    needs_functions: bool,
}

impl ServerOverview {
    /// Queries the server.
    ///
    /// # Errors
    /// `Unsupported` for an unknown server version.
    pub async fn query(session: &Session, files: &ServerFiles) -> Result<Self> {
        let action = "identify the PostgreSQL server";
        let row = session.row(action, OVERVIEW_QUERY, &[]).await?;
        let number: i32 = column(&row, 0)?;
        let version = PgVersion::from_server_version_num(u32::try_from(number).unwrap_or(0))?;
        let functions: &[&str] = &backup_functions(version);
        let may_execute = session.row(action, MAY_EXECUTE_QUERY, &[&functions]).await?;
        let needs_functions = *files != ServerFiles::Inaccessible;
        let text = |index| column::<&str>(&row, index).map(str::to_owned);
        let system_id: i64 = column(&row, 5)?;
        let may_replicate: bool = column(&row, 6)?;
        Ok(Self {
            version,
            version_text: text(1)?.split(' ').next().unwrap_or_default().to_owned(),
            // SQL has no unsigned integers.
            system_id: SystemId(system_id.cast_unsigned()),
            is_standby: column(&row, 2)?,
            wal_level: text(3)?,
            role: text(4)?,
            has_privileges: may_replicate
                && column(&row, 7)?
                && (!needs_functions || column(&may_execute, 0)?),
            may_replicate,
            needs_functions,
        })
    }

    /// Returns the problems that prevent a backup, in the order in which they should be fixed.
    pub fn backup_blockers(&self) -> Vec<BackupBlocker> {
        let mut blockers = Vec::new();
        if self.wal_level == "minimal" {
            blockers.push(BackupBlocker {
                what: "wal_level".into(),
                why: "it is minimal, which does not support backups".into(),
                fix: "ALTER SYSTEM SET wal_level = replica; then restart the server".into(),
                kind: ErrorKind::Invalid,
            });
        }
        if !self.has_privileges {
            let role = quote::identifier(&self.role);
            let mut fix = format!("GRANT pg_read_all_settings TO {role};");
            if !self.may_replicate {
                fix = format!("ALTER ROLE {role} REPLICATION; {fix}");
            }
            if self.needs_functions {
                let functions = backup_functions(self.version).join(", ");
                fix.push_str(&format!(" GRANT EXECUTE ON FUNCTION {functions} TO {role};"));
            }
            blockers.push(BackupBlocker {
                what: format!("role {role}"),
                why:
                    "it is not permitted to start a backup; on a managed service, use a postgres_dump source instead; \
                     otherwise run this as a superuser in the database that the agent connects to"
                        .into(),
                fix,
                kind: ErrorKind::Denied,
            });
        }
        blockers
    }

    /// Whether the role has the privileges to take a backup and to query the remaining details.
    pub fn has_privileges(&self) -> bool {
        self.has_privileges
    }

    /// Queries the remaining details, which requires those privileges.
    pub async fn into_server(self, session: &Session) -> Result<Server> {
        let action = "identify the PostgreSQL server";
        let directory = session.row(action, DATA_DIRECTORY_QUERY, &[]).await?;
        let directory: &str = column(&directory, 0)?;
        Ok(Server {
            version: self.version,
            version_text: self.version_text,
            system_id: self.system_id,
            data_directory: directory.into(),
            is_standby: self.is_standby,
        })
    }
}

impl Server {
    /// Queries the server and checks that it can be backed up.
    ///
    /// # Errors
    /// `Unsupported` for an unknown server version; `Invalid` or `Denied` if a setting must be changed or a privilege
    /// granted first.
    pub async fn query(session: &Session, files: &ServerFiles) -> Result<Self> {
        let overview = ServerOverview::query(session, files).await?;
        match overview.backup_blockers().into_iter().next() {
            None => overview.into_server(session).await,
            Some(BackupBlocker { what, why, fix, kind }) => {
                let message = format!("{what}: {why}: {fix}");
                Err(fault::server(kind, "back up the PostgreSQL server", message))
            }
        }
    }

    /// Returns the current tablespaces, except those inside the data directory.
    pub async fn tablespaces(session: &Session) -> Result<Vec<Tablespace>> {
        let rows = session
            .rows("query the PostgreSQL server's tablespaces", TABLESPACES_QUERY)
            .await?;
        let mut found = Vec::with_capacity(rows.len());
        for row in rows {
            let location: Option<&str> = column(&row, 2)?;
            // A relative or missing location denotes an in-place tablespace.
            if let Some(location) = location.filter(|location| location.starts_with('/')) {
                found.push(Tablespace {
                    oid: column(&row, 0)?,
                    name: column(&row, 1)?,
                    location: location.into(),
                });
            }
        }
        Ok(found)
    }
}

/// Resolves the links in the data directory that a server reports.
pub(super) fn resolve_data_dir(dir: &Path) -> Result<PathBuf> {
    // A directory with the path that a container uses can also exist on the host.
    if dir.join("PG_VERSION").try_exists().is_ok_and(|exists| !exists) {
        return Err(fault::server(
            ErrorKind::NotFound,
            "open the PostgreSQL server's data directory",
            format!(
                "{} is not a data directory on this host; {CONTAINER_ADVICE}",
                dir.display()
            ),
        ));
    }
    dir.canonicalize().map_err(fault::io_at("open", dir))
}

/// Returns the signatures of the SQL functions that start and stop a backup in this version.
pub fn backup_functions(version: PgVersion) -> [&'static str; 2] {
    if version >= PgVersion::V15 {
        ["pg_backup_start(text, boolean)", "pg_backup_stop(boolean)"]
    } else {
        [
            "pg_start_backup(text, boolean, boolean)",
            "pg_stop_backup(boolean, boolean)",
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_data_directory_gives_advice_about_containers() {
        let dir = tempfile::tempdir().unwrap();
        for path in [dir.path(), &dir.path().join("inside")] {
            let error = resolve_data_dir(path).unwrap_err();
            assert!(error.to_string().contains(CONTAINER_ADVICE), "{error}");
        }
        std::fs::File::create(dir.path().join("PG_VERSION")).unwrap();
        assert!(resolve_data_dir(dir.path()).is_ok());
    }
}
