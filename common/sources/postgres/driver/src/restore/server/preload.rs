//! The libraries that a temporary server preloads.
//!
//! Only known extensions that are installed on this host are loaded. Their background workers do not start, so no
//! restored job runs.

use crate::restore::{
    Backup, PostgresError,
    plan::{
        owner,
        prerequisites::{BackedUpSettings, PRELOAD, library_dir, list_entries},
    },
    programs,
};
use holdfast_dump::manifest::Database;
use holdfast_postgres::{PgError, quote_setting};
use holdfast_restore::{BlobOpener, RestoreOptions, Result, Snapshot};
use std::path::Path;

/// Extensions that cannot be created or used unless their library is preloaded, in the order in which they must be loaded.
const PRELOADED: [&str; 16] = [
    "citus",
    "timescaledb",
    "pg_stat_statements",
    "pg_cron",
    "pg_duckdb",
    "pg_net",
    "pg_qualstats",
    "pg_search",
    "pg_squeeze",
    "pg_stat_kcache",
    "pg_stat_monitor",
    "pg_tle",
    "pg_wait_sampling",
    "pgaudit",
    "pglogical",
    "vchord",
];

/// The libraries of `PRELOADED` that provide types, access methods or kinds of tables.
const NEEDED_FOR_TABLES: [&str; 5] = ["timescaledb", "pg_duckdb", "pg_search", "pg_tle", "vchord"];

/// Whether these preload settings name a library without which a table may be unreadable.
pub(super) fn is_needed_for_tables(settings: &str) -> bool {
    NEEDED_FOR_TABLES.iter().any(|name| settings.contains(name))
}

/// The preload settings for an empty server into which these databases will be loaded under these names.
pub(super) fn for_dump(bin: &Path, databases: &[(&Database, &str)]) -> Result<String, PgError> {
    let database_using = |extension: &str| {
        let mut candidates = databases.iter();
        candidates.find(|(database, _)| database.extensions.iter().any(|name| name == extension))
    };
    let mut text = settings(bin, |name| database_using(name).is_some());
    if let Some((_, name)) = database_using("pg_cron").filter(|_| !text.is_empty()) {
        text.push_str(&format!("cron.database_name = {}\n", quote_setting(name)?));
    }
    Ok(text)
}

/// The preload settings for a server that starts from a physical backup, based on the libraries that the source
/// preloaded.
pub async fn preloaded_extensions(snapshot: &Snapshot, backup: &Backup) -> Result<String> {
    let (this, major) = (snapshot.clone(), backup.manifest.version);
    let reader = snapshot.reader();
    reader
        .blocking(move |opener| for_backup(opener, &this, major))
        .await
}

/// The blocking form of [`preloaded_extensions`].
pub(super) fn for_backup(opener: &mut BlobOpener, snapshot: &Snapshot, major: u32) -> Result<String> {
    let names = match BackedUpSettings::read(opener, snapshot) {
        Ok(settings) => settings.value(PRELOAD).unwrap_or_default(),
        // The backed-up settings are invalid. That is not an error, because the temporary server does not use them.
        Err(error) if error.downcast::<PostgresError>().is_some() => String::new(),
        Err(error) => return Err(error),
    };
    // Never preload Citus, because a copy of a Citus coordinator would read its tables from the production workers.
    let is_wanted = |name: &str| {
        name != "citus" && list_entries(&names).any(|path| Path::new(path).file_stem() == Some(name.as_ref()))
    };
    let owner = owner::of(snapshot, RestoreOptions::default().owners)?.0.run_as();
    Ok(programs(major, owner).map_or_else(String::new, |bin| settings(&bin, is_wanted)))
}

/// The settings that preload the wanted libraries that are installed. Empty if there are none.
fn settings(bin: &Path, is_wanted: impl Fn(&str) -> bool) -> String {
    let Some(dir) = library_dir(bin) else {
        return String::new();
    };
    let libraries: Vec<_> = PRELOADED
        .into_iter()
        .filter(|name| is_wanted(name) && dir.join(format!("{name}.so")).is_file())
        .collect();
    if libraries.is_empty() {
        return String::new();
    }
    format!(
        "{PRELOAD} = '{}'\nmax_worker_processes = 0\n",
        libraries.join(",")
    )
}
